//! Leader leases. For a while after a majority has confirmed a leader, no other node can be elected, so the
//! leader serves reads locally.
//!
//! ```text
//!   t0: the leader sends a read-index request
//!         -> a majority responds after t0
//!         -> the lease holds until t0 + lease_ticks
//! ```
//! A member that has responded neither votes for another node nor campaigns for the next `election_ticks`.
//! Four cases need care:
//! - The leader is paused. Ticks would stop, so the lease uses a clock that keeps running
//!   ([`crate::Input::Clock`]).
//! - A leadership transfer bypasses the election timeout, and its message may arrive late. Leases are
//!   therefore disabled for the rest of that term.
//! - The membership changes. That ends the lease.
//! - A member responds and then restarts. After a restart, it ignores vote requests for `election_ticks`.
//!
//! Leases assume that all clocks run at about the same rate. The clock of a virtual machine that is paused
//! and resumed may miss the pause.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raft_engine::env::FileSystem;

use super::Group;

#[derive(Clone, Copy, Debug)]
struct LeasePeriod {
    term: u64,
    /// The clock reading at which the lease ends.
    expires_at: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Lease {
    current: Option<LeasePeriod>,
    /// The last term in which a leadership transfer was started.
    last_transfer_term: u64,
    /// Vote requests are ignored up to and including this tick.
    ignore_votes_until: u64,
}

impl<F: FileSystem> Group<F> {
    /// Ignores vote requests for one election timeout. Called when an existing group is reopened, because
    /// this node may have confirmed a leader's lease before it restarted.
    pub(super) fn start_vote_blackout(&mut self) {
        if self.config.lease_ticks > 0 {
            self.lease.ignore_votes_until = self.config.election_ticks as u64;
        }
    }

    /// Whether `message` is a vote request that must be ignored after a restart.
    pub(super) fn must_ignore_vote_request(&self, message: &Message, now: u64) -> bool {
        let kind = message.get_msg_type();
        let is_vote_request = kind == MessageType::MsgRequestVote || kind == MessageType::MsgRequestPreVote;
        // `raft` sets a context only on the vote requests of a leadership transfer. Those are safe to answer,
        // because the old leader gave up its lease when it started the transfer.
        let is_transfer = !message.context.is_empty();
        // Without leases `ignore_votes_until` is 0, which would still cover the time before the first tick.
        let uses_leases = self.config.lease_ticks > 0;
        uses_leases && is_vote_request && !is_transfer && self.in_vote_blackout(now)
    }

    pub(super) fn in_vote_blackout(&self, now: u64) -> bool {
        now <= self.lease.ignore_votes_until
    }

    /// Renews the lease, because a majority has confirmed a request that this leader sent at `requested_at`.
    pub(super) fn renew_lease(&mut self, requested_at: Duration) {
        let ticks = u32::try_from(self.config.lease_ticks).unwrap_or(0);
        if ticks > 0 && self.is_leader() {
            self.lease.current = Some(LeasePeriod {
                term: self.node.raft.term,
                expires_at: requested_at + self.config.tick * ticks,
            });
        }
    }

    pub(super) fn end_lease(&mut self) {
        self.lease.current = None;
    }

    /// Remembers a transfer even after `raft` abandons it, because its message may still arrive.
    pub(super) fn note_leadership_transfer(&mut self) {
        let raft = &self.node.raft;
        if raft.lead_transferee.is_some() {
            self.lease.last_transfer_term = raft.term;
        }
    }

    /// Whether the lease is valid at `clock`, so that no other node can be the leader. Without a clock
    /// reading, it is not.
    pub(super) fn holds_lease(&mut self, clock: Option<Duration>) -> bool {
        self.note_leadership_transfer();
        let raft = &self.node.raft;
        let (Some(period), Some(clock)) = (self.lease.current, clock) else {
            return false;
        };
        let is_of_this_term = period.term == raft.term;
        let is_unexpired = clock < period.expires_at || self.planted_bug_ignores_lease_expiry();
        let had_transfer = period.term <= self.lease.last_transfer_term;
        self.is_leader() && is_of_this_term && is_unexpired && !had_transfer
    }

    /// True only in a test that plants this bug, to prove that the simulator detects it.
    fn planted_bug_ignores_lease_expiry(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.config.planted == Some(crate::PlantedBug::EndlessLease);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }
}
