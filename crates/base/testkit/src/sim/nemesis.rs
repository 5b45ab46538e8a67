//! Fault injection (the nemesis, in Jepsen's terms), and the simulated administrator who changes the
//! membership meanwhile.
//!
//! Times are in microseconds, and the argument of `chance` is per mille. A *dead* node has found its log
//! corrupt, and must be replaced. A *link* is a pair `(from, to)` of nodes, and a partition is a set of
//! blocked links. The fault phase of a run ends when the world is *healed*.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_host::{ConfChange, Input, Membership, Peer, Reply};

use super::faults::Fault;
use super::node::{GROUP, State, Waiter};
use super::options::Mode;
use super::rng::SimRng;
use super::service::Service;
use super::world::{Event, MS, World};

/// The administrator adds no learner once the group has this many members.
const MAX_MEMBERS: usize = 7;
/// The administrator keeps this many voters, so that the group tolerates the loss of one.
const MIN_VOTERS: usize = 3;
/// How long the administrator waits for a reply before it starts another action.
const ADMIN_TIMEOUT_US: u64 = 3_000 * MS;
/// The number of the partition that never ends. All others are numbered from 1.
const PERMANENT_PARTITION: u64 = 0;
/// The probability that a fault is aimed at the leader instead of a random node.
const TARGET_LEADER_PER_MILLE: u64 = 400;
/// The probability that a power cut interrupts a period of slow syncs, when many records are queued.
const CRASH_DURING_SLOW_SYNC_PER_MILLE: u64 = 300;
/// A probability of one half.
const HALF_PER_MILLE: u64 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashKind {
    /// The page cache survives, so no write is lost.
    ProcessKill,
    /// Unsynced writes may be lost.
    PowerCut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AdminAction {
    TransferLeadership,
    AddLearner,
    PromoteLearner,
    RemoveMember,
    /// Replaces a voter with a new voter in one joint change.
    ReplaceVoter,
}

/// An action whose reply the administrator is waiting for.
#[derive(Clone, Copy, Debug)]
struct PendingAction {
    action: AdminAction,
    started_at: u64,
}

/// The state of the fault injector and of the administrator.
#[derive(Debug)]
pub(crate) struct Nemesis {
    rng: SimRng,
    last_partition_number: u64,
    pending_action: Option<PendingAction>,
    /// The membership that the administrator last read from a leader.
    membership: Membership,
    /// The leader's applied index at that read. Reads with a lower index are stale and ignored.
    membership_index: u64,
    /// Every node that has ever been seen as a member.
    all_time_members: BTreeSet<u64>,
}

impl Nemesis {
    pub(crate) fn new(rng: SimRng) -> Nemesis {
        Nemesis {
            rng,
            last_partition_number: 0,
            pending_action: None,
            membership: Membership::default(),
            membership_index: 0,
            all_time_members: BTreeSet::new(),
        }
    }

    /// Ends the pending action without a reply, because the node that handled it has stopped.
    pub(crate) fn abandon_admin_action(&mut self) {
        self.pending_action = None;
    }
}

impl<S: Service> World<'_, S> {
    /// Injects one random fault and schedules the next one.
    pub(crate) fn inject_fault(&mut self) {
        if self.healed {
            return;
        }
        let interval_ms = self.options.fault_every_ms;
        let delay_us = self.nemesis.rng.between(interval_ms / 2, interval_ms * 3 / 2) * MS;
        self.enqueue(self.now + delay_us, Event::Nemesis);

        let running_nodes = self.running_nodes();
        let Some(random_node) = self.nemesis.rng.pick(&running_nodes).copied() else {
            return;
        };
        // Target the leader more often, because it runs most of the protocol.
        let victim = match self.leader() {
            Some(leader) if self.nemesis.rng.chance(TARGET_LEADER_PER_MILLE) => leader,
            _ => random_node,
        };
        let duration_us = self.nemesis.rng.between(300, 4_000) * MS;

        // The width of each range is the fault's weight.
        match self.nemesis.rng.below(20) {
            0..=3 => self.partition(victim, duration_us),
            4..=5 => {
                self.faults.add(Fault::ProcessKilled, 1);
                self.crash(victim, CrashKind::ProcessKill, duration_us);
            }
            6..=9 => {
                self.faults.add(Fault::PowerCut, 1);
                self.crash(victim, CrashKind::PowerCut, duration_us);
            }
            10 => {
                self.faults.add(Fault::PowerCutAll, 1);
                for node in running_nodes {
                    let duration_us = self.nemesis.rng.between(300, 2_000) * MS;
                    self.crash(node, CrashKind::PowerCut, duration_us);
                }
            }
            11 => {
                self.faults.add(Fault::DiskFull, 1);
                self.with_node(victim, |node| node.disk.set_full(true));
                self.enqueue(self.now + duration_us, Event::EndDiskFull { node: victim });
            }
            12 => {
                self.faults.add(Fault::SyncFailed, 1);
                self.with_node(victim, |node| node.disk.fail_sync());
            }
            13..=14 => {
                self.faults.add(Fault::SyncSlow, 1);
                let delay = Duration::from_millis(self.nemesis.rng.between(5, 400));
                self.with_node(victim, |node| node.disk.set_sync_delay(delay));
                self.enqueue(self.now + duration_us, Event::EndSlowSync { node: victim });
                if self.nemesis.rng.chance(CRASH_DURING_SLOW_SYNC_PER_MILLE) {
                    let crash_at = self.now + self.nemesis.rng.below(duration_us);
                    self.enqueue(crash_at, Event::CrashDuringSlowSync { node: victim });
                }
            }
            15 => self.flip_bit(victim),
            _ => {
                self.faults.add(Fault::Paused, 1);
                let until = self.now + duration_us;
                self.with_node(victim, |node| node.paused_until = until);
                // This schedules the node's next round for the end of the pause.
                self.wake(victim);
            }
        }
    }

    pub(super) fn crash_during_slow_sync(&mut self, id: u64) {
        if !self.healed && self.running_nodes().contains(&id) {
            self.faults.add(Fault::PowerCut, 1);
            let duration_us = self.nemesis.rng.between(300, 2_000) * MS;
            self.crash(id, CrashKind::PowerCut, duration_us);
        }
    }

    /// Stops a node and schedules its restart.
    fn crash(&mut self, id: u64, kind: CrashKind, downtime_us: u64) {
        self.kill(id, State::Down);
        if kind == CrashKind::PowerCut {
            self.cut_power(id);
        } else {
            // Neither the log's disk nor the state machine's disk loses a write.
            self.with_node(id, |node| {
                node.disk.flush_all();
                let keep_all_writes = usize::MAX;
                node.state_disk.crash(keep_all_writes);
            });
        }
        let generation = self.generation(id);
        self.enqueue(self.now + downtime_us, Event::Restart { node: id, generation });
    }

    /// Starts a partition of a random shape, and schedules its end.
    fn partition(&mut self, victim: u64, duration_us: u64) {
        let node_ids: Vec<u64> = self.nodes.keys().copied().collect();
        let others = || node_ids.iter().copied().filter(|other| *other != victim);
        let mut blocked_links = BTreeSet::new();
        match self.nemesis.rng.below(4) {
            0 | 1 => {
                self.faults.add(Fault::PartitionIsolate, 1);
                for other in others() {
                    blocked_links.insert((victim, other));
                    blocked_links.insert((other, victim));
                }
            }
            2 => {
                self.faults.add(Fault::PartitionOneWay, 1);
                let is_outbound = self.nemesis.rng.chance(HALF_PER_MILLE);
                for other in others() {
                    let link = if is_outbound {
                        (victim, other)
                    } else {
                        (other, victim)
                    };
                    blocked_links.insert(link);
                }
            }
            _ => {
                self.faults.add(Fault::PartitionSplit, 1);
                // Put each node on a random side, and block all links between the sides.
                let mut left_side = BTreeSet::new();
                for &id in &node_ids {
                    if self.nemesis.rng.chance(HALF_PER_MILLE) {
                        left_side.insert(id);
                    }
                }
                for &from in &node_ids {
                    for &to in &node_ids {
                        if left_side.contains(&from) != left_side.contains(&to) {
                            blocked_links.insert((from, to));
                        }
                    }
                }
            }
        }
        self.nemesis.last_partition_number += 1;
        let number = self.nemesis.last_partition_number;
        self.partitions.insert(number, blocked_links);
        self.enqueue(self.now + duration_us, Event::EndPartition { number });
    }

    /// Corrupts one member's log, if the group can tolerate losing that member.
    ///
    /// The process is killed without a power cut. The log detects corruption by means of its `MARK` file,
    /// which names the last durable batch. A power cut could lose the update of that file, and the flipped
    /// bit would then look like a harmless torn write.
    fn flip_bit(&mut self, id: u64) {
        let has_corrupt_node = self.nodes.values().any(|node| match node.state {
            State::Up | State::Down => node.has_flipped_bit,
            State::Dead => true,
            State::Removed => false,
        });
        if has_corrupt_node || self.nemesis.membership.voters().count() < MIN_VOTERS {
            return;
        }
        self.crash(id, CrashKind::ProcessKill, 200 * MS);
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let flipped_location = node.disk.flip_bit(&mut self.nemesis.rng);
        if flipped_location.is_some() {
            node.has_flipped_bit = true;
            self.faults.add(Fault::BitFlipped, 1);
        }
    }

    /// Starts a random leadership transfer or membership change, unless an earlier one is pending and has
    /// not timed out.
    pub(crate) fn run_admin_step(&mut self) {
        let delay_us = self.nemesis.rng.between(400, 2_000) * MS;
        self.enqueue(self.now + delay_us, Event::Admin);
        if let Some(pending) = self.nemesis.pending_action
            && self.now < pending.started_at + ADMIN_TIMEOUT_US
        {
            return;
        }
        self.nemesis.pending_action = None;

        let Some(leader) = self.leader() else { return };
        self.refresh_membership(leader);
        let membership = self.nemesis.membership.clone();
        let dead_member = membership
            .members
            .iter()
            .map(|member| member.id)
            .find(|id| self.is_dead(*id));
        if self.healed {
            // After healing, only remove members whose log is corrupt, so that the group can recover.
            if let Some(dead_member) = dead_member {
                self.set_pending_action(AdminAction::RemoveMember);
                self.propose_conf_change(leader, ConfChange::Remove(dead_member));
            }
            return;
        }

        // Each of these does nothing if the membership does not allow the action.
        let voters: Vec<u64> = membership.voters().collect();
        match self.choose_admin_action(dead_member) {
            AdminAction::TransferLeadership => self.try_transfer_leadership(leader, &voters),
            AdminAction::AddLearner => self.try_add_learner(leader, &membership),
            AdminAction::PromoteLearner => self.try_promote_learner(leader, &membership),
            AdminAction::RemoveMember => match dead_member {
                Some(dead_member) => self.try_remove_dead_member(leader, &voters, dead_member),
                None => self.try_remove_random_voter(leader, &voters),
            },
            AdminAction::ReplaceVoter => self.try_replace_voter(leader, &voters),
        }
    }

    /// Chooses a weighted random action. If a member is dead, its removal takes the place of leadership
    /// transfers and new learners.
    fn choose_admin_action(&mut self, dead_member: Option<u64>) -> AdminAction {
        let roll = self.nemesis.rng.below(10);
        if dead_member.is_some() && roll <= 5 {
            return AdminAction::RemoveMember;
        }
        match roll {
            0..=3 => AdminAction::TransferLeadership,
            4..=5 => AdminAction::AddLearner,
            6..=7 => AdminAction::PromoteLearner,
            8 => AdminAction::RemoveMember,
            _ => AdminAction::ReplaceVoter,
        }
    }

    fn try_transfer_leadership(&mut self, leader: u64, voters: &[u64]) {
        if let Some(&to) = self.nemesis.rng.pick(voters)
            && to != leader
        {
            self.set_pending_action(AdminAction::TransferLeadership);
            self.submit_request(leader, Waiter::Admin, |id| Input::Transfer {
                group: GROUP,
                id,
                to,
            });
        }
    }

    fn try_add_learner(&mut self, leader: u64, membership: &Membership) {
        if membership.members.len() < MAX_MEMBERS {
            let peer = self.spare_peer();
            self.set_pending_action(AdminAction::AddLearner);
            self.propose_conf_change(leader, ConfChange::AddLearner(peer));
        }
    }

    fn try_promote_learner(&mut self, leader: u64, membership: &Membership) {
        if let Some(learner) = membership.members.iter().find(|member| member.learner)
            && !self.is_dead(learner.id)
        {
            self.set_pending_action(AdminAction::PromoteLearner);
            self.propose_conf_change(leader, ConfChange::Promote(learner.id));
        }
    }

    fn try_remove_dead_member(&mut self, leader: u64, voters: &[u64], dead_member: u64) {
        // A dead voter no longer votes, so its removal may leave one voter fewer than `MIN_VOTERS`.
        let is_learner = !voters.contains(&dead_member);
        let has_enough_voters = is_learner || voters.len() >= MIN_VOTERS;
        if dead_member != leader && has_enough_voters {
            self.set_pending_action(AdminAction::RemoveMember);
            self.propose_conf_change(leader, ConfChange::Remove(dead_member));
        }
    }

    fn try_remove_random_voter(&mut self, leader: u64, voters: &[u64]) {
        if let Some(&victim) = self.nemesis.rng.pick(voters)
            && victim != leader
            && voters.len() > MIN_VOTERS
        {
            self.set_pending_action(AdminAction::RemoveMember);
            self.propose_conf_change(leader, ConfChange::Remove(victim));
        }
    }

    fn try_replace_voter(&mut self, leader: u64, voters: &[u64]) {
        if let Some(&victim) = self.nemesis.rng.pick(voters)
            && victim != leader
            && voters.len() >= MIN_VOTERS
        {
            let peer = self.spare_peer();
            self.set_pending_action(AdminAction::ReplaceVoter);
            let changes = vec![ConfChange::AddVoter(peer), ConfChange::Remove(victim)];
            self.propose_conf_change(leader, ConfChange::Joint(changes));
        }
    }

    fn set_pending_action(&mut self, action: AdminAction) {
        self.nemesis.pending_action = Some(PendingAction {
            action,
            started_at: self.now,
        });
    }

    /// Returns a running node that has never been a member: either one whose addition failed earlier, or a
    /// new one.
    fn spare_peer(&mut self) -> Peer {
        let membership = &self.nemesis.membership;
        let all_time_members = &self.nemesis.all_time_members;
        let idle = self.nodes.values().find(|node| {
            node.state == State::Up
                && !node.has_flipped_bit
                && membership.get(node.id).is_none()
                && !all_time_members.contains(&node.id)
        });
        let id = match idle.map(|node| node.id) {
            Some(id) => id,
            // A node without initial peers waits until the leader contacts it.
            None => self.add_node(Vec::new()),
        };
        Peer {
            id,
            address: format!("sim:{id}"),
        }
    }

    fn is_up_and_intact(&self, id: u64) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|node| node.state == State::Up && !node.has_flipped_bit)
    }

    fn is_dead(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.state == State::Dead)
    }

    /// Reads the membership from the leader, and stops the nodes that are no longer members.
    pub(crate) fn refresh_membership(&mut self, leader: u64) {
        let host = self.nodes.get(&leader).and_then(|node| node.host.as_ref());
        let Some(status) = host.and_then(|host| host.status(GROUP)) else {
            return;
        };
        if status.applied < self.nemesis.membership_index {
            return;
        }
        self.nemesis.membership_index = status.applied;
        self.nemesis.membership = status.membership;

        let member_ids: BTreeSet<u64> = self.membership().members.iter().map(|member| member.id).collect();
        let removed: Vec<u64> = self
            .nemesis
            .all_time_members
            .difference(&member_ids)
            .copied()
            .collect();
        self.nemesis.all_time_members.extend(member_ids);
        for id in removed {
            let needs_stopping = self
                .nodes
                .get(&id)
                .is_some_and(|node| node.state != State::Removed);
            if needs_stopping {
                self.kill(id, State::Removed);
            }
        }
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.nemesis.membership
    }

    /// Ends the pending action, and counts it in the run's statistics if it succeeded.
    pub(crate) fn on_admin_reply(&mut self, reply: &Reply) {
        let Some(pending) = self.nemesis.pending_action.take() else {
            return;
        };
        let succeeded = matches!(
            reply,
            Reply::ConfChanged(_, Ok(_)) | Reply::Transferred(_, Ok(()))
        );
        // `faults` counts every notable event of a run, not only failures.
        let event = match pending.action {
            AdminAction::TransferLeadership => Fault::LeaderTransferred,
            AdminAction::AddLearner => Fault::LearnerAdded,
            AdminAction::PromoteLearner => Fault::LearnerPromoted,
            AdminAction::RemoveMember => Fault::MemberRemoved,
            AdminAction::ReplaceVoter => Fault::JointChange,
        };
        if succeeded {
            self.faults.add(event, 1);
        }
    }

    /// Ends all faults. In liveness mode, one permanent fault then follows, which the group must tolerate.
    pub(crate) fn heal(&mut self) {
        self.healed = true;
        self.partitions.clear();
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            self.with_node(id, |node| {
                node.disk.heal();
                node.paused_until = 0;
            });
            if self.nodes.get(&id).is_some_and(|node| node.state == State::Down) {
                self.start(id);
            }
            self.wake(id);
        }
        if self.options.mode == Mode::Liveness {
            self.inject_permanent_fault();
        }
        S::on_healed(self);
    }

    /// Permanently stops one voter or blocks its links in one direction, if the group can make progress
    /// without it.
    fn inject_permanent_fault(&mut self) {
        if let Some(leader) = self.leader() {
            self.refresh_membership(leader);
        }
        let membership = self.nemesis.membership.clone();
        let voters: Vec<u64> = membership.voters().collect();
        // The group may need all its voters if it is in a joint configuration or has a corrupt member. A dead
        // node counts even if it is not a voter, because a pending change may promote it.
        let is_joint = !membership.outgoing.is_empty();
        let has_dead_node = self.nodes.values().any(|node| node.state == State::Dead);
        let can_lose_voter = !is_joint
            && voters.len() >= MIN_VOTERS
            && !has_dead_node
            && voters.iter().all(|voter| self.is_up_and_intact(*voter));
        let Some(victim) = self.nemesis.rng.pick(&voters).copied() else {
            return;
        };
        if !can_lose_voter {
            return;
        }
        let other_ids: Vec<u64> = self
            .nodes
            .keys()
            .copied()
            .filter(|other| *other != victim)
            .collect();
        match self.nemesis.rng.below(3) {
            // A node in the state `Removed` is never restarted, although it stays in the membership.
            0 => self.kill(victim, State::Removed),
            1 => {
                let outbound = other_ids.iter().map(|other| (victim, *other)).collect();
                self.partitions.insert(PERMANENT_PARTITION, outbound);
            }
            _ => {
                let inbound = other_ids.iter().map(|other| (*other, victim)).collect();
                self.partitions.insert(PERMANENT_PARTITION, inbound);
            }
        }
    }
}
