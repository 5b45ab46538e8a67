//! The page on which a signed-in user approves a device (RFC 8628 section 3.3).
//!
//! The user enters the code that the device displays, reviews the device's request, and then approves or
//! denies it. Both forms post to [`decide`], which tells them apart by their CSRF tokens: only the token of
//! the review page is bound to the code. A [`Browser`] is the user's signed-in browser session.

use askama::Template;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_api::Query;
use hearth_service::error::{ApiError, ErrorKind, http_status};
use iam_app::http::pages::{Notice, PageForm, error_page, message_page, page};
use iam_app::http::return_to::ReturnTo;
use iam_app::openid::{Decision, DeviceSummary};
use iam_app::{Aegis, Browser, Caller};
use iam_authn::device::normalise;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::prompts::SignInPage;
use super::request::browser_session;

/// Query of the device page. It has the code if the user opened `verification_uri_complete`.
#[derive(Debug, Deserialize)]
pub(super) struct CodeQuery {
    user_code: Option<String>,
}

/// The form of the device approval page.
#[derive(Deserialize, Serialize, ToSchema)]
pub(super) struct DecisionForm {
    user_code: String,
    /// The CSRF token.
    token: String,
    /// `review`, `approve` or `deny`.
    decision: String,
}

/// The form name that the CSRF tokens of both pages are bound to.
const DEVICE_FORM: &str = "device";
/// The content of a CSRF token that is not bound to a user code.
const ANY_CODE: &str = "";

/// The page that a submitted form came from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourcePage {
    CodeEntry,
    Review,
}

impl SourcePage {
    /// Identifies the page by the form's CSRF token. Returns `None` if neither page has issued the token.
    fn from_token(browser: &Browser, code: &str, token: &str) -> Option<Self> {
        if browser.verify_form_token(DEVICE_FORM, code, token) {
            Some(Self::Review)
        } else if browser.verify_form_token(DEVICE_FORM, ANY_CODE, token) {
            Some(Self::CodeEntry)
        } else {
            None
        }
    }
}

/// What a submitted form asks for.
#[derive(Clone, Copy)]
enum Action {
    ShowReview,
    Decide(Decision),
}

#[derive(Template)]
#[template(path = "device_code.html")]
struct CodeEntryPage<'a> {
    username: &'a str,
    notice: Notice,
    token: String,
    code: &'a str,
}

#[derive(Template)]
#[template(path = "device_review.html")]
struct ReviewPage<'a> {
    username: &'a str,
    device: &'a DeviceSummary,
    token: String,
    code: &'a str,
}

/// Renders the form that asks for the user code. The user can edit the code, so the CSRF token is not bound
/// to it.
fn code_entry_page(status: StatusCode, browser: &Browser, code: &str, notice: Notice) -> Response {
    let body = CodeEntryPage {
        username: browser.username(),
        notice,
        token: browser.form_token(DEVICE_FORM, ANY_CODE),
        code,
    };
    page(status, "Sign in a device", &body)
}

/// Shows which client requests which access, and from which address (RFC 8628 section 5.4). The CSRF token is
/// bound to the code.
fn review_page(browser: &Browser, code: &str, device: &DeviceSummary) -> Response {
    let body = ReviewPage {
        username: browser.username(),
        device,
        token: browser.form_token(DEVICE_FORM, code),
        code,
    };
    page(StatusCode::OK, "Approve this device?", &body)
}

/// Show device approval page
///
/// The verification page of the device flow (RFC 8628 section 3.3).
#[utoipa::path(get, path = "/device", operation_id = "show_device_page", tag = "pages",
    params(("user_code" = Option<String>, Query, description = "The code to fill in")),
    responses(
        (status = 200, description = "The approval page or the sign-in page", content_type = "text/html"),
    ))]
pub(super) async fn show(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    query: Result<Query<CodeQuery>, ApiError>,
) -> Response {
    // A malformed query or code counts as no code.
    let given_code = query.ok().and_then(|Query(query)| query.user_code);
    let code = given_code.as_deref().and_then(normalise);

    let browser = match browser_session(&aegis, &headers).await {
        Ok(Some(browser)) => browser,
        Ok(None) => return SignInPage::new(&aegis, &ReturnTo::Device(code)).respond(StatusCode::OK),
        Err(response) => return *response,
    };
    let Some(code) = code else {
        let empty_code = "";
        return code_entry_page(StatusCode::OK, &browser, empty_code, Notice::NONE);
    };
    match aegis.device_summary(&code, &caller).await {
        Ok(device) => review_page(&browser, &code, &device),
        Err(error) => code_entry_page(StatusCode::OK, &browser, &code, Notice::failure(&error)),
    }
}

/// Approve or deny device
///
/// Submits the form of the device approval page.
#[utoipa::path(post, path = "/device", tag = "pages",
    request_body(content = DecisionForm, content_type = "application/x-www-form-urlencoded"),
    responses(
        (status = 200, description = "The decision was recorded", content_type = "text/html"),
        (status = 401, description = "The sign-in page", content_type = "text/html"),
        (status = 403, description = "The form came from another origin or has expired", content_type = "text/html"),
        (status = 404, description = "The code is invalid or has expired", content_type = "text/html"),
    ))]
pub(super) async fn decide(
    aegis: Aegis,
    caller: Caller,
    headers: HeaderMap,
    PageForm(input): PageForm<DecisionForm>,
) -> Response {
    let browser = match browser_session(&aegis, &headers).await {
        Ok(Some(browser)) => browser,
        Ok(None) => {
            let return_to = ReturnTo::Device(normalise(&input.user_code));
            return SignInPage::new(&aegis, &return_to)
                .error("your session has expired")
                .respond(StatusCode::UNAUTHORIZED);
        }
        Err(response) => return *response,
    };

    // A malformed code is kept as it was entered. Looking it up then fails with a message for the user.
    let code = normalise(&input.user_code).unwrap_or_else(|| input.user_code.clone());
    let retry_page = |status, error_message: &str| {
        code_entry_page(status, &browser, &input.user_code, Notice::failure(error_message))
    };

    let Some(source_page) = SourcePage::from_token(&browser, &code, &input.token) else {
        return retry_page(StatusCode::FORBIDDEN, "the page has expired; try again");
    };

    let action = match input.decision.as_str() {
        "approve" => Action::Decide(Decision::Approve),
        "deny" => Action::Decide(Decision::Deny),
        "review" => Action::ShowReview,
        _ => return retry_page(StatusCode::BAD_REQUEST, "choose Approve or Deny"),
    };
    match perform_action(&aegis, &browser, &code, source_page, action, &caller).await {
        Ok(response) => response,
        Err(error) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => error_page(error),
        Err(error) if error.kind == ErrorKind::Unauthenticated => {
            let return_to = ReturnTo::Device(normalise(&code));
            SignInPage::new(&aegis, &return_to)
                .error(&error)
                .respond(StatusCode::UNAUTHORIZED)
        }
        Err(error) => retry_page(http_status(error.kind), &error.to_string()),
    }
}

/// Records the user's decision or shows the review page, and returns the next page.
async fn perform_action(
    aegis: &Aegis,
    browser: &Browser,
    code: &str,
    source_page: SourcePage,
    action: Action,
    caller: &Caller,
) -> Result<Response, ApiError> {
    let device = aegis.device_summary(code, caller).await?;
    let Action::Decide(decision) = action else {
        return Ok(review_page(browser, code, &device));
    };

    // A device is either an OAuth client, which requests scopes, or Hearth's CLI, which does not.
    let is_cli = device.scopes.is_none();
    // The user must review an OAuth client before deciding. The CLI is exempt, because existing scripts
    // approve it in one step.
    if !is_cli && source_page != SourcePage::Review {
        return Ok(review_page(browser, code, &device));
    }

    aegis.device_decide(code, browser, decision, caller).await?;
    Ok(match decision {
        Decision::Approve => message_page(
            "Device approved",
            "You can close this page and return to the device.",
        ),
        Decision::Deny => message_page("Device denied", "The device was not signed in."),
    })
}
