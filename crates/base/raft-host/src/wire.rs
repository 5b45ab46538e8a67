//! Messages between members. These are our own prost types, because the `raft` crate's protobuf 2.28 must not
//! parse network input. [`crate::HostHandle::step`] validates and converts them.
//!
//! An idle group *hibernates*: its leader sends no Raft heartbeats, and its followers expect none. A node's
//! *incarnation* is a random number that changes with every start of its process.
//!
//! When changing this file, only add fields, with new tag numbers. The previous release must still be able to
//! read every message.

use bytes::Bytes;

/// A message from one member to another.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PeerMessage {
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// The sender's node id; the transport has verified it.
    #[prost(uint64, tag = "2")]
    pub from: u64,
    /// The receiver's node id. A message for another id is dropped, because a new node may have taken over an
    /// old address.
    #[prost(uint64, tag = "3")]
    pub to: u64,
    #[prost(oneof = "Body", tags = "4, 5, 6, 7, 8, 9, 10, 11")]
    pub body: Option<Body>,
}

impl PeerMessage {
    /// Whether this is an append without entries, with which a leader announces a commit.
    pub(crate) fn is_commit_notice(&self) -> bool {
        let append = raft::eraftpb::MessageType::MsgAppend as i32;
        matches!(&self.body, Some(Body::Raft(message)) if message.kind == append && message.entries.is_empty())
    }
}

/// Content of a [`PeerMessage`].
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Body {
    /// A message of the Raft algorithm.
    #[prost(message, tag = "4")]
    Raft(RaftMessage),
    /// A chunk of a snapshot.
    #[prost(message, tag = "5")]
    Chunk(SnapshotChunk),
    /// An acknowledgement of snapshot chunks.
    #[prost(message, tag = "6")]
    Ack(SnapshotAck),
    /// A proposal forwarded to the leader.
    #[prost(message, tag = "7")]
    Forward(Forward),
    /// A forwarded proposal was refused.
    #[prost(message, tag = "8")]
    Refuse(Refuse),
    /// A node heartbeat, which belongs to no group.
    #[prost(message, tag = "9")]
    Alive(Alive),
    /// The leader asks a follower to hibernate.
    #[prost(message, tag = "10")]
    Sleep(Sleep),
    /// A follower cannot hibernate, so the leader must stay awake.
    #[prost(message, tag = "11")]
    Awake(Awake),
}

/// A node heartbeat, which replaces the Raft heartbeats of all hibernating groups.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Alive {
    /// Identifies the sender's process. A new value means that the sender has restarted and no longer leads
    /// any group.
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
}

/// A request to hibernate. A follower complies if its log ends exactly at `index` and is fully committed and
/// applied.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Sleep {
    /// The leader's term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Index of the leader's last entry.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// The response to [`Sleep`] from a member that cannot hibernate, for example because its log differs.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Awake {}

/// Mirrors the `raft` crate's message field by field.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RaftMessage {
    /// The message type, numbered as in the `raft` crate.
    #[prost(int32, tag = "1")]
    pub kind: i32,
    /// Term of the sender (0 for a forwarded read-index).
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Term of the entry at `index`.
    #[prost(uint64, tag = "3")]
    pub log_term: u64,
    /// Meaning depends on `kind`.
    #[prost(uint64, tag = "4")]
    pub index: u64,
    /// Entries, consecutive from `index` + 1 in an append.
    #[prost(message, repeated, tag = "5")]
    pub entries: Vec<Entry>,
    /// The sender's commit index.
    #[prost(uint64, tag = "6")]
    pub commit: u64,
    /// Term of the entry at `commit`.
    #[prost(uint64, tag = "7")]
    pub commit_term: u64,
    /// Requests a snapshot at this index or later.
    #[prost(uint64, tag = "8")]
    pub request_snapshot: u64,
    /// The request was refused.
    #[prost(bool, tag = "9")]
    pub reject: bool,
    /// On a rejected append, the index at which the follower's log may still match.
    #[prost(uint64, tag = "10")]
    pub reject_hint: u64,
    /// A read-index context, or the marker of a leadership transfer.
    #[prost(bytes = "bytes", tag = "11")]
    pub context: Bytes,
    /// Election priority.
    #[prost(int64, tag = "12")]
    pub priority: i64,
    /// Describes the snapshot. Set only in a snapshot's first chunk.
    #[prost(message, optional, tag = "13")]
    pub snapshot: Option<SnapshotMeta>,
}

/// An entry of the log.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Entry {
    /// 0 for a command; 1 or 2 for a membership change.
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
    /// Identifies the proposal: its origin node, incarnation and sequence number.
    #[prost(bytes = "bytes", tag = "5")]
    pub context: Bytes,
}

/// The log position and membership of a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotMeta {
    /// Applied index.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Term of the entry at `index`.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Members at that index.
    #[prost(message, optional, tag = "3")]
    pub membership: Option<MembershipRecord>,
}

/// A group's membership. The log stores it in this form too.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MembershipRecord {
    #[prost(message, repeated, tag = "1")]
    pub members: Vec<MemberRecord>,
    /// Voters of the outgoing configuration.
    #[prost(uint64, repeated, tag = "2")]
    pub outgoing: Vec<u64>,
    /// Voters that become learners.
    #[prost(uint64, repeated, tag = "3")]
    pub learners_next: Vec<u64>,
    /// Whether the group leaves the joint configuration automatically.
    #[prost(bool, tag = "4")]
    pub auto_leave: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct MemberRecord {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub address: String,
    #[prost(bool, tag = "3")]
    pub learner: bool,
}

/// A chunk of a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotChunk {
    /// Identifies the transfer among those of this sender.
    #[prost(uint64, tag = "1")]
    pub transfer: u64,
    /// Sequence number of the chunk, starting at 0.
    #[prost(uint64, tag = "2")]
    pub seq: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub data: Bytes,
    /// CRC32 of `data`.
    #[prost(fixed32, tag = "4")]
    pub crc: u32,
    /// Whether this is the last chunk.
    #[prost(bool, tag = "5")]
    pub last: bool,
    /// CRC32 of the whole snapshot. Set only on the last chunk.
    #[prost(fixed32, tag = "6")]
    pub total_crc: u32,
    /// The Raft message that describes the snapshot. Set only on the first chunk.
    #[prost(message, optional, tag = "7")]
    pub head: Option<RaftMessage>,
}

/// A cumulative acknowledgement of snapshot chunks.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotAck {
    /// The transfer being acknowledged.
    #[prost(uint64, tag = "1")]
    pub transfer: u64,
    /// Sequence number of the next expected chunk. All earlier chunks have arrived.
    #[prost(uint64, tag = "2")]
    pub next: u64,
    /// Whether the receiver has rejected the transfer.
    #[prost(bool, tag = "3")]
    pub failed: bool,
}

/// A proposal forwarded to the leader of `term`. No other leader accepts it, and that leader accepts each
/// `seq` once, so a duplicated message is proposed at most once.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Forward {
    /// The only term in which it may be proposed.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The incarnation of the proposing process.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The proposer's sequence number for the proposal.
    #[prost(uint64, tag = "3")]
    pub seq: u64,
    /// The command.
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

/// Tells the proposer that a forwarded proposal was not appended.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Refuse {
    /// As in the [`Forward`].
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    /// As in the [`Forward`].
    #[prost(uint64, tag = "2")]
    pub seq: u64,
    /// True if the leader is overloaded, false if the sender is not the leader of that term.
    #[prost(bool, tag = "3")]
    pub busy: bool,
}
