//! Bugs that can be injected into a simulation, to prove that the checkers detect them.

use chainfire_core::faulty::PlantedBug as CoreBug;
use testkit::sim::HostBug;

/// A bug that can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// All reads of a member use one read-index context (etcd's issue 20418).
    ReusedReadContext,
    /// A linearizable read uses the member's local state without consulting the leader.
    StaleRead,
    /// A lagging watcher misses the events that occur while it catches up.
    LostWatchEvent,
    /// A progress notification reports the published revision instead of the delivered one.
    ProgressOvertakes,
    /// A watcher with a start revision also receives the previous revision.
    DuplicateAfterResume,
    /// A revision is split across two responses, although the watcher did not request fragments.
    SplitRevision,
    /// An event's `prev_kv` holds the new value instead of the previous one.
    PrevKvAfter,
    /// A lease expiry that an old leader decided still takes effect in a later term.
    OldLeadersClock,
    /// A leader renews leases without confirming that it is still the leader.
    RenewalByDeposed,
    /// The applied index is not stored atomically with the effects, so entries are reapplied after a crash.
    AppliedIndexApart,
    /// A compaction drops the newest version of a live key.
    CompactionEatsKey,
    /// The conditions of nested transactions are evaluated after the first write.
    LateCompares,
}

impl Bug {
    /// Every bug, with the number of seeds within which the simulator must find it.
    pub const ALL: [(Bug, u64); 12] = [
        (Bug::ReusedReadContext, 60),
        (Bug::StaleRead, 20),
        (Bug::LostWatchEvent, 20),
        (Bug::ProgressOvertakes, 20),
        (Bug::DuplicateAfterResume, 20),
        (Bug::SplitRevision, 20),
        (Bug::PrevKvAfter, 20),
        (Bug::OldLeadersClock, 100),
        (Bug::RenewalByDeposed, 60),
        (Bug::AppliedIndexApart, 20),
        (Bug::CompactionEatsKey, 20),
        (Bug::LateCompares, 20),
    ];

    /// The bug's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::ReusedReadContext => "reused-read-context",
            Bug::StaleRead => "stale-read",
            Bug::LostWatchEvent => "lost-watch-event",
            Bug::ProgressOvertakes => "progress-overtakes",
            Bug::DuplicateAfterResume => "duplicate-after-resume",
            Bug::SplitRevision => "split-revision",
            Bug::PrevKvAfter => "prev-kv-after",
            Bug::OldLeadersClock => "old-leaders-clock",
            Bug::RenewalByDeposed => "renewal-by-deposed",
            Bug::AppliedIndexApart => "applied-index-apart",
            Bug::CompactionEatsKey => "compaction-eats-key",
            Bug::LateCompares => "late-compares",
        }
    }

    /// Looks up a bug by its command-line name.
    pub fn from_name(name: &str) -> Option<Bug> {
        let mut all_bugs = Bug::ALL.into_iter().map(|(bug, _seeds)| bug);
        all_bugs.find(|bug| bug.name() == name)
    }

    /// The corresponding bug in the Raft host, if this bug is located there.
    pub(crate) fn host_bug(self) -> Option<HostBug> {
        match self {
            Bug::ReusedReadContext => Some(HostBug::ReusedReadContext),
            _ => None,
        }
    }

    /// The corresponding bug in watch streams, if this bug is located there.
    pub(crate) fn watch_stream_bug(self) -> Option<CoreBug> {
        match self {
            Bug::LostWatchEvent => Some(CoreBug::LostWatchEvent),
            Bug::ProgressOvertakes => Some(CoreBug::ProgressOvertakes),
            Bug::DuplicateAfterResume => Some(CoreBug::DuplicateAfterResume),
            Bug::SplitRevision => Some(CoreBug::SplitRevision),
            Bug::PrevKvAfter => Some(CoreBug::PrevKvAfter),
            _ => None,
        }
    }

    /// The corresponding bug in the state machine, if this bug is located there.
    pub(crate) fn state_machine_bug(self) -> Option<CoreBug> {
        match self {
            Bug::OldLeadersClock => Some(CoreBug::OldLeadersClock),
            Bug::AppliedIndexApart => Some(CoreBug::AppliedIndexApart),
            Bug::CompactionEatsKey => Some(CoreBug::CompactionEatsKey),
            Bug::LateCompares => Some(CoreBug::LateCompares),
            _ => None,
        }
    }
}
