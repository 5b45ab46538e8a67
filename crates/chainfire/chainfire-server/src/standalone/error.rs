//! Errors of `hearthd etcd`.

use std::{io, path::PathBuf};

use hearth_service::{external_tls::ExternalTlsError, format::VersionError, tasks::TaskFailure};

use crate::{ChainfireConfigError, ServerError, offline::OfflineError};

/// An error from starting or running a standalone member, or from one of its commands.
#[derive(Debug, thiserror::Error)]
pub enum StandaloneError {
    /// A flag, variable or key is unknown, unsupported or has an unusable value.
    #[error("{0}")]
    Invalid(String),
    /// The settings contradict each other.
    #[error(transparent)]
    Config(#[from] ChainfireConfigError),
    /// A certificate, key or revocation list cannot be used.
    #[error(transparent)]
    Tls(#[from] ExternalTlsError),
    /// A file or socket cannot be used.
    #[error("cannot {action}")]
    Io {
        /// The operation that failed, as a verb phrase.
        action: String,
        source: io::Error,
    },
    /// The directory has etcd data that cannot be imported. The member refuses to start empty, which would
    /// look like data loss.
    #[error(
        "`{0}` holds etcd's data, which cannot be imported: {1}. Stop etcd's clients, stop a running etcd with SIGTERM, and \
         start again; or take a snapshot with `etcdctl snapshot save FILE` and run `hearthd etcd restore FILE` with this \
         member's flags. To start empty, use another --data-dir"
    )]
    EtcdData(PathBuf, String),
    /// Both etcd's and Chainfire's directories have changed since the migration, so the user must choose one.
    #[error(
        "`{0}/member` holds etcd's data from after the migration, and `{0}/chainfire` holds Chainfire's; move the one that \
         you do not want out of the data directory, and start again"
    )]
    NewerEtcdData(PathBuf),
    /// Part of the member's data is missing.
    #[error(
        "`{0}` is missing or empty, but the member has stored data there; mount it or move it back. If it is lost, use an \
         empty data directory, and restore a snapshot, or remove the member and add it again"
    )]
    Missing(PathBuf),
    /// The directory belongs to a member of a Hearth cluster. Serving it standalone would bypass the access
    /// rules on Hearth's keys.
    #[error("`{0}` belongs to a member of a Hearth cluster; use another --data-dir")]
    HearthData(PathBuf),
    /// The data was written by a newer build.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// A restore, export or recovery failed.
    #[error(transparent)]
    Offline(#[from] OfflineError),
    /// The member cannot start.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// The running member failed.
    #[error(transparent)]
    Failed(#[from] TaskFailure),
}

/// Returns a closure for `map_err` that adds the failed action to an I/O error.
pub(super) fn io_error(action: String) -> impl FnOnce(io::Error) -> StandaloneError {
    move |source| StandaloneError::Io { action, source }
}
