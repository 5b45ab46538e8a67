//! Setting up an authenticator app: from the account page, or during a sign-in that requires a second factor.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{PageForm, cookie, error_page, escape, notice, page, set_cookie};
use iam_app::http::return_to::ReturnTo;
use iam_app::{Aegis, Browser, Caller, NewFactor};
use qrcodegen::{QrCode, QrCodeEcc};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::prompts::{code_prompt_page, sign_in_page};

const ENROL_FORM: &str = "enrol";

/// Renders `address` as an SVG QR code. Returns `None` if it is too long to encode.
fn qr_code(address: &str) -> Option<String> {
    let code = QrCode::encode_text(address, QrCodeEcc::Medium).ok()?;
    let size = code.size();
    let dark_modules = (0..size)
        .flat_map(|y| (0..size).map(move |x| (x, y)))
        .filter(|(x, y)| code.get_module(*x, *y));
    let path: String = dark_modules.map(|(x, y)| format!("M{x} {y}h1v1h-1z")).collect();
    let width = size + 8;
    Some(format!(
        "<svg class=\"qr\" viewBox=\"-4 -4 {width} {width}\" role=\"img\" aria-label=\"The key as a QR code\">\
         <path d=\"{path}\"/></svg>\n"
    ))
}

/// Renders the page that shows a new TOTP key. `form` is the form's opening tag with its hidden fields.
///
/// The form submits the key along with the code. After a mistyped code the page can then be shown again, but
/// only to a client that already knows the key.
pub(super) fn setup_page(factor: &NewFactor, intro: &str, form: &str, error_message: &str) -> Response {
    let key = escape(&factor.key);
    let body = format!(
        "{}<p>{intro}Scan the QR code with your authenticator app, or enter the key. Then enter the code from the app.</p>\n{}\
         <p class=\"quiet\"><code>{key}</code></p>\n{form}<input type=\"hidden\" name=\"key\" value=\"{key}\">\n\
         <label>Code\n<input class=\"code\" name=\"code\" inputmode=\"numeric\" autocomplete=\"one-time-code\" required></label>\n\
         <p class=\"buttons\"><button name=\"act\" value=\"confirm\">Turn on</button></p>\n</form>\n",
        notice(error_message),
        qr_code(&factor.uri).unwrap_or_default(),
    );
    let status = if error_message.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::UNAUTHORIZED
    };
    page(status, "Set up two-factor authentication", &body)
}

pub(super) fn recovery_codes_page(codes: &[String], return_to: &ReturnTo) -> Response {
    let items: String = codes
        .iter()
        .map(|code| format!("<li><code>{}</code></li>\n", escape(code)))
        .collect();
    let body = format!(
        "<p>Each sign-in now requires a code. Store these recovery codes in a safe place, not on your phone. Each \
         can be used once instead of a code. They are not shown again.</p>\n<ul class=\"codes\">\n{items}</ul>\n\
         <p class=\"buttons\"><a class=\"button other\" download=\"recovery-codes.txt\" href=\"data:text/plain,{}%0A\">Download</a>\n\
         <a class=\"button\" href=\"{}\">Continue</a></p>\n",
        escape(&codes.join("%0A")),
        escape(&return_to.to_path()),
    );
    page(StatusCode::OK, "Two-factor authentication is on", &body)
}

fn enrolment_page(
    partial_session: &Browser,
    factor: &NewFactor,
    return_to: &ReturnTo,
    error_message: &str,
) -> Response {
    let form = format!(
        "<form method=\"post\" action=\"/second-factor/enrol\">\n<input type=\"hidden\" name=\"token\" value=\"{}\">\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n",
        partial_session.form_token(ENROL_FORM, ""),
        escape(&return_to.to_path()),
    );
    setup_page(
        factor,
        "This sign-in requires a second factor. ",
        &form,
        error_message,
    )
}

/// Asks a browser that has passed the first factor for the second. A user without a second factor gets the
/// setup page.
pub(super) async fn ask_second_factor(
    aegis: &Aegis,
    return_to: &ReturnTo,
    partial_session: &Browser,
) -> Response {
    match aegis.begin_enrolment(partial_session).await {
        Ok(Some(factor)) => enrolment_page(partial_session, &factor, return_to, ""),
        Ok(None) => code_prompt_page(aegis, StatusCode::OK, return_to, ""),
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
    let response = async {
        let partial_session = aegis
            .pending_browser(cookie(&headers).unwrap_or_default())
            .await?;
        let Some(partial_session) = partial_session
            .filter(|partial_session| partial_session.verify_form_token(ENROL_FORM, "", &input.token))
        else {
            return Ok(sign_in_page(
                &aegis,
                StatusCode::UNAUTHORIZED,
                &return_to,
                None,
                "",
                "the sign-in has expired; sign in again",
            ));
        };
        match aegis
            .confirm_enrolment(&partial_session, &input.code, &caller)
            .await
        {
            Ok((browser, codes)) => Ok(set_cookie(
                recovery_codes_page(&codes, &return_to),
                &browser.cookie(),
            )),
            Err(error) => match aegis.pending_factor(&partial_session, &input.key).await? {
                Some(factor) if error.kind == ErrorKind::Unauthenticated => Ok(enrolment_page(
                    &partial_session,
                    &factor,
                    &return_to,
                    &error.message,
                )),
                _ => Err::<_, ApiError>(error),
            },
        }
    };
    response.await.unwrap_or_else(error_page)
}
