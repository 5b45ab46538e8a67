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
    /// When the last proof of either kind was requested. The deadlines count from this time. `None` if there
    /// has been no proof.
    last_proof_ms: Option<u64>,
    /// When the last confirmed renewal was sent. `None` until this process has had a renewal confirmed.
    renewed_ms: Option<u64>,
    /// Since when the lease has been held without interruption.
    held_since_ms: Option<u64>,
    /// One entry per member. If the member has refused connections in every recent round, the entry is the
    /// end of the first such round.
    refusing_since_ms: Vec<Option<u64>>,
    /// When the last round ended.
    last_round_ms: Option<u64>,
}

/// Sets `latest_ms` to `time_ms`, unless it already holds a later time.
fn keep_latest(latest_ms: &mut Option<u64>, time_ms: u64) {
    *latest_ms = (*latest_ms).max(Some(time_ms));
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
                keep_latest(&mut self.renewed_ms, sent_ms);
                keep_latest(&mut self.last_proof_ms, sent_ms);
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
        self.track_refusals(began_ms, ended_ms, responses);
        let leaderless = self.count_leaderless(began_ms, ended_ms, responses);
        let not_running = self.count_not_running(began_ms);
        let is_majority = (leaderless + not_running) * 2 > responses.len();
        // Refusals alone prove nothing, so at least one member must have reported that it has no leader.
        let is_proof = is_majority && leaderless > 0;

        // Once the lease is lost or the level has reached `Kill`, only a renewal lets guests run again.
        let accepts_round = self.lease == Lease::Held && self.level(ended_ms) != Level::Kill;
        if is_proof && accepts_round {
            keep_latest(&mut self.last_proof_ms, began_ms);
        }
    }

    /// Updates, for each member, since when it has refused connections in every round.
    fn track_refusals(&mut self, began_ms: u64, ended_ms: u64, responses: &[MemberResponse]) {
        let max_gap_ms = self.timings.rounds_ms;
        let is_consecutive = self
            .last_round_ms
            .is_some_and(|last| began_ms.saturating_sub(last) <= max_gap_ms);
        self.last_round_ms = Some(ended_ms);
        if !is_consecutive {
            // A member may have been running during the gap.
            self.refusing_since_ms.clear();
        }
        self.refusing_since_ms.resize(responses.len(), None);

        for (response, since_ms) in responses.iter().zip(&mut self.refusing_since_ms) {
            if *response != MemberResponse::Refused {
                *since_ms = None;
            } else if since_ms.is_none() {
                *since_ms = Some(ended_ms);
            }
        }
    }

    /// Counts the members that had been without a leader for long enough when the round began.
    fn count_leaderless(&self, began_ms: u64, ended_ms: u64, responses: &[MemberResponse]) -> usize {
        // A member may have responded as late as the end of the round, so the time that it reports must
        // cover the round too.
        let round_duration_ms = ended_ms.saturating_sub(began_ms);
        let required_ms = self.timings.leaderless_ms + round_duration_ms;
        responses
            .iter()
            .filter(
                |response| matches!(response, MemberResponse::NoLeader { for_ms } if *for_ms >= required_ms),
            )
            .count()
    }

    /// Counts the members that had been refusing connections for long enough when the round began.
    fn count_not_running(&self, began_ms: u64) -> usize {
        self.refusing_since_ms
            .iter()
            .flatten()
            .filter(|since_ms| began_ms.saturating_sub(**since_ms) >= self.timings.leaderless_ms)
            .count()
    }

    /// Returns the fencing level at `now_ms`.
    #[must_use]
    pub fn level(&self, now_ms: u64) -> Level {
        let Some(last_proof_ms) = self.last_proof_ms else {
            return Level::Kill;
        };
        // If the lease is longer than the default, the countdown starts only `grace_ms` after a renewal.
        // That applies only to renewals by this process: a previous process may have had a longer lease.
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
    /// The deadline is earlier than the pause, because a start must finish before the lease can end.
    ///
    /// The deadline does not include the `grace_ms` of a longer lease. The node's VM agent assumes that a
    /// guard is running until the deadline has passed, so a later deadline would hide a dead guard.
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
        let mut guard = fresh_guard(DEFAULT_TIMINGS);
        guard.handle_input(GuardInput::Held { sent_ms: at_ms }, at_ms + 10);
        guard
    }

    /// The [`levels`] after a proof at 0 s: guests are paused at 8 s and killed at 11 s.
    const PROOF_AT_0_S: &str = "rrrrrrrrpppKKKKK";
    /// The [`levels`] after a proof at 2 s.
    const PROOF_AT_2_S: &str = "rrrrrrrrrrpppKKK";
    /// The [`levels`] after a proof at 4 s.
    const PROOF_AT_4_S: &str = "rrrrrrrrrrrrpppK";

    /// Returns a guard that starts with nothing saved by a previous process.
    fn fresh_guard(timings: FenceTimings) -> Guard {
        Guard::new(timings, None, None)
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
        let mut guard = fresh_guard(timings);
        guard.handle_input(GuardInput::Held { sent_ms: 0 }, 10);
        assert_eq!(
            [43_999, 44_000, 47_000].map(|ms| guard.level(ms)),
            [Level::Run, Level::Pause, Level::Kill]
        );

        // A restarted guard that has only the saved proof gets no grace.
        let restarted = Guard::new(timings, guard.last_proof_ms(), None);
        assert_eq!(levels(&restarted), PROOF_AT_0_S);

        // A round gets no grace either. After a round at 40 s, the deadlines are at 48 s and 51 s.
        guard.record_round(40_000, 40_000, &[MemberResponse::NoLeader { for_ms: 9000 }]);
        assert_eq!(
            [47_999, 51_000].map(|ms| guard.level(ms)),
            [Level::Run, Level::Kill]
        );
    }

    #[test]
    fn deadlines_count_from_when_the_last_renewal_was_sent() {
        // Without any proof, guests may never run.
        assert_eq!(levels(&fresh_guard(DEFAULT_TIMINGS)), "KKKKKKKKKKKKKKKK");

        // The second renewal is sent at 2 s and confirmed at 9 s. The deadlines move by only 2 s.
        let mut guard = guard_renewed_at(0);
        assert_eq!(levels(&guard), PROOF_AT_0_S);
        guard.handle_input(GuardInput::Held { sent_ms: 2000 }, 9000);
        assert_eq!(levels(&guard), PROOF_AT_2_S);
        guard.handle_input(GuardInput::Held { sent_ms: 1000 }, 9100);
        assert_eq!(
            levels(&guard),
            PROOF_AT_2_S,
            "a late response must not move the deadlines back"
        );

        // A proof that a previous process saved sets the same deadlines as a renewal.
        let saved_proof_ms = Some(0);
        let restarted = Guard::new(DEFAULT_TIMINGS, saved_proof_ms, None);
        assert_eq!(levels(&restarted), PROOF_AT_0_S);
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

        // The end of the old lease does not clear the fence. That lease was confirmed at 10 ms.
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
        // The guard renews at 0 s and polls at 4 s. The deadlines show whether the round counted as a proof.
        assert_eq!(
            levels_after(&[(4000, [LONG_LEADERLESS, LONG_LEADERLESS, MemberResponse::Nothing])]),
            PROOF_AT_4_S
        );
        assert_eq!(
            levels_after(&[(
                4000,
                [LONG_LEADERLESS, BRIEFLY_LEADERLESS, MemberResponse::Nothing]
            )]),
            PROOF_AT_0_S,
            "Chainfire may have served a request recently"
        );
        assert_eq!(
            levels_after(&[(
                4000,
                [LONG_LEADERLESS, MemberResponse::Nothing, MemberResponse::Nothing]
            )]),
            PROOF_AT_0_S,
            "no majority"
        );
        assert_eq!(
            levels_after(&[(
                4000,
                [LONG_LEADERLESS, MemberResponse::Leader, MemberResponse::Nothing]
            )]),
            PROOF_AT_0_S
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
            PROOF_AT_0_S,
            "not long enough"
        );
        assert_eq!(levels_after(&rounds(&[1600, 2700, 4000])), PROOF_AT_4_S);

        // Rounds that are more than 1.5 s apart are not consecutive.
        assert_eq!(
            levels_after(&rounds(&[1000, 4000])),
            PROOF_AT_0_S,
            "the members may have run between the rounds"
        );

        let all_refused = [1600, 2700, 4000, 5000].map(|at| (at, [MemberResponse::Refused; 3]));
        assert_eq!(
            levels_after(&all_refused),
            PROOF_AT_0_S,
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
