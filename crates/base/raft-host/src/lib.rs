//! Runs one or more Raft groups on a node. One thread owns their state, and one log holds their entries.
//! This runner is called the host. It works in rounds: each round handles all inputs that have arrived since
//! the previous round.
//!
//! # What it is
//! The `raft` crate provides the consensus algorithm. This crate provides everything around it: the log on
//! disk (built on `raft-engine`), group commit (one append and one fsync for all groups), the connections
//! between nodes, applying entries to a [`StateMachine`], snapshots in checksummed chunks, linearizable reads
//! ([`HostHandle::read_index`]), membership changes, leadership transfer, and forwarding of proposals from
//! followers to the leader.
//!
//! # What it deliberately does not know
//! - Addresses, certificates and files: the caller injects a [`Transport`] and raft-engine's `FileSystem`.
//! - Time and randomness: time arrives as [`Input::Tick`], and the caller supplies [`HostConfig::seed`] and
//!   [`HostConfig::incarnation`], a random number that identifies one start of the process.
//! - What a command means.
//! - Who may connect: the service admits each sender ([`net::receive`]).
//!
//! # Entry points
//! - [`Host`]: the single-threaded, deterministic core, `Host::round(inputs) -> outputs`. It returns
//!   blocking work as [`Job`]s. The simulator drives it directly.
//! - [`start`]: the same core on its own thread, behind a cloneable [`HostHandle`]. Production uses this.
//! - [`net`]: opens and accepts connections, and hands them to the host's thread.
//! - [`offline`]: access to the logs of stopped hosts, for backup tools and for recovery from a lost
//!   majority.
//! - [`verify_log`]: checks a log's files, also while it is in use.
//!
//! # Invariants
//! 1. A message that promises durability (a vote, an append acknowledgement) is sent only after its fsync has
//!    returned.
//! 2. Any error from the log, an fsync or a state machine is fatal: the host stops instead of running
//!    degraded. [`HostHandle::failed`] reports the error, and the process is expected to exit.
//! 3. A read-index context is used once. A change of leader or term invalidates all pending contexts.
//! 4. A proposal is applied at most once: it is forwarded within one term only, and this crate never proposes
//!    it again.
//! 5. **Node ids are never reused**, which the caller must ensure. A node that lost its disk or was removed
//!    rejoins under a new id. Under its old id it could vote twice in a term, and two leaders could be
//!    elected.
//! 6. An entry may be applied before this node's log has it on disk, but its effects reach the disk only
//!    afterwards ([`StateMachine::set_log_sync`]).
//!
//! ```text
//!   callers --HostHandle--> queue --> host thread: Host::round <--> sockets <--> peers
//!                                       |-- log worker: append and fsync
//!                                       |-- apply worker: entries that take long
//!                                       '-- compaction worker: checkpoints, old log files
//! ```

mod background;
mod barriers;
mod config;
mod convert;
mod entry;
mod error;
mod group;
mod host;
mod job;
mod log;
mod machine;
mod membership;
pub mod net;
mod nodes;
pub mod offline;
mod proposals;
mod reads;
mod round;
mod shell;
mod snapshot;
mod status;
mod successors;
mod transport;
pub mod wire;

#[cfg(feature = "planted-bugs")]
pub use config::PlantedBug;
pub use config::{GroupConfig, HostConfig, LogConfig};
pub use error::{ConfChangeError, Fatal, OpenError, ProposeError, ReadError, TransferError};
pub use host::Host;
pub use job::{Job, JobKind};
pub use log::{SYNC_BUCKETS_US, verify_log, verify_log_tail};
pub use machine::{
    Checkpoint, Committed, LogSync, MachineError, Payload, SnapshotSink, SnapshotSource, StateMachine,
};
pub use membership::{ConfChange, Member, Membership, Peer};
pub use raft_engine::env::{DefaultFileSystem, FileSystem, Handle as FileHandle, Permission, WriteExt};
pub use round::{AppliedProposal, CommandFilter, Input, Output, Reply, RequestId};
pub use shell::{HostHandle, start};
pub use status::{LeaderInfo, LogSummary, PeerProgress, Role, Status};
pub use transport::Transport;
pub use wire::PeerMessage;

/// Identifies a member. An id is never 0 and is unique over the cluster's whole history.
pub type NodeId = u64;
/// Identifies a Raft group on all its members. `u64::MAX` is reserved for the log's own records and for node
/// heartbeats.
pub type GroupId = u64;

/// The id that no group may have. Node heartbeats are addressed to it.
const RESERVED_GROUP: GroupId = GroupId::MAX;
