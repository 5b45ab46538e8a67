//! The page on which a person who is signed in lets a device in (RFC 8628 section 3.3).

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use hearth_api::Query;
use hearth_service::error::{ApiError, ErrorKind, http_status};
use iam_authn::device::normalise;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::extract::Caller;
use super::pages::{PageForm, escape, failure, notice, page};
use super::sign_in::{self, Then, browser};
use crate::app::openid::Browser;
use crate::app::{Aegis, Decision};

/// The code, when the person followed the complete address.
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
    /// `approve` or `deny`.
    decision: String,
}

const DEVICE: &str = "device";

/// What was typed is shown again, so the form's token does not cover it.
fn form(status: StatusCode, browser: &Browser, code: &str, problem: &str) -> Response {
    let body = format!(
        "<p>You are signed in as <strong>{}</strong>. A device is requesting access to your account, with all your permissions. Approve \
         only if you just started this sign-in and the device shows this code.</p>\n{}\
         <form method=\"post\" action=\"/device\">\n\
         <input type=\"hidden\" name=\"token\" value=\"{}\">\n\
         <label>Code\n<input class=\"code\" name=\"user_code\" value=\"{}\" autocomplete=\"off\" spellcheck=\"false\" \
         required></label>\n\
         <p class=\"buttons\"><button name=\"decision\" value=\"approve\">Approve</button>\n\
         <button class=\"other\" name=\"decision\" value=\"deny\">Deny</button></p>\n</form>\n",
        escape(browser.name().as_str()),
        notice(problem),
        browser.form_token(DEVICE, ""),
        escape(code),
    );
    page(status, "Approve this device?", &body)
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
    headers: HeaderMap,
    query: Result<Query<CodeQuery>, ApiError>,
) -> Response {
    let code = query.ok().and_then(|query| normalise(&query.0.user_code?));
    match browser(&aegis, &headers).await {
        Ok(Some(browser)) => form(StatusCode::OK, &browser, code.as_deref().unwrap_or_default(), ""),
        Ok(None) => sign_in::form(&aegis, StatusCode::OK, &Then::Device(code), None, "", ""),
        Err(response) => *response,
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
    PageForm(given): PageForm<DecisionForm>,
) -> Response {
    let browser = match browser(&aegis, &headers).await {
        Ok(Some(browser)) => browser,
        Ok(None) => {
            let then = Then::Device(normalise(&given.user_code));
            return sign_in::form(
                &aegis,
                StatusCode::UNAUTHORIZED,
                &then,
                None,
                "",
                "your session has expired",
            );
        }
        Err(response) => return *response,
    };
    if !browser.made_form(DEVICE, "", &given.token) {
        return form(
            StatusCode::FORBIDDEN,
            &browser,
            &given.user_code,
            "the page has expired; try again",
        );
    }
    let decision = match given.decision.as_str() {
        "approve" => Decision::Approve,
        "deny" => Decision::Deny,
        _ => {
            return form(
                StatusCode::BAD_REQUEST,
                &browser,
                &given.user_code,
                "choose Approve or Deny",
            );
        }
    };
    match (
        aegis
            .device_decide(&given.user_code, &browser, decision, &caller)
            .await,
        decision,
    ) {
        (Ok(()), Decision::Approve) => page(
            StatusCode::OK,
            "Device approved",
            "<p>You can close this page and return to the device.</p>\n",
        ),
        (Ok(()), Decision::Deny) => page(
            StatusCode::OK,
            "Device denied",
            "<p>The device was not signed in.</p>\n",
        ),
        (Err(error), _) if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) => failure(error),
        (Err(error), _) if error.kind == ErrorKind::Unauthenticated => {
            let then = Then::Device(normalise(&given.user_code));
            sign_in::form(
                &aegis,
                StatusCode::UNAUTHORIZED,
                &then,
                None,
                "",
                &error.to_string(),
            )
        }
        (Err(error), _) => form(
            http_status(error.kind),
            &browser,
            &given.user_code,
            &error.to_string(),
        ),
    }
}
