//! The error type of repository operations.

use hearth_service::format::VersionError;

/// An error from a repository operation. The messages never contain secrets.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The caller's input is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The location holds no repository.
    #[error("no backup repository at {0}; check the location, and that its file system is mounted")]
    NoRepository(String),
    /// The passphrase does not decrypt the repository's key.
    #[error("wrong passphrase for the backup repository at {0}; use the one that it was created with")]
    WrongPassphrase(String),
    /// The backup does not exist.
    #[error("backup `{0}` not found")]
    NotFound(String),
    /// A backup with that id already exists.
    #[error("backup `{0}` already exists")]
    AlreadyExists(String),
    /// The repository has a conflicting lock: garbage collection and backups exclude each other. Retry later.
    #[error("the backup repository is locked by {0}; try again later")]
    Locked(String),
    /// The lock could not be refreshed in time, so nothing was committed. Retry.
    #[error("lost the lock on the backup repository; check the connection to it and try again")]
    LockLost,
    /// An object is missing, truncated or modified.
    #[error("`{object}` in the backup repository {reason}")]
    Damaged {
        /// The object's name in the repository.
        object: String,
        reason: &'static str,
    },
    /// The disk reported an I/O error for an object. A network file system does so for timeouts too, so
    /// retrying may help.
    #[error("cannot read `{object}` in the backup repository: its disk reports an I/O error")]
    Unreadable {
        /// The object's name in the repository.
        object: String,
    },
    /// The S3 server refused the request, or the repository is read-only or full; retrying will not help.
    #[error("{0}")]
    Refused(String),
    /// The directory or the S3 server failed; retrying may help.
    #[error("{0}")]
    Unavailable(String),
    /// A newer build wrote the data.
    #[error(transparent)]
    Version(#[from] VersionError),
}

impl BackupError {
    /// Whether the same call may succeed later.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Locked(_) | Self::LockLost | Self::Unavailable(_) | Self::Unreadable { .. }
        )
    }

    /// Returns the name of the object that is at fault, unless the repository as a whole is.
    pub(crate) fn bad_object(&self) -> Option<&str> {
        match self {
            Self::Damaged { object, .. } | Self::Unreadable { object } => Some(object),
            _ => None,
        }
    }

    /// Whether one object is missing, damaged or unreadable, and the rest of the repository may be intact.
    #[must_use]
    pub fn is_bad_object(&self) -> bool {
        self.bad_object().is_some()
    }

    pub(crate) fn damaged(object: &str, reason: &'static str) -> Self {
        Self::Damaged {
            object: object.to_owned(),
            reason,
        }
    }

    pub(crate) fn internal(error: impl std::fmt::Display) -> Self {
        Self::Unavailable(format!("cannot process backup data: {error}"))
    }
}

pub(crate) type Result<T> = std::result::Result<T, BackupError>;

/// Runs file I/O, hashing or compression off the async runtime.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(BackupError::internal)?
}
