//! Fencing, which ensures that a disk is never open on two nodes. It has three parts, none of which does I/O:
//!
//! * [`Guard`] runs in a node's guard (its fencing agent), and decides whether guests may run.
//! * [`FencingTracker`] runs in the control plane, and decides when a node may be fenced.
//! * [`may_open`] runs on a node that is about to open a shared disk.
//!
//! ```text
//!  seconds since the guard sent the request for its last proof
//!  0        8            11                    15             20
//!  |  run   |  paused    |  killed             lease ends     earliest fence; only after the fence are guests
//!  |        |            |                     |<-- margin -->|  restarted elsewhere, in a higher epoch
//! ```
//!
//! Fencing applies only to *movable* guests, which are those that could be restarted on another node. Each
//! guard holds a lease in Chainfire, the cluster's Raft store.
//!
//! # Proofs
//!
//! Guests run only while the guard has a recent *proof* that its node cannot be fenced soon. There are two
//! kinds:
//!
//! 1. Chainfire confirmed a renewal of the guard's lease. No lease expires earlier than [`FenceTimings::lease_ms`]
//!    after its last renewal was sent, even across leader changes.
//! 2. A majority of *all* Chainfire members has had no leader for [`FenceTimings::leaderless_ms`]. Chainfire then
//!    served no request during that time. This is longer than [`FenceTimings::gap_ms`], so the control plane
//!    restarts its timers and needs another [`FenceTimings::steady_ms`] before it can fence.
//!
//! For the second kind, each member reports its own state. A member whose host keeps refusing connections for
//! that long is not running, so it also counts as leaderless. At least one member must respond, however, so
//! refusals alone prove nothing. An unreachable member never counts, which distinguishes a loss of quorum
//! from a partition.
//!
//! # The fence
//!
//! A fence is a mark in the guard's record in Chainfire. The transaction that writes it checks that:
//!
//! * the lease is absent;
//! * the record's revision is unchanged, so the guard has not come back since the timer started;
//! * the writer is still the elected leader of the control plane.
//!
//! Only the guard removes the mark, and only when no movable guest is left. No later step therefore depends
//! on a clock: while the record is at the revision of the fence, the node runs no movable guest.
//!
//! # Longer timeouts
//!
//! A longer fence timeout ([`FenceTimings::with_timeout`]) lengthens one guard's lease, and lets its guests
//! run longer after each renewal. The control plane never fences a node whose lease exists, so it does not
//! need to know the timeout, which may differ between nodes and releases. The one event that can lose a lease
//! early is a restore of Chainfire from a backup, and the runbooks take that into account.

mod eligible;
mod guard;
mod opener;
mod takeover;

pub use eligible::{Candidate, FailoverBlocker, Restart, Storage, may_restart_elsewhere};
pub use guard::{Guard, GuardInput, Level, MemberResponse};
pub use opener::{OpenRefused, Owner, may_open};
pub use takeover::{FencingState, FencingTracker, LeaseObservation, ObservedGuardRecord};

/// The timing parameters of fencing, in milliseconds. They depend on each other; [`FenceTimings::are_safe`] checks
/// them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceTimings {
    /// Time to live of a guard's lease.
    pub lease_ms: u64,
    /// Extra time that a renewal adds to `pause_ms` and `kill_ms` when the lease is longer than the default.
    pub grace_ms: u64,
    /// Interval between lease renewals.
    pub renew_ms: u64,
    /// Time without a proof after which movable guests are paused.
    pub pause_ms: u64,
    /// Time without a proof after which movable guests are killed.
    pub kill_ms: u64,
    /// Maximum time until guests are killed once Chainfire reports that the lease has ended, for example by
    /// revocation.
    pub gone_ms: u64,
    /// Maximum age of the last renewal at which a movable guest may still be started.
    pub start_ms: u64,
    /// How long the lease must have been absent before the node is fenced.
    pub margin_ms: u64,
    /// How long the control plane must have observed Chainfire without a gap before it fences a node.
    pub steady_ms: u64,
    /// Maximum time from sending one of the control plane's reads to receiving the response to the next.
    /// Anything longer is a gap.
    pub gap_ms: u64,
    /// How long a majority of members must have had no leader for that to count as a proof.
    pub leaderless_ms: u64,
    /// Maximum time between two rounds of polling the members for them to count as consecutive.
    pub rounds_ms: u64,
    /// Upper bound on the time from the decision to kill until the last process has exited.
    pub killing_ms: u64,
}

/// The valid fence timeouts, in seconds. The shortest is the default.
pub const FENCE_TIMEOUTS_S: std::ops::RangeInclusive<u64> = 20..=600;

/// The timings for the default fence timeout.
pub const DEFAULT_TIMINGS: FenceTimings = FenceTimings {
    lease_ms: 15_000,
    grace_ms: 0,
    renew_ms: 2_000,
    pause_ms: 8_000,
    kill_ms: 11_000,
    gone_ms: 1_000,
    start_ms: 5_000,
    margin_ms: 5_000,
    steady_ms: 20_000,
    gap_ms: 2_000,
    leaderless_ms: 2_300,
    rounds_ms: 1_500,
    killing_ms: 1_000,
};

/// The maximum error in the rate of a host's clock, in parts per thousand.
pub const DRIFT_PER_MILLE: u64 = 50;

/// Returns the real time in which the slowest permitted clock advances by `clock_ms`.
const fn longest_real_ms(clock_ms: u64) -> u64 {
    clock_ms * 1000 / (1000 - DRIFT_PER_MILLE)
}

/// Returns the real time in which the fastest permitted clock advances by `clock_ms`.
const fn shortest_real_ms(clock_ms: u64) -> u64 {
    clock_ms * 1000 / (1000 + DRIFT_PER_MILLE)
}

impl FenceTimings {
    /// Returns the timings for a node that is fenced `timeout_s` after its last renewal, or `None` if the
    /// timeout is outside [`FENCE_TIMEOUTS_S`].
    #[must_use]
    pub fn with_timeout(timeout_s: u64) -> Option<Self> {
        if !FENCE_TIMEOUTS_S.contains(&timeout_s) {
            return None;
        }
        let lease_ms = timeout_s * 1000 - DEFAULT_TIMINGS.margin_ms;
        let extra_lease_ms = lease_ms - DEFAULT_TIMINGS.lease_ms;
        // The guard uses less than the extra time, because its clock and Chainfire's may both drift.
        let grace_ms = extra_lease_ms * (1000 - 2 * DRIFT_PER_MILLE) / 1000;
        Some(Self {
            lease_ms,
            grace_ms,
            ..DEFAULT_TIMINGS
        })
    }

    /// Returns whether guests are always dead before their node can be fenced. The check assumes the worst
    /// case: the guard's clock is slow and the other clock is fast, each by [`DRIFT_PER_MILLE`].
    #[must_use]
    pub const fn are_safe(&self) -> bool {
        // In real time after a proof: the latest moment at which the guests are dead, and the earliest fence
        // after each kind of proof.
        let dead_at = longest_real_ms(self.kill_ms + self.killing_ms);
        let earliest_fence_after_renewal = shortest_real_ms(self.lease_ms + self.margin_ms);
        let earliest_fence_after_gap = shortest_real_ms(self.steady_ms);
        // A time without a leader is a proof only if the control plane is sure to see it as a gap.
        let leaderless_time_is_a_gap = longest_real_ms(self.gap_ms) < shortest_real_ms(self.leaderless_ms);

        let deadlines_are_ordered = self.renew_ms < self.start_ms
            && self.start_ms < self.pause_ms
            && self.pause_ms < self.kill_ms
            && self.kill_ms + self.grace_ms < self.lease_ms;
        let renewal_proof_is_safe = dead_at + longest_real_ms(self.grace_ms) < earliest_fence_after_renewal;
        let leaderless_proof_is_safe = leaderless_time_is_a_gap && dead_at < earliest_fence_after_gap;
        deadlines_are_ordered && renewal_proof_is_safe && leaderless_proof_is_safe
    }
}

const _: () = assert!(
    DEFAULT_TIMINGS.are_safe(),
    "the default fencing timings are unsafe"
);
