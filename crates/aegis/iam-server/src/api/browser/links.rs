//! The forgotten-password page, and the pages that invitation, password reset and email verification links
//! open.

use askama::Template;
use axum::http::StatusCode;
use axum::response::Response;
use hearth_api::{Query, routes};
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{Notice, PageForm, error_page, page};
use iam_app::{Aegis, Caller};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

#[derive(Template)]
#[template(path = "forgot_password.html")]
struct ForgotPasswordPage {
    sends_email: bool,
}

#[derive(Template)]
#[template(path = "reset_requested.html")]
struct ResetRequestedPage;

#[derive(Template)]
#[template(path = "choose_password.html")]
struct ChoosePasswordPage<'a> {
    notice: Notice,
    token: &'a str,
    username: String,
}

#[derive(Template)]
#[template(path = "password_set.html")]
struct PasswordSetPage {
    has_console: bool,
}

#[derive(Template)]
#[template(path = "confirm_email.html")]
struct ConfirmEmailPage {
    email: String,
    username: String,
    token: String,
}

#[derive(Template)]
#[template(path = "email_confirmed.html")]
struct EmailConfirmedPage;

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
    let body = PasswordSetPage {
        has_console: aegis.settings().console_url.is_some(),
    };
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
    let body = ForgotPasswordPage {
        sends_email: aegis.sends_email(),
    };
    page(StatusCode::OK, "Forgot your password?", &body)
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
    match aegis.request_password_reset(&input.username, &caller) {
        Ok(()) => page(StatusCode::OK, "Check your email", &ResetRequestedPage),
        Err(error) => error_page(error),
    }
}

/// Renders the form on which the owner of the link with `token` chooses a password.
async fn password_form(aegis: &Aegis, status: StatusCode, token: &str, notice: Notice) -> Response {
    let username = match aegis.password_link_user(token).await {
        Ok(username) => username,
        Err(error) => return error_page(error),
    };
    let body = ChoosePasswordPage {
        notice,
        token,
        username,
    };
    page(status, "Choose a password", &body)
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
    password_form(&aegis, StatusCode::OK, &link.token, Notice::NONE).await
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
        // The passwords differ or the new one is not acceptable, so let the user try again.
        Err(error) if error.kind == ErrorKind::InvalidArgument => {
            let notice = Notice::failure(&error);
            password_form(&aegis, StatusCode::BAD_REQUEST, &input.token, notice).await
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
    let (username, email) = match aegis.email_link_target(&link.token).await {
        Ok(target) => target,
        Err(error) => return error_page(error),
    };
    let body = ConfirmEmailPage {
        email,
        username,
        token: link.token,
    };
    page(StatusCode::OK, "Confirm your email address", &body)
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
    match aegis.use_email_link(&link.token, &caller).await {
        Ok(()) => page(
            StatusCode::OK,
            "Your email address is confirmed",
            &EmailConfirmedPage,
        ),
        Err(error) => error_page(error),
    }
}
