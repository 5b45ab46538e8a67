//! Hibernation: an idle group sleeps, and then needs neither messages nor ticks.
//!
//! - A leader that is idle, and whose members are all caught up and alive, sends `Sleep` and sleeps.
//! - A follower that receives `Sleep` sleeps if it has the same log and nothing pending. Otherwise it replies
//!   with `Awake`, which wakes the leader.
//! - A sleeping group wakes on any request, on any message except a heartbeat response, and when a member's
//!   node dies or restarts. Nodes detect that through heartbeats of their own ([`NodeLiveness`]).
//!
//! Sleeping only stops the group's ticks. Raft's safety does not depend on them, and reads are confirmed as
//! usual. A follower that misses the `Sleep` message times out, and its vote request wakes the others.

use raft::StateRole;
use raft::eraftpb::MessageType;
use raft_engine::env::FileSystem;

use super::Group;
use crate::NodeId;
use crate::nodes::NodeLiveness;
use crate::round::Output;
use crate::wire::{Body, Sleep};

/// Whether `kind` is a heartbeat or a heartbeat response. Neither counts as activity.
pub(super) fn is_heartbeat(kind: i32) -> bool {
    kind == MessageType::MsgHeartbeat as i32 || is_heartbeat_response(kind)
}

/// Whether `kind` is a heartbeat response, which a sleeping leader ignores.
pub(super) fn is_heartbeat_response(kind: i32) -> bool {
    kind == MessageType::MsgHeartbeatResponse as i32
}

impl<F: FileSystem> Group<F> {
    pub(crate) fn is_asleep(&self) -> bool {
        self.asleep
    }

    /// Whether a tick can have any effect. It has none on an idle leader that is the group's only member,
    /// because that has no heartbeat to send and no timeout to run.
    pub(crate) fn needs_ticks(&self, now: u64) -> bool {
        let is_sole_leader = self.is_leader()
            && matches!(&self.membership().members[..], [only] if only.id == self.config.node);
        if !is_sole_leader {
            return true;
        }
        // After a restart, ticks also count down the period in which vote requests are ignored.
        !self.is_idle_at(self.applied) || self.snapshot_receiver.is_receiving() || self.in_vote_blackout(now)
    }

    /// Wakes the group without restarting its idle timer.
    pub(super) fn resume_ticks(&mut self) {
        self.asleep = false;
    }

    /// Wakes the group and restarts its idle timer.
    pub(crate) fn wake(&mut self, now: u64) {
        self.asleep = false;
        self.last_activity_at = now;
    }

    /// Whether any of `nodes` is a member of this group.
    pub(crate) fn has_member_in(&self, nodes: &std::collections::BTreeSet<NodeId>) -> bool {
        nodes.iter().any(|node| self.membership().get(*node).is_some())
    }

    /// Puts the group to sleep if it is idle. The host calls this after each batch of inputs; `ticked` says
    /// whether that batch included a tick.
    pub(crate) fn try_sleep(&mut self, nodes: &NodeLiveness, now: u64, ticked: bool, out: &mut Output) {
        let Some(idle_ticks) = self.config.sleep_ticks else {
            return;
        };

        // A follower sleeps when its leader asks it to.
        if let Some((leader, sleep)) = self.sleep_request.take() {
            let raft = &self.node.raft;
            let follows_sender = raft.state == StateRole::Follower && raft.leader_id == leader;
            if follows_sender && raft.term == sleep.term && self.is_idle_at(sleep.index) {
                self.asleep = true;
            } else {
                out.messages
                    .push(self.message(leader, Body::Awake(crate::wire::Awake {})));
            }
            return;
        }

        // A leader decides on a tick, once all members have caught up.
        if !ticked || !self.is_leader() || now.saturating_sub(self.last_activity_at) < idle_ticks {
            return;
        }
        let index = self.node.raft.raft_log.last_index();
        let mut followers = Vec::new();
        for (id, progress) in self.node.raft.prs().iter() {
            if *id == self.config.node {
                continue;
            }
            let is_caught_up = progress.matched == index;
            let is_alive = progress.recent_active && nodes.is_alive(*id);
            if !is_caught_up || !is_alive {
                return;
            }
            followers.push(*id);
        }
        if !self.is_idle_at(index) {
            return;
        }

        let sleep = Sleep {
            term: self.node.raft.term,
            index,
        };
        for to in followers {
            out.messages.push(self.message(to, Body::Sleep(sleep)));
        }
        self.asleep = true;
    }

    /// Whether the log ends at `index` and is fully committed and applied, and no request or transfer is
    /// pending.
    fn is_idle_at(&self, index: u64) -> bool {
        let raft = &self.node.raft;
        let is_fully_applied = raft.raft_log.last_index() == index
            && raft.raft_log.committed == index
            && self.applied == index
            && !self.has_unsynced_records()
            && !self.node.has_ready();
        let is_reconfiguring = raft.lead_transferee.is_some()
            || raft.has_pending_conf()
            || !self.membership().outgoing.is_empty()
            || !self.conf_changes.is_empty()
            || !self.leader_transfers.is_empty();
        let has_pending_requests = self.proposals.len() > 0 || !self.reads.is_empty();
        // `catching_up` holds members that got a snapshot and need the entries after it. A removed member
        // stays in it until the next compaction, so only current members count.
        let is_member_catching_up = self
            .catching_up
            .keys()
            .any(|id| self.membership().get(*id).is_some());
        let has_snapshot_work =
            !self.outgoing_snapshots.is_empty() || is_member_catching_up || self.pending_snapshot.is_some();
        is_fully_applied && !is_reconfiguring && !has_pending_requests && !has_snapshot_work
    }
}
