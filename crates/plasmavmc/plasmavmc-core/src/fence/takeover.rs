//! The control plane's side of fencing: decides from observations of a node's lease when the node may be
//! fenced. The lease is held by the node's guard, its fencing agent.
//!
//! ```text
//!   Held <──lease──> Gone ──margin elapsed, Chainfire steady──> MayFence ──transaction──> Fenced
//!     ^                                                                                     │
//!     └───────────────────────────── the guard clears the fence ────────────────────────────┘
//! ```
//!
//! Two timers must run out before a fence. The lease must have been absent for the *margin*. Chainfire, the
//! Raft store that holds the lease, must also have been *steady*: it has answered reads without a gap.
//!
//! This state is kept in memory by the elected leader and starts afresh in each term, because a leader can
//! only rely on an absence of the lease that it has timed itself.

use super::FenceTimings;

/// The parts of a guard's record in Chainfire that matter for fencing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedGuardRecord {
    /// Revision of the record's last change.
    pub revision: i64,
    /// Whether the record contains a fence.
    pub fenced: bool,
}

/// The result of one linearizable read of a node's fencing lease and guard record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseObservation {
    /// When the read was sent, on the leader's clock. The result may be this old.
    pub sent_at_ms: u64,
    pub received_at_ms: u64,
    pub lease_exists: bool,
    /// `None` if no guard has ever run on the node.
    pub record: Option<ObservedGuardRecord>,
}

/// The fencing state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FencingState {
    /// No guard has ever run on the node, so it cannot be fenced.
    Unguarded,
    /// The node's guard holds its lease.
    Held,
    /// The lease is absent, but not yet for long enough.
    Gone {
        /// The remaining wait, if nothing changes.
        left_ms: u64,
    },
    /// The node may be fenced.
    MayFence {
        /// The revision of the guard's record, which the fencing transaction must compare.
        revision: i64,
    },
    /// The node is fenced, so its guests may be restarted on other nodes.
    Fenced {
        /// The revision of the guard's record, which the transaction of each restart must compare.
        revision: i64,
    },
}

/// Derives one node's [`FencingState`] from successive observations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FencingTracker {
    timings: FenceTimings,
    /// When the lease was first observed to be absent, and the revision of the record at that time.
    absent_since: Option<(u64, i64)>,
    /// Since when Chainfire has been observed without a gap.
    steady_since_ms: Option<u64>,
    /// When the last read was sent.
    last_sent_ms: Option<u64>,
}

impl FencingTracker {
    #[must_use]
    pub const fn new(timings: FenceTimings) -> Self {
        Self {
            timings,
            absent_since: None,
            steady_since_ms: None,
            last_sent_ms: None,
        }
    }

    /// Records an observation, and returns the node's state.
    pub fn observe(&mut self, observation: &LeaseObservation) -> FencingState {
        // During a gap, Chainfire may have had no leader, which lets the guard keep its guests running
        // without renewing. Both timers therefore restart.
        let has_gap = self
            .last_sent_ms
            .is_none_or(|last| observation.received_at_ms.saturating_sub(last) > self.timings.gap_ms);
        self.last_sent_ms = Some(observation.sent_at_ms);
        if has_gap || self.steady_since_ms.is_none() {
            self.absent_since = None;
            // Count from the response, because the request may have been waiting for a leader.
            self.steady_since_ms = Some(observation.received_at_ms);
        }

        let Some(record) = observation.record else {
            self.absent_since = None;
            return FencingState::Unguarded;
        };
        if observation.lease_exists {
            self.absent_since = None;
            return FencingState::Held;
        }
        if record.fenced {
            return FencingState::Fenced {
                revision: record.revision,
            };
        }

        // A new revision means that the guard came back in between, so the margin starts again.
        let absent_since_ms = match self.absent_since {
            Some((since_ms, revision)) if revision == record.revision => since_ms,
            _ => observation.received_at_ms,
        };
        self.absent_since = Some((absent_since_ms, record.revision));
        let steady_since_ms = self.steady_since_ms.unwrap_or(observation.received_at_ms);

        // Both timers must have run out. They count only up to when the request was sent, because the result
        // may be that old.
        let margin_ends_ms = absent_since_ms + self.timings.margin_ms;
        let steady_ends_ms = steady_since_ms + self.timings.steady_ms;
        let left_ms = margin_ends_ms
            .max(steady_ends_ms)
            .saturating_sub(observation.sent_at_ms);
        if left_ms > 0 {
            return FencingState::Gone { left_ms };
        }
        FencingState::MayFence {
            revision: record.revision,
        }
    }

    /// Records that a read failed. This is a gap, so the timers restart.
    pub fn record_failed_read(&mut self) {
        self.absent_since = None;
        self.steady_since_ms = None;
        self.last_sent_ms = None;
    }
}

#[cfg(test)]
mod tests {
    use super::super::DEFAULT_TIMINGS;
    use super::*;

    fn observation_at(second: u64, lease_exists: bool, revision: i64) -> LeaseObservation {
        LeaseObservation {
            sent_at_ms: second * 1000,
            received_at_ms: second * 1000,
            lease_exists,
            record: Some(ObservedGuardRecord {
                revision,
                fenced: false,
            }),
        }
    }

    /// Renders the state after each observation. `h`: held, `g`: gone, `F`: may fence, `X`: fenced, `u`:
    /// unguarded.
    fn states(observations: impl IntoIterator<Item = LeaseObservation>) -> String {
        let mut tracker = FencingTracker::new(DEFAULT_TIMINGS);
        let letter = |state| match state {
            FencingState::Held => 'h',
            FencingState::Gone { .. } => 'g',
            FencingState::MayFence { .. } => 'F',
            FencingState::Fenced { .. } => 'X',
            FencingState::Unguarded => 'u',
        };
        observations
            .into_iter()
            .map(|observation| letter(tracker.observe(&observation)))
            .collect()
    }

    #[test]
    fn the_margin_counts_from_the_first_observation_without_a_lease() {
        // The lease ends at 25 s, so the margin of 5 s ends at 30 s.
        let text = states((0..33).map(|second| observation_at(second, second < 25, 7)));
        assert_eq!(text, "hhhhhhhhhhhhhhhhhhhhhhhhhgggggFFF");
    }

    #[test]
    fn a_gap_in_observations_restarts_the_timers() {
        // The lease is absent throughout, and there are no observations from 26 s to 29 s.
        let seconds = (0..26).chain(30..60);
        let text = states(seconds.map(|second| observation_at(second, false, 7)));
        // A fence needs 20 s of steady observations, both at the start and after the gap.
        assert_eq!(text.find('F'), Some(20));
        assert_eq!(&text[26..50], "ggggggggggggggggggggFFFF");
    }

    #[test]
    fn a_new_record_revision_restarts_the_margin() {
        // The lease ends at 22 s and the record changes at 25 s, so the margin of 5 s ends at 30 s.
        let text = states((0..40).map(|second| {
            let lease_exists = second < 22;
            let revision = if second < 25 { 7 } else { 8 };
            observation_at(second, lease_exists, revision)
        }));
        assert_eq!(&text[22..32], "ggggggggFF");
    }

    #[test]
    fn reports_unguarded_fenced_and_held_nodes() {
        let mut tracker = FencingTracker::new(DEFAULT_TIMINGS);
        let mut observation = observation_at(0, false, 9);
        observation.record = None;
        assert_eq!(tracker.observe(&observation), FencingState::Unguarded);
        observation.record = Some(ObservedGuardRecord {
            revision: 9,
            fenced: true,
        });
        assert_eq!(
            tracker.observe(&observation),
            FencingState::Fenced { revision: 9 }
        );
        observation.lease_exists = true;
        assert_eq!(
            tracker.observe(&observation),
            FencingState::Held,
            "a live lease takes precedence over a fence"
        );
    }
}
