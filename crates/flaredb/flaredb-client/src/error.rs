//! The client's error types, and their mapping from gRPC statuses and to API errors.

use flaredb_core::quota::is_database_full_message;
use hearth_service::error::{ApiError, ErrorKind};
use tonic::{Code, Status};

use crate::wire::kvrpcpb as kv;

/// An error from a call to FlareDB.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The address is malformed.
    #[error("invalid address `{0}`; expected `host:port`")]
    Address(String),
    /// No server could serve the request. If it was a write, it was not applied.
    #[error("FlareDB is unavailable: {0}")]
    Unavailable(String),
    /// The outcome of a write is unknown. It may have been applied, or may still be applied later.
    #[error("the outcome of the write is unknown: {0}")]
    Unknown(String),
    /// The keyspace does not exist, or this identity is not allowed to see it.
    #[error("there is no keyspace `{0}`")]
    NoKeyspace(String),
    /// The certificate does not grant access to this keyspace.
    #[error("FlareDB denied access: {0}")]
    Refused(String),
    /// The request was rejected, and retrying it will not help.
    #[error("FlareDB rejected the request: {0}")]
    Invalid(String),
}

/// An error from a call that assigns a name to a database.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NamingError {
    /// Another database has the name. The text is the placement driver's message.
    #[error("{0}")]
    Taken(String),
    /// Any other failure.
    #[error(transparent)]
    Other(#[from] Error),
}

impl NamingError {
    /// Separates a name conflict from other failures of a call. The client's retry loop sees only the outer
    /// result, so a conflict is put into the inner result, where it is not retried.
    pub(crate) fn from_reply<T>(
        reply: Result<tonic::Response<T>, Status>,
    ) -> Result<Result<T, Self>, Status> {
        match reply {
            Err(status) if status.code() == Code::AlreadyExists => {
                Ok(Err(Self::Taken(status.message().to_owned())))
            }
            Err(status) => Err(status),
            Ok(response) => Ok(Ok(response.into_inner())),
        }
    }
}

impl From<NamingError> for Error {
    fn from(error: NamingError) -> Error {
        match error {
            NamingError::Taken(message) => Error::Invalid(message),
            NamingError::Other(error) => error,
        }
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> ApiError {
        if let Some(message) = error.quota_exceeded() {
            return ApiError::new(ErrorKind::ResourceExhausted, message);
        }
        let api_error = ApiError::new(error.kind(), error.to_string());
        match error {
            Error::Unavailable(_) => api_error.hint("retry in a moment"),
            Error::Unknown(_) => api_error.hint("read the key before retrying the write"),
            _ => api_error,
        }
    }
}

/// Formats a store's error about one key of a transaction.
pub(crate) fn describe_key_error(error: &kv::KeyError) -> String {
    match &error.conflict {
        Some(conflict) => format!(
            "another client is writing to the database; stop it and retry (key `{}`)",
            conflict.key.escape_ascii()
        ),
        None if !error.abort.is_empty() => error.abort.clone(),
        None => format!("{error:?}"),
    }
}

impl Error {
    /// Returns the API error kind that corresponds to this error.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Error::Address(_) | Error::Invalid(_) => ErrorKind::InvalidArgument,
            Error::Unavailable(_) => ErrorKind::Unavailable,
            Error::Unknown(_) => ErrorKind::DeadlineExceeded,
            Error::NoKeyspace(_) => ErrorKind::NotFound,
            Error::Refused(_) => ErrorKind::PermissionDenied,
        }
    }

    /// The store's message, if it refused a write because the database is full.
    pub fn quota_exceeded(&self) -> Option<&str> {
        match self {
            Error::Invalid(message) if is_database_full_message(message) => Some(message),
            _ => None,
        }
    }

    /// Classifies a gRPC status.
    ///
    /// This returns `Unavailable` also for a timeout or a broken connection, after which a write may have
    /// been applied. A caller that sent a write must report such a failure as `Unknown`.
    pub(crate) fn from_status(status: &Status) -> Error {
        let message = status.message().to_owned();
        match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => Error::Refused(message),
            Code::InvalidArgument | Code::Unimplemented | Code::OutOfRange => Error::Invalid(message),
            _ => Error::Unavailable(message),
        }
    }
}
