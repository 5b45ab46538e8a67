//! Reads the session cookie and the query string of a browser's request.

use axum::extract::rejection::StringRejection;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use hearth_service::error::{ApiError, ErrorKind};
use iam_app::http::pages::{cookie, error_page, meta_redirect, redirect};
use iam_app::{Aegis, Browser};
use serde::de::DeserializeOwned;

/// How the browser sent the current request, which decides how it can be redirected to another origin.
#[derive(Clone, Copy)]
pub(super) enum Navigation {
    /// By following a link or a redirect. An HTTP redirect works.
    Link,
    /// By submitting a form. The `form-action` policy of the form's page would block an HTTP redirect, so the
    /// response is a page that forwards the browser.
    Form,
}

impl Navigation {
    pub(super) fn redirect(self, url: &str) -> Response {
        match self {
            Self::Link => redirect(url),
            Self::Form => meta_redirect(url),
        }
    }
}

/// Returns the request's browser session, or `None` if the browser is not signed in. The error is an error
/// page that is ready to send.
pub(super) async fn browser_session(
    aegis: &Aegis,
    headers: &HeaderMap,
) -> Result<Option<Browser>, Box<Response>> {
    match cookie(headers) {
        None => Ok(None),
        Some(cookie) => aegis
            .browser(cookie)
            .await
            .map_err(|error| Box::new(error_page(error))),
    }
}

/// Returns the unparsed query string, so that a form can submit it again.
pub(super) fn raw_query(uri: &Uri) -> &str {
    uri.query().unwrap_or_default()
}

/// Maximum size of a form body that is redirected as a query string.
const MAX_QUERY_BYTES: usize = 32 * 1024;

/// Parses a query string. Returns `None` if a parameter is repeated or malformed.
pub(super) fn parse_query<T: DeserializeOwned>(query_string: &str) -> Option<T> {
    // RFC 6749 section 3.1: a parameter without a value counts as omitted.
    let has_value = |pair: &&str| pair.split_once('=').is_some_and(|(_, value)| !value.is_empty());
    let query_string = query_string
        .split('&')
        .filter(has_value)
        .collect::<Vec<_>>()
        .join("&");

    // axum parses a query only from a complete URI.
    let uri = Uri::builder()
        .path_and_query(format!("/?{query_string}"))
        .build()
        .ok()?;
    axum::extract::Query::try_from_uri(&uri).ok().map(|query| query.0)
}

/// Redirects a form POST to a GET of `path`, because browsers omit the session cookie from cross-site POSTs.
/// The parameters are not secret, so they can go into a URL.
pub(super) fn redirect_to_get(path: &str, body: Result<String, StringRejection>) -> Response {
    let is_valid_query =
        |body: &String| body.len() <= MAX_QUERY_BYTES && body.bytes().all(|byte| byte.is_ascii_graphic());
    let Some(body) = body.ok().filter(is_valid_query) else {
        return error_page(ApiError::new(
            ErrorKind::InvalidArgument,
            "invalid request from the application",
        ));
    };
    redirect(&format!("{path}?{body}"))
}
