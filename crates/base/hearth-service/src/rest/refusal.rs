//! Parses error responses.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use reqwest::StatusCode;
use serde_json::Value;

use crate::error::{ErrorBody, ErrorDetail, ErrorKind};

/// Maximum number of recent error responses that are remembered for [`reason_of`].
const MAX_RECENT_ERRORS: usize = 1024;

struct RecentError {
    request_id: String,
    reason: String,
}

static RECENT_ERRORS: Mutex<VecDeque<RecentError>> = Mutex::new(VecDeque::new());

/// Parses the body of an error response, or returns `None` if it is in another format. An error kind that
/// this version does not know is replaced by the kind that the HTTP status implies.
#[must_use]
pub fn parse(status: StatusCode, body: &[u8]) -> Option<ErrorDetail> {
    let mut body: Value = serde_json::from_slice(body).ok()?;
    let kind = body.pointer_mut("/error/kind")?;
    if !ErrorKind::ALL.iter().any(|known| *kind == known.as_str()) {
        *kind = kind_of(status).as_str().into();
    }
    let detail = serde_json::from_value::<ErrorBody>(body).ok()?.error;
    if let Some(request_id) = &detail.request_id
        && let Some(reason) = &detail.reason
    {
        let mut recent = RECENT_ERRORS.lock().unwrap_or_else(PoisonError::into_inner);
        recent.truncate(MAX_RECENT_ERRORS - 1);
        recent.push_front(RecentError {
            request_id: request_id.clone(),
            reason: reason.clone(),
        });
    }
    Some(detail)
}

/// Returns the `reason` of a recent error response.
///
/// The error types of the PlasmaVMC and Aegis clients are published, so a new field would break programs that
/// use them. They already hold the request id, and look the reason up here instead.
#[must_use]
pub fn reason_of(request_id: &str) -> Option<String> {
    let recent = RECENT_ERRORS.lock().unwrap_or_else(PoisonError::into_inner);
    let error = recent.iter().find(|error| error.request_id == request_id)?;
    Some(error.reason.clone())
}

/// Returns the error kind that an HTTP status implies, for responses that do not name one.
#[must_use]
pub const fn kind_of(status: StatusCode) -> ErrorKind {
    match status.as_u16() {
        401 => ErrorKind::Unauthenticated,
        403 => ErrorKind::PermissionDenied,
        404 => ErrorKind::NotFound,
        409 => ErrorKind::Conflict,
        412 => ErrorKind::FailedPrecondition,
        429 => ErrorKind::ResourceExhausted,
        502 | 503 => ErrorKind::Unavailable,
        504 => ErrorKind::DeadlineExceeded,
        400..=499 => ErrorKind::InvalidArgument,
        _ => ErrorKind::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_error_kind_keeps_its_message_and_reason() {
        let body =
            br#"{"error": {"kind": "later", "reason": "why", "message": "m", "request_id": "7", "more": 1}}"#;
        let detail = parse(StatusCode::CONFLICT, body).unwrap();
        assert_eq!(detail.kind, ErrorKind::Conflict);
        assert_eq!(detail.message, "m");
        assert_eq!(detail.reason.as_deref(), Some("why"));
        assert_eq!(reason_of("7").as_deref(), Some("why"));
        assert_eq!(reason_of("8"), None);
        assert_eq!(
            parse(StatusCode::BAD_REQUEST, br#"{"error": "invalid_grant"}"#),
            None
        );
    }
}
