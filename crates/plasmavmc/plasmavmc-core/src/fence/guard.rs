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
//! A *proof* is evidence that the node cannot be fenced soon. There are two kinds: a renewal of the guard's
//! lease in Chainfire (the cluster's Raft store), and a *round* of polling Chainfire's members which shows
//! that a majority has no leader. The parent module explains why each is safe.
//!
//! A fenced guard may request a new lease only once no movable guest is left.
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
    /// For each member that currently refuses connections, since when it has done so in every round. The
    /// time is the end of the first such round.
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

        // Count the members that had been leaderless, or not running, for `required_ms` when the round began.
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
                    // The member may have responded as late as the end of the round, so the time that it
                    // reports must cover the round too.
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
        let Some(last_proof_ms) = self.last_proof_ms else {
            return Level::Kill;
        };
        // A lease that is longer than the default lets a renewal delay the deadlines by `grace_ms`. A proof
        // saved by a previous process gets no such delay, because this process may have taken a shorter
        // lease.
        let countdown_start_ms = match self.renewed_ms {
            Some(renewed_ms) => last_proof_ms.max(renewed_ms.saturating_add(self.timings.grace_ms)),
            None => last_proof_ms,
        };
        let pause_at = countdown_start_ms.saturating_add(self.timings.pause_ms);
        let mut kill_at = countdown_start_ms.saturating_add(self.timings.kill_ms);
        match self.lease {
            Lease::Held => {}
            Lease::Gone { reported_ms } => {
                kill_at = kill_at.min(reported_ms.saturating_add(self.timings.gone_ms))
            }
            Lease::Fenced => return Level::Kill,
        }
        if now_ms >= kill_at {
            Level::Kill
        } else if now_ms >= pause_at || self.lease != Lease::Held {
            Level::Pause
        } else {
            Level::Run
        }
    }

    /// Returns the deadline for starting a movable guest, or `None` if the lease is not held.
    ///
    /// The deadline is early, because a start takes time and must finish before the lease can end. A longer
    /// lease does not delay it by `grace_ms`: the node's VM agent also takes a deadline in the future as
    /// evidence that a guard is running.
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
    use super::super::{DEFAULT_TIMINGS, FENCE_TIMEOUTS_S};
    use super::*;

    /// Returns a guard whose renewal was sent at `at_ms` and confirmed 10 ms later.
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
        for timeout_s in FENCE_TIMEOUTS_S {
            assert!(FenceTimings::with_timeout(timeout_s).unwrap().are_safe());
        }
        // The valid timeouts are 20 s, which is the default, to 600 s.
        assert_eq!(
            [19, 20, 601].map(FenceTimings::with_timeout),
            [None, Some(DEFAULT_TIMINGS), None]
        );

        // A timeout of 60 s gives a renewal 36 s of grace, so the deadlines are at 44 s and 47 s.
        let timings = FenceTimings::with_timeout(60).unwrap();
        let mut guard = Guard::new(timings, None, None);
        guard.handle_input(GuardInput::Held { sent_ms: 0 }, 10);
        assert_eq!(
            [43_999, 44_000, 47_000].map(|ms| guard.level(ms)),
            [Level::Run, Level::Pause, Level::Kill]
        );

        // A saved proof does not get the grace.
        assert_eq!(
            levels(&Guard::new(timings, guard.last_proof_ms(), None)),
            "rrrrrrrrpppKKKKK"
        );

        // Nor does a leaderless round: 8 s and 11 s after the round at 40 s, the usual deadlines apply.
        guard.record_round(40_000, 40_000, &[MemberResponse::NoLeader { for_ms: 9000 }]);
        assert_eq!(
            [47_999, 51_000].map(|ms| guard.level(ms)),
            [Level::Run, Level::Kill]
        );
    }

    #[test]
    fn deadlines_count_from_when_the_last_renewal_was_sent() {
        // Without any proof, guests may never run.
        assert_eq!(
            levels(&Guard::new(DEFAULT_TIMINGS, None, None)),
            "KKKKKKKKKKKKKKKK"
        );

        // The second renewal is sent at 2 s and confirmed at 9 s. The deadlines move by only 2 s.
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

        // A proof that a previous process saved sets the same deadlines as a renewal.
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

        // The guard may request a new lease only when no movable guest is alive.
        let fenced = true;
        assert!(!guard.may_acquire(fenced, 1));
        assert!(guard.may_acquire(fenced, 0));

        // The end of the old lease does not clear the fence.
        guard.handle_input(GuardInput::Gone, 200);
        assert!(guard.is_fenced());
        assert_eq!(guard.held_since_ms(), Some(10));

        // A new lease clears the fence, and counts as held from its confirmation.
        guard.handle_input(GuardInput::Held { sent_ms: 300 }, 310);
        assert_eq!(guard.level(320), Level::Run);
        assert_eq!(guard.held_since_ms(), Some(310));

        // This renewal arrives when the guests are paused, but before they must be killed.
        guard.handle_input(GuardInput::Held { sent_ms: 9000 }, 9100);
        assert_eq!(
            guard.held_since_ms(),
            Some(310),
            "a late renewal is not an interruption"
        );
    }

    const LONG_LEADERLESS: MemberResponse = MemberResponse::NoLeader { for_ms: 60_000 };
    /// Just short of the 2.3 s that a proof requires.
    const BRIEFLY_LEADERLESS: MemberResponse = MemberResponse::NoLeader { for_ms: 2_200 };

    /// Renders the [`levels`] of a guard that renewed at 0 s and then polled three members in `rounds`. Each
    /// round begins at the given time and takes 50 ms.
    fn levels_after(rounds: &[(u64, [MemberResponse; 3])]) -> String {
        let mut guard = guard_renewed_at(0);
        for (began_ms, responses) in rounds {
            guard.record_round(*began_ms, began_ms + 50, responses);
        }
        levels(&guard)
    }

    #[test]
    fn a_majority_without_a_leader_for_long_counts_as_a_renewal() {
        // Each round begins at 4 s. If it counts as a proof, both deadlines move by 4 s.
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
        // Guests may be started only until 5 s after the renewal at 0 s.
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
        // The refusals count from the end of the first round, at 1.65 s, and must last for 2.3 s.
        assert_eq!(
            levels_after(&rounds(&[1600, 2700])),
            "rrrrrrrrpppKKKKK",
            "not long enough"
        );
        assert_eq!(levels_after(&rounds(&[1600, 2700, 4000])), "rrrrrrrrrrrrpppK");

        // Rounds that are more than 1.5 s apart are not consecutive.
        assert_eq!(
            levels_after(&rounds(&[1000, 4000])),
            "rrrrrrrrpppKKKKK",
            "the members may have run between the rounds"
        );

        let all_refused = [1600, 2700, 4000, 5000].map(|at| (at, [MemberResponse::Refused; 3]));
        assert_eq!(
            levels_after(&all_refused),
            "rrrrrrrrpppKKKKK",
            "at least one member must respond"
        );
    }

    #[test]
    fn a_leaderless_round_does_not_restore_a_lost_lease() {
        // The round comes too late: the guard reached `Kill` at 11 s.
        let mut guard = guard_renewed_at(0);
        guard.record_round(11_000, 11_100, &[LONG_LEADERLESS; 3]);
        assert_eq!(guard.level(12_500), Level::Kill);

        // The round comes after Chainfire has reported that the lease has ended.
        let mut guard = guard_renewed_at(0);
        guard.handle_input(GuardInput::Gone, 100);
        guard.record_round(200, 300, &[LONG_LEADERLESS; 3]);
        assert_eq!(guard.level(1500), Level::Kill);
    }
}
