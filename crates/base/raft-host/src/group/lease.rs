//! A leader's lease: for a while after a majority has confirmed it, nobody else can lead, and it answers reads by itself.
//!
//! ```text
//!   t0: the leader asks, for some read  ->  a majority answers, later than t0  ->  the lease holds until t0 + lease_ticks
//! ```
//! Whoever has answered votes for nobody else, and does not stand itself, for `election_ticks` from then on. What could break that:
//! - a leader that was paused: its clock goes on ([`crate::Input::Clock`]), ticks would not;
//! - a handover, which needs no time-out: its term has no leases any more, for its message may come late;
//! - a change of the members: the lease ends with it;
//! - a member that answered and began anew: for `election_ticks` it answers no call for an election.
//!
//! It rests on clocks that run at about the same speed. A virtual machine that is stopped and continued may not notice it.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raft_engine::env::FileSystem;

use super::Group;

#[derive(Debug, Default)]
pub(super) struct Lease {
    /// Its term, and when it ends.
    held: Option<(u64, Duration)>,
    /// The last term in which a handover was begun.
    handed_over: u64,
    /// Ticks until which no call for an election is answered.
    quiet_until: u64,
}

impl<F: FileSystem> Group<F> {
    /// The group was here before, in another life of this process that may have answered a leader.
    pub(super) fn keep_quiet(&mut self) {
        if self.config.lease_ticks > 0 {
            self.lease.quiet_until = self.config.election_ticks as u64;
        }
    }

    /// Whether a message must not be answered yet.
    pub(super) fn is_too_early(&self, message: &Message, now: u64) -> bool {
        let kind = message.get_msg_type();
        let call = kind == MessageType::MsgRequestVote || kind == MessageType::MsgRequestPreVote;
        // With a context it is a handover: its leader has no lease.
        // Without leases nobody has to keep quiet, not even before the first tick.
        self.config.lease_ticks > 0 && call && message.context.is_empty() && self.is_quiet(now)
    }

    pub(super) fn is_quiet(&self, now: u64) -> bool {
        now <= self.lease.quiet_until
    }

    /// A majority has confirmed this leader, after `asked_at`.
    pub(super) fn renew_lease(&mut self, asked_at: Duration) {
        let ticks = u32::try_from(self.config.lease_ticks).unwrap_or(0);
        if ticks > 0 && self.leads() {
            let until = asked_at + self.config.tick * ticks;
            self.lease.held = Some((self.node.raft.term, until));
        }
    }

    pub(super) fn end_lease(&mut self) {
        self.lease.held = None;
    }

    /// Whether nobody else can lead at this moment.
    pub(super) fn holds_lease(&mut self, clock: Option<Duration>) -> bool {
        let raft = &self.node.raft;
        if raft.lead_transferee.is_some() {
            self.lease.handed_over = raft.term;
        }
        let held = self.lease.held.filter(|(term, _)| *term == raft.term);
        let (Some((term, until)), Some(clock)) = (held, clock) else {
            return false;
        };
        let lasts = clock < until || self.believes_in_old_leases();
        self.leads() && lasts && term > self.lease.handed_over
    }

    fn believes_in_old_leases(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.config.planted == Some(crate::PlantedBug::EndlessLease);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }
}
