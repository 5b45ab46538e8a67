//! Groups without news sleep: an idle group costs neither messages nor ticks.
//!
//! ```text
//!   leader awake --quiet, all members equal and alive--> tells them, sleeps
//!   follower     --told, has the same log, waits for nothing--> sleeps;  else it answers `Awake`, and the leader goes on
//!   asleep       --any request, any message but an old heartbeat's answer, a member's node dead or restarted--> awake
//! ```
//! Only the clock of a sleeping group stands still. What makes Raft safe does not rest on clocks, and a read asks the members
//! as ever. A follower that does not learn of the sleep misses the heartbeats, and its call for an election wakes the others.

use raft::StateRole;
use raft::eraftpb::MessageType;
use raft_engine::env::FileSystem;

use super::Group;
use crate::NodeId;
use crate::host::Output;
use crate::nodes::Nodes;
use crate::wire::{Body, Sleep};

/// Whether a message of this kind only keeps the group going.
pub(super) fn is_heartbeat(kind: i32) -> bool {
    kind == MessageType::MsgHeartbeat as i32 || is_heartbeat_answer(kind)
}

/// Whether it is the answer to one: a sleeping leader has no use for it.
pub(super) fn is_heartbeat_answer(kind: i32) -> bool {
    kind == MessageType::MsgHeartbeatResponse as i32
}

impl<F: FileSystem> Group<F> {
    pub(crate) fn is_asleep(&self) -> bool {
        self.asleep
    }

    /// False for a leader that is the only member and has nothing pending: it has no heartbeat to send and no timeout to run.
    pub(crate) fn needs_ticks(&self, now: u64) -> bool {
        let is_alone =
            self.leads() && matches!(&self.membership().members[..], [only] if only.id == self.config.node);
        !is_alone || !self.is_settled(self.applied) || self.arrivals.is_receiving() || self.is_quiet(now)
    }

    /// The clock goes on.
    pub(super) fn rouse(&mut self) {
        self.asleep = false;
    }

    /// There is news: the clock goes on for a while.
    pub(crate) fn wake(&mut self, now: u64) {
        self.asleep = false;
        self.news_at = now;
    }

    /// Whether one of the nodes has a replica.
    pub(crate) fn concerns(&self, nodes: &std::collections::BTreeSet<NodeId>) -> bool {
        nodes.iter().any(|node| self.membership().get(*node).is_some())
    }

    /// At the end of a round, with nothing left to do: whether it can sleep now. `ticked`: time has passed in the round.
    pub(crate) fn rest(&mut self, nodes: &Nodes, now: u64, ticked: bool, out: &mut Output) {
        let Some(quiet) = self.config.sleep_ticks else {
            return;
        };
        if let Some((leader, sleep)) = self.told_to_sleep.take() {
            let raft = &self.node.raft;
            let follows = raft.state == StateRole::Follower && raft.leader_id == leader;
            if follows && raft.term == sleep.term && self.is_settled(sleep.index) {
                self.asleep = true;
            } else {
                out.messages
                    .push(self.message(leader, Body::Awake(crate::wire::Awake {})));
            }
            return;
        }
        if !ticked || !self.leads() || now.saturating_sub(self.news_at) < quiet {
            return;
        }
        let index = self.node.raft.raft_log.last_index();
        let own = self.config.node;
        let members = self.node.raft.prs().iter();
        let mut others = Vec::new();
        let mut equal = true;
        for (id, progress) in members.filter(|(id, _)| **id != own) {
            equal &= progress.matched == index && progress.recent_active && nodes.is_alive(*id);
            others.push(*id);
        }
        if !equal || !self.is_settled(index) {
            return;
        }
        let sleep = Sleep {
            term: self.node.raft.term,
            index,
        };
        for to in others {
            out.messages.push(self.message(to, Body::Sleep(sleep)));
        }
        self.asleep = true;
    }

    /// Whether everything up to `index`, and nothing else, is here and applied, and nobody waits for anything.
    fn is_settled(&self, index: u64) -> bool {
        let raft = &self.node.raft;
        let same = raft.raft_log.last_index() == index
            && raft.raft_log.committed == index
            && self.applied == index
            && !self.node.has_ready();
        let changing = raft.lead_transferee.is_some()
            || raft.has_pending_conf()
            || !self.membership().outgoing.is_empty()
            || !self.conf_changes.is_empty()
            || !self.transfers.is_empty();
        let waited_for = self.proposals.len() > 0 || !self.reads.is_empty();
        // A removed member's entry stays until the next compaction.
        let catching_up = self
            .catching_up
            .keys()
            .any(|id| self.membership().get(*id).is_some());
        let moving = !self.outgoing.is_empty() || catching_up || self.received.is_some();
        same && !changing && !waited_for && !moving
    }
}
