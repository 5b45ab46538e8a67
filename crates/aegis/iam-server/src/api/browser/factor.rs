//! Setting up an authenticator app: from the account page, or during a sign-in that requires a second factor.
//!
//! A [`Browser`] is a browser's session. A *partial* or *pending* session has passed the first factor and
//! still needs the second.

use askama::Template;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{Notice, PageForm, cookie, error_page, page, set_session_cookie};
use iam_app::http::return_to::ReturnTo;
use iam_app::{Aegis, Browser, Caller, NewFactor};
use qrcodegen::{QrCode, QrCodeEcc};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::prompts::{SignInPage, code_prompt_page};

/// The form name that the CSRF token of a setup during sign-in is bound to.
const ENROL_FORM: &str = "enrol";
/// A CSRF token can also be bound to its form's content. This form's token is not.
const NO_BOUND_CONTENT: &str = "";

/// The width of the blank border that a QR code needs, in modules (the code's squares).
const QR_MARGIN: i32 = 4;

/// A QR code as SVG path data, with one unit per module.
struct QrImage {
    width: i32,
    path: String,
}

impl QrImage {
    /// Returns `None` if `text` is too long to encode.
    fn encode(text: &str) -> Option<Self> {
        let code = QrCode::encode_text(text, QrCodeEcc::Medium).ok()?;
        let mut path = String::new();
        for y in 0..code.size() {
            for x in 0..code.size() {
                if code.get_module(x, y) {
                    // Draw a square of size 1 at (x, y).
                    path += &format!("M{x} {y}h1v1h-1z");
                }
            }
        }
        Some(Self {
            width: code.size() + 2 * QR_MARGIN,
            path,
        })
    }
}

/// The page that shows a new TOTP key.
///
/// The form submits the key along with the code, so that the page can be shown again after a mistyped code.
/// The server only repeats a key that the browser has sent, and so never reveals the key a second time.
#[derive(Template)]
#[template(path = "factor_setup.html")]
pub(super) struct SetupPage<'a> {
    key: &'a str,
    qr_code: Option<QrImage>,
    token: String,
    /// Where the sign-in continues; `None` if the user came from the account page.
    sign_in_target: Option<&'a ReturnTo>,
    notice: Notice,
}

impl<'a> SetupPage<'a> {
    const TITLE: &'static str = "Set up two-factor authentication";

    pub(super) fn new(factor: &'a NewFactor, token: String) -> Self {
        Self {
            key: &factor.key,
            qr_code: QrImage::encode(&factor.uri),
            token,
            sign_in_target: None,
            notice: Notice::NONE,
        }
    }

    fn during_sign_in(partial_session: &Browser, factor: &'a NewFactor, return_to: &'a ReturnTo) -> Self {
        Self {
            sign_in_target: Some(return_to),
            ..Self::new(factor, partial_session.form_token(ENROL_FORM, NO_BOUND_CONTENT))
        }
    }

    pub(super) fn show(self) -> Response {
        page(StatusCode::OK, Self::TITLE, &self)
    }

    /// Shows the page again, with the reason why the code was not accepted.
    pub(super) fn reject(mut self, message: &str) -> Response {
        self.notice = Notice::failure(message);
        page(StatusCode::UNAUTHORIZED, Self::TITLE, &self)
    }
}

#[derive(Template)]
#[template(path = "recovery_codes.html")]
struct RecoveryCodesPage<'a> {
    codes: &'a [String],
    return_to: &'a ReturnTo,
}

pub(super) fn recovery_codes_page(codes: &[String], return_to: &ReturnTo) -> Response {
    let body = RecoveryCodesPage { codes, return_to };
    page(StatusCode::OK, "Two-factor authentication is on", &body)
}

/// Asks a browser that has passed the first factor for the second. A user without a second factor gets the
/// setup page.
pub(super) async fn ask_second_factor(
    aegis: &Aegis,
    return_to: &ReturnTo,
    partial_session: &Browser,
) -> Response {
    match aegis.begin_enrolment(partial_session).await {
        Ok(Some(factor)) => SetupPage::during_sign_in(partial_session, &factor, return_to).show(),
        // There is nothing to set up, because the user already has a second factor.
        Ok(None) => code_prompt_page(aegis, StatusCode::OK, return_to, Notice::NONE),
        Err(error) => error_page(error),
    }
}

/// The first code of a new authenticator app.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct EnrolmentForm {
    /// The CSRF token.
    token: String,
    /// Path of the page to continue to.
    then: String,
    /// The TOTP key that the page displayed.
    #[serde(default)]
    key: String,
    code: String,
}

/// Enrol second factor
///
/// Completes the sign-in of a user who needs a second factor and has none yet.
#[utoipa::path(post, path = "/second-factor/enrol", tag = "pages",
    request_body(content = EnrolmentForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The recovery codes", content_type = "text/html"),
        (status = 401, description = "Incorrect code, or the sign-in has expired", content_type = "text/html"),
        (status = 403, description = "The form came from another origin", content_type = "text/html"),
    ))]
pub(super) async fn enrol_second_factor(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(input): PageForm<EnrolmentForm>,
) -> Response {
    let return_to = ReturnTo::parse(&input.then).unwrap_or(ReturnTo::Account);
    let outcome = complete_enrolment(&aegis, &caller, &headers, &input, &return_to).await;
    outcome.unwrap_or_else(error_page)
}

/// Checks the first code of the new app, and returns the next page: the recovery codes on success, or a form
/// on which the user can try again.
async fn complete_enrolment(
    aegis: &Aegis,
    caller: &Caller,
    headers: &HeaderMap,
    input: &EnrolmentForm,
    return_to: &ReturnTo,
) -> Result<Response, ApiError> {
    let partial_session = aegis.pending_browser(cookie(headers).unwrap_or_default()).await?;
    let has_valid_token =
        |session: &Browser| session.verify_form_token(ENROL_FORM, NO_BOUND_CONTENT, &input.token);
    let Some(partial_session) = partial_session.filter(has_valid_token) else {
        return Ok(SignInPage::new(aegis, return_to)
            .error("the sign-in has expired; sign in again")
            .respond(StatusCode::UNAUTHORIZED));
    };

    match aegis
        .confirm_enrolment(&partial_session, &input.code, caller)
        .await
    {
        Ok((full_session, recovery_codes)) => {
            let response = recovery_codes_page(&recovery_codes, return_to);
            Ok(set_session_cookie(response, aegis, &full_session))
        }
        Err(error) => {
            let is_wrong_code = error.kind == ErrorKind::Unauthenticated;
            match aegis.pending_factor(&partial_session, &input.key).await? {
                // The setup of the submitted key is still unfinished, so show that key again.
                Some(factor) if is_wrong_code => {
                    let setup = SetupPage::during_sign_in(&partial_session, &factor, return_to);
                    Ok(setup.reject(&error.message))
                }
                _ => Err(error),
            }
        }
    }
}
