//! The deterministic core, which drives all Raft groups of one node in rounds.
//!
//! A round takes the inputs that have arrived since the last one, and returns messages, replies and jobs. It
//! skips two kinds of groups. A group that is *asleep* hibernates because it is idle (see `group/sleep.rs`). A
//! group has *ended* if another group has taken over its state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raft_engine::env::FileSystem;

use crate::background::{BackgroundJobs, CompactionCause, JobResult};
use crate::group::{Group, ReplayMode};
use crate::log::{BatchNumber, Log};
use crate::nodes::NodeLiveness;
use crate::round::{CommandFilter, Input, Output, Reply, RequestId};
use crate::wire::PeerMessage;
use crate::{
    ConfChangeError, Fatal, GroupConfig, GroupId, HostConfig, Job, JobKind, LeaderInfo, Membership, NodeId,
    OpenError, ProposeError, RESERVED_GROUP, ReadError, Status, TransferError,
};

/// Maximum number of turns that a group gets in one round. What is left waits for the next round, so that
/// messages and ticks are not delayed.
const MAX_TURNS: usize = 4;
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

fn set_contains(set: &mut BTreeSet<GroupId>, id: GroupId, contains: bool) {
    if contains {
        set.insert(id);
    } else {
        set.remove(&id);
    }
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
    /// Groups that wait for a sync of the log.
    unsynced: BTreeSet<GroupId>,
    /// The newest batch that was durable at the start of the last round.
    durable: BatchNumber,
    /// Groups that hold back new proposals until earlier ones are done; see `group/batching.rs`.
    batching: BTreeSet<GroupId>,
    jobs: BackgroundJobs,
    /// Number of compaction jobs so far.
    compaction_jobs: u64,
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

impl<F: FileSystem + 'static> Host<F> {
    /// Opens the log and all groups. What was committed but not yet in a state machine is applied in the
    /// first rounds.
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
            unsynced: BTreeSet::new(),
            durable: 0,
            batching: BTreeSet::new(),
            jobs: BackgroundJobs::new(),
            compaction_jobs: 0,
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
        self.unsynced.remove(&id);
        self.batching.remove(&id);
        let replies = match self.groups.remove(&id) {
            Some(group) => group.remove()?,
            None => Vec::new(),
        };
        self.log.clear_group(id).map_err(|e| Fatal {
            reason: format!("forgetting the log of group {id} failed: {e}"),
        })?;
        Ok(replies)
    }

    /// Processes all inputs since the previous round, and the results of the jobs that have run since. After
    /// an error, every later round fails with the same error.
    pub fn round(&mut self, inputs: impl IntoIterator<Item = Input>) -> Result<Output, Fatal> {
        if let Some(fatal) = &self.fatal_error {
            return Err(fatal.clone());
        }
        let result = self.run_round(inputs.into_iter());
        if let Err(fatal) = &result {
            self.fatal_error = Some(fatal.clone());
        }
        result
    }

    fn run_round(&mut self, inputs: impl Iterator<Item = Input>) -> Result<Output, Fatal> {
        let mut out = Output::default();
        self.lease_clock = None;
        let previous_tick = self.now;
        self.collect_job_results(&mut out)?;
        for input in inputs {
            self.handle_input(input, &mut out)?;
        }
        let unfinished = self.give_turns(&mut out)?;

        let ticked = self.now > previous_tick;
        for id in std::mem::take(&mut self.touched) {
            self.end_round(id, ticked, &mut out);
        }
        if self.log.take_needs_write() {
            let writer = self.log.writer().clone();
            // The writer keeps its error for the next round.
            out.jobs
                .push(Job::new(JobKind::WriteLog, move || drop(writer.sync())));
        }
        out.is_unfinished = !unfinished.is_empty();
        self.touched = unfinished;
        Ok(out)
    }

    fn collect_job_results(&mut self, out: &mut Output) -> Result<(), Fatal> {
        self.log.writer().check()?;
        let durable = self.log.writer().durable();
        if durable > self.durable {
            self.durable = durable;
            self.touched.extend(&self.unsynced);
        }
        while let Some(result) = self.jobs.next_result() {
            match result? {
                JobResult::Applied(id, finished) => {
                    if let Some(group) = self.groups.get_mut(&id) {
                        group.finish_slow_apply(*finished, out)?;
                        self.touched.insert(id);
                        // The next entry may be slow too, and take the state machine away again.
                        self.compact_if_due(id, out);
                    }
                }
                JobResult::Restored(id, restored) => {
                    if let Some(group) = self.groups.get_mut(&id) {
                        group.finish_install(&mut self.log, restored, out)?;
                        self.touched.insert(id);
                    }
                }
                JobResult::Checkpointed { job, cause, indices } => {
                    for (id, index) in indices {
                        if let Some(group) = self.groups.get_mut(&id) {
                            group.finish_compaction(&mut self.log, job, index)?;
                        }
                    }
                    let purge = self.log.purge();
                    let work = move || purge().map(|()| JobResult::Purged(cause));
                    out.jobs.push(self.jobs.create(JobKind::Compact, work));
                }
                JobResult::Purged(CompactionCause::Trim) => out.finished_trims += 1,
                JobResult::Purged(CompactionCause::TooManyEntries) => {}
            }
        }
        Ok(())
    }

    /// Lets the touched groups take turns. Returns those that have work left.
    fn give_turns(&mut self, out: &mut Output) -> Result<BTreeSet<GroupId>, Fatal> {
        let mut unfinished = BTreeSet::new();
        for turn in 0..MAX_TURNS {
            let waiting = std::mem::take(&mut unfinished);
            let ids = if turn == 0 { &self.touched } else { &waiting };
            for_each_active(&mut self.groups, ids, |group| {
                if group.advance(&mut self.log, self.now, self.lease_clock, out)? {
                    unfinished.insert(group.id());
                }
                Ok(())
            })?;
        }
        Ok(unfinished)
    }

    /// Starts the jobs of a touched group, lets it fall asleep, and records what it waits for.
    fn end_round(&mut self, id: GroupId, ticked: bool, out: &mut Output) {
        self.compact_if_due(id, out);
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        if let Some(apply) = group.take_slow_apply() {
            let work = move || Ok(JobResult::Applied(id, Box::new(apply.run())));
            out.jobs.push(self.jobs.create(JobKind::Apply, work));
        }
        if let Some(restore) = group.take_restore() {
            let work = move || Ok(JobResult::Restored(id, restore.run()));
            out.jobs.push(self.jobs.create(JobKind::Restore, work));
        }
        let is_active = !group.is_asleep() && !group.has_ended();
        if is_active {
            group.shrink_entry_cache();
            group.try_sleep(&self.node_liveness, self.now, ticked, out);
        }
        set_contains(&mut self.awake, id, !group.is_asleep());
        set_contains(&mut self.unsynced, id, is_active && group.has_unsynced_records());
        set_contains(
            &mut self.batching,
            id,
            is_active && group.has_proposals_in_flight(),
        );
    }

    fn compact_if_due(&mut self, id: GroupId, out: &mut Output) {
        let job = self.compaction_jobs + 1;
        if let Some(group) = self.groups.get_mut(&id)
            && !group.has_ended()
            && let Some(index) = group.due_compaction_index(&self.log, self.now)
            && let Some(compaction) = group.begin_compaction(job, index)
        {
            self.compaction_jobs = job;
            let cause = CompactionCause::TooManyEntries;
            out.jobs.push(self.jobs.checkpoint(job, cause, vec![compaction]));
        }
    }

    /// Handles [`Input::TrimLog`]: if the log is large, drops the entries that were applied before the
    /// previous trim.
    fn trim_log(&mut self, out: &mut Output) {
        // Even a fully purged log counts one extra file, into which raft-engine moves old records that are
        // still needed. That file does not make the log large.
        let used_bytes = self.log.used_bytes();
        let is_large = used_bytes > self.config.log.purge_bytes + self.config.log.file_bytes;
        self.compaction_jobs += 1;
        let job = self.compaction_jobs;
        let mut compactions = Vec::new();
        for group in self.groups.values_mut().filter(|group| !group.has_ended()) {
            // Called even for a small log, because it records the applied index for the next trim.
            let index = group.next_trim_index(used_bytes, self.now);
            if is_large {
                compactions.extend(group.begin_compaction(job, index));
            }
        }
        if is_large {
            out.jobs
                .push(self.jobs.checkpoint(job, CompactionCause::Trim, compactions));
        } else {
            out.finished_trims += 1;
        }
    }

    /// Makes the log and all state machines durable, so that the next start has little to replay. Every job
    /// must have run or been dropped.
    pub(crate) fn close(&mut self) -> Result<(), Fatal> {
        self.collect_job_results(&mut Output::default())?;
        self.log.writer().sync()?;
        for group in self.groups.values_mut().filter(|group| !group.has_ended()) {
            group.persist_machine()?;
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
            Input::TrimLog => self.trim_log(out),
            Input::Clock(reading) => self.lease_clock = Some(reading),
            Input::Unreachable { node } => {
                self.touched.extend(&self.awake);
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
            Input::ReadIndex { group, id } => self.read(group, id, None, out),
            Input::PartialRead {
                group,
                id,
                is_affected_by,
            } => self.read(group, id, Some(is_affected_by), out),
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

    fn read(&mut self, group: GroupId, id: RequestId, filter: Option<CommandFilter>, out: &mut Output) {
        let now = self.now;
        match self.wake_group(group) {
            Some(running) => running.read(id, filter, now),
            None => out.replies.push(Reply::Read(id, Err(ReadError::NoGroup(group)))),
        }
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
        self.log.writer().latency.clone()
    }

    /// Returns the groups in which a new proposal would only wait for earlier ones.
    pub(crate) fn batching_groups(&self) -> &BTreeSet<GroupId> {
        &self.batching
    }

    /// Whether any group has yet to apply entries that were committed before the host was opened.
    pub(crate) fn is_replaying(&self) -> bool {
        self.groups.values().any(|group| group.is_replaying())
    }

    /// Returns the status of a group.
    pub fn status(&self, group: GroupId) -> Option<Status> {
        let status = self.groups.get(&group)?.status(self.now);
        let times = self.log.writer().times();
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
}
