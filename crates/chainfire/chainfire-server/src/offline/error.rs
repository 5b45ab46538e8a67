//! Errors of the offline operations.

use std::path::PathBuf;

use chainfire_member::{config::ChainfireConfigError, state::error::StorageError};
use kv_engine::EngineError;
use raft_host::OpenError;

use crate::offline::{backup::BackupError, data_dir::DataDirError};

/// An error from an offline operation. Unless a variant says otherwise, nothing has been changed.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ChainfireConfigError),
    /// The backup is unreadable or invalid.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A file system operation failed.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The target data directory is not empty.
    #[error(
        "the data directory `{path}` of `{member}` is not empty: stop the member, move the directory away, and \
         retry; for a cluster that lost its quorum, `hearth chainfire recover` preserves more than a backup does"
    )]
    NotEmpty { member: String, path: PathBuf },
    /// The member's process has the data directory open.
    #[error(
        "the member `{member}` is running: stop it first (with `hearth down` if it was started by `hearth up`)"
    )]
    Running { member: String },
    /// An earlier recovery was interrupted before it had swapped in its directories.
    #[error(
        "an interrupted recovery is pending in `{path}`: run `hearth chainfire recover` again, or move that \
         directory away"
    )]
    Interrupted {
        /// The staging directory.
        path: PathBuf,
    },
    /// No data directory is usable for recovery.
    #[error(
        "none of the data directories is usable:\n{details}\nrestore a backup with `hearth chainfire restore` instead"
    )]
    NoSurvivor {
        /// One line per data directory that says why it is unusable.
        details: String,
    },
    /// A majority of the members has intact data, so recovery is not needed.
    #[error(
        "{intact} of {members} members have intact data, which is a majority: start them instead, and replace the \
         others (use --force to recover anyway and discard what the others hold)"
    )]
    MajorityIntact {
        /// Number of members with intact data.
        intact: usize,
        /// Total number of members.
        members: usize,
    },
    /// The other members are still running and have a leader.
    #[error(
        "`{member}` is running and has a leader, so the cluster is alive: replace this member with `hearth \
         chainfire member remove` and `add` instead (use --force to create a second cluster anyway)"
    )]
    ClusterAlive {
        /// The member that reported a leader.
        member: String,
    },
    /// The name is not that of a configured member.
    #[error("`{0}` is not among the members whose configuration was given")]
    UnknownMember(String),
    /// The incarnation name is malformed.
    #[error("invalid incarnation `{0}`: use 1 to 40 letters, digits, `-` and `_`")]
    Incarnation(String),
    /// The configurations do not belong to the same cluster, or name a member twice.
    #[error("the configuration of `{0}` has a different cluster name or member list than the first one")]
    InconsistentConfigs(String),
    /// The stored key-value state is unusable.
    #[error("the state of `{member}` cannot be used: {reason}")]
    State { member: String, reason: String },
    /// The Raft log is unusable.
    #[error("the raft log of `{member}` cannot be used: {reason}")]
    Log { member: String, reason: String },
}

impl OfflineError {
    pub(super) fn engine(member: &str, error: &EngineError) -> OfflineError {
        let member = member.to_owned();
        match error {
            EngineError::Locked { .. } => OfflineError::Running { member },
            other => OfflineError::State {
                member,
                reason: other.to_string(),
            },
        }
    }

    pub(super) fn state(member: &str, error: &dyn std::fmt::Display) -> OfflineError {
        OfflineError::State {
            member: member.to_owned(),
            reason: error.to_string(),
        }
    }

    pub(super) fn storage(member: &str, error: &StorageError) -> OfflineError {
        match error {
            StorageError::Engine(engine) => OfflineError::engine(member, engine),
            StorageError::Record { .. } | StorageError::Layout { .. } => OfflineError::state(member, error),
        }
    }

    pub(super) fn log(member: &str, error: &OpenError) -> OfflineError {
        let member = member.to_owned();
        match error {
            OpenError::Locked { .. } => OfflineError::Running { member },
            other => OfflineError::Log {
                member,
                reason: other.to_string(),
            },
        }
    }
}
