//! The crate's error type.

use std::io;
use std::path::{Path, PathBuf};

use hearth_service::format::VersionError;
use hearth_service::pki::PkiError;
use hearth_types::ErrorKind;

/// An error in reading, changing or writing a node's configuration.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory holds no node.
    #[error(
        "there is no cluster in the data directory `{0}`; create one with `hearth up`, or select another with --data-dir"
    )]
    NotInitialized(PathBuf),
    /// A file cannot be read or written.
    #[error("cannot {action} `{path}`")]
    Io {
        /// The failed action, such as `read`.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A file is malformed.
    #[error("the configuration file `{path}` is not valid: {message}")]
    Parse {
        path: PathBuf,
        /// The position and cause of the error.
        message: String,
    },
    /// A setting has an unusable value.
    #[error("invalid `{key}`: {reason}")]
    Invalid {
        /// The dotted key.
        key: String,
        /// What is wrong, and what is accepted.
        reason: String,
    },
    /// A setting that stored data depends on was changed.
    #[error(
        "`{key}` cannot be changed after the node is created; keep `{value}`, or create a new node with another --data-dir"
    )]
    Immutable {
        /// The key in the spec.
        key: &'static str,
        /// The value that the node was created with.
        value: String,
    },
    /// The spec belongs to a configuration management system.
    #[error(
        "`{0}` is a symbolic link, so another tool manages it; make the change there (on NixOS, in the inventory or in `services.hearth.spec`)"
    )]
    ManagedElsewhere(PathBuf),
    /// A file was written by a newer build.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// A certificate cannot be issued, or a file cannot be replaced.
    #[error(transparent)]
    Pki(#[from] PkiError),
}

impl NodeError {
    /// Returns the error kind, which determines the exit code.
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Parse { .. } | Self::Invalid { .. } => ErrorKind::InvalidArgument,
            Self::NotInitialized(_)
            | Self::Immutable { .. }
            | Self::ManagedElsewhere(_)
            | Self::Version(_) => ErrorKind::FailedPrecondition,
            Self::Io { .. } | Self::Pki(_) => ErrorKind::Internal,
        }
    }

    pub(crate) fn invalid(key: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::Invalid {
            key: key.into(),
            reason: reason.into(),
        }
    }

    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }

    pub(crate) fn parse(path: &Path, error: impl ToString) -> Self {
        Self::Parse {
            path: path.to_owned(),
            message: error.to_string().trim_end().to_owned(),
        }
    }
}
