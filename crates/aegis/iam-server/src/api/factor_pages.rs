//! Setting up an authenticator app: from the account page, or during a sign-in that requires a second factor.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::{
    app::{Aegis, Caller, NewFactor, openid::Browser},
    http::{
        pages::{PageForm, cookie, escape, failure, notice, page, set_cookie},
        return_to::ReturnTo,
    },
};
use qrcodegen::{QrCode, QrCodeEcc};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::sign_in;

const ENROL: &str = "enrol";

/// Renders `address` as an SVG QR code. Returns `None` if it is too long to encode.
fn qr_code(address: &str) -> Option<String> {
    let code = QrCode::encode_text(address, QrCodeEcc::Medium).ok()?;
    let size = code.size();
    let dark = (0..size)
        .flat_map(|y| (0..size).map(move |x| (x, y)))
        .filter(|(x, y)| code.get_module(*x, *y));
    let path: String = dark.map(|(x, y)| format!("M{x} {y}h1v1h-1z")).collect();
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
pub(super) fn setup(new: &NewFactor, intro: &str, form: &str, problem: &str) -> Response {
    let key = escape(&new.key);
    let body = format!(
        "{}<p>{intro}Scan the QR code with your authenticator app, or enter the key. Then enter the code from the app.</p>\n{}\
         <p class=\"quiet\"><code>{key}</code></p>\n{form}<input type=\"hidden\" name=\"key\" value=\"{key}\">\n\
         <label>Code\n<input class=\"code\" name=\"code\" inputmode=\"numeric\" autocomplete=\"one-time-code\" required></label>\n\
         <p class=\"buttons\"><button name=\"act\" value=\"confirm\">Turn on</button></p>\n</form>\n",
        notice(problem),
        qr_code(&new.address).unwrap_or_default(),
    );
    let status = if problem.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::UNAUTHORIZED
    };
    page(status, "Set up two-factor authentication", &body)
}

pub(super) fn recovery_codes(codes: &[String], then: &ReturnTo) -> Response {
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
        escape(&then.to_path()),
    );
    page(StatusCode::OK, "Two-factor authentication is on", &body)
}

fn enrolment(half: &Browser, new: &NewFactor, then: &ReturnTo, problem: &str) -> Response {
    let form = format!(
        "<form method=\"post\" action=\"/second-factor/enrol\">\n<input type=\"hidden\" name=\"token\" value=\"{}\">\n\
         <input type=\"hidden\" name=\"then\" value=\"{}\">\n",
        half.form_token(ENROL, ""),
        escape(&then.to_path()),
    );
    setup(new, "This sign-in requires a second factor. ", &form, problem)
}

/// Asks a browser that has passed the first factor for the second. A user without a second factor gets the
/// setup page.
pub(super) async fn ask_second_factor(aegis: &Aegis, then: &ReturnTo, half: &Browser) -> Response {
    match aegis.begin_enrolment(half).await {
        Ok(Some(new)) => enrolment(half, &new, then, ""),
        Ok(None) => sign_in::ask_code(aegis, StatusCode::OK, then, ""),
        Err(error) => failure(error),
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
    PageForm(given): PageForm<EnrolmentForm>,
) -> Response {
    let then = ReturnTo::parse(&given.then).unwrap_or(ReturnTo::Account);
    let enrolled = async {
        let half = aegis.half_browser(cookie(&headers).unwrap_or_default()).await?;
        let Some(half) = half.filter(|half| half.made_form(ENROL, "", &given.token)) else {
            return Ok(sign_in::form(
                &aegis,
                StatusCode::UNAUTHORIZED,
                &then,
                None,
                "",
                "the sign-in has expired; sign in again",
            ));
        };
        match aegis.confirm_enrolment(&half, &given.code, &caller).await {
            Ok((browser, codes)) => Ok(set_cookie(recovery_codes(&codes, &then), &browser.cookie())),
            Err(error) => match aegis.pending_factor(&half, &given.key).await? {
                Some(new) if error.kind == ErrorKind::Unauthenticated => {
                    Ok(enrolment(&half, &new, &then, &error.message))
                }
                _ => Err::<_, ApiError>(error),
            },
        }
    };
    enrolled.await.unwrap_or_else(failure)
}
