//! Passkey forms and passkey sign-in. These pages need a script, because WebAuthn is only available to
//! JavaScript.

use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::{ErrorKind, http_status};
use iam_app::{
    app::{Aegis, Caller, Passkey, ShownPasskey, openid::Browser},
    http::{
        pages::{PageForm, cookie, escape, failure},
        return_to::ReturnTo,
    },
};
use iam_authn::passkey::ALGORITHMS;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::sign_in::{self, browser, go_on};

const SCRIPT: &str = include_str!("passkeys.js");
/// The element in which the script displays errors.
const OUTPUT: &str = "<output role=\"alert\"></output>\n";

/// Serves `passkeys.js`.
pub(super) async fn script() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/javascript; charset=utf-8"),
        (header::CACHE_CONTROL, "max-age=3600"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, SCRIPT).into_response()
}

fn hidden(names: &[&str]) -> String {
    names
        .iter()
        .map(|name| format!("<input type=\"hidden\" name=\"{name}\">\n"))
        .collect()
}

/// Renders the button that signs in with a passkey, or an empty string if the cluster does not support
/// passkeys.
pub(super) fn button(aegis: &Aegis, then: &ReturnTo) -> String {
    let Some(challenge) = aegis.sign_in_challenge() else {
        return String::new();
    };
    format!(
        "<form method=\"post\" action=\"/passkey\" data-passkey=\"show\" data-challenge=\"{challenge}\" hidden>\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n{}{OUTPUT}\
         <p class=\"buttons\"><button class=\"other\">Use a passkey</button></p>\n</form>\n",
        escape(&then.to_path()),
        hidden(&["id", "user", "client_data", "device_data", "signature"]),
    )
}

/// Renders the form that asks the authenticator to create a passkey.
pub(super) fn maker(browser: &Browser, token: &str, challenge: &str, known: &[Passkey]) -> String {
    let known: Vec<_> = known.iter().map(|passkey| passkey.id.as_str()).collect();
    format!(
        "<form method=\"post\" action=\"/account\" data-passkey=\"make\" data-challenge=\"{challenge}\" \
         data-user=\"{}\" data-name=\"{}\" data-known=\"{}\" data-algorithms=\"{}\" hidden>\n\
         <input type=\"hidden\" name=\"token\" value=\"{token}\">\n\
         <input type=\"hidden\" name=\"act\" value=\"add-passkey\">\n{}\
         <label>Passkey name\n<input name=\"name\" maxlength=\"50\" placeholder=\"laptop\" autofocus></label>\n\
         {OUTPUT}<p class=\"buttons\"><button>Create passkey</button></p>\n</form>\n",
        URL_SAFE_NO_PAD.encode(browser.principal().as_uuid().as_bytes()),
        escape(browser.username()),
        known.join(" "),
        ALGORITHMS.map(|algorithm| algorithm.to_string()).join(" "),
        hidden(&["client_data", "device_data"]),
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
    PageForm(given): PageForm<PasskeyForm>,
) -> Response {
    let then = ReturnTo::parse(&given.then).unwrap_or(ReturnTo::Account);
    let before = match browser(&aegis, &headers).await {
        Ok(before) => before,
        Err(response) => return *response,
    };
    let shown = ShownPasskey {
        id: &given.id,
        user: &given.user,
        client_data: &given.client_data,
        device_data: &given.device_data,
        signature: &given.signature,
    };
    let half = cookie(&headers).filter(|_| before.is_none());
    match aegis.show_passkey(&shown, half, before.as_ref(), &caller).await {
        Ok(browser) => go_on(&aegis, &then, &browser, &caller).await,
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => failure(error),
        Err(error) => sign_in::form(
            &aegis,
            http_status(error.kind),
            &then,
            None,
            "",
            &error.to_string(),
        ),
    }
}
