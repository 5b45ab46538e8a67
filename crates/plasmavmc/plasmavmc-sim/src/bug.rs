//! Bugs that can be injected to show that the simulation's checks detect them. Each changes the inputs of a
//! state machine or the handling of its output, never the state machine itself.
//!
//! The *guard* is a node's fencing agent. It renews a lease in Chainfire, the cluster's store, whose servers
//! are the *members*. Without renewals it counts down, and pauses and then kills the *movable* guests, those
//! on shared disks. Moving a VM to another node raises its *epoch*.

/// A bug to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The guard measures its deadlines from the response to a renewal instead of from the request.
    CountsFromAnswer,
    /// The guard takes one member without a leader as proof that the whole cluster has lost its quorum.
    OneMemberIsEnough,
    /// A member that has only just lost its leader counts as having been leaderless for a long time.
    AnyAbsenceIsEnough,
    /// A member that does not respond counts as refusing connections.
    SilenceIsRefusal,
    /// The guard never polls the members, so it treats a loss of quorum as a partition.
    QuorumLossIsPartition,
    /// The guard's countdown stops once Chainfire has had no leader.
    StopsCounting,
    /// The guard's clock does not advance while the guard is stopped.
    ClockStands,
    /// Movable guests are paused but never killed.
    NeverKills,
    /// A restarted guard restarts its countdown.
    ForgetsAtRestart,
    /// Guests on local disks are killed too.
    KillsLocal,
    /// The control plane fences a node without first having observed Chainfire for a while without a gap.
    Unsteady,
    /// Guests on local disks are moved.
    MovesLocal,
    /// A move does not raise the epoch.
    SameEpoch,
    /// A node opens a disk without checking its lock.
    OpensWithoutLock,
    /// The agent starts movable guests whether or not the lease is held.
    StartsWithoutLease,
    /// The agent starts a guest on an assignment that it received before the lease was lost.
    StartsUntold,
    /// A guard with a longer fence timeout requests a lease with the default TTL.
    KeepsDefaultLease,
}

impl Bug {
    /// Every bug, with the number of seeds within which it must be detected.
    pub const ALL: [(Bug, u64); 17] = [
        (Bug::CountsFromAnswer, 400),
        (Bug::OneMemberIsEnough, 400),
        (Bug::AnyAbsenceIsEnough, 1000),
        (Bug::SilenceIsRefusal, 400),
        (Bug::QuorumLossIsPartition, 50),
        (Bug::StopsCounting, 400),
        (Bug::ClockStands, 400),
        (Bug::NeverKills, 50),
        (Bug::ForgetsAtRestart, 800),
        (Bug::KillsLocal, 50),
        (Bug::Unsteady, 1000),
        (Bug::MovesLocal, 50),
        (Bug::SameEpoch, 100),
        (Bug::OpensWithoutLock, 400),
        (Bug::StartsWithoutLease, 400),
        (Bug::StartsUntold, 1500),
        (Bug::KeepsDefaultLease, 100),
    ];

    /// Returns the bug's name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Bug::CountsFromAnswer => "counts-from-answer",
            Bug::OneMemberIsEnough => "one-member-is-enough",
            Bug::AnyAbsenceIsEnough => "any-absence-is-enough",
            Bug::SilenceIsRefusal => "silence-is-refusal",
            Bug::QuorumLossIsPartition => "quorum-loss-is-partition",
            Bug::StopsCounting => "stops-counting",
            Bug::ClockStands => "clock-stands",
            Bug::NeverKills => "never-kills",
            Bug::ForgetsAtRestart => "forgets-at-restart",
            Bug::KillsLocal => "kills-local",
            Bug::Unsteady => "unsteady",
            Bug::MovesLocal => "moves-local",
            Bug::SameEpoch => "same-epoch",
            Bug::OpensWithoutLock => "opens-without-lock",
            Bug::StartsWithoutLease => "starts-without-lease",
            Bug::StartsUntold => "starts-untold",
            Bug::KeepsDefaultLease => "keeps-default-lease",
        }
    }
}
