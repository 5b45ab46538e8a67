//! Status information that a host reports about its groups.

use std::time::Duration;

use crate::{GroupId, Membership, NodeId};

/// A member's Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    #[default]
    Follower,
    /// Runs a pre-vote to find out whether it could win an election.
    PreCandidate,
    Candidate,
    Leader,
}

/// A group's leader and term, as this node knows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaderInfo {
    /// The leader, when known.
    pub leader: Option<NodeId>,
    pub term: u64,
    /// This node's role.
    pub role: Role,
}

/// A member's replication progress, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerProgress {
    pub id: NodeId,
    /// Index of the last entry that the member is known to have on disk.
    pub matched: u64,
    /// Whether a message from the member arrived within the last election timeout. Always true while the
    /// group hibernates.
    pub active: bool,
    /// Whether a connection to the member has failed since its last message. A member that has just stopped
    /// is still active, but cannot take over.
    pub is_disconnected: bool,
    /// Whether a snapshot is being sent to the member.
    pub snapshot: bool,
}

/// One group's state on this node.
#[derive(Clone, Debug)]
pub struct Status {
    pub group: GroupId,
    /// This node.
    pub node: NodeId,
    /// The leader, the term and this node's role.
    pub leader: LeaderInfo,
    /// Whether the group is hibernating (see [`crate::HostConfig::sleep_ticks`]).
    pub asleep: bool,
    /// Last entry known to be committed.
    pub commit: u64,
    /// Last entry applied to the state machine.
    pub applied: u64,
    /// First entry still in the log.
    pub first_index: u64,
    /// Last entry in the log.
    pub last_index: u64,
    /// Size of the live log data of all groups on this host.
    pub log_bytes: u64,
    pub membership: Membership,
    /// The progress of the other members. Empty unless this node is the leader.
    pub progress: Vec<PeerProgress>,
    /// Number of log syncs since the host started.
    pub syncs: u64,
    /// Durations (write and fsync) of the host's most recent log syncs, oldest first; at most 128.
    pub fsyncs: Vec<Duration>,
    /// Histogram of all log syncs over the buckets of [`crate::SYNC_BUCKETS_US`]. The last bucket has no
    /// upper bound.
    pub sync_buckets: Vec<u64>,
    /// Total duration of all log syncs.
    pub sync_total: Duration,
}

/// A summary of one group's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogSummary {
    /// The latest term that the member has seen.
    pub term: u64,
    /// The stored commit index. It is a lower bound, because a change of the commit index alone is not
    /// written.
    pub committed: u64,
    /// Index of the first entry in the log. Earlier entries are in the state machine.
    pub first_index: u64,
    /// Index of the last entry.
    pub last_index: u64,
    /// Term of the last entry. Logs are ordered by last term and then by last index; the higher one is more
    /// up to date.
    pub last_term: u64,
    /// The most recently applied membership.
    pub membership: Membership,
}
