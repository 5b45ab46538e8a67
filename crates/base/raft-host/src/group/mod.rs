//! One Raft group on this node: a `raft::RawNode` with its log, state machine, pending requests and snapshot
//! transfers.
//!
//! The host, which runs all groups of a node, works in *rounds*: each call of [`crate::Host::round`] handles
//! all inputs that arrived since the previous call. `now` and all deadlines are in ticks.
//!
//! The `planted_bug_*` methods return true only in tests of the simulator, which enable a deliberate bug to
//! prove that it is detected.

mod apply;
mod batching;
mod compaction;
mod conf_change;
mod deferred;
#[cfg(test)]
mod guard_tests;
mod install;
mod lease;
mod messages;
mod read_quorum;
mod ready;
mod requests;
mod sleep;
mod stall;
mod unsynced;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::{RawNode, StateRole};
use raft_engine::env::FileSystem;

pub(crate) use compaction::Compaction;
pub(crate) use install::Restored;

use crate::entry::SlowApply;
use crate::log::{GroupLog, Log};
use crate::proposals::{ForwardDeduplicator, Proposals};
use crate::reads::{ReadQuorum, Reads};
use crate::round::{Output, Reply, RequestId};
use crate::snapshot::{OutgoingSnapshot, SnapshotReceiver};
use crate::wire::Sleep;
use crate::{
    ConfChangeError, Fatal, GroupConfig, GroupId, HostConfig, LeaderInfo, LogSummary, LogSync, Membership,
    NodeId, OpenError, PeerProgress, ProposeError, ReadError, Role, StateMachine, Status, TransferError,
};

/// Maximum number of append messages in flight to one member.
const MAX_INFLIGHT_MESSAGES: usize = 128;
/// Maximum size of a leader's uncommitted entries. Above it, proposals are dropped.
const MAX_UNCOMMITTED_BYTES: u64 = 256 << 20;
/// A tick by which every deadline has passed.
const END_OF_TIME: u64 = u64::MAX;

/// Which log entries a group treats as committed when it is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplayMode {
    /// Only entries known to be committed. The others wait for a leader.
    Committed,
    /// All entries. Used for recovery when the majority is lost.
    Everything,
}

struct PendingConfChange {
    request: RequestId,
    deadline: u64,
}

struct PendingLeaderTransfer {
    request: RequestId,
    target: NodeId,
    deadline: u64,
}

/// The progress of a member that received a snapshot and still needs the entries after it.
struct CatchUp {
    /// The last index that the member is known to have.
    matched: u64,
    /// The tick at which `matched` last advanced.
    last_progress_at: u64,
}

pub(crate) struct Group<F: FileSystem> {
    id: GroupId,
    config: HostConfig,
    node: RawNode<GroupLog<F>>,
    /// `None` while a worker thread applies an entry or restores a snapshot.
    machine: Option<Box<dyn StateMachine>>,
    /// An entry for the worker thread that the host has not collected yet.
    slow_apply: Option<SlowApply>,
    /// Number of ticks for which the worker thread has had `machine`.
    slow_apply_ticks: u64,
    /// The last index that was applied to `machine`.
    applied: u64,
    /// The commit index that was stored when the group was opened.
    replay_end: u64,
    /// A committed removal of a voter that had to wait; see `deferred.rs`.
    deferred_removal: Option<raft::eraftpb::Entry>,
    /// The index of the last membership change that this follower has received.
    last_conf_change_index: u64,
    /// The number of the job that makes the state machine durable for a compaction.
    compaction_job: Option<u64>,
    /// `applied` at the last [`crate::Input::TrimLog`].
    applied_at_last_trim: u64,
    /// Number of consecutive trims at which a follower lacked old entries.
    lagging_trims: u32,
    published_leader: LeaderInfo,
    /// This node's proposals that have no outcome yet.
    proposals: Proposals,
    /// Proposals that have not been appended or forwarded yet.
    proposal_batch: batching::ProposalBatch,
    forward_deduplicator: ForwardDeduplicator,
    /// The index of the last entry that each follower has forwarded, until it is committed.
    last_forwarded: BTreeMap<NodeId, u64>,
    reads: Reads,
    read_quorum: ReadQuorum,
    /// Pending membership changes by sequence number.
    conf_changes: BTreeMap<u64, PendingConfChange>,
    leader_transfers: Vec<PendingLeaderTransfer>,
    outgoing_snapshots: BTreeMap<NodeId, OutgoingSnapshot>,
    snapshot_receiver: SnapshotReceiver,
    /// The tick of the last message from each member.
    last_seen: BTreeMap<NodeId, u64>,
    /// The members to which a connection has failed since their last message.
    disconnected: BTreeSet<NodeId>,
    catching_up: BTreeMap<NodeId, CatchUp>,
    pending_snapshot: Option<install::PendingSnapshot>,
    /// Work for the worker thread that the host has not collected yet.
    restore: Option<install::Restore>,
    /// Counts outgoing snapshots, to give each a new transfer id.
    started_snapshot_transfers: u64,
    lease: lease::Lease,
    /// Whether the group is hibernating, which means that it is idle and gets no ticks; see `sleep.rs`.
    asleep: bool,
    /// The tick of the last request or non-heartbeat message.
    last_activity_at: u64,
    /// A leader's request to hibernate, handled at the end of the round.
    sleep_request: Option<(NodeId, Sleep)>,
    unsynced: unsynced::UnsyncedReadies,
}

impl<F: FileSystem> Group<F> {
    pub(crate) fn open(
        config: &HostConfig,
        log: &mut Log<F>,
        mut group: GroupConfig,
        replay_mode: ReplayMode,
    ) -> Result<Group<F>, OpenError> {
        let is_reopened = log.has_group(group.id);
        let mut group_log = log.open_group(group.id, &Membership::initial(&group.initial))?;
        let mut machine_applied_index = group.machine.applied_index();
        recover_snapshot_install(config, log, &mut group_log, machine_applied_index)?;

        // A new group's log starts after index 1, while its empty state machine reports index 0. No entry is
        // missing in that case, so start at the log's beginning.
        if machine_applied_index < group_log.truncated_index() && group_log.is_uncompacted() {
            machine_applied_index = group_log.truncated_index();
        }
        if let Some(reason) = describe_mismatch(&group_log, machine_applied_index) {
            return Err(OpenError::Mismatch {
                group: group.id,
                reason,
            });
        }

        group_log.start_replay_at(machine_applied_index);
        if group_log.has_sole_voter(config.node) {
            group_log.commit_as_sole_voter(&config.log_dir)?;
        }
        if replay_mode == ReplayMode::Everything {
            group_log.commit_everything();
        }
        let replay_end = group_log.hard_state().commit;
        group.machine.set_log_sync(log_sync(config, log));
        let raft_config = raft_config(config, machine_applied_index);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft_config, group_log, &logger)
            .map_err(|e| OpenError::Config(format!("group {}: {e}", group.id)))?;
        let mut group = Group {
            id: group.id,
            config: config.clone(),
            node,
            machine: Some(group.machine),
            slow_apply: None,
            slow_apply_ticks: 0,
            applied: machine_applied_index,
            replay_end,
            deferred_removal: None,
            last_conf_change_index: 0,
            compaction_job: None,
            applied_at_last_trim: 0,
            lagging_trims: 0,
            published_leader: LeaderInfo::default(),
            proposals: Proposals::default(),
            proposal_batch: batching::ProposalBatch::default(),
            forward_deduplicator: ForwardDeduplicator::default(),
            last_forwarded: BTreeMap::new(),
            reads: Reads::default(),
            read_quorum: ReadQuorum::default(),
            conf_changes: BTreeMap::new(),
            leader_transfers: Vec::new(),
            outgoing_snapshots: BTreeMap::new(),
            snapshot_receiver: SnapshotReceiver::default(),
            last_seen: BTreeMap::new(),
            disconnected: BTreeSet::new(),
            catching_up: BTreeMap::new(),
            pending_snapshot: None,
            restore: None,
            started_snapshot_transfers: 0,
            lease: lease::Lease::default(),
            asleep: false,
            last_activity_at: 0,
            sleep_request: None,
            unsynced: unsynced::UnsyncedReadies::default(),
        };
        if is_reopened {
            // Before the restart, this node may have confirmed a leader's lease. Voting for another node
            // could elect a second leader during that lease, so vote requests are ignored for a while.
            group.start_vote_blackout();
        }
        group.set_deterministic_timeout();
        Ok(group)
    }

    /// Replaces the election timeout that `raft` draws from the thread's RNG with a hash of seed, node, group
    /// and term, so that simulated runs are reproducible. `raft` draws again when its term or role changes,
    /// so call this after everything that may change them.
    fn set_deterministic_timeout(&mut self) {
        let hash = election_hash(self.config.seed, self.config.node, self.id, self.node.raft.term);
        let extra_ticks = hash % self.config.election_ticks as u64;
        let ticks = self.config.election_ticks + usize::try_from(extra_ticks).unwrap_or(0);
        if self.node.raft.randomized_election_timeout() != ticks {
            self.node.raft.set_randomized_election_timeout(ticks);
        }
    }

    pub(crate) fn tick(&mut self, now: u64, out: &mut Output) -> Result<(), Fatal> {
        // Submit the batched proposals first. Otherwise `resend_forwarded` could resend a proposal that has
        // not been sent yet.
        self.submit_batch(out);
        self.reset_read_quorum();
        self.hand_over_if_stalled(now);
        if !self.must_sync_before_campaign() {
            self.node.tick();
        }
        self.set_deterministic_timeout();

        // A follower forgets a dead leader when it starts to campaign. A learner or a removed member never
        // campaigns, so it must forget the leader here.
        let raft = &mut self.node.raft;
        let may_campaign = raft.promotable();
        if !may_campaign && raft.election_elapsed > 2 * self.config.election_ticks {
            raft.leader_id = raft::INVALID_ID;
        }

        // Retry reads that are unconfirmed after half an election timeout. A new leader silently drops reads
        // until it has committed in its term, and messages may be lost.
        let retry_after_ticks = self.config.election_ticks as u64 / 2;
        self.reads.retry(now.saturating_sub(retry_after_ticks));

        self.expire_reads_and_proposals(now, out);
        self.resend_forwarded(now, out);
        self.expire_conf_changes_and_transfers(now, out);
        self.tick_snapshots(now, out)
    }

    fn expire_reads_and_proposals(&mut self, now: u64, out: &mut Output) {
        let leader = self.published_leader.leader;
        for id in self.reads.take_expired(now) {
            out.replies
                .push(Reply::Read(id, Err(ReadError::TimedOut { leader })));
        }
        for id in self.proposals.take_expired(now) {
            out.replies.push(Reply::Proposed(id, Err(ProposeError::Unknown)));
        }
    }

    fn expire_conf_changes_and_transfers(&mut self, now: u64, out: &mut Output) {
        let expired_changes = self
            .conf_changes
            .extract_if(.., |_, change| change.deadline <= now);
        for (_, change) in expired_changes {
            out.replies
                .push(Reply::ConfChanged(change.request, Err(ConfChangeError::Unknown)));
        }
        let expired_transfers = self
            .leader_transfers
            .extract_if(.., |transfer| transfer.deadline <= now);
        for transfer in expired_transfers {
            let error = TransferError::TimedOut(transfer.target);
            out.replies.push(Reply::Transferred(transfer.request, Err(error)));
        }
    }

    /// Publishes a change of leader, term or role, and completes the leadership transfers that it fulfils.
    fn publish_leader_change(&mut self, out: &mut Output) {
        let raft = &self.node.raft;
        let current = LeaderInfo {
            leader: self.known_leader(),
            term: raft.term,
            role: match raft.state {
                StateRole::Follower => Role::Follower,
                StateRole::PreCandidate => Role::PreCandidate,
                StateRole::Candidate => Role::Candidate,
                StateRole::Leader => Role::Leader,
            },
        };
        let previous = self.published_leader;
        if current == previous {
            return;
        }
        // A new leader or term invalidates the read-index requests in flight, so they must be sent again.
        let is_new_leadership = current.leader != previous.leader || current.term != previous.term;
        if is_new_leadership && !self.planted_bug_reuses_read_context() {
            self.reads.reset();
        }
        self.read_quorum.clear();
        self.published_leader = current;
        out.leaders.push((self.id, current));
        let completed = self
            .leader_transfers
            .extract_if(.., |transfer| current.leader == Some(transfer.target));
        for transfer in completed {
            out.replies.push(Reply::Transferred(transfer.request, Ok(())));
        }
    }

    /// Lets the cache drop the entries that are durable, applied and, on a leader, that every member has.
    pub(crate) fn shrink_entry_cache(&mut self) {
        let mut min_matched = self.applied;
        if self.is_leader() {
            for (_, progress) in self.node.raft.prs().iter() {
                min_matched = min_matched.min(progress.matched);
            }
        }
        let durable = self.node.raft.raft_log.persisted;
        self.node.mut_store().shrink_cache(durable, min_matched);
    }

    /// Whether entries that were committed before the group was opened have yet to be applied.
    pub(crate) fn is_replaying(&self) -> bool {
        self.applied < self.replay_end && !self.has_ended()
    }

    /// Returns the progress of the other members, ordered by id. It is empty unless this node is the leader.
    fn follower_progress(&self, now: u64) -> Vec<PeerProgress> {
        if !self.is_leader() {
            return Vec::new();
        }
        let mut followers = Vec::new();
        for (id, progress) in self.node.raft.prs().iter() {
            if *id == self.config.node {
                continue;
            }
            let was_seen_recently = self
                .last_seen
                .get(id)
                .is_some_and(|seen_at| now.saturating_sub(*seen_at) <= self.config.election_ticks as u64);
            followers.push(PeerProgress {
                id: *id,
                matched: progress.matched,
                // A hibernating group exchanges no messages, but it hibernates only while all members are
                // alive.
                active: self.asleep || was_seen_recently,
                is_disconnected: self.disconnected.contains(id),
                snapshot: self.outgoing_snapshots.contains_key(id),
            });
        }
        followers.sort_by_key(|follower| follower.id);
        followers
    }

    /// Returns the group's status. The host fills in the host-wide log statistics.
    pub(crate) fn status(&self, now: u64) -> Status {
        let raft = &self.node.raft;
        Status {
            group: self.id,
            node: self.config.node,
            leader: self.published_leader,
            asleep: self.asleep,
            commit: raft.raft_log.committed,
            applied: self.applied,
            first_index: self.node.store().truncated_index() + 1,
            last_index: raft.raft_log.last_index(),
            log_bytes: 0,
            membership: self.membership().clone(),
            progress: self.follower_progress(now),
            syncs: 0,
            fsyncs: Vec::new(),
            sync_buckets: Vec::new(),
            sync_total: std::time::Duration::ZERO,
        }
    }

    /// Whether the group may be removed from this node. A group that is known to have a leader is still in
    /// use, unless it has ended.
    pub(crate) fn is_removable(&self) -> bool {
        // A hibernating follower cannot tell whether its leader still exists.
        let is_hibernating_follower = self.asleep && !self.is_leader();
        let is_unused = self.has_ended() || self.known_leader().is_none() || is_hibernating_follower;
        is_unused && self.machine.is_some()
    }

    /// Whether the group has *ended*: another group on this node has taken over its state.
    pub(crate) fn has_ended(&self) -> bool {
        self.machine.as_ref().is_some_and(|machine| machine.has_ended())
    }

    /// Deletes the state machine's data and fails all pending requests.
    pub(crate) fn remove(mut self) -> Result<Vec<Reply>, Fatal> {
        // No member applies any further entry of an ended group, so its pending proposals are certainly lost.
        // In any other group, the remaining members may still apply them.
        let proposal_error = if self.has_ended() {
            ProposeError::Dropped
        } else {
            ProposeError::Unknown
        };
        self.machine_mut()?
            .remove()
            .map_err(|e| self.fatal("removing the state", &e))?;
        let mut replies = Vec::new();
        for request in self.proposals.take_expired(END_OF_TIME) {
            replies.push(Reply::Proposed(request, Err(proposal_error.clone())));
        }
        for request in self.reads.take_expired(END_OF_TIME) {
            replies.push(Reply::Read(request, Err(ReadError::NoGroup(self.id))));
        }
        for change in self.conf_changes.into_values() {
            replies.push(Reply::ConfChanged(change.request, Err(ConfChangeError::Unknown)));
        }
        for transfer in self.leader_transfers {
            replies.push(Reply::Transferred(
                transfer.request,
                Err(TransferError::NoGroup(self.id)),
            ));
        }
        Ok(replies)
    }

    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    pub(crate) fn leader(&self) -> LeaderInfo {
        self.published_leader
    }

    pub(crate) fn membership(&self) -> &Membership {
        self.node.store().membership()
    }

    /// Returns the state machine, which the caller knows that no worker thread has.
    fn machine_mut(&mut self) -> Result<&mut (dyn StateMachine + 'static), Fatal> {
        let id = self.id;
        self.machine.as_deref_mut().ok_or_else(|| Fatal {
            reason: format!("group {id}: its state machine is in use by a worker"),
        })
    }

    /// Returns the applied index and the last log index.
    pub(crate) fn applied_and_last_index(&self) -> (u64, u64) {
        (self.applied, self.node.store().last_entry_index())
    }

    pub(crate) fn log_summary(&self) -> LogSummary {
        self.node.store().summary()
    }

    /// Makes the state machine durable, on the calling thread.
    pub(crate) fn persist_machine(&mut self) -> Result<u64, Fatal> {
        let checkpoint = self.machine_mut()?.checkpoint();
        checkpoint().map_err(|e| self.fatal("syncing the state machine", &e))
    }

    fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    fn known_leader(&self) -> Option<NodeId> {
        match self.node.raft.leader_id {
            raft::INVALID_ID => None,
            id => Some(id),
        }
    }

    fn fatal(&self, action: &str, error: &dyn std::fmt::Display) -> Fatal {
        Fatal {
            reason: format!("group {}: {action} failed: {error}", self.id),
        }
    }

    fn planted_bug_reuses_read_context(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.config.planted == Some(crate::PlantedBug::ReuseReadContext);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn planted_bug_forgets_hard_state(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.config.planted == Some(crate::PlantedBug::ForgetHardState);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn planted_bug_acknowledges_early(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.config.planted == Some(crate::PlantedBug::AckBeforeCommit);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }
}

/// Mixes its arguments into a pseudo-random number, with the constants and the finalizer of SplitMix64.
fn election_hash(seed: u64, node: NodeId, group: GroupId, term: u64) -> u64 {
    let mut hash = seed ^ node.rotate_left(17) ^ group.rotate_left(41);
    hash = hash.wrapping_add(term.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    hash ^ (hash >> 31)
}

/// Returns why the log cannot be replayed onto the state machine, or `None` if it can.
fn describe_mismatch<F: FileSystem>(group_log: &GroupLog<F>, machine_applied_index: u64) -> Option<String> {
    if machine_applied_index < group_log.truncated_index() {
        Some(format!(
            "its state ends at entry {machine_applied_index}, its log begins after {}",
            group_log.truncated_index()
        ))
    } else if machine_applied_index > group_log.last_entry_index() {
        Some(format!(
            "its state ends at entry {machine_applied_index}, its log already at {}",
            group_log.last_entry_index()
        ))
    } else {
        None
    }
}

/// Resolves a snapshot installation that a crash interrupted: finishes it if the state machine has the
/// snapshot, and aborts it otherwise.
fn recover_snapshot_install<F: FileSystem>(
    config: &HostConfig,
    log: &mut Log<F>,
    group_log: &mut GroupLog<F>,
    machine_applied_index: u64,
) -> Result<(), OpenError> {
    let Some(installing) = group_log.installing() else {
        return Ok(());
    };
    let is_restored = machine_applied_index >= installing.index;
    let io_error = |reason: String| OpenError::Io {
        dir: config.log_dir.clone(),
        reason,
    };
    let mut batch = log.new_batch();
    if is_restored {
        group_log.finish_install(&mut batch).map_err(io_error)?;
    } else {
        group_log.abort_install(&mut batch).map_err(io_error)?;
    }
    log.commit(batch).map_err(|fatal| io_error(fatal.reason))
}

fn log_sync<F: FileSystem>(config: &HostConfig, log: &Log<F>) -> LogSync {
    #[cfg(feature = "planted-bugs")]
    if config.planted == Some(crate::PlantedBug::StateAheadOfLog) {
        return Arc::new(|| Ok(()));
    }
    #[cfg(not(feature = "planted-bugs"))]
    let _ = config;
    let writer = log.writer().clone();
    Arc::new(move || writer.sync().map_err(|fatal| fatal.reason))
}

fn raft_config(config: &HostConfig, applied: u64) -> raft::Config {
    raft::Config {
        id: config.node,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        applied,
        max_size_per_msg: config.max_append_bytes,
        max_inflight_msgs: MAX_INFLIGHT_MESSAGES,
        check_quorum: true,
        pre_vote: true,
        read_only_option: raft::ReadOnlyOption::Safe,
        batch_append: true,
        max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
        // These entries are not used (see `apply.rs`), but `raft` still reads them.
        max_committed_size_per_ready: config.max_append_bytes,
        ..raft::Config::default()
    }
}
