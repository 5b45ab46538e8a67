//! Implementations of axum's extractor and response traits for Aegis's types.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use axum::extract::{ConnectInfo, FromRef, FromRequestParts};
use axum::http::header;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use hearth_service::error::ApiError;
use hearth_service::server::RequestId;
use iam_client::Authorizer;

use super::realms::RealmName;
use crate::aegis::Aegis;
use crate::caller::{Caller, Origin};
use crate::mutate::WithRevision;

/// Returns the host and port that the client addressed: `:authority` in HTTP/2, `Host` in HTTP/1.
pub(super) fn host(parts: &Parts) -> Option<&str> {
    if let Some(authority) = parts.uri.authority() {
        return Some(authority.as_str());
    }
    parts.headers.get(header::HOST)?.to_str().ok()
}

/// Extracts an `Aegis` handle for this request. A cluster can have several issuer URLs, and the handle uses
/// the one that matches the request's host. Handlers take this instead of `State`.
impl FromRequestParts<Self> for Aegis {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, aegis: &Self) -> Result<Self, ApiError> {
        // For a request with `If-Match`, the REST middleware first reads the resource with an internal GET.
        // That GET must see what another replica has just written, so wait for the local policy snapshot.
        if parts.headers.contains_key(header::IF_MATCH) {
            aegis.catch_up().await?;
        }
        let aegis = match host(parts) {
            Some(host) => aegis.for_host(host),
            None => aegis.clone(),
        };
        match parts.extensions.get::<RealmName>() {
            Some(RealmName(name)) => Ok(aegis.in_realm(Some(name))),
            None => Ok(aegis),
        }
    }
}

/// Extracts the peer address and the request ID that the listener attached to the request.
impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let address = parts
            .extensions
            .get::<ConnectInfo<SocketAddr>>()
            .map(|info| info.0.ip());
        // Tests call the router without a listener, so their requests all share the unspecified address.
        let address = address.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let request_id = parts
            .extensions
            .get::<RequestId>()
            .cloned()
            .unwrap_or_else(|| RequestId(String::new()));
        Ok(Self {
            origin: Origin { address },
            request_id,
        })
    }
}

impl FromRef<Aegis> for Authorizer {
    fn from_ref(aegis: &Aegis) -> Self {
        aegis.authorizer().clone()
    }
}

impl<T: serde::Serialize> IntoResponse for WithRevision<T> {
    fn into_response(self) -> Response {
        let revision = [(iam_client::wire::REVISION_HEADER, self.revision.to_string())];
        (revision, hearth_api::Json(self.value)).into_response()
    }
}
