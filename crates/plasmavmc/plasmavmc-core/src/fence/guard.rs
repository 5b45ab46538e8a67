//! The state machine of a node's guard (its fencing agent), which decides whether the node's movable guests
//! may run. A guest is movable if it could be restarted on another node.
//!
//! ```text
//!         8 s without a proof        11 s without a proof
//!   Run ───────────────────> Pause ──────────────────────> Kill <── fenced (from any level)
//!    ^                         │                             │
//!    ├────────── proof ────────┘                             │
//!    └──────────────────── lease granted or renewed ─────────┘
//! ```
//!
//! A *proof* is evidence that the node cannot be fenced soon, such as a lease renewal; the parent module has
//! the details. A fenced guard may request a new lease only once no movable guest is left.
//!
//! All times are on the node's own clock, which must keep advancing while the process is stopped
//! (`CLOCK_BOOTTIME`).

use super::FenceTimings;

/// The fencing level, which applies to all movable guests of the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Guests may run.
    Run,
    /// Guests must be paused.
    Pause,
    /// Guests must be killed.
    Kill,
}

/// An event from the task that holds the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardInput {
    /// Chainfire confirmed a grant or renewal of the lease.
    Held {
        /// When the request was sent. The lease's TTL cannot have started earlier.
        sent_ms: u64,
    },
    /// Chainfire reported that the lease has ended.
    Gone,
    /// The guard's record contains a fence.
    Fenced,
}

/// A Chainfire member's response when it is polled for its leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MemberResponse {
    /// The member did not respond before the round timed out.
    #[default]
    Nothing,
    /// The member's host refused the connection, so the member is not running.
    Refused,
    /// The member has a leader.
    Leader,
    /// The member has no leader.
    NoLeader {
        /// How long it has had none, by its own clock. This is at most its uptime.
        for_ms: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lease {
    /// The guard has not learned of any loss of the lease.
    Held,
    /// Chainfire reported at `reported_ms` that the lease has ended.
    Gone { reported_ms: u64 },
    /// The node was fenced, so its guests may be running on other nodes.
    Fenced,
}

/// Tracks the lease and the proofs, and derives the [`Level`] from them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    timings: FenceTimings,
    lease: Lease,
    /// The time of the last proof, from which the deadlines are measured. `None` if there has been no proof.
    last_proof_ms: Option<u64>,
    /// When the last confirmed renewal was sent. Unlike `last_proof_ms`, this ignores proofs from leaderless
    /// members.
    renewed_ms: Option<u64>,
    /// Since when the lease has been held without interruption.
    held_since_ms: Option<u64>,
    /// For each member that refuses connections, the end of the first of the consecutive rounds in which it
    /// did.
    refusing_since_ms: Vec<Option<u64>>,
    /// When the last round ended.
    last_round_ms: Option<u64>,
}

impl Guard {
    /// Creates a guard from the times that a previous guard process saved during this boot. Without a saved
    /// proof, the level is `Kill` until the first renewal.
    #[must_use]
    pub const fn new(timings: FenceTimings, last_proof_ms: Option<u64>, held_since_ms: Option<u64>) -> Self {
        Self {
            timings,
            lease: Lease::Held,
            last_proof_ms,
            renewed_ms: None,
            held_since_ms,
            refusing_since_ms: Vec::new(),
            last_round_ms: None,
        }
    }

    /// Applies a lease event that was received at `now_ms`.
    pub fn handle_input(&mut self, input: GuardInput, now_ms: u64) {
        match input {
            GuardInput::Held { sent_ms } => {
                let was_interrupted = self.lease != Lease::Held || self.level(now_ms) == Level::Kill;
                if was_interrupted || self.held_since_ms.is_none() {
                    self.held_since_ms = Some(now_ms);
                }
                self.lease = Lease::Held;
                let sent_ms = sent_ms.min(now_ms);
                // A late response to an older request must not move these times back.
                self.renewed_ms = self.renewed_ms.max(Some(sent_ms));
                self.last_proof_ms = self.last_proof_ms.max(self.renewed_ms);
            }
            GuardInput::Gone => {
                if self.lease == Lease::Held {
                    self.lease = Lease::Gone { reported_ms: now_ms };
                }
            }
            GuardInput::Fenced => self.lease = Lease::Fenced,
        }
    }

    /// Records one round of polling all members. If a majority has been leaderless for long enough, the start
    /// of the round becomes the latest proof.
    ///
    /// `began_ms` is when the first request was sent, and `ended_ms` is when the last one completed or timed
    /// out. `responses` must list the members in the same order in every round.
    pub fn record_round(&mut self, began_ms: u64, ended_ms: u64, responses: &[MemberResponse]) {
        let is_consecutive = self
            .last_round_ms
            .is_some_and(|last| began_ms.saturating_sub(last) <= self.timings.rounds_ms);
        self.last_round_ms = Some(ended_ms);
        if !is_consecutive {
            // A member may have been running during the gap.
            self.refusing_since_ms.clear();
        }
        self.refusing_since_ms.resize(responses.len(), None);
        // A member counts only if it had no leader for this long before the round began. A response may date
        // from the end of the round, so the round's duration is added to the time that the member must
        // report.
        let required_ms = self.timings.leaderless_ms;
        let mut leaderless = 0;
        let mut refused = 0;
        let round_ms = ended_ms.saturating_sub(began_ms);
        for (response, refusing_since_ms) in responses.iter().zip(&mut self.refusing_since_ms) {
            match response {
                MemberResponse::Refused => {
                    let since_ms = *refusing_since_ms.get_or_insert(ended_ms);
                    if began_ms.saturating_sub(since_ms) >= required_ms {
                        refused += 1;
                    }
                }
                MemberResponse::NoLeader { for_ms } => {
                    *refusing_since_ms = None;
                    if *for_ms >= required_ms + round_ms {
                        leaderless += 1;
                    }
                }
                MemberResponse::Leader | MemberResponse::Nothing => *refusing_since_ms = None,
            }
        }
        // A round can only extend a lease that is still held. After a loss or at `Kill`, only a renewal
        // helps.
        let can_extend = self.lease == Lease::Held && self.level(ended_ms) != Level::Kill;
        let is_majority = (leaderless + refused) * 2 > responses.len();
        // Refusals alone prove nothing, so at least one member must have responded.
        if can_extend && leaderless > 0 && is_majority {
            self.last_proof_ms = self.last_proof_ms.max(Some(began_ms));
        }
    }

    /// Returns the fencing level at `now_ms`.
    #[must_use]
    pub fn level(&self, now_ms: u64) -> Level {
        let Some(proof_ms) = self.last_proof_ms else {
            return Level::Kill;
        };
        // A lease that is longer than the default delays the deadlines by `grace_ms`. A proof saved by a
        // previous process gets no such delay, because this process may have taken a shorter lease.
        let proof_ms = self.renewed_ms.map_or(proof_ms, |renewed| {
            proof_ms.max(renewed.saturating_add(self.timings.grace_ms))
        });
        let mut kill_at = proof_ms.saturating_add(self.timings.kill_ms);
        match self.lease {
            Lease::Held => {}
            Lease::Gone { reported_ms } => {
                kill_at = kill_at.min(reported_ms.saturating_add(self.timings.gone_ms))
            }
            Lease::Fenced => return Level::Kill,
        }
        if now_ms >= kill_at {
            Level::Kill
        } else if now_ms >= proof_ms.saturating_add(self.timings.pause_ms) || self.lease != Lease::Held {
            Level::Pause
        } else {
            Level::Run
        }
    }

    /// Returns the deadline for starting a movable guest, or `None` if the lease is not held.
    ///
    /// The deadline is early, because a start takes time and must finish before the lease can end. It has no
    /// grace period, because the agent also uses it as evidence that a guard is running.
    #[must_use]
    pub fn may_start_until_ms(&self) -> Option<u64> {
        Some(self.renewed_ms()?.saturating_add(self.timings.start_ms))
    }

    /// Returns when the last confirmed renewal was sent, or `None` if the lease is not held.
    #[must_use]
    pub fn renewed_ms(&self) -> Option<u64> {
        match self.lease {
            Lease::Held => self.renewed_ms,
            Lease::Gone { .. } | Lease::Fenced => None,
        }
    }

    /// Returns since when the lease has been held without interruption. An instruction to start a movable
    /// guest that is older than this must be confirmed, because the guest may have moved to another node
    /// since.
    #[must_use]
    pub const fn held_since_ms(&self) -> Option<u64> {
        self.held_since_ms
    }

    /// Returns the time of the last proof, to be saved for the next guard process (see [`Guard::new`]).
    #[must_use]
    pub fn last_proof_ms(&self) -> Option<u64> {
        // Save no proof once the lease is lost or fenced, so that a restarted guard begins at `Kill`.
        match self.lease {
            Lease::Held => self.last_proof_ms,
            Lease::Gone { .. } | Lease::Fenced => None,
        }
    }

    /// Returns whether the guard may request a lease. Acquiring a lease clears a fence, so a fenced guard
    /// must wait until no movable guest is alive.
    #[must_use]
    pub const fn may_acquire(&self, fenced: bool, movable_alive: usize) -> bool {
        !fenced || movable_alive == 0
    }

    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.lease == Lease::Fenced
    }

    /// Returns the time since the last proof, or `None` if there has been none.
    #[must_use]
    pub fn without_proof_ms(&self, now_ms: u64) -> Option<u64> {
        self.last_proof_ms.map(|proof_ms| now_ms.saturating_sub(proof_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::super::DEFAULT_TIMINGS;
    use super::*;

    fn guard_renewed_at(at_ms: u64) -> Guard {
        let mut guard = Guard::new(DEFAULT_TIMINGS, None, None);
        guard.handle_input(GuardInput::Held { sent_ms: at_ms }, at_ms + 10);
        guard
    }

    /// Renders the level at each of the first 16 seconds. `r`: run, `p`: pause, `K`: kill.
    fn levels(guard: &Guard) -> String {
        (0..16)
            .map(|second| match guard.level(second * 1000) {
                Level::Run => 'r',
                Level::Pause => 'p',
                Level::Kill => 'K',
            })
            .collect()
    }

    #[test]
    fn a_longer_timeout_extends_only_what_the_lease_covers() {
        assert!(
            super::super::FENCE_TIMEOUTS_S
                .map(FenceTimings::with_timeout)
                .all(|timings| timings.unwrap().are_safe())
        );
        assert_eq!(
            [19, 20, 601].map(FenceTimings::with_timeout),
            [None, Some(DEFAULT_TIMINGS), None]
        );

        // A renewal gets the extra time.
        let timings = FenceTimings::with_timeout(60).unwrap();
        let mut guard = Guard::new(timings, None, None);
        guard.handle_input(GuardInput::Held { sent_ms: 0 }, 10);
        assert_eq!(
            [43_999, 44_000, 47_000].map(|ms| guard.level(ms)),
            [Level::Run, Level::Pause, Level::Kill]
        );

        // A saved proof and a leaderless round do not.
        assert_eq!(
            levels(&Guard::new(timings, guard.last_proof_ms(), None)),
            "rrrrrrrrpppKKKKK"
        );
        guard.record_round(40_000, 40_000, &[MemberResponse::NoLeader { for_ms: 9000 }]);
        assert_eq!(
            [47_999, 51_000].map(|ms| guard.level(ms)),
            [Level::Run, Level::Kill]
        );
    }

    #[test]
    fn deadlines_count_from_when_the_last_renewal_was_sent() {
        assert_eq!(
            levels(&Guard::new(DEFAULT_TIMINGS, None, None)),
            "KKKKKKKKKKKKKKKK"
        );
        let mut guard = guard_renewed_at(0);
        assert_eq!(levels(&guard), "rrrrrrrrpppKKKKK");
        guard.handle_input(GuardInput::Held { sent_ms: 2000 }, 9000);
        assert_eq!(levels(&guard), "rrrrrrrrrrpppKKK");
        guard.handle_input(GuardInput::Held { sent_ms: 1000 }, 9100);
        assert_eq!(
            levels(&guard),
            "rrrrrrrrrrpppKKK",
            "a late response must not move the deadlines back"
        );
        assert_eq!(
            levels(&Guard::new(DEFAULT_TIMINGS, Some(0), None)),
            "rrrrrrrrpppKKKKK"
        );
    }

    #[test]
    fn guests_are_killed_one_second_after_the_lease_ends_early() {
        let mut guard = guard_renewed_at(0);
        guard.handle_input(GuardInput::Gone, 3000);
        assert_eq!(guard.level(3999), Level::Pause);
        assert_eq!(guard.level(4000), Level::Kill);
        assert_eq!(guard.may_start_until_ms(), None);
        guard.handle_input(GuardInput::Held { sent_ms: 3100 }, 3200);
        assert_eq!(guard.level(4000), Level::Run, "the node was not fenced");
    }

    #[test]
    fn a_fence_forces_kill_until_a_new_lease() {
        let mut guard = guard_renewed_at(0);
        guard.handle_input(GuardInput::Fenced, 100);
        assert_eq!(guard.level(101), Level::Kill);
        assert_eq!(guard.last_proof_ms(), None);
        assert!(!guard.may_acquire(true, 1));
        assert!(guard.may_acquire(true, 0));
        guard.handle_input(GuardInput::Gone, 200);
        assert!(guard.is_fenced());
        assert_eq!(guard.held_since_ms(), Some(10));
        guard.handle_input(GuardInput::Held { sent_ms: 300 }, 310);
        assert_eq!(guard.level(320), Level::Run);
        assert_eq!(guard.held_since_ms(), Some(310));
        guard.handle_input(GuardInput::Held { sent_ms: 9000 }, 9100);
        assert_eq!(
            guard.held_since_ms(),
            Some(310),
            "a late renewal is not an interruption"
        );
    }

    const LONG_LEADERLESS: MemberResponse = MemberResponse::NoLeader { for_ms: 60_000 };
    const BRIEFLY_LEADERLESS: MemberResponse = MemberResponse::NoLeader { for_ms: 2_200 };

    fn levels_after(rounds: &[(u64, [MemberResponse; 3])]) -> String {
        let mut guard = guard_renewed_at(0);
        for (began_ms, responses) in rounds {
            guard.record_round(*began_ms, began_ms + 50, responses);
        }
        levels(&guard)
    }

    #[test]
    fn a_majority_without_a_leader_for_long_counts_as_a_renewal() {
        let renewed = "rrrrrrrrrrrrpppK";
        let not_renewed = "rrrrrrrrpppKKKKK";
        assert_eq!(
            levels_after(&[(4000, [LONG_LEADERLESS, LONG_LEADERLESS, MemberResponse::Nothing])]),
            renewed
        );
        assert_eq!(
            levels_after(&[(
                4000,
                [LONG_LEADERLESS, BRIEFLY_LEADERLESS, MemberResponse::Nothing]
            )]),
            not_renewed,
            "Chainfire may have served a request recently"
        );
        assert_eq!(
            levels_after(&[(
                4000,
                [LONG_LEADERLESS, MemberResponse::Nothing, MemberResponse::Nothing]
            )]),
            not_renewed,
            "no majority"
        );
        assert_eq!(
            levels_after(&[(
                4000,
                [LONG_LEADERLESS, MemberResponse::Leader, MemberResponse::Nothing]
            )]),
            not_renewed
        );
        let mut guard = guard_renewed_at(0);
        guard.record_round(
            4000,
            5000,
            &[LONG_LEADERLESS, LONG_LEADERLESS, MemberResponse::Nothing],
        );
        assert_eq!(
            guard.may_start_until_ms(),
            Some(5000),
            "a round does not extend the start deadline"
        );
    }

    #[test]
    fn a_member_that_keeps_refusing_connections_counts_as_leaderless() {
        let refused = [LONG_LEADERLESS, MemberResponse::Refused, MemberResponse::Refused];
        let rounds = |times: &[u64]| times.iter().map(|at| (*at, refused)).collect::<Vec<_>>();
        assert_eq!(
            levels_after(&rounds(&[1600, 2700])),
            "rrrrrrrrpppKKKKK",
            "not long enough"
        );
        assert_eq!(levels_after(&rounds(&[1600, 2700, 4000])), "rrrrrrrrrrrrpppK");
        assert_eq!(
            levels_after(&rounds(&[1000, 4000])),
            "rrrrrrrrpppKKKKK",
            "the members may have run between the rounds"
        );
        let mut all_refused = rounds(&[1600, 2700, 4000, 5000]);
        all_refused
            .iter_mut()
            .for_each(|(_, responses)| *responses = [MemberResponse::Refused; 3]);
        assert_eq!(
            levels_after(&all_refused),
            "rrrrrrrrpppKKKKK",
            "at least one member must respond"
        );
    }

    #[test]
    fn a_leaderless_round_does_not_restore_a_lost_lease() {
        let mut guard = guard_renewed_at(0);
        guard.record_round(11_000, 11_100, &[LONG_LEADERLESS; 3]);
        assert_eq!(guard.level(12_500), Level::Kill);
        let mut guard = guard_renewed_at(0);
        guard.handle_input(GuardInput::Gone, 100);
        guard.record_round(200, 300, &[LONG_LEADERLESS; 3]);
        assert_eq!(guard.level(1500), Level::Kill);
    }
}
