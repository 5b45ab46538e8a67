//! Passkey forms and passkey sign-in. These pages need a script, because WebAuthn is only available to
//! JavaScript.

use askama::Template;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::{ErrorKind, http_status};
use iam_app::http::pages::{PageForm, cookie, error_page, page};
use iam_app::http::return_to::ReturnTo;
use iam_app::{Aegis, Browser, Caller, Passkey, PasskeyAssertion};
use iam_authn::passkey::ALGORITHMS;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::prompts::SignInPage;
use super::request::browser_session;
use super::sign_in::finish_sign_in;

const SCRIPT: &str = include_str!("passkeys.js");

/// Serves `passkeys.js`.
pub(crate) async fn script() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/javascript; charset=utf-8"),
        (header::CACHE_CONTROL, "max-age=3600"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, SCRIPT).into_response()
}

#[derive(Template)]
#[template(path = "passkey_registration.html")]
struct RegistrationPage<'a> {
    /// The CSRF token.
    token: &'a str,
    challenge: &'a str,
    user_handle: String,
    username: &'a str,
    /// The user's passkeys, which the authenticator must not register again.
    existing_ids: Vec<&'a str>,
    /// The accepted COSE algorithm identifiers, separated by spaces.
    algorithms: String,
}

/// Renders the page that asks the authenticator to create a passkey.
pub(super) fn registration_page(
    browser: &Browser,
    token: &str,
    challenge: &str,
    existing: &[Passkey],
) -> Response {
    let body = RegistrationPage {
        token,
        challenge,
        user_handle: URL_SAFE_NO_PAD.encode(browser.principal().as_uuid().as_bytes()),
        username: browser.username(),
        existing_ids: existing.iter().map(|passkey| passkey.id.as_str()).collect(),
        algorithms: ALGORITHMS.map(|algorithm| algorithm.to_string()).join(" "),
    };
    page(StatusCode::OK, "Add a passkey", &body)
}

/// A WebAuthn assertion. `then` is the path of the page to continue to.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct PasskeyForm {
    then: String,
    /// The credential ID.
    id: String,
    /// The user handle.
    user: String,
    client_data: String,
    device_data: String,
    signature: String,
    /// Whether the session outlasts the browser's process, if the cluster offers that.
    #[serde(default)]
    remember: bool,
}

/// Sign in with passkey
///
/// Submits a WebAuthn assertion from the sign-in page.
#[utoipa::path(post, path = "/passkey", tag = "pages",
    request_body(content = PasskeyForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The next page", content_type = "text/html"),
        (status = 303, description = "Redirect to the next page"),
        (status = 401, description = "The passkey was rejected", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
    ))]
pub(super) async fn by_passkey(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(input): PageForm<PasskeyForm>,
) -> Response {
    let return_to = ReturnTo::parse(&input.then).unwrap_or(ReturnTo::Account);
    let previous_session = match browser_session(&aegis, &headers).await {
        Ok(previous_session) => previous_session,
        Err(response) => return *response,
    };
    let assertion = PasskeyAssertion {
        id: &input.id,
        user: &input.user,
        client_data: &input.client_data,
        authenticator_data: &input.device_data,
        signature: &input.signature,
    };
    // A passkey can also be the second factor after a password. The browser then has a cookie, but is not
    // signed in yet.
    let is_signed_in = previous_session.is_some();
    let partial_session_cookie = if is_signed_in { None } else { cookie(&headers) };
    match aegis
        .sign_in_with_passkey(
            &assertion,
            partial_session_cookie,
            input.remember,
            previous_session.as_ref(),
            &caller,
        )
        .await
    {
        Ok(browser) => finish_sign_in(&aegis, &return_to, &browser, &caller).await,
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => error_page(error),
        Err(error) => SignInPage::new(&aegis, &return_to)
            .error(&error)
            .respond(http_status(error.kind)),
    }
}
