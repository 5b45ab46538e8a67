//! The deterministic core, which drives all Raft groups of one node in rounds.
//!
//! A round takes the inputs that have arrived since the last one, and returns messages and replies. It skips
//! two kinds of groups. A group that is *asleep* hibernates because it is idle (see `group/sleep.rs`). A
//! group has *ended* if another group has taken over its state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft_engine::env::FileSystem;

use crate::group::{Group, ReplayMode};
use crate::log::Log;
use crate::nodes::NodeLiveness;
use crate::round::{Input, Output, Reply};
use crate::wire::PeerMessage;
use crate::{
    ConfChangeError, Fatal, GroupConfig, GroupId, HostConfig, LeaderInfo, Membership, NodeId, OpenError,
    ProposeError, RESERVED_GROUP, ReadError, Status, TransferError,
};

/// Maximum number of passes over the groups in one round. Follow-up work (after a won vote or a committed
/// entry) is done in the same round, and this limit ensures that the round ends.
const MAX_PASSES: usize = 64;
/// Maximum number of unknown groups reported per round. The rest are reported when peers send their next
/// messages.
const MAX_UNKNOWN_GROUPS: usize = 64;

/// Calls `action` on each group in `ids` that is active, which means neither asleep nor ended.
fn for_each_active<F: FileSystem>(
    groups: &mut BTreeMap<GroupId, Box<Group<F>>>,
    ids: &BTreeSet<GroupId>,
    mut action: impl FnMut(&mut Group<F>) -> Result<(), Fatal>,
) -> Result<(), Fatal> {
    for id in ids {
        if let Some(group) = groups.get_mut(id)
            && !group.is_asleep()
            && !group.has_ended()
        {
            action(group)?;
        }
    }
    Ok(())
}

/// All groups of one node. See the crate's documentation.
///
/// Run at most one host per thread. raft-engine caches the last block that it read per thread, keyed by file
/// and offset but not by engine, so one host could read another's entries. (The simulator runs many hosts on
/// one thread and clears that cache.)
pub struct Host<F: FileSystem> {
    config: HostConfig,
    log: Log<F>,
    groups: BTreeMap<GroupId, Box<Group<F>>>,
    /// Groups that are not asleep and therefore receive ticks. Updated at the end of each round.
    awake: BTreeSet<GroupId>,
    /// Groups that got an input or a tick in the current round. The round processes only these.
    touched: BTreeSet<GroupId>,
    /// Tracks by node-level heartbeats which other nodes are alive, since sleeping groups send no heartbeats.
    node_liveness: NodeLiveness,
    /// Ticks since the start.
    now: u64,
    /// The current round's [`Input::Clock`] reading, if any. Leader leases expire by this clock.
    lease_clock: Option<Duration>,
    /// The error that stopped the host.
    fatal_error: Option<Fatal>,
}

impl<F: FileSystem> std::fmt::Debug for Host<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host")
            .field("node", &self.config.node)
            .finish_non_exhaustive()
    }
}

impl<F: FileSystem> Host<F> {
    /// Opens the log and all groups. What was committed but not yet in a state machine is applied in the
    /// first round.
    pub fn open(
        config: HostConfig,
        file_system: Arc<F>,
        groups: Vec<GroupConfig>,
    ) -> Result<Host<F>, OpenError> {
        if config.node == 0 {
            return Err(OpenError::Config("node id 0 is not allowed".to_owned()));
        }
        let mut log = Log::open(&config.log_dir, &config.log, file_system)?;
        let mut opened_groups = BTreeMap::new();
        for group in groups {
            let id = group.id;
            if id == RESERVED_GROUP || opened_groups.contains_key(&id) {
                return Err(OpenError::Config(format!(
                    "group id {id} is reserved or used twice"
                )));
            }
            let group = Group::open(&config, &mut log, group, ReplayMode::Committed)?;
            opened_groups.insert(id, Box::new(group));
        }
        // The *mark* is a file that records how far the log is known to be durable, so that a corrupt tail
        // can be told from an unwritten one. The mark is not synced, so a power failure may leave it behind.
        log.refresh_mark().map_err(|e| OpenError::Io {
            dir: config.log_dir.clone(),
            reason: e.reason,
        })?;
        Ok(Host {
            node_liveness: NodeLiveness::new(&config),
            config,
            log,
            awake: opened_groups.keys().copied().collect(),
            touched: opened_groups.keys().copied().collect(),
            groups: opened_groups,
            now: 0,
            lease_clock: None,
            fatal_error: None,
        })
    }

    /// Opens another group as [`Host::open`] does, when a group splits in two or this node joins one. Call
    /// this only between rounds. Fails if the group is already open.
    pub fn add_group(&mut self, group: GroupConfig) -> Result<(), OpenError> {
        let id = group.id;
        if let Some(fatal) = &self.fatal_error {
            return Err(OpenError::Config(fatal.to_string()));
        }
        if id == RESERVED_GROUP || self.groups.contains_key(&id) {
            return Err(OpenError::Config(format!(
                "group id {id} is reserved or used twice"
            )));
        }
        let group = Group::open(&self.config, &mut self.log, group, ReplayMode::Committed)?;
        self.groups.insert(id, Box::new(group));
        self.awake.insert(id);
        self.touched.insert(id);
        Ok(())
    }

    /// Removes a group from this node. Call this only between rounds.
    ///
    /// The state machine is removed first ([`crate::StateMachine::remove`]), then the log. The term and vote
    /// are retained, so that the node cannot vote twice in a term if the group is added again. The group need
    /// not be running: it may be left over from before a restart.
    ///
    /// Returns the replies to the group's pending requests. Returns `None` and removes nothing if the group
    /// is still in use, because it is known to have a leader.
    pub fn remove_group(&mut self, id: GroupId) -> Result<Option<Vec<Reply>>, Fatal> {
        if let Some(fatal) = &self.fatal_error {
            return Err(fatal.clone());
        }
        if self.groups.get(&id).is_some_and(|group| !group.is_removable()) {
            return Ok(None);
        }
        let result = self.delete_group(id);
        if let Err(fatal) = &result {
            self.fatal_error = Some(fatal.clone());
        }
        result.map(Some)
    }

    /// Deletes a group's state machine, if it is running, and its log. Returns the replies to its pending
    /// requests.
    fn delete_group(&mut self, id: GroupId) -> Result<Vec<Reply>, Fatal> {
        self.awake.remove(&id);
        let replies = match self.groups.remove(&id) {
            Some(group) => group.remove()?,
            None => Vec::new(),
        };
        self.log.clear_group(id).map_err(|e| Fatal {
            reason: format!("forgetting the log of group {id} failed: {e}"),
        })?;
        Ok(replies)
    }

    /// Processes all inputs since the previous round. After an error, every later round fails with the same
    /// error.
    ///
    /// `before_sync` is called before the log is synced, with the output that need not wait for the sync: a
    /// leader's appends, so that its followers write in parallel (Ongaro's thesis, 10.2.1), and the replies
    /// for entries that were already committed.
    ///
    /// The callback may take that output and send it, which is safe even if the round then fails. Whatever it
    /// leaves is returned with the rest.
    pub fn round(
        &mut self,
        inputs: Vec<Input>,
        before_sync: &mut dyn FnMut(&mut Output),
    ) -> Result<Output, Fatal> {
        if let Some(fatal) = &self.fatal_error {
            return Err(fatal.clone());
        }
        let result = self.run_round(inputs, before_sync);
        if let Err(fatal) = &result {
            self.fatal_error = Some(fatal.clone());
        }
        result
    }

    fn run_round(
        &mut self,
        inputs: Vec<Input>,
        before_sync: &mut dyn FnMut(&mut Output),
    ) -> Result<Output, Fatal> {
        let mut out = Output::default();
        self.lease_clock = None;
        let ticked = inputs.iter().any(|input| matches!(input, Input::Tick));
        let should_trim = inputs.iter().any(|input| matches!(input, Input::TrimLog));

        // Hand the inputs to their groups, and do the work that results.
        for input in inputs {
            self.handle_input(input, &mut out)?;
        }
        for_each_active(&mut self.groups, &self.touched, |group| {
            group.issue_reads(self.now, self.lease_clock);
            Ok(())
        })?;
        self.process_ready_groups(before_sync, &mut out)?;

        // Let the groups compact their logs and fall asleep.
        let mut compacted = false;
        for_each_active(&mut self.groups, &self.touched, |group| {
            compacted |= group.end_round(&mut self.log, self.now, &mut out)?;
            group.try_sleep(&self.node_liveness, self.now, ticked, &mut out);
            Ok(())
        })?;
        self.update_awake_set();

        // Delete the log files that are no longer needed.
        if compacted {
            self.log.purge()?;
        }
        if should_trim {
            self.trim_log()?;
        }
        Ok(out)
    }

    /// Records which of the touched groups remain awake, and empties `touched` for the next round.
    fn update_awake_set(&mut self) {
        for id in std::mem::take(&mut self.touched) {
            if self.groups.get(&id).is_some_and(|group| !group.is_asleep()) {
                self.awake.insert(id);
            } else {
                self.awake.remove(&id);
            }
        }
    }

    /// Writes, syncs and applies the pending work of the touched groups. In each pass, all groups share one
    /// write batch and one sync.
    fn process_ready_groups(
        &mut self,
        before_sync: &mut dyn FnMut(&mut Output),
        out: &mut Output,
    ) -> Result<(), Fatal> {
        for _ in 0..MAX_PASSES {
            let mut batch = self.log.new_batch();
            let mut any_ready = false;
            for_each_active(&mut self.groups, &self.touched, |group| {
                any_ready |= group.begin_ready(&mut self.log, &mut batch, self.now, out)?;
                Ok(())
            })?;
            if !any_ready {
                break;
            }
            // If the batch changes a term or a vote, no message may leave before that change is durable.
            if batch.allows_sending_before_sync() {
                before_sync(out);
            }
            self.log.commit(batch)?;
            for_each_active(&mut self.groups, &self.touched, |group| {
                group.finish_ready(&mut self.log, self.now, out)
            })?;
        }
        Ok(())
    }

    /// Handles [`Input::TrimLog`]: if the log is large, drops the entries that were applied before the
    /// previous trim.
    fn trim_log(&mut self) -> Result<(), Fatal> {
        // Even a fully purged log counts one extra file, into which raft-engine moves old records that are
        // still needed. That file does not make the log large.
        let used_bytes = self.log.used_bytes();
        let is_large = used_bytes > self.config.log.purge_bytes + self.config.log.file_bytes;
        let mut batch = self.log.new_batch();
        for group in self.groups.values_mut().filter(|group| !group.has_ended()) {
            // Called even for a small log, because it records the applied index for the next trim.
            let compact_index = group.next_trim_index(used_bytes, self.now);
            if is_large {
                group.compact(&mut batch, compact_index)?;
            }
        }
        self.log.commit(batch)?;
        if is_large {
            self.log.purge()?;
        }
        Ok(())
    }

    /// Wakes a group to handle a request. Returns `None` if it does not run here or has ended.
    fn wake_group(&mut self, id: GroupId) -> Option<&mut Group<F>> {
        self.touched.insert(id);
        let group = self.groups.get_mut(&id)?;
        if group.has_ended() {
            return None;
        }
        group.wake(self.now);
        Some(group)
    }

    fn handle_input(&mut self, input: Input, out: &mut Output) -> Result<(), Fatal> {
        let now = self.now;
        match input {
            Input::Tick => self.tick(out)?,
            // Handled at the end of the round, when no group has work outstanding.
            Input::TrimLog => {}
            Input::Clock(reading) => self.lease_clock = Some(reading),
            Input::Unreachable { node } => {
                for_each_active(&mut self.groups, &self.awake, |group| {
                    group.report_unreachable(node);
                    Ok(())
                })?;
            }
            Input::Peer(message) => self.route_peer_message(*message, out)?,
            Input::Campaign { group } => {
                if let Some(running) = self.wake_group(group) {
                    running.campaign();
                }
            }
            Input::Propose { group, id, data } => match self.wake_group(group) {
                Some(running) => running.propose(id, data, now, out),
                None => out
                    .replies
                    .push(Reply::Proposed(id, Err(ProposeError::NoGroup(group)))),
            },
            Input::ReadIndex { group, id } => match self.wake_group(group) {
                Some(running) => running.read(id, now),
                None => out.replies.push(Reply::Read(id, Err(ReadError::NoGroup(group)))),
            },
            Input::ConfChange { group, id, change } => match self.wake_group(group) {
                Some(running) => running.conf_change(id, &change, now, out),
                None => out
                    .replies
                    .push(Reply::ConfChanged(id, Err(ConfChangeError::NoGroup(group)))),
            },
            Input::Transfer { group, id, to } => match self.wake_group(group) {
                Some(running) => running.transfer_leader(id, to, now, out),
                None => out
                    .replies
                    .push(Reply::Transferred(id, Err(TransferError::NoGroup(group)))),
            },
        }
        Ok(())
    }

    fn route_peer_message(&mut self, message: PeerMessage, out: &mut Output) -> Result<(), Fatal> {
        let is_from_peer_to_this_node = message.to == self.config.node && message.from != self.config.node;
        if !is_from_peer_to_this_node {
            tracing::debug!(
                to = message.to,
                from = message.from,
                "a message for somebody else is dropped"
            );
            return Ok(());
        }
        // Node heartbeats belong to no group, so they use the reserved id.
        if message.group == RESERVED_GROUP {
            self.node_liveness.record_heartbeat(&message, self.now);
            return Ok(());
        }
        let Some(group) = self.groups.get_mut(&message.group) else {
            // The group does not run here. Report it to the caller, which may decide to add it.
            if out.unknown_groups.len() < MAX_UNKNOWN_GROUPS {
                out.unknown_groups.push((message.group, message.from));
            }
            return Ok(());
        };
        if group.has_ended() {
            return Ok(());
        }
        self.touched.insert(message.group);
        group.handle_peer_message(message, self.now, out)
    }

    /// Advances time, wakes the groups with a dead or restarted member, and ticks all awake groups.
    fn tick(&mut self, out: &mut Output) -> Result<(), Fatal> {
        self.now += 1;
        let dead_or_restarted_nodes = self.node_liveness.tick(self.now, &self.groups, out);
        if !dead_or_restarted_nodes.is_empty() {
            for (id, group) in &mut self.groups {
                if group.has_member_in(&dead_or_restarted_nodes) {
                    group.wake(self.now);
                    self.touched.insert(*id);
                }
            }
        }
        self.touched.extend(&self.awake);
        for_each_active(&mut self.groups, &self.touched, |group| group.tick(self.now, out))?;
        Ok(())
    }

    /// Whether a tick can have any effect before another input arrives. This scans every group.
    pub(crate) fn needs_ticks(&self) -> bool {
        // Hibernation needs ticks to measure idle time and to send node heartbeats.
        self.config.sleep_ticks.is_some() || self.groups.values().any(|group| group.needs_ticks(self.now))
    }

    /// Returns the number of hibernating groups.
    pub fn sleeping_groups(&self) -> usize {
        self.groups.len() - self.awake.len()
    }

    pub(crate) fn sync_latency(&self) -> Arc<crate::log::SyncLatency> {
        self.log.latency.clone()
    }

    /// Returns the status of a group.
    pub fn status(&self, group: GroupId) -> Option<Status> {
        let status = self.groups.get(&group)?.status(self.now);
        let times = self.log.times();
        Some(Status {
            log_bytes: self.log.used_bytes(),
            syncs: times.count,
            fsyncs: times.latest.iter().copied().collect(),
            sync_buckets: times.bucket_counts(),
            sync_total: times.total,
            ..status
        })
    }

    /// Returns a group's leader as this node knows it.
    pub fn leader(&self, group: GroupId) -> Option<LeaderInfo> {
        self.groups.get(&group).map(|group| group.leader())
    }

    /// Returns the membership of a group as applied on this node.
    pub fn membership(&self, group: GroupId) -> Option<&Membership> {
        self.groups.get(&group).map(|group| group.membership())
    }

    /// Returns the addresses of all members of all groups, to initialise the transport.
    pub fn addresses(&self) -> Vec<(NodeId, String)> {
        let members = self.groups.values().flat_map(|g| &g.membership().members);
        members.map(|m| (m.id, m.address.clone())).collect()
    }

    /// Returns a group's state machine, for tests that inspect it.
    pub fn machine(&self, group: GroupId) -> Option<&dyn crate::StateMachine> {
        self.groups.get(&group).map(|group| group.machine())
    }
}
