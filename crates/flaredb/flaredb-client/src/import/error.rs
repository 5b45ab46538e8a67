//! The error type of imports.

use std::path::PathBuf;

use flaredb_core::keys::MAX_USER_KEY_BYTES;
use flaredb_core::quota::MAX_WRITE_BYTES;

use crate::Error;

/// An error from an import.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// A certificate or key file is unusable.
    #[error("cannot use `{path}`: {reason}")]
    Tls { path: PathBuf, reason: String },
    /// The source is unavailable or rejected a request.
    #[error("cannot read the source: {}", cause(.0))]
    Source(Error),
    /// A request to the target failed.
    #[error(transparent)]
    Target(#[from] Error),
    /// The target has a key that is missing from the source or has a different value there.
    #[error("the database is not empty: the key `{0}` is not in the source, or has another value there")]
    Conflict(String),
    /// The source has a pair that FlareDB cannot store.
    #[error(
        "the key `{0}` is too large: a key may have {MAX_USER_KEY_BYTES} bytes, and with its value {MAX_WRITE_BYTES}"
    )]
    TooLarge(String),
}

/// Returns the error's message without the prefix that names FlareDB, because the source may be another
/// database.
fn cause(error: &Error) -> String {
    match error {
        Error::Unavailable(message)
        | Error::Unknown(message)
        | Error::Refused(message)
        | Error::Invalid(message) => message.clone(),
        Error::Address(_) | Error::NoKeyspace(_) => error.to_string(),
    }
}
