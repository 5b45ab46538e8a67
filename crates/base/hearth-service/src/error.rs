//! The error type returned to API callers. This is the only place that maps an [`ErrorKind`] to a gRPC or
//! HTTP status.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use axum::Json;
use axum::response::{IntoResponse, Response};
pub use hearth_types::{ErrorKind, ErrorReason};
use http::StatusCode;
use serde::{Deserialize, Serialize};

/// An error to return to a caller. The message and hint are sent; the internal cause is only logged.
#[derive(Clone, Debug)]
pub struct ApiError {
    pub kind: ErrorKind,
    /// A more specific code, set if callers must distinguish this error from others of the same kind.
    pub reason: Option<ErrorReason>,
    /// What happened and why, as a lower-case sentence fragment with user input in backticks.
    pub message: String,
    /// What to do next.
    pub hint: Option<String>,
    /// The internal cause.
    pub source: Option<Arc<dyn Error + Send + Sync>>,
}

/// The JSON body of an error response: `{"error": {...}}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    pub error: ErrorDetail,
}

/// The `error` object in an [`ErrorBody`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorDetail {
    pub kind: ErrorKind,
    /// An [`ErrorReason`] if the error has one, and otherwise the kind. Earlier releases omit this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// What happened and why.
    pub message: String,
    /// What to do next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The id under which the request appears in the server's log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
}

impl ApiError {
    #[must_use]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            reason: None,
            message: message.into(),
            hint: None,
            source: None,
        }
    }

    /// Sets the machine-readable code by which clients recognize this error.
    #[must_use]
    pub const fn reason(mut self, reason: ErrorReason) -> Self {
        self.reason = Some(reason);
        self
    }

    /// Returns the JSON body that is sent to the caller.
    pub(crate) fn body(&self, request_id: Option<&str>) -> ErrorBody {
        let reason = self.reason.map_or(self.kind.as_str(), ErrorReason::as_str);
        ErrorBody {
            error: ErrorDetail {
                kind: self.kind,
                reason: Some(reason.to_owned()),
                message: self.message.clone(),
                hint: self.hint.clone(),
                request_id: request_id.map(str::to_owned),
            },
        }
    }

    /// Adds a hint about what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds the internal cause, for the log.
    #[must_use]
    pub fn source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Creates an error for a bug or an internal failure. The caller sees only `operation`; the cause is logged.
    #[must_use]
    pub fn internal(operation: &str, source: impl Error + Send + Sync + 'static) -> Self {
        Self::new(
            ErrorKind::Internal,
            format!("{operation} failed inside the server"),
        )
        .hint("look for the request id in the server's log")
        .source(source)
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if let Some(hint) = &self.hint {
            write!(f, "; {hint}")?;
        }
        Ok(())
    }
}

impl Error for ApiError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source
            .as_ref()
            .map(|source| source.as_ref() as &(dyn Error + 'static))
    }
}

/// Returns the HTTP status for an error kind.
#[must_use]
pub const fn http_status(kind: ErrorKind) -> StatusCode {
    match kind {
        ErrorKind::InvalidArgument => StatusCode::BAD_REQUEST,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::AlreadyExists | ErrorKind::Conflict => StatusCode::CONFLICT,
        ErrorKind::FailedPrecondition => StatusCode::PRECONDITION_FAILED,
        ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
        ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
        ErrorKind::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        ErrorKind::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        ErrorKind::DataLoss | ErrorKind::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        ErrorKind::Unimplemented => StatusCode::NOT_IMPLEMENTED,
    }
}

/// Returns the gRPC code for an error kind.
#[must_use]
pub const fn grpc_code(kind: ErrorKind) -> tonic::Code {
    match kind {
        ErrorKind::InvalidArgument => tonic::Code::InvalidArgument,
        ErrorKind::NotFound => tonic::Code::NotFound,
        ErrorKind::AlreadyExists => tonic::Code::AlreadyExists,
        ErrorKind::Conflict => tonic::Code::Aborted,
        ErrorKind::FailedPrecondition => tonic::Code::FailedPrecondition,
        ErrorKind::Unauthenticated => tonic::Code::Unauthenticated,
        ErrorKind::PermissionDenied => tonic::Code::PermissionDenied,
        ErrorKind::ResourceExhausted => tonic::Code::ResourceExhausted,
        ErrorKind::Unavailable => tonic::Code::Unavailable,
        ErrorKind::DeadlineExceeded => tonic::Code::DeadlineExceeded,
        ErrorKind::DataLoss => tonic::Code::DataLoss,
        ErrorKind::Internal => tonic::Code::Internal,
        ErrorKind::Unimplemented => tonic::Code::Unimplemented,
    }
}

impl From<ApiError> for tonic::Status {
    fn from(error: ApiError) -> Self {
        Self::new(grpc_code(error.kind), error.to_string())
    }
}

impl IntoResponse for ApiError {
    /// Builds the response without a request id. [`crate::server::serve`] adds the id and logs the cause.
    fn into_response(self) -> Response {
        let body = self.body(None);
        let mut response = (http_status(self.kind), Json(body)).into_response();
        if self.kind == ErrorKind::Unauthenticated {
            response.headers_mut().insert(
                http::header::WWW_AUTHENTICATE,
                http::HeaderValue::from_static("Bearer"),
            );
        }
        response.extensions_mut().insert(self);
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_an_error_status_in_both_protocols() {
        for kind in ErrorKind::ALL {
            assert!(http_status(kind).as_u16() >= 400, "{kind}");
            assert_ne!(grpc_code(kind), tonic::Code::Ok, "{kind}");
        }
    }

    #[test]
    fn every_error_has_a_reason() {
        let error = ApiError::new(ErrorKind::FailedPrecondition, "no");
        let reason = |error: &ApiError| error.body(None).error.reason.unwrap();
        assert_eq!(reason(&error), "failed_precondition");
        assert_eq!(reason(&error.reason(ErrorReason::EtagMismatch)), "etag_mismatch");
    }

    #[test]
    fn the_cause_never_reaches_the_caller() {
        let error = ApiError::internal("storing the image", std::io::Error::other("secret path"));
        let status = tonic::Status::from(error.clone());
        assert!(!status.message().contains("secret"), "{}", status.message());
        assert_eq!(error.into_response().status(), StatusCode::INTERNAL_SERVER_ERROR);
    }
}
