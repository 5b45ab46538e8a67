//! CORS middleware for applications that run in a browser.
//!
//! These endpoints read no cookies, so an origin gains nothing from being allowed to send them. The pages
//! that do read cookies get no CORS headers.

use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use hearth_service::error::ApiError;

use crate::aegis::Aegis;
use crate::state::openid::OriginAccess;

/// Paths that any origin may read.
const PUBLIC_PATHS: [&str; 4] = [
    super::realms::DESCRIPTION_PATH,
    "/.well-known/openid-configuration",
    "/.well-known/oauth-authorization-server",
    "/jwks.json",
];
/// Paths that only the registered origins of OAuth clients may call.
const CLIENT_PATHS: [&str; 4] = [
    "/oauth2/token",
    "/oauth2/userinfo",
    "/oauth2/revoke",
    "/oauth2/device_authorization",
];

pub(super) async fn handle(State(aegis): State<Aegis>, request: Request, next: Next) -> Response {
    let is_public = PUBLIC_PATHS.contains(&request.uri().path());
    if !is_public && !CLIENT_PATHS.contains(&request.uri().path()) {
        return next.run(request).await;
    }

    let request_origin = request.headers().get(header::ORIGIN).cloned();
    let access = match request_origin.as_ref().filter(|_| !is_public) {
        Some(origin) => match aegis.origin_access(origin.to_str().unwrap_or_default()).await {
            Ok(access) => access,
            Err(error) => return ApiError::from(error).into_response(),
        },
        None => OriginAccess::Denied,
    };
    // `None` leaves out the CORS headers, so that the browser withholds the response from the script.
    let allowed_origin = if is_public {
        Some(HeaderValue::from_static("*"))
    } else {
        request_origin.filter(|_| access != OriginAccess::Denied)
    };

    let is_preflight = request.method() == Method::OPTIONS
        && request
            .headers()
            .contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
    let mut response = if is_preflight {
        let headers = [
            (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST"),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                "authorization, content-type, x-requested-with",
            ),
            (header::ACCESS_CONTROL_MAX_AGE, "600"),
        ];
        (StatusCode::NO_CONTENT, headers).into_response()
    } else {
        next.run(request).await
    };

    let headers = response.headers_mut();
    if !is_public {
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
    if let Some(allowed_origin) = allowed_origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed_origin);
        headers.insert(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("www-authenticate"),
        );
    }
    if access == OriginAccess::WithCredentials {
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
    }
    response
}
