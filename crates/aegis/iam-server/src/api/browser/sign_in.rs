//! Handles the password and second-factor forms, and continues to the page that required the sign-in.

use axum::http::HeaderMap;
use axum::response::Response;
use hearth_service::error::{ErrorKind, http_status};
use iam_app::http::pages::{Notice, PageForm, cookie, error_page, redirect, set_session_cookie};
use iam_app::http::return_to::ReturnTo;
use iam_app::openid::AuthorizationStage;
use iam_app::{Aegis, Browser, BrowserSignIn, Caller, PasswordSignIn};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::authorize::{client_name, continue_authorization};
use super::factor::ask_second_factor;
use super::prompts::{SignInPage, code_prompt_page};
use super::request::{Navigation, browser_session};

/// The form of the sign-in page.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct SignInForm {
    username: String,
    password: String,
    /// Path of the page to continue to.
    then: String,
    /// Whether the session outlasts the browser's process, if the cluster offers that.
    #[serde(default)]
    remember: bool,
}

/// Submit sign-in form
///
/// Signs a browser in with a username and password.
#[utoipa::path(post, path = "/sign-in", operation_id = "submit_sign_in", tag = "pages",
    request_body(content = SignInForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The next page", content_type = "text/html"),
        (status = 303, description = "Redirect to the next page"),
        (status = 401, description = "Incorrect username or password", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
    ))]
pub(super) async fn sign_in(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(input): PageForm<SignInForm>,
) -> Response {
    // Without a valid target, continue to the page that asks for a device's user code.
    let return_to = ReturnTo::parse(&input.then).unwrap_or(ReturnTo::Device(None));
    let previous_session = match browser_session(&aegis, &headers).await {
        Ok(previous_session) => previous_session,
        Err(response) => return *response,
    };
    let form = PasswordSignIn {
        username: &input.username,
        password: &input.password,
        remember: input.remember,
    };
    let signed_in = aegis
        .sign_in_browser(form, previous_session.as_ref(), &caller)
        .await;
    match signed_in {
        Ok(signed_in) => after_first_factor(&aegis, &return_to, signed_in, &caller).await,
        // The credentials are wrong or there were too many attempts, so show the form again.
        Err(error)
            if matches!(
                error.kind,
                ErrorKind::Unauthenticated | ErrorKind::ResourceExhausted
            ) =>
        {
            let client_name = match &return_to {
                ReturnTo::Authorize(query) => client_name(query),
                ReturnTo::Device(_) | ReturnTo::Account | ReturnTo::Console(_) => None,
            };
            let status = http_status(error.kind);
            SignInPage::new(&aegis, &return_to)
                .client_name(client_name.as_deref())
                .username(&input.username)
                .remember(input.remember)
                .error(&error)
                .respond(status)
        }
        Err(error) => error_page(error),
    }
}

/// Finishes the sign-in, or asks for the second factor. In that case the cookie names a partial session,
/// which is good only for presenting that factor.
pub(super) async fn after_first_factor(
    aegis: &Aegis,
    return_to: &ReturnTo,
    signed_in: BrowserSignIn,
    caller: &Caller,
) -> Response {
    match signed_in {
        BrowserSignIn::Complete(browser) => finish_sign_in(aegis, return_to, &browser, caller).await,
        BrowserSignIn::NeedsSecondFactor(partial_session) => {
            let response = ask_second_factor(aegis, return_to, &partial_session).await;
            set_session_cookie(response, aegis, &partial_session)
        }
    }
}

/// Sets the session cookie and continues to the page that required the sign-in.
pub(super) async fn finish_sign_in(
    aegis: &Aegis,
    return_to: &ReturnTo,
    browser: &Browser,
    caller: &Caller,
) -> Response {
    let response = match return_to {
        ReturnTo::Authorize(query) => {
            continue_authorization(
                aegis,
                query,
                Some(browser),
                AuthorizationStage::SignedIn,
                caller,
                Navigation::Form,
            )
            .await
        }
        ReturnTo::Device(_) | ReturnTo::Account | ReturnTo::Console(_) => redirect(&return_to.to_path()),
    };
    set_session_cookie(response, aegis, browser)
}

/// A TOTP or recovery code.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct FactorForm {
    code: String,
    /// Path of the page to continue to.
    then: String,
}

/// Submit second factor
///
/// Completes a browser's sign-in with a TOTP or recovery code.
#[utoipa::path(post, path = "/second-factor", tag = "pages",
    request_body(content = FactorForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The next page", content_type = "text/html"),
        (status = 303, description = "Redirect to the next page"),
        (status = 401, description = "Incorrect code", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
    ))]
pub(super) async fn second_factor(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(input): PageForm<FactorForm>,
) -> Response {
    let return_to = ReturnTo::parse(&input.then).unwrap_or(ReturnTo::Account);
    let cookie = cookie(&headers).unwrap_or_default();
    match aegis.sign_in_with_code(cookie, &input.code, &caller).await {
        Ok(browser) => finish_sign_in(&aegis, &return_to, &browser, &caller).await,
        // Too much time has passed since the password was entered.
        Err(error) if error.kind == ErrorKind::FailedPrecondition => SignInPage::new(&aegis, &return_to)
            .error(&error)
            .respond(http_status(ErrorKind::Unauthenticated)),
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => error_page(error),
        Err(error) => code_prompt_page(
            &aegis,
            http_status(error.kind),
            &return_to,
            Notice::failure(&error),
        ),
    }
}
