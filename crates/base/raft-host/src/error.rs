//! Error types. Their variants tell a caller whether a request may be retried.

use std::path::PathBuf;

use crate::{GroupId, NodeId};

/// Why a proposal failed or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No leader is known, or the node that received the proposal is no longer the leader. The proposal was
    /// not applied and may be retried.
    #[error("not the leader of the group; the leader known here is {leader:?}")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// The proposal will never be applied, because another entry replaced it or the leader refused it. It may
    /// be retried.
    #[error("the proposal was dropped and will not be applied; retry it")]
    Dropped,
    /// The proposal may have been applied, or may still be. Check the state before retrying.
    #[error("the outcome of the proposal is unknown: it may have been, or may yet be, applied")]
    Unknown,
    /// Too many proposals are pending. The proposal was not applied and may be retried later.
    #[error("too many proposals are waiting; retry later")]
    Busy,
    /// The proposal exceeds `HostConfig::max_proposal_bytes` and was not applied.
    #[error("the proposal has {bytes} bytes, the limit is {limit}")]
    TooBig { bytes: usize, limit: usize },
    /// This host runs no such group.
    #[error("group {0} does not run here")]
    NoGroup(GroupId),
    /// The host stopped (shutdown or a fatal error) before the outcome was known.
    #[error("the raft host has stopped; the outcome of the proposal is unknown")]
    Stopped,
}

/// Why a linearizable read failed. A read may always be retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed the read in time.
    #[error("no leader confirmed the read in time; the leader known here is {leader:?}")]
    TimedOut {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// Too many requests are pending.
    #[error("too many requests are waiting; retry later")]
    Busy,
    /// This host runs no such group.
    #[error("group {0} does not run here")]
    NoGroup(GroupId),
    /// The host stopped.
    #[error("the raft host has stopped")]
    Stopped,
}

/// Why a membership change failed or has an unknown outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfChangeError {
    /// Only the leader can change the membership.
    #[error("not the leader of the group; the leader known here is {leader:?}")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// An earlier change has not been applied yet. Retry once it has.
    #[error("another membership change is in progress; retry when it has finished")]
    Pending,
    /// A leader does not remove itself: transfer leadership first.
    #[error("the leader cannot remove itself; transfer leadership first")]
    IsLeader,
    /// The change is invalid for the current members.
    #[error("the membership change is not possible: {0}")]
    Invalid(String),
    /// The change will never be applied.
    #[error("the membership change was dropped; retry it")]
    Dropped,
    /// The change may have been applied, or may still be. Check the membership before retrying.
    #[error("the outcome of the membership change is unknown")]
    Unknown,
    /// This host runs no such group.
    #[error("group {0} does not run here")]
    NoGroup(GroupId),
    /// The host stopped.
    #[error("the raft host has stopped")]
    Stopped,
}

/// Why leadership was not transferred.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// Only the leader can transfer leadership.
    #[error("not the leader of the group; the leader known here is {leader:?}")]
    NotLeader {
        /// The leader, if this node knows one.
        leader: Option<NodeId>,
    },
    /// The target is not a voter of the group.
    #[error("node {0} is not a voter of the group")]
    NotVoter(NodeId),
    /// The target did not take over in time.
    #[error("node {0} did not take over in time")]
    TimedOut(NodeId),
    /// This host runs no such group.
    #[error("group {0} does not run here")]
    NoGroup(GroupId),
    /// The host stopped or is overloaded.
    #[error("the raft host has stopped")]
    Stopped,
}

/// Why a host could not be opened. What to do about damage depends on the service, which adds that.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log fails its checksums, or records that were durable are missing.
    #[error("the raft log in `{dir}` is damaged: {reason}")]
    Damaged {
        dir: PathBuf,
        /// Description of the damage, including the file if it is known.
        reason: String,
    },
    /// The log or its directory could not be read or written.
    #[error(
        "the raft log in `{dir}` cannot be opened: {reason}; check the permissions, the free space and the disk"
    )]
    Io {
        dir: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// Another process is using the log directory.
    #[error("the raft log in `{dir}` is in use by another process; stop that process first")]
    Locked { dir: PathBuf },
    /// The state machine does not match the log.
    #[error("the state and the raft log of group {group} do not match: {reason}")]
    Mismatch {
        group: GroupId,
        /// Description of the mismatch.
        reason: String,
    },
    /// The configuration is not usable.
    #[error("the raft host's configuration is not usable: {0}")]
    Config(String),
}

impl OpenError {
    /// Whether the node must not vote with these files, and has to be replaced by one with a new id.
    pub fn is_damage(&self) -> bool {
        matches!(self, OpenError::Damaged { .. } | OpenError::Mismatch { .. })
    }
}

/// An error that stops the host; the process must exit. The log holds everything up to the last successful
/// fsync.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("raft host stopped: {reason}")]
pub struct Fatal {
    /// Description of the failure, including the file or group.
    pub reason: String,
}

/// Describes a caught panic for an error message.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no text");
    format!("a broken invariant: {text}")
}
