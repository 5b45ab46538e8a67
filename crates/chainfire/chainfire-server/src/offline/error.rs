//! Errors of the offline operations.

use std::path::PathBuf;

use chainfire_member::{config::ConfigProblem, state::error::StorageError};
use kv_engine::EngineError;
use raft_host::OpenError;

use crate::offline::{backup::BackupError, folder::FolderError};

/// Why an operation failed. Nothing has been changed where it says nothing else.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The configuration cannot work.
    #[error(transparent)]
    Config(#[from] ConfigProblem),
    /// The backup is not used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A file or folder.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// There is something where a new folder should go.
    #[error(
        "the data directory `{path}` of `{member}` is not empty: stop the member, move the directory away, and \
         retry; for a cluster that lost its quorum, `hearth chainfire recover` preserves more than a backup does"
    )]
    NotEmpty {
        /// The member.
        member: String,
        /// The folder.
        path: PathBuf,
    },
    /// Its process has the data open.
    #[error(
        "the member `{member}` is running: stop it first (with `hearth down` if it was started by `hearth up`)"
    )]
    Running {
        /// The member.
        member: String,
    },
    /// An earlier recovery was cut off between its last steps.
    #[error(
        "an interrupted recovery is pending in `{path}`: run `hearth chainfire recover` again, or move that \
         directory away"
    )]
    Interrupted {
        /// The rebuilt folder.
        path: PathBuf,
    },
    /// There is nothing to recover from.
    #[error(
        "none of the data directories is usable:\n{found}\nrestore a backup with `hearth chainfire restore` instead"
    )]
    NoSurvivor {
        /// One line for each.
        found: String,
    },
    /// The cluster is not lost.
    #[error(
        "{sound} of {members} members have intact data, which is a majority: start them instead, and replace the \
         others (use --force to recover anyway and discard what the others hold)"
    )]
    MajorityLeft {
        /// How many.
        sound: usize,
        /// Of how many.
        members: usize,
    },
    /// The others go on without this member.
    #[error(
        "`{member}` is running and has a leader, so the cluster is alive: replace this member with `hearth \
         chainfire member remove` and `add` instead (use --force to create a second cluster anyway)"
    )]
    ClusterLives {
        /// Who answered.
        member: String,
    },
    /// A name is not a configured member.
    #[error("`{0}` is not among the members whose configuration was given")]
    UnknownMember(String),
    /// An incarnation is malformed.
    #[error("invalid incarnation `{0}`: use 1 to 40 letters, digits, `-` and `_`")]
    Incarnation(String),
    /// The configurations are not of one cluster.
    #[error("the configuration of `{0}` has a different cluster name or member list than the first one")]
    Mixed(String),
    /// Stored state.
    #[error("the state of `{member}` cannot be used: {what}")]
    State {
        /// The member.
        member: String,
        /// Why.
        what: String,
    },
    /// The Raft log.
    #[error("the raft log of `{member}` cannot be used: {what}")]
    Log {
        /// The member.
        member: String,
        /// Why.
        what: String,
    },
}

impl OfflineError {
    pub(super) fn engine(member: &str, error: &EngineError) -> OfflineError {
        let member = member.to_owned();
        match error {
            EngineError::Locked { .. } => OfflineError::Running { member },
            other => OfflineError::State {
                member,
                what: other.to_string(),
            },
        }
    }

    pub(super) fn state(member: &str, error: &dyn std::fmt::Display) -> OfflineError {
        OfflineError::State {
            member: member.to_owned(),
            what: error.to_string(),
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
                what: other.to_string(),
            },
        }
    }
}
