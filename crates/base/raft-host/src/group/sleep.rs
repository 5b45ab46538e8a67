//! Hibernation: an idle group sleeps, and then needs neither messages nor ticks.
//!
//! ```text
//!   leader   --idle, all members caught up and alive--> sends `Sleep`, sleeps
//!   follower --`Sleep` received, same log, nothing pending--> sleeps; otherwise replies `Awake`, which wakes the leader
//!   asleep   --any request, any message except a heartbeat response, a member's node died or restarted--> awake
//! ```
//! Sleeping only stops the group's ticks. Raft's safety does not depend on them, and reads are confirmed as
//! usual. A follower that misses the `Sleep` message times out, and its vote request wakes the others.

use raft::StateRole;
use raft::eraftpb::MessageType;
use raft_engine::env::FileSystem;

use super::Group;
use crate::NodeId;
use crate::host::Output;
use crate::nodes::Nodes;
use crate::wire::{Body, Sleep};

/// Whether `kind` is a heartbeat or a heartbeat response. Neither counts as activity.
pub(super) fn is_heartbeat(kind: i32) -> bool {
    kind == MessageType::MsgHeartbeat as i32 || is_heartbeat_answer(kind)
}

/// Whether `kind` is a heartbeat response, which a sleeping leader ignores.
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

    /// Wakes the group without restarting its idle timer.
    pub(super) fn rouse(&mut self) {
        self.asleep = false;
    }

    /// Wakes the group and restarts its idle timer.
    pub(crate) fn wake(&mut self, now: u64) {
        self.asleep = false;
        self.news_at = now;
    }

    /// Whether any of `nodes` is a member of this group.
    pub(crate) fn concerns(&self, nodes: &std::collections::BTreeSet<NodeId>) -> bool {
        nodes.iter().any(|node| self.membership().get(*node).is_some())
    }

    /// Puts the group to sleep if it is idle. Called at the end of a round; `ticked` says whether the round
    /// included a tick.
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

    /// Whether the log ends at `index` and is fully committed and applied, and no request or transfer is
    /// pending.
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
        // A removed member stays in `catching_up` until the next compaction, so ignore it here.
        let catching_up = self
            .catching_up
            .keys()
            .any(|id| self.membership().get(*id).is_some());
        let moving = !self.outgoing.is_empty() || catching_up || self.received.is_some();
        same && !changing && !waited_for && !moving
    }
}
