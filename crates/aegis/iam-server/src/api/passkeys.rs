//! Passkey forms and passkey sign-in. These pages need a script, because WebAuthn is only available to
//! JavaScript.

use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::{ErrorKind, http_status};
use iam_app::{
    app::{Aegis, Caller, Passkey, PasskeyAssertion, openid::Browser},
    http::{
        pages::{PageForm, cookie, error_page, escape},
        return_to::ReturnTo,
    },
};
use iam_authn::passkey::ALGORITHMS;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::sign_in::{self, browser_session, finish_sign_in};

const SCRIPT: &str = include_str!("passkeys.js");
/// The element in which the script displays errors.
const ERROR_OUTPUT: &str = "<output role=\"alert\"></output>\n";

/// Serves `passkeys.js`.
pub(super) async fn script() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/javascript; charset=utf-8"),
        (header::CACHE_CONTROL, "max-age=3600"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, SCRIPT).into_response()
}

fn hidden_inputs(names: &[&str]) -> String {
    names
        .iter()
        .map(|name| format!("<input type=\"hidden\" name=\"{name}\">\n"))
        .collect()
}

/// Renders the button that signs in with a passkey, or an empty string if the cluster does not support
/// passkeys.
pub(super) fn sign_in_button(aegis: &Aegis, return_to: &ReturnTo) -> String {
    let Some(challenge) = aegis.sign_in_challenge() else {
        return String::new();
    };
    format!(
        "<form method=\"post\" action=\"/passkey\" data-passkey=\"show\" data-challenge=\"{challenge}\" hidden>\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n{}{ERROR_OUTPUT}\
         <p class=\"buttons\"><button class=\"other\">Use a passkey</button></p>\n</form>\n",
        escape(&return_to.to_path()),
        hidden_inputs(&["id", "user", "client_data", "device_data", "signature"]),
    )
}

/// Renders the form that asks the authenticator to create a passkey.
pub(super) fn registration_form(
    browser: &Browser,
    token: &str,
    challenge: &str,
    existing: &[Passkey],
) -> String {
    let existing: Vec<_> = existing.iter().map(|passkey| passkey.id.as_str()).collect();
    format!(
        "<form method=\"post\" action=\"/account\" data-passkey=\"make\" data-challenge=\"{challenge}\" \
         data-user=\"{}\" data-name=\"{}\" data-known=\"{}\" data-algorithms=\"{}\" hidden>\n\
         <input type=\"hidden\" name=\"token\" value=\"{token}\">\n\
         <input type=\"hidden\" name=\"act\" value=\"add-passkey\">\n{}\
         <label>Passkey name\n<input name=\"name\" maxlength=\"50\" placeholder=\"laptop\" autofocus></label>\n\
         {ERROR_OUTPUT}<p class=\"buttons\"><button>Create passkey</button></p>\n</form>\n",
        URL_SAFE_NO_PAD.encode(browser.principal().as_uuid().as_bytes()),
        escape(browser.username()),
        existing.join(" "),
        ALGORITHMS.map(|algorithm| algorithm.to_string()).join(" "),
        hidden_inputs(&["client_data", "device_data"]),
    )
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
    let partial_session_cookie = cookie(&headers).filter(|_| previous_session.is_none());
    match aegis
        .sign_in_with_passkey(
            &assertion,
            partial_session_cookie,
            previous_session.as_ref(),
            &caller,
        )
        .await
    {
        Ok(browser) => finish_sign_in(&aegis, &return_to, &browser, &caller).await,
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => error_page(error),
        Err(error) => sign_in::sign_in_page(
            &aegis,
            http_status(error.kind),
            &return_to,
            None,
            "",
            &error.to_string(),
        ),
    }
}
