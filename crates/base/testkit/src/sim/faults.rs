//! The kinds of injected faults, and counters for them.

use std::collections::BTreeMap;

/// A kind of fault or administrative action. Each kind must occur at least once in a batch of seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A message was lost.
    MessageLost,
    /// A message was delivered twice.
    MessageDoubled,
    /// A message was delayed long enough for the leader to change in the meantime.
    MessageLate,
    /// A message overtook an earlier one on the same link.
    MessageReordered,
    /// One member was isolated in both directions.
    PartitionIsolate,
    /// Some links were blocked in one direction.
    PartitionOneWay,
    /// The members were split into two groups.
    PartitionSplit,
    /// A process was killed; its page cache survived.
    ProcessKilled,
    /// A member's power was cut.
    PowerCut,
    /// All members' power was cut at once.
    PowerCutAll,
    /// Writes that were not synced were lost.
    WritesLost,
    /// A write reached the disk only partly.
    WriteTorn,
    /// State machine writes that were not synced were lost.
    StateLost,
    /// A disk was full.
    DiskFull,
    /// A sync failed.
    SyncFailed,
    /// Syncs were slow.
    SyncSlow,
    /// A bit in a log file was flipped.
    BitFlipped,
    /// A member detected that its log was corrupt.
    DamageDetected,
    /// A member was paused for a while and then resumed.
    Paused,
    /// A member's clock ran faster or slower than the others'.
    ClockSkewed,
    /// Leadership was transferred on request.
    LeaderTransferred,
    /// A learner was added.
    LearnerAdded,
    /// A learner became a voter.
    LearnerPromoted,
    /// A member was removed.
    MemberRemoved,
    /// Several members were changed at once through joint consensus.
    JointChange,
    /// A snapshot from another member was installed.
    SnapshotInstalled,
    /// Old log entries were dropped.
    LogCompacted,
    /// A request went to a follower and was forwarded.
    ProposalForwarded,
    /// An operation ended without a known outcome.
    OutcomeUnknown,
}

impl Fault {
    /// All kinds.
    pub const ALL: [Fault; 29] = [
        Fault::MessageLost,
        Fault::MessageDoubled,
        Fault::MessageLate,
        Fault::MessageReordered,
        Fault::PartitionIsolate,
        Fault::PartitionOneWay,
        Fault::PartitionSplit,
        Fault::ProcessKilled,
        Fault::PowerCut,
        Fault::PowerCutAll,
        Fault::WritesLost,
        Fault::WriteTorn,
        Fault::StateLost,
        Fault::DiskFull,
        Fault::SyncFailed,
        Fault::SyncSlow,
        Fault::BitFlipped,
        Fault::DamageDetected,
        Fault::Paused,
        Fault::ClockSkewed,
        Fault::LeaderTransferred,
        Fault::LearnerAdded,
        Fault::LearnerPromoted,
        Fault::MemberRemoved,
        Fault::JointChange,
        Fault::SnapshotInstalled,
        Fault::LogCompacted,
        Fault::ProposalForwarded,
        Fault::OutcomeUnknown,
    ];

    /// Returns whether this fault affects a process, its disk, its clock or its messages, as opposed to one
    /// particular Raft group.
    pub fn is_host_level(self) -> bool {
        !matches!(
            self,
            // Bit flips depend on the group: they are injected only if it can tolerate losing the member.
            Fault::BitFlipped
                | Fault::DamageDetected
                | Fault::LeaderTransferred
                | Fault::LearnerAdded
                | Fault::LearnerPromoted
                | Fault::MemberRemoved
                | Fault::JointChange
                | Fault::SnapshotInstalled
                | Fault::LogCompacted
                | Fault::ProposalForwarded
        )
    }
}

/// Counts of injected faults and of service-specific events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    counts: BTreeMap<Fault, u64>,
    service_events: BTreeMap<&'static str, u64>,
}

impl Faults {
    /// Adds `count` occurrences of `fault`.
    pub fn add(&mut self, fault: Fault, count: u64) {
        if count > 0 {
            *self.counts.entry(fault).or_default() += count;
        }
    }

    /// Adds another run's counts.
    pub fn merge(&mut self, other: &Faults) {
        for (fault, count) in &other.counts {
            self.add(*fault, *count);
        }
        for (kind, count) in &other.service_events {
            self.add_service_event(kind, *count);
        }
    }

    /// Adds `count` occurrences of a service-specific event.
    pub fn add_service_event(&mut self, kind: &'static str, count: u64) {
        if count > 0 {
            *self.service_events.entry(kind).or_default() += count;
        }
    }

    /// Returns how often a service-specific event occurred.
    pub fn service_event_count(&self, kind: &str) -> u64 {
        self.service_events.get(kind).copied().unwrap_or(0)
    }

    /// Returns how often `fault` occurred.
    pub fn count(&self, fault: Fault) -> u64 {
        self.counts.get(&fault).copied().unwrap_or(0)
    }
}
