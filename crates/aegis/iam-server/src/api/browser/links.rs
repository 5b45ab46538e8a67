//! The forgotten-password page, and the pages that invitation, password reset and email verification links
//! open.

use axum::http::StatusCode;
use axum::response::Response;
use hearth_api::{Query, routes};
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{PageForm, error_page, escape, notice, page};
use iam_app::{Aegis, Caller};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

pub(super) const NEW_PASSWORD_FIELDS: &str = "<label>New password\n<input name=\"new_password\" type=\"password\" minlength=\"10\" \
    autocomplete=\"new-password\" required>\n<small>At least 10 characters. A few unrelated words work well.</small></label>\n\
    <label>Repeat the new password\n<input name=\"repeated\" type=\"password\" autocomplete=\"new-password\" required></label>\n";
const ACCOUNT_BUTTON: &str = "<p class=\"buttons\"><a class=\"button\" href=\"/account\">Continue</a></p>\n";
const CONSOLE_BUTTONS: &str = "<p class=\"buttons\"><a class=\"button other\" href=\"/account\">Your account</a>\n\
    <a class=\"button\" href=\"/console/\">Continue</a></p>\n";

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(show_forgot_password, submit_forgot_password))
        .routes(routes!(show_set_password, submit_set_password))
        .routes(routes!(show_confirm_email, submit_confirm_email))
}

pub(super) fn check_passwords_match(password: &str, repeated: &str) -> Result<(), ApiError> {
    if password == repeated {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorKind::InvalidArgument,
        "the two new passwords differ",
    ))
}

pub(super) fn password_set_page(aegis: &Aegis) -> Response {
    let buttons = if aegis.settings().console_url.is_some() {
        CONSOLE_BUTTONS
    } else {
        ACCOUNT_BUTTON
    };
    let body = format!("<p>All of your sessions have ended. Sign in with your new password.</p>\n{buttons}");
    page(StatusCode::OK, "Your password is set", &body)
}

/// The token of a link.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct LinkToken {
    /// The link's token.
    #[serde(default)]
    token: String,
}

/// A request for a password reset link.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct ForgotPasswordForm {
    /// A username or an email address.
    username: String,
}

/// A new password, and the token of the link that authorizes the change.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct SetPasswordForm {
    token: String,
    new_password: String,
    repeated: String,
}

/// Show forgotten password page
///
/// Without an SMTP server, the page refers to an administrator.
#[utoipa::path(get, path = "/account/forgot", tag = "pages",
    responses((status = 200, description = "The page", content_type = "text/html")))]
async fn show_forgot_password(aegis: Aegis) -> Response {
    let body = if aegis.sends_email() {
        "<p>We will send you a link with which you can choose a new one.</p>\n<form method=\"post\" action=\"/account/forgot\">\n\
         <label>Username or email address\n<input name=\"username\" autocomplete=\"username\" autocapitalize=\"none\" \
         spellcheck=\"false\" required autofocus></label>\n<p class=\"buttons\"><button>Send link</button></p>\n</form>\n"
    } else {
        "<p>Ask an administrator for a password reset link.</p>\n"
    };
    page(StatusCode::OK, "Forgot your password?", body)
}

/// Request password reset link
///
/// The response is the same whether or not the account exists.
#[utoipa::path(post, path = "/account/forgot", tag = "pages",
    request_body(content = ForgotPasswordForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The confirmation", content_type = "text/html"),
        (status = 403, description = "The form came from another origin", content_type = "text/html"),
    ))]
async fn submit_forgot_password(
    aegis: Aegis,
    caller: Caller,
    PageForm(input): PageForm<ForgotPasswordForm>,
) -> Response {
    if !aegis.sends_email() {
        return show_forgot_password(aegis).await;
    }
    let body = "<p>If that account exists and has a password and a verified email address, a link is on its way. It works for \
                one hour.</p>\n<p class=\"quiet\">If nothing arrives, ask an administrator.</p>\n";
    let result = aegis.request_password_reset(&input.username, &caller);
    result.map_or_else(error_page, |()| page(StatusCode::OK, "Check your email", body))
}

async fn password_form(aegis: &Aegis, status: StatusCode, token: &str, error_message: &str) -> Response {
    aegis.password_link_user(token).await.map_or_else(error_page, |name| {
        let body = format!(
            "{}<form method=\"post\" action=\"/account/password\">\n<input type=\"hidden\" name=\"token\" value=\"{}\">\n\
             <label>Username\n<input value=\"{}\" autocomplete=\"username\" readonly></label>\n{NEW_PASSWORD_FIELDS}\
             <p class=\"buttons\"><button>Set password</button></p>\n</form>\n",
            notice(error_message),
            escape(token),
            escape(&name),
        );
        page(status, "Choose a password", &body)
    })
}

/// Open invitation or reset link
///
/// Opening the link does not use it up.
#[utoipa::path(get, path = "/account/password", tag = "pages", params(("token" = Option<String>, Query, description = "The link's token")),
    responses(
        (status = 200, description = "The form", content_type = "text/html"),
        (status = 404, description = "The link is invalid, expired or used", content_type = "text/html"),
    ))]
async fn show_set_password(aegis: Aegis, Query(link): Query<LinkToken>) -> Response {
    password_form(&aegis, StatusCode::OK, &link.token, "").await
}

/// Set password with link
///
/// Ends the user's sessions. It does not sign the user in.
#[utoipa::path(post, path = "/account/password", tag = "pages",
    request_body(content = SetPasswordForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The confirmation", content_type = "text/html"),
        (status = 403, description = "The form came from another origin", content_type = "text/html"),
        (status = 404, description = "The link is invalid, expired or used", content_type = "text/html"),
    ))]
async fn submit_set_password(
    aegis: Aegis,
    caller: Caller,
    PageForm(input): PageForm<SetPasswordForm>,
) -> Response {
    let set_password = async {
        check_passwords_match(&input.new_password, &input.repeated)?;
        aegis
            .use_password_link(&input.token, &input.new_password, &caller)
            .await
    };
    match set_password.await {
        Ok(()) => password_set_page(&aegis),
        Err(error) if error.kind == ErrorKind::InvalidArgument => {
            password_form(&aegis, StatusCode::BAD_REQUEST, &input.token, &error.to_string()).await
        }
        Err(error) => error_page(error),
    }
}

/// Open email verification link
///
/// Opening the link does not use it up.
#[utoipa::path(get, path = "/account/email", tag = "pages", params(("token" = Option<String>, Query, description = "The link's token")),
    responses(
        (status = 200, description = "The form", content_type = "text/html"),
        (status = 404, description = "The link is invalid, expired or used", content_type = "text/html"),
    ))]
async fn show_confirm_email(aegis: Aegis, Query(link): Query<LinkToken>) -> Response {
    aegis.email_link_target(&link.token).await.map_or_else(error_page, |(name, email)| {
        let body = format!(
            "<p>Use <strong>{}</strong> for the account <strong>{}</strong>? Confirm only if that account is yours.</p>\n\
             <form method=\"post\" action=\"/account/email\">\n<input type=\"hidden\" name=\"token\" value=\"{}\">\n\
             <p class=\"buttons\"><button>Confirm</button></p>\n</form>\n",
            escape(&email),
            escape(&name),
            escape(&link.token),
        );
        page(StatusCode::OK, "Confirm your email address", &body)
    })
}

/// Confirm email address
///
/// Makes the link's address the user's.
#[utoipa::path(post, path = "/account/email", tag = "pages",
    request_body(content = LinkToken, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The confirmation", content_type = "text/html"),
        (status = 403, description = "The form came from another origin", content_type = "text/html"),
        (status = 404, description = "The link is invalid, expired or used", content_type = "text/html"),
    ))]
async fn submit_confirm_email(aegis: Aegis, caller: Caller, PageForm(link): PageForm<LinkToken>) -> Response {
    let result = aegis.use_email_link(&link.token, &caller).await;
    result.map_or_else(error_page, |()| {
        page(StatusCode::OK, "Your email address is confirmed", ACCOUNT_BUTTON)
    })
}
