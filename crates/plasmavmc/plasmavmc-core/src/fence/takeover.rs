//! The control plane's side of fencing: decides from observations of a node's lease when the node may be
//! fenced.
//!
//! ```text
//!   Held <──lease──> Gone ──margin elapsed, Chainfire stable──> MayFence ──transaction──> Fenced
//!     ^                                                                                     │
//!     └───────────────────────────── the guard clears the fence ────────────────────────────┘
//! ```
//!
//! This state is kept in memory by the elected leader and starts afresh in each term, because a leader can
//! only rely on an absence of the lease that it has timed itself.

use super::Times;

/// The parts of a guard's record in Chainfire that matter for fencing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuardSeen {
    /// Revision of the record's last change.
    pub revision: i64,
    /// Whether the record contains a fence.
    pub fenced: bool,
}

/// The result of one linearizable read of a node's fencing lease and guard record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Look {
    /// When the read was sent, on the leader's clock. The result may be this old.
    pub asked_ms: u64,
    pub now_ms: u64,
    pub lease: bool,
    /// `None` if no guard has ever run on the node.
    pub record: Option<GuardSeen>,
}

/// The fencing state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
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

/// Derives one node's [`Standing`] from successive observations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeOver {
    times: Times,
    /// When the lease was first observed to be absent, and the revision of the record at that time.
    gone: Option<(u64, i64)>,
    /// Since when Chainfire has been observed without a gap.
    steady_ms: Option<u64>,
    /// When the last read was sent.
    last_ms: Option<u64>,
}

impl TakeOver {
    #[must_use]
    pub const fn new(times: Times) -> Self {
        Self {
            times,
            gone: None,
            steady_ms: None,
            last_ms: None,
        }
    }

    /// Records an observation, and returns the node's state.
    pub fn look(&mut self, look: &Look) -> Standing {
        // During a gap, Chainfire may have had no leader, which lets the guard keep its guests running
        // without renewing. Both timers therefore restart.
        let gap = self
            .last_ms
            .is_none_or(|last| look.now_ms.saturating_sub(last) > self.times.gap_ms);
        self.last_ms = Some(look.asked_ms);
        if gap || self.steady_ms.is_none() {
            self.gone = None;
            // Count from the response, because the request may have been waiting for a leader.
            self.steady_ms = Some(look.now_ms);
        }
        let Some(record) = look.record else {
            self.gone = None;
            return Standing::Unguarded;
        };
        if look.lease {
            self.gone = None;
            return Standing::Held;
        }
        if record.fenced {
            return Standing::Fenced {
                revision: record.revision,
            };
        }
        // A new revision means that the guard came back in between, so the margin starts again.
        let since = match self.gone {
            Some((since, revision)) if revision == record.revision => since,
            _ => look.now_ms,
        };
        self.gone = Some((since, record.revision));
        let steady_since = self.steady_ms.unwrap_or(look.now_ms);
        // Count only up to when the request was sent, because the result may be that old.
        let left = |since: u64, wanted: u64| (since + wanted).saturating_sub(look.asked_ms);
        let left_ms = left(since, self.times.margin_ms).max(left(steady_since, self.times.steady_ms));
        if left_ms > 0 {
            return Standing::Gone { left_ms };
        }
        Standing::MayFence {
            revision: record.revision,
        }
    }

    /// Records that a read failed. This is a gap, so the timers restart.
    pub fn missed(&mut self) {
        self.gone = None;
        self.steady_ms = None;
        self.last_ms = None;
    }
}

#[cfg(test)]
mod tests {
    use super::super::TIMES;
    use super::*;

    fn look(second: u64, lease: bool, revision: i64) -> Look {
        Look {
            asked_ms: second * 1000,
            now_ms: second * 1000,
            lease,
            record: Some(GuardSeen {
                revision,
                fenced: false,
            }),
        }
    }

    /// Renders the state after each observation. `h`: held, `g`: gone, `F`: may fence, `X`: fenced, `u`:
    /// unguarded.
    fn run(looks: impl IntoIterator<Item = Look>) -> String {
        let mut seen = TakeOver::new(TIMES);
        let letter = |standing| match standing {
            Standing::Held => 'h',
            Standing::Gone { .. } => 'g',
            Standing::MayFence { .. } => 'F',
            Standing::Fenced { .. } => 'X',
            Standing::Unguarded => 'u',
        };
        looks.into_iter().map(|l| letter(seen.look(&l))).collect()
    }

    #[test]
    fn the_margin_counts_from_the_first_look_without_a_lease() {
        let text = run((0..33).map(|s| look(s, s < 25, 7)));
        assert_eq!(text, "hhhhhhhhhhhhhhhhhhhhhhhhhgggggFFF");
    }

    #[test]
    fn a_gap_makes_it_wait_for_a_steady_store() {
        let gap = run((0..60)
            .filter(|s| !(26..30).contains(s))
            .map(|s| look(s, false, 7)));
        assert_eq!(gap.find('F'), Some(20));
        assert_eq!(&gap[26..50], "ggggggggggggggggggggFFFF");
    }

    #[test]
    fn another_absence_is_counted_anew() {
        let text = run((0..40).map(|s| look(s, s < 22, if s < 25 { 7 } else { 8 })));
        assert_eq!(&text[22..32], "ggggggggFF");
    }

    #[test]
    fn a_fence_stands_and_a_node_without_a_guard_is_never_fenced() {
        let mut seen = TakeOver::new(TIMES);
        let mut look = look(0, false, 9);
        look.record = None;
        assert_eq!(seen.look(&look), Standing::Unguarded);
        look.record = Some(GuardSeen {
            revision: 9,
            fenced: true,
        });
        assert_eq!(seen.look(&look), Standing::Fenced { revision: 9 });
        look.lease = true;
        assert_eq!(
            seen.look(&look),
            Standing::Held,
            "a live lease takes precedence over a fence"
        );
    }
}
