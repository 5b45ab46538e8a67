//! The pages of self-registration: one asks for an email address, and the link that is sent there opens the
//! other.

use askama::Template;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_api::{Query, routes};
use hearth_service::error::ErrorKind;
use iam_app::http::pages::{Notice, PageForm, error_page, message_page, page};
use iam_app::http::return_to::ReturnTo;
use iam_app::{Aegis, Caller, NewAccount};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::links::check_passwords_match;
use super::request::browser_session;
use super::sign_in::after_first_factor;

const TITLE: &str = "Create an account";

#[derive(Template)]
#[template(path = "register.html")]
struct RegisterPage<'a> {
    notice: Notice,
    form: &'a RegistrationForm,
}

#[derive(Template)]
#[template(path = "create_account.html")]
struct CreateAccountPage<'a> {
    notice: Notice,
    email: String,
    form: &'a NewAccountForm,
}

pub(super) fn endpoints() -> OpenApiRouter<Aegis> {
    OpenApiRouter::new()
        .routes(routes!(show_registration, submit_registration))
        .routes(routes!(show_create_account, submit_create_account))
}

/// A request for a registration link.
#[derive(Default, Deserialize, Serialize, ToSchema)]
#[serde(default)]
pub(super) struct RegistrationForm {
    /// The address to verify.
    email: String,
    /// Path of the page to continue to.
    then: String,
}

/// A new account, and the token of the link that verifies its address.
#[derive(Default, Deserialize, Serialize, ToSchema)]
#[serde(default)]
pub(super) struct NewAccountForm {
    token: String,
    given_name: String,
    family_name: String,
    new_password: String,
    repeated: String,
}

#[derive(Deserialize)]
struct LinkQuery {
    #[serde(default)]
    token: String,
}

/// Show registration page
///
/// The page asks for an email address.
#[utoipa::path(get, path = "/account/register", tag = "pages",
    params(("then" = Option<String>, Query, description = "The page that asked for a sign-in")),
    responses(
        (status = 200, description = "The form", content_type = "text/html"),
        (status = 404, description = "Self-registration is turned off", content_type = "text/html"),
    ))]
async fn show_registration(aegis: Aegis, Query(form): Query<RegistrationForm>) -> Response {
    if let Err(error) = aegis.require_registration() {
        return error_page(error);
    }
    let body = RegisterPage {
        notice: Notice::NONE,
        form: &form,
    };
    page(StatusCode::OK, TITLE, &body)
}

/// Request registration link
///
/// The response is the same whether or not the address has an account.
#[utoipa::path(post, path = "/account/register", tag = "pages",
    request_body(content = RegistrationForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The confirmation", content_type = "text/html"),
        (status = 403, description = "The form came from another origin", content_type = "text/html"),
        (status = 404, description = "Self-registration is turned off", content_type = "text/html"),
    ))]
async fn submit_registration(
    aegis: Aegis,
    caller: Caller,
    PageForm(form): PageForm<RegistrationForm>,
) -> Response {
    match aegis.request_registration(&form.email, &form.then, &caller).await {
        Ok(()) => message_page(
            "Check your email",
            "A message is on its way. Open its link in this browser within an hour.",
        ),
        Err(error) if error.kind == ErrorKind::InvalidArgument => {
            let body = RegisterPage {
                notice: Notice::failure(&error),
                form: &form,
            };
            page(StatusCode::BAD_REQUEST, TITLE, &body)
        }
        Err(error) => error_page(error),
    }
}

/// Renders the form behind a registration link, with the values of `form` except the passwords.
async fn account_form(aegis: &Aegis, status: StatusCode, form: &NewAccountForm, notice: Notice) -> Response {
    match aegis.registration_email(&form.token).await {
        Ok(email) => page(status, TITLE, &CreateAccountPage { notice, email, form }),
        Err(error) => error_page(error),
    }
}

/// Open registration link
///
/// Opening the link does not use it up.
#[utoipa::path(get, path = "/account/create", tag = "pages",
    params(("token" = Option<String>, Query, description = "The link's token")),
    responses(
        (status = 200, description = "The form", content_type = "text/html"),
        (status = 404, description = "The link is invalid, expired or used", content_type = "text/html"),
    ))]
async fn show_create_account(aegis: Aegis, Query(link): Query<LinkQuery>) -> Response {
    let form = NewAccountForm {
        token: link.token,
        ..NewAccountForm::default()
    };
    account_form(&aegis, StatusCode::OK, &form, Notice::NONE).await
}

/// Create account with link
///
/// Creates the user, signs the browser in, and continues to the page at which the registration started.
#[utoipa::path(post, path = "/account/create", tag = "pages",
    request_body(content = NewAccountForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The next page", content_type = "text/html"),
        (status = 303, description = "Redirect to the next page"),
        (status = 403, description = "The form came from another origin", content_type = "text/html"),
        (status = 404, description = "The link is invalid, expired or used", content_type = "text/html"),
    ))]
async fn submit_create_account(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(form): PageForm<NewAccountForm>,
) -> Response {
    let previous_session = match browser_session(&aegis, &headers).await {
        Ok(previous_session) => previous_session,
        Err(response) => return *response,
    };
    let account = NewAccount {
        given_name: &form.given_name,
        family_name: &form.family_name,
        password: &form.new_password,
    };
    let registration = async {
        check_passwords_match(&form.new_password, &form.repeated)?;
        aegis
            .complete_registration(&form.token, account, previous_session.as_ref(), &caller)
            .await
    };
    match registration.await {
        Ok(completed) => {
            let return_to = ReturnTo::parse(&completed.return_to).unwrap_or(ReturnTo::Account);
            after_first_factor(&aegis, &return_to, completed.signed_in, &caller).await
        }
        // A name or the password is not acceptable, so let the visitor try again.
        Err(error) if error.kind == ErrorKind::InvalidArgument => {
            account_form(&aegis, StatusCode::BAD_REQUEST, &form, Notice::failure(&error)).await
        }
        Err(error) => error_page(error),
    }
}
