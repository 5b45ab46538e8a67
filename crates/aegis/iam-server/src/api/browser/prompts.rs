//! The pages that ask for a password and for a second factor. Every flow that needs a sign-in shows them.

use std::fmt;

use askama::Template;
use axum::http::StatusCode;
use axum::response::Response;
use hearth_types::Name;
use iam_app::Aegis;
use iam_app::http::pages::{Notice, page};
use iam_app::http::return_to::ReturnTo;
use iam_authn::redirect::encode;

#[derive(Template)]
#[template(path = "sign_in.html")]
pub(super) struct SignInPage<'a> {
    return_to: &'a ReturnTo,
    client_name: Option<&'a str>,
    username: &'a str,
    notice: Notice,
    /// `None` if the cluster does not support passkeys.
    passkey_challenge: Option<String>,
    /// The external identity providers, each of which gets a button.
    providers: Vec<Name>,
    offers_remember_me: bool,
    remember: bool,
    offers_registration: bool,
}

impl<'a> SignInPage<'a> {
    pub(super) fn new(aegis: &Aegis, return_to: &'a ReturnTo) -> Self {
        Self {
            return_to,
            client_name: None,
            username: "",
            notice: Notice::NONE,
            passkey_challenge: aegis.sign_in_challenge(),
            providers: aegis.offered_providers(),
            offers_remember_me: aegis.offers_remember_me(),
            remember: false,
            offers_registration: aegis.offers_registration(),
        }
    }

    /// Names the OAuth client that the user signs in to.
    pub(super) fn client_name(self, client_name: Option<&'a str>) -> Self {
        Self { client_name, ..self }
    }

    /// Fills in the username field.
    pub(super) fn username(self, username: &'a str) -> Self {
        Self { username, ..self }
    }

    /// Ticks the checkbox "Remember me".
    pub(super) fn remember(self, remember: bool) -> Self {
        Self { remember, ..self }
    }

    pub(super) fn error(mut self, message: impl fmt::Display) -> Self {
        self.notice = Notice::failure(message);
        self
    }

    pub(super) fn respond(self, status: StatusCode) -> Response {
        page(status, "Sign in", &self)
    }

    fn encoded_return_path(&self) -> String {
        encode(&self.return_to.to_path())
    }
}

#[derive(Template)]
#[template(path = "code_prompt.html")]
struct CodePromptPage<'a> {
    return_to: &'a ReturnTo,
    notice: Notice,
    passkey_challenge: Option<String>,
}

pub(super) fn code_prompt_page(
    aegis: &Aegis,
    status: StatusCode,
    return_to: &ReturnTo,
    notice: Notice,
) -> Response {
    let body = CodePromptPage {
        return_to,
        notice,
        passkey_challenge: aegis.sign_in_challenge(),
    };
    page(status, "Two-factor authentication", &body)
}
