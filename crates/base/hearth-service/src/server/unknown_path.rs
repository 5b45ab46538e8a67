//! Reports an unknown path in the client's own protocol.
//!
//! One port serves both HTTP and gRPC, but a router has only one fallback. tonic's fallback responds with 200
//! and a `grpc-status` header, which an HTTP client mistakes for success, and a REST fallback sends JSON to
//! gRPC clients. This module converts the response, whichever fallback the router has.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, Method, StatusCode, Uri, header};

use crate::error::{ApiError, ErrorKind};

/// Whether the headers are those of a gRPC request or response.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Returns whether the path has the form `/package.Service/Method`.
///
/// The server uses this to keep plain HTTP requests away from gRPC routes. tonic does not check the content
/// type, so a web page could otherwise make a browser post a call to a loopback port as `text/plain`.
pub(super) fn is_grpc_method(path: &str) -> bool {
    let is_capitalized = |name: &str| name.starts_with(|first: char| first.is_ascii_uppercase());
    let mut segments = path.split('/').skip(1);
    let (Some(service), Some(method), None) = (segments.next(), segments.next(), segments.next()) else {
        return false;
    };
    let Some((_package, service_name)) = service.rsplit_once('.') else {
        return false;
    };
    is_capitalized(service_name) && is_capitalized(method)
}

/// The 404 for a plain HTTP request that no route serves.
pub(super) fn not_found(method: &Method, uri: &Uri) -> Response {
    let path = uri.path();
    let hint = if is_grpc_method(path) {
        "a gRPC method needs HTTP/2 and `Content-Type: application/grpc`"
    } else {
        "check the path and the port"
    };
    let message = format!("no HTTP route on this port matches `{method} {path:.200}`");
    ApiError::new(ErrorKind::NotFound, message)
        .hint(hint)
        .into_response()
}

/// Adapts a response for a plain HTTP client: a gRPC status or an empty 404 becomes a 404 with an error body.
pub(super) fn for_http(method: &Method, uri: &Uri, response: Response) -> Response {
    let headers = response.headers();
    let is_empty_404 =
        response.status() == StatusCode::NOT_FOUND && !headers.contains_key(header::CONTENT_TYPE);
    if is_empty_404 || is_grpc(headers) {
        not_found(method, uri)
    } else {
        response
    }
}

/// Adapts a response for a gRPC client: a 404 becomes UNIMPLEMENTED.
pub(super) fn for_grpc(response: Response) -> Response {
    if response.status() == StatusCode::NOT_FOUND {
        tonic::Status::unimplemented("this port does not serve that gRPC method").into_http::<Body>()
    } else {
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_paths_are_not_mistaken_for_grpc_methods() {
        for path in [
            "/etcdserverpb.KV/Put",
            "/grpc.health.v1.Health/Check",
            "/pdpb.PD/Tso",
        ] {
            assert!(is_grpc_method(path), "{path}");
        }
        for path in [
            "",
            "/",
            "/.well-known/jwks.json",
            "/v1/Zones",
            "/v1/a.B/C",
            "/a.B/C/d",
            "/a.b/C",
        ] {
            assert!(!is_grpc_method(path), "{path}");
        }
    }
}
