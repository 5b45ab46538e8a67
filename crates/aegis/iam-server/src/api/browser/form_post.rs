//! The page that posts an authorization response to the client (OAuth 2.0 Form Post Response Mode).

use askama::Template;
use aws_lc_rs::digest::{SHA256, digest};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use iam_app::http::pages::page;

/// The inline script with which the template submits its form. The content security policy allows it by hash.
const SCRIPT: &str = "document.getElementById('response').submit()";

#[derive(Template)]
#[template(path = "form_post.html")]
struct FormPostPage<'a> {
    action: &'a str,
    fields: &'a [(&'a str, String)],
}

/// Returns a page whose form posts `fields` to `action`, the client's redirect URI.
pub(super) fn respond(action: &str, fields: &[(&str, String)]) -> Response {
    let body = FormPostPage { action, fields };
    let mut response = page(StatusCode::OK, "Returning to the application", &body);
    // The policy omits `form-action`, because browsers would also apply it to the application's subsequent
    // redirects.
    let policy = format!(
        "default-src 'none'; style-src 'self'; img-src 'self'; script-src 'sha256-{}'; frame-ancestors 'none'; base-uri 'none'",
        STANDARD.encode(digest(&SHA256, SCRIPT.as_bytes()))
    );
    let headers = response.headers_mut();
    if let Ok(policy) = HeaderValue::try_from(policy) {
        headers.insert(header::CONTENT_SECURITY_POLICY, policy);
    }
    // This referrer policy lets the application see Aegis in the `Origin` header instead of `null`.
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("origin"));
    response
}
