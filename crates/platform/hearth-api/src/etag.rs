//! ETags and `If-Match` (RFC 9110 section 13.1.1).
//!
//! The ETag of a resource is the digest of its GET response, unless the handler sets one. Conditional updates
//! of a resource are serialized by a lock in Chainfire, which is held from reading the current ETag until the
//! handler returns. Without the lock, two updates could both pass the check against the same ETag. An update
//! without `If-Match` takes no lock.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use chainfire_client::{Compare, Lease, Op, TableError, Txn};
use hearth_service::error::{ApiError, ErrorKind, ErrorReason};
use serde::Serialize;
use tokio::time::Instant;

use crate::request_store::RequestStore;
use crate::routes::Precondition;

/// Lifetime of the lock's lease, which releases the lock of a crashed server. It is longer than any update
/// takes.
const LOCK_TTL_S: i64 = 60;
/// How long a request waits for the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Computes an ETag from a resource's settings only. A GET handler whose response also contains status, such
/// as a last-seen time, sets this as its `ETag` header, so that only a change of the settings fails an
/// `If-Match`.
pub fn etag_of(settings: &impl Serialize) -> HeaderValue {
    etag_from_bytes(&serde_json::to_vec(settings).unwrap_or_default())
}

pub(crate) fn etag_from_bytes(bytes: &[u8]) -> HeaderValue {
    // The tag is the first 32 hexadecimal digits of the digest, in quotes.
    let tag = format!("\"{:.32}\"", hex::encode(digest(&SHA256, bytes)));
    HeaderValue::try_from(tag).unwrap_or_else(|_| unreachable!("hexadecimal digits are a valid header value"))
}

/// Evaluates the request's `If-Match` against `current`, the response to a GET of its resource. Returns the
/// error response to send, or `None` if the precondition holds.
pub(crate) fn precondition_failure(request: &Parts, current: Response) -> Option<Response> {
    let mismatch = |message| {
        let error = ApiError::new(ErrorKind::FailedPrecondition, message).reason(ErrorReason::EtagMismatch);
        error
            .hint("read the resource again, then retry with its new `ETag`")
            .into_response()
    };
    // A PUT could create the resource, so its absence is a mismatch. Other methods get the read's own error.
    if current.status() == StatusCode::NOT_FOUND && request.method == Method::PUT {
        return Some(mismatch("`If-Match` failed: the resource does not exist"));
    }
    if !current.status().is_success() {
        return Some(current);
    }

    let current_tag = current.headers().get(header::ETAG);
    // The header may be repeated, and each value is a comma-separated list of tags.
    let tag_lists = request
        .headers
        .get_all(header::IF_MATCH)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut candidates = tag_lists.flat_map(|list| list.split(',')).map(str::trim);
    // Ignore the `W/` prefix, because a reverse proxy that compresses responses marks their ETags as weak.
    let is_current =
        |candidate: &str| current_tag.is_some_and(|tag| tag == candidate.trim_start_matches("W/"));
    if candidates.any(|candidate| candidate == "*" || is_current(candidate)) {
        return None;
    }
    Some(mismatch("`If-Match` failed: the resource has changed"))
}

/// A lock in Chainfire that serializes the conditional updates of one resource.
pub(crate) struct ResourceLock {
    lease: Lease,
    resource: Uri,
}

impl ResourceLock {
    /// Locks the resource that `request` changes. The caller is authenticated first, so that unauthenticated
    /// requests cannot write to Chainfire.
    pub(crate) async fn acquire(
        store: &RequestStore,
        request: &Parts,
        precondition: Precondition,
    ) -> Result<Self, ApiError> {
        (store.authenticate)(request)?;
        let Precondition::Resource(trailing_segments) = precondition else {
            let error = ApiError::new(
                ErrorKind::InvalidArgument,
                "this operation's resource has no ETag",
            );
            return Err(error.hint("send the request without `If-Match`"));
        };

        // Remove the trailing segments, such as `/stop`, to get the resource's own path.
        let path = request
            .uri
            .path()
            .rsplitn(trailing_segments + 1, '/')
            .last()
            .unwrap_or_default();
        let resource = path
            .parse()
            .map_err(|error| ApiError::internal("locating the resource", error))?;
        let key = format!(
            "{}locks/{}",
            store.prefix,
            hex::encode(digest(&SHA256, path.as_bytes()))
        );

        let lease = store
            .client
            .lease_grant(LOCK_TTL_S)
            .await
            .map_err(TableError::from)?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while Instant::now() < deadline {
            let create_if_absent =
                Txn::new()
                    .when([Compare::absent(&key)])
                    .then([Op::put_with_lease(&key, "", lease.id())]);
            let outcome = store.client.txn(create_if_absent).await;
            if outcome.map_err(TableError::from)?.succeeded {
                return Ok(Self { lease, resource });
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
        Err(ApiError::new(
            ErrorKind::Conflict,
            "another update of this resource is in progress",
        )
        .hint("retry later"))
    }

    /// Builds a GET request for the locked resource, with the credentials of `request`.
    pub(crate) fn read_request(&self, request: &Parts) -> Request {
        let mut parts = request.clone();
        parts.method = Method::GET;
        parts.uri = self.resource.clone();
        parts.headers.remove(header::CONTENT_LENGTH);
        Request::from_parts(parts, Body::empty())
    }

    pub(crate) async fn release(self) {
        if let Err(error) = self.lease.revoke().await {
            tracing::warn!(%error, "cannot release the lock of a conditional update; it expires by itself");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn precondition_holds(
        method: Method,
        if_match: &str,
        status: StatusCode,
        etag: Option<&'static str>,
    ) -> bool {
        let request = Request::builder()
            .method(method)
            .header(header::IF_MATCH, if_match);
        let (parts, ()) = request.body(()).unwrap().into_parts();
        let mut current = status.into_response();
        if let Some(etag) = etag {
            current
                .headers_mut()
                .insert(header::ETAG, HeaderValue::from_static(etag));
        }
        precondition_failure(&parts, current).is_none()
    }

    #[test]
    fn a_precondition_holds_only_for_the_tag_of_a_readable_resource() {
        let tag = Some("\"a\"");
        for if_match in ["\"a\"", "W/\"a\"", "\"b\", \"a\"", "*"] {
            assert!(
                precondition_holds(Method::PUT, if_match, StatusCode::OK, tag),
                "{if_match}"
            );
        }
        for if_match in ["\"b\"", "\"ab\"", "a", ""] {
            assert!(
                !precondition_holds(Method::PUT, if_match, StatusCode::OK, tag),
                "{if_match}"
            );
        }
        assert!(!precondition_holds(Method::PUT, "\"a\"", StatusCode::OK, None));
        for status in [
            StatusCode::NOT_FOUND,
            StatusCode::FORBIDDEN,
            StatusCode::SERVICE_UNAVAILABLE,
        ] {
            assert!(!precondition_holds(Method::PUT, "*", status, tag), "{status}");
            assert!(!precondition_holds(Method::DELETE, "*", status, tag), "{status}");
        }
    }
}
