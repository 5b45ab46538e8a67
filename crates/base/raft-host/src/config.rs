//! Configuration of a host, its log and its groups.
//!
//! A host runs all Raft groups of one node on one thread, with one shared log. It measures time in ticks.

use std::path::PathBuf;
use std::time::Duration;

use crate::{GroupId, NodeId, Peer, StateMachine};

/// Settings of one host. The defaults suit production, except that `node`, `log_dir`, `incarnation` and
/// `seed` must be set.
#[derive(Clone, Debug)]
pub struct HostConfig {
    /// This node's id, which must not be 0. It must never be reused, because a node that lost its disk could
    /// then vote twice in one term.
    pub node: NodeId,
    /// Directory of the Raft log. It is created if missing, but its parent must exist.
    pub log_dir: PathBuf,
    /// A new random number for every start of the process. It keeps request ids unique across restarts.
    pub incarnation: u64,
    /// Seed for the randomised election timeouts.
    pub seed: u64,
    /// Length of one [`crate::Input::Tick`]; only [`crate::start`] uses it.
    pub tick: Duration,
    /// Ticks without a leader before an election is called (randomised up to twice this).
    pub election_ticks: usize,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// A group that has been idle for this many ticks hibernates: its leader sends no heartbeats and its
    /// followers expect none. Instead, nodes exchange one heartbeat for all groups. `None` disables
    /// hibernation. Must be the same on all nodes.
    pub sleep_ticks: Option<u64>,
    /// Length of the leader lease. For this many ticks after a majority has confirmed its leadership, a
    /// leader serves reads without another confirmation. 0 disables leases.
    ///
    /// Must be the same on all nodes. It must end before another leader can be elected, so it can be at most
    /// `election_ticks` - 3, and must be lower if the nodes' clocks run at different rates.
    /// `group/lease.rs` explains the assumptions.
    pub lease_ticks: u64,
    /// Maximum size of a command passed to `propose`.
    pub max_proposal_bytes: usize,
    /// Maximum number of this node's pending proposals per group. Further proposals fail with `Busy`.
    pub max_pending: usize,
    /// A request that has no result after this many ticks fails with `Unknown` or `TimedOut`.
    pub request_timeout_ticks: u64,
    /// The log is compacted when it holds this many entries more than `keep_entries`.
    pub compact_entries: u64,
    /// Number of applied entries to retain, so that a slightly lagging member can catch up without a
    /// snapshot.
    pub keep_entries: u64,
    /// Size of one snapshot chunk.
    pub snapshot_chunk_bytes: usize,
    /// Maximum size of a snapshot that this node accepts. With `None` only disk space limits it, since chunks
    /// are written to disk as they arrive.
    pub max_snapshot_bytes: Option<u64>,
    /// A member that is catching up needs a snapshot and all entries after it. The leader retains those
    /// entries even beyond `keep_entries`, but only while the log is no larger than this.
    pub hold_log_bytes: u64,
    /// Maximum total size of the entries in one append message.
    pub max_append_bytes: u64,
    /// Capacity of the host thread's input queue. When it is full, requests fail with `Busy`.
    pub queue_capacity: usize,
    pub log: LogConfig,
    /// A deliberate bug, used to test that the simulator's checkers detect it.
    #[cfg(feature = "planted-bugs")]
    pub planted: Option<PlantedBug>,
}

impl Default for HostConfig {
    fn default() -> HostConfig {
        HostConfig {
            node: 0,
            log_dir: PathBuf::new(),
            incarnation: 0,
            seed: 0,
            tick: Duration::from_millis(100),
            election_ticks: 10,
            heartbeat_ticks: 1,
            sleep_ticks: None,
            lease_ticks: 0,
            max_proposal_bytes: 2 << 20,
            max_pending: 8192,
            request_timeout_ticks: 50,
            compact_entries: 10_000,
            keep_entries: 5_000,
            snapshot_chunk_bytes: 512 << 10,
            max_snapshot_bytes: None,
            hold_log_bytes: 1 << 30,
            max_append_bytes: 1 << 20,
            queue_capacity: 16_384,
            log: LogConfig::default(),
            #[cfg(feature = "planted-bugs")]
            planted: None,
        }
    }
}

/// Sizes of the Raft log's files.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// Size at which a log file is closed and the next one is started.
    pub file_bytes: u64,
    /// Old files are reclaimed when the log is larger than this.
    pub purge_bytes: u64,
    /// Total size of the files that are filled with zeros before use; 0 disables prefilling. An fsync into a
    /// prefilled file takes about half as long as one that grows the file.
    pub prefill_bytes: u64,
}

impl Default for LogConfig {
    fn default() -> LogConfig {
        LogConfig {
            file_bytes: 8 << 20,
            purge_bytes: 32 << 20,
            prefill_bytes: 16 << 20,
        }
    }
}

/// One group to run on this host.
pub struct GroupConfig {
    pub id: GroupId,
    /// The group's initial voters, including this node. The list must be the same on each of them, and is
    /// used only if the log has no record of the group. Leave it **empty** on a node that joins a running
    /// group: that node waits to be contacted.
    pub initial: Vec<Peer>,
    /// The state machine to which committed entries are applied.
    pub machine: Box<dyn StateMachine>,
}

impl std::fmt::Debug for GroupConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupConfig")
            .field("id", &self.id)
            .field("initial", &self.initial)
            .finish_non_exhaustive()
    }
}

/// Bugs that a test plants on purpose; each must be found by the simulator.
#[cfg(feature = "planted-bugs")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// Term and vote are not written to the log: a restarted member votes twice in one term.
    ForgetHardState,
    /// Every read of a node uses the same read-index context (etcd's issue 20418).
    ReuseReadContext,
    /// A proposal is acknowledged once the leader has appended it, before a majority has.
    AckBeforeCommit,
    /// A leader's lease never expires.
    EndlessLease,
    /// State machines are not told to sync the log before they write to disk.
    StateAheadOfLog,
}
