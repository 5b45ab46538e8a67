//! Branding (the organisation's name and logo on every page) and the start page.

use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse as _, Response};
use hearth_service::error::{ApiError, ErrorKind};

use super::pages::{PageContent, redirect, render_failure};
use crate::aegis::Aegis;

/// Middleware that renders a page with the organisation's name and logo, so that page handlers need not know
/// them.
pub(super) async fn apply(State(aegis): State<Aegis>, mut response: Response) -> Response {
    if let Some(content) = response.extensions_mut().remove::<PageContent>() {
        response.headers_mut().remove(header::CONTENT_LENGTH);
        match content.render(&aegis.branding()) {
            Ok(html) => *response.body_mut() = html.into(),
            Err(error) => return render_failure(error),
        }
    }
    response
}

/// Serves the logo. Pages add its hash to the URL, so it can be cached.
pub async fn logo(aegis: Aegis) -> Result<Response, ApiError> {
    let (content_type, image) = aegis.logo().await?;
    let headers = [
        (header::CONTENT_TYPE, content_type.as_str()),
        (header::CACHE_CONTROL, "max-age=3600"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // An SVG that is opened directly must not run scripts in this origin.
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; style-src 'unsafe-inline'; img-src data:; sandbox",
        ),
    ];
    Ok((headers, image).into_response())
}

/// Redirects a browser to the account page. Other clients get a 404.
pub async fn start_page(headers: HeaderMap) -> Result<Response, ApiError> {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok());
    if accept.is_some_and(|accept| accept.contains("text/html")) {
        return Ok(redirect("/account"));
    }
    Err(ApiError::new(ErrorKind::NotFound, "no route matches `GET /`")
        .hint("`GET /openapi.json` describes the API"))
}
