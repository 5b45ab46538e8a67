//! The inputs and the output of a round, the unit in which a [`crate::Host`] does its work.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    ConfChange, ConfChangeError, GroupId, Job, LeaderInfo, Membership, NodeId, PeerMessage, ProposeError,
    ReadError, TransferError,
};

/// The result of an applied proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedProposal {
    /// Index of the proposal's log entry.
    pub index: u64,
    /// The term in which it was proposed.
    pub term: u64,
    /// The response from this node's state machine.
    pub response: Bytes,
}

/// A caller-chosen request id, returned in the [`Reply`].
pub type RequestId = u64;

/// Says whether a command can change the result of a read.
pub type CommandFilter = fn(&[u8]) -> bool;

/// An event or request for a host to process.
#[derive(Clone, Debug)]
pub enum Input {
    /// [`crate::HostConfig::tick`] has passed.
    Tick,
    /// A reading of a monotonic clock that keeps running while the process is suspended. It must be taken
    /// after all other inputs of the round have arrived. Only leases need it (see
    /// [`crate::HostConfig::lease_ticks`]), and a round without it does not use them.
    Clock(Duration),
    /// A message from a peer, which the transport has authenticated.
    Peer(Box<PeerMessage>),
    /// Replicate a command.
    Propose {
        group: GroupId,
        /// Returned in [`Reply::Proposed`].
        id: RequestId,
        data: Bytes,
    },
    /// Request the read index for a linearizable read.
    ReadIndex {
        group: GroupId,
        /// Returned in [`Reply::Read`].
        id: RequestId,
    },
    /// Like [`Input::ReadIndex`], but the read need not wait behind a slow entry for commands that do not
    /// affect it.
    PartialRead {
        group: GroupId,
        /// Returned in [`Reply::Read`].
        id: RequestId,
        is_affected_by: CommandFilter,
    },
    /// Change the membership.
    ConfChange {
        group: GroupId,
        /// Returned in [`Reply::ConfChanged`].
        id: RequestId,
        change: ConfChange,
    },
    /// Transfer leadership.
    Transfer {
        group: GroupId,
        /// Returned in [`Reply::Transferred`].
        id: RequestId,
        /// The new leader.
        to: NodeId,
    },
    /// The transport cannot deliver messages to `node`.
    Unreachable { node: NodeId },
    /// If the log is larger than [`crate::LogConfig::purge_bytes`], drop the entries that were applied before the previous
    /// `TrimLog`, however few they are.
    TrimLog,
    /// Start an election now instead of waiting for the timeout. Used for a newly created group.
    Campaign { group: GroupId },
}

impl Input {
    /// Returns the request id, if this input gets a [`Reply`].
    pub fn request_id(&self) -> Option<RequestId> {
        match self {
            Input::Propose { id, .. }
            | Input::ReadIndex { id, .. }
            | Input::PartialRead { id, .. }
            | Input::ConfChange { id, .. }
            | Input::Transfer { id, .. } => Some(*id),
            Input::Tick
            | Input::Clock(_)
            | Input::TrimLog
            | Input::Peer(_)
            | Input::Unreachable { .. }
            | Input::Campaign { .. } => None,
        }
    }
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Result of [`Input::Propose`].
    Proposed(RequestId, Result<AppliedProposal, ProposeError>),
    /// Result of [`Input::ReadIndex`].
    Read(RequestId, Result<u64, ReadError>),
    /// Result of [`Input::ConfChange`].
    ConfChanged(RequestId, Result<Membership, ConfChangeError>),
    /// Result of [`Input::Transfer`].
    Transferred(RequestId, Result<(), TransferError>),
}

impl Reply {
    pub fn id(&self) -> RequestId {
        match self {
            Reply::Proposed(id, _)
            | Reply::Read(id, _)
            | Reply::ConfChanged(id, _)
            | Reply::Transferred(id, _) => *id,
        }
    }
}

/// The effects of a round.
#[derive(Debug, Default)]
pub struct Output {
    /// Messages to send. Their order must be preserved for each receiver.
    pub messages: Vec<PeerMessage>,
    /// The nodes that wait to hear of a commit. For all others, such a message may be delayed a little.
    pub waiting_followers: Vec<NodeId>,
    /// Results of the requests that completed.
    pub replies: Vec<Reply>,
    /// Groups whose leader or term changed.
    pub leaders: Vec<(GroupId, LeaderInfo)>,
    /// Members whose address became known (`Some`) or that were removed (`None`).
    pub addresses: Vec<(NodeId, Option<String>)>,
    /// Groups whose members changed.
    pub memberships: Vec<(GroupId, Membership)>,
    /// Groups that do not run on this node but received a message, each with the message's sender.
    pub unknown_groups: Vec<(GroupId, NodeId)>,
    /// Blocking work to run. Another round must follow each job.
    pub jobs: Vec<Job>,
    /// Number of [`Input::TrimLog`] requests that completed.
    pub finished_trims: usize,
    /// Whether work is left, so that another round must follow even without an input.
    pub is_unfinished: bool,
}
