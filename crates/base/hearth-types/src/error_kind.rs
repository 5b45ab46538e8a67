//! The closed set of error kinds.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The category of an error, as seen by a caller. The set is closed: services map their own errors to one of
/// these, and `hearth-service` maps each to a gRPC status and an HTTP status in one place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The request is invalid, regardless of the state of the system.
    InvalidArgument,
    /// The resource does not exist, or the caller is not allowed to know that it does.
    NotFound,
    /// The resource already exists.
    AlreadyExists,
    /// Another client changed the resource concurrently. Read it again and retry.
    Conflict,
    /// The current state of the system does not allow the request. Retrying alone does not help.
    FailedPrecondition,
    /// The request has no valid credential.
    Unauthenticated,
    /// The caller is authenticated but lacks permission.
    PermissionDenied,
    /// A quota or limit has been reached, or a disk is full.
    ResourceExhausted,
    /// A component is unreachable or not ready. Retry with backoff.
    Unavailable,
    /// The request exceeded the caller's deadline. It may or may not have taken effect.
    DeadlineExceeded,
    /// Stored data is corrupt.
    DataLoss,
    /// A bug in Hearth.
    Internal,
    /// This server does not support the operation.
    Unimplemented,
}

impl ErrorKind {
    /// Every kind, for tables that must be complete.
    pub const ALL: [Self; 13] = [
        Self::InvalidArgument,
        Self::NotFound,
        Self::AlreadyExists,
        Self::Conflict,
        Self::FailedPrecondition,
        Self::Unauthenticated,
        Self::PermissionDenied,
        Self::ResourceExhausted,
        Self::Unavailable,
        Self::DeadlineExceeded,
        Self::DataLoss,
        Self::Internal,
        Self::Unimplemented,
    ];

    /// Returns the name used in JSON bodies and logs.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::InvalidArgument => "invalid_argument",
            Self::NotFound => "not_found",
            Self::AlreadyExists => "already_exists",
            Self::Conflict => "conflict",
            Self::FailedPrecondition => "failed_precondition",
            Self::Unauthenticated => "unauthenticated",
            Self::PermissionDenied => "permission_denied",
            Self::ResourceExhausted => "resource_exhausted",
            Self::Unavailable => "unavailable",
            Self::DeadlineExceeded => "deadline_exceeded",
            Self::DataLoss => "data_loss",
            Self::Internal => "internal",
            Self::Unimplemented => "unimplemented",
        }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_and_serde_agree() {
        for kind in ErrorKind::ALL {
            let json = serde_json::to_string(&kind).unwrap();
            assert_eq!(json, format!("\"{kind}\""));
            assert_eq!(serde_json::from_str::<ErrorKind>(&json).unwrap(), kind);
        }
    }
}
