//! The pages that ask for a password and for a second factor. Every flow that needs a sign-in shows them.

use axum::http::StatusCode;
use axum::response::Response;
use iam_app::Aegis;
use iam_app::http::pages::{escape, notice, page};
use iam_app::http::return_to::ReturnTo;
use iam_authn::redirect::encode;

use super::authorize::client_name;

/// Renders the sign-in page.
pub(super) fn sign_in_page(
    aegis: &Aegis,
    status: StatusCode,
    return_to: &ReturnTo,
    client_name: Option<&str>,
    username: &str,
    error_message: &str,
) -> Response {
    let purpose = match (return_to, client_name) {
        (ReturnTo::Authorize(_), Some(client_name)) => {
            format!("<p>to continue to <strong>{}</strong></p>\n", escape(client_name))
        }
        (ReturnTo::Account, _) => "<p>to manage your account</p>\n".to_owned(),
        (ReturnTo::Console(_), _) => "<p>to continue to the console</p>\n".to_owned(),
        _ => "<p>to approve a device</p>\n".to_owned(),
    };
    // Focus the password field if the username is already filled in, as it is after a wrong password.
    let (username_focus, password_focus) = if username.is_empty() {
        (" autofocus", "")
    } else {
        ("", " autofocus")
    };
    let body = format!(
        "{purpose}{}<form method=\"post\" action=\"/sign-in\">\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n\
         <label>Username\n<input name=\"username\" value=\"{}\" autocomplete=\"username\" autocapitalize=\"none\" \
         spellcheck=\"false\" required{username_focus}></label>\n\
         <label>Password\n<input name=\"password\" type=\"password\" autocomplete=\"current-password\" \
         required{password_focus}></label>\n\
         <p class=\"buttons\"><button>Sign in</button></p>\n</form>\n{}{}\
         <p class=\"forgot quiet\"><a href=\"/account/forgot\">Forgot your password?</a></p>\n",
        notice(error_message),
        escape(&return_to.to_path()),
        escape(username),
        sign_in_button(aegis, return_to),
        provider_buttons(aegis, return_to),
    );
    page(status, "Sign in", &body)
}

pub(super) fn code_prompt_page(
    aegis: &Aegis,
    status: StatusCode,
    return_to: &ReturnTo,
    error_message: &str,
) -> Response {
    let body = format!(
        "<p>Enter the code from your authenticator app, or a recovery code.</p>\n{}\
         <form method=\"post\" action=\"/second-factor\">\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n\
         <label>Code\n<input class=\"code\" name=\"code\" autocomplete=\"one-time-code\" required autofocus></label>\n\
         <p class=\"buttons\"><button>Sign in</button></p>\n</form>\n{}",
        notice(error_message),
        escape(&return_to.to_path()),
        sign_in_button(aegis, return_to),
    );
    page(status, "Two-factor authentication", &body)
}

/// Renders one button per identity provider for the sign-in page.
pub(super) fn provider_buttons(aegis: &Aegis, return_to: &ReturnTo) -> String {
    let return_to = encode(&return_to.to_path());
    let button = |name| {
        format!(
            "<p class=\"buttons\"><a class=\"button other\" href=\"/federation/{name}?then={return_to}\">\
             Sign in with {name}</a></p>\n"
        )
    };
    aegis.offered_providers().into_iter().map(button).collect()
}

/// The element in which the script displays errors.
pub(super) const ERROR_OUTPUT: &str = "<output role=\"alert\"></output>\n";

pub(super) fn hidden_inputs(names: &[&str]) -> String {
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
