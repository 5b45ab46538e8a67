//! One Raft group on this node: a `raft::RawNode` with its log, state machine, pending requests and snapshot
//! transfers.
//!
//! The host, which runs all groups of a node, works in *rounds*: each call of [`crate::Host::round`] handles
//! all inputs that arrived since the previous call. `now` and all deadlines are in ticks.
//!
//! The log shrinks in two ways. It is compacted whenever it holds too many entries. The service can also
//! request a periodic *trim* ([`crate::Input::TrimLog`]), which drops old entries however few they are.
//!
//! The `planted_bug_*` methods return true only in tests of the simulator, which enable a deliberate bug to
//! prove that it is detected.

mod batching;
mod deferred;
#[cfg(test)]
mod guard_tests;
mod lease;
mod messages;
mod ready;
mod requests;
mod sleep;

use std::collections::BTreeMap;

use raft::{RawNode, StateRole};
use raft_engine::env::FileSystem;

use crate::log::{Batch, GroupLog, Log, SnapshotPosition};
use crate::proposals::{ForwardDeduplicator, Proposals};
use crate::reads::Reads;
use crate::round::{Output, Reply, RequestId};
use crate::snapshot::{OutgoingSnapshot, ReceivedSnapshot, SnapshotReceiver};
use crate::wire::Sleep;
use crate::{
    ConfChangeError, Fatal, GroupConfig, GroupId, HostConfig, LeaderInfo, LogSummary, Membership, NodeId,
    OpenError, PeerProgress, ProposeError, ReadError, Role, StateMachine, Status, TransferError,
};

/// Maximum number of append messages in flight to one member.
const MAX_INFLIGHT_MESSAGES: usize = 128;
/// Maximum size of a leader's uncommitted entries. Above it, proposals are dropped.
const MAX_UNCOMMITTED_BYTES: u64 = 256 << 20;
/// Ticks without progress after which the leader stops retaining entries for a member that received a
/// snapshot.
const CATCH_UP_TIMEOUT_TICKS: u64 = 600;
/// Number of consecutive log trims that retain the entries which an unresponsive follower lacks. This is long
/// enough for a reboot.
const LAGGING_GRACE_TRIMS: u32 = 6;
/// Maximum size of the committed entries that one `raft::Ready` hands over to be applied.
const MAX_APPLY_BYTES: u64 = 16 << 20;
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

/// A received snapshot that `raft` has accepted, and that is waiting to be installed.
struct PendingSnapshot {
    received: ReceivedSnapshot,
    membership: Membership,
}

pub(crate) struct Group<F: FileSystem> {
    id: GroupId,
    config: HostConfig,
    node: RawNode<GroupLog<F>>,
    machine: Box<dyn StateMachine>,
    /// The last index that was applied to `machine`.
    applied: u64,
    /// Committed entries that may not be applied yet. The first removes a voter, and the leader applies it
    /// only once enough of the remaining voters know that it is committed; see `deferred.rs`.
    deferred: Vec<raft::eraftpb::Entry>,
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
    reads: Reads,
    /// Pending membership changes by sequence number.
    conf_changes: BTreeMap<u64, PendingConfChange>,
    leader_transfers: Vec<PendingLeaderTransfer>,
    outgoing_snapshots: BTreeMap<NodeId, OutgoingSnapshot>,
    snapshot_receiver: SnapshotReceiver,
    /// The tick of the last message from each member.
    last_seen: BTreeMap<NodeId, u64>,
    catching_up: BTreeMap<NodeId, CatchUp>,
    pending_snapshot: Option<PendingSnapshot>,
    /// Counts outgoing snapshots, to give each a new transfer id.
    started_snapshot_transfers: u64,
    lease: lease::Lease,
    /// Whether the group is hibernating, which means that it is idle and gets no ticks; see `sleep.rs`.
    asleep: bool,
    /// The tick of the last request or non-heartbeat message.
    last_activity_at: u64,
    /// A leader's request to hibernate, handled at the end of the round.
    sleep_request: Option<(NodeId, Sleep)>,
    /// Set only between `begin_ready` and `finish_ready`.
    ready: Option<raft::Ready>,
}

impl<F: FileSystem> Group<F> {
    pub(crate) fn open(
        config: &HostConfig,
        log: &mut Log<F>,
        group: GroupConfig,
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
        if replay_mode == ReplayMode::Everything {
            group_log.commit_everything();
        }
        let raft_config = raft_config(config, machine_applied_index);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft_config, group_log, &logger)
            .map_err(|e| OpenError::Config(format!("group {}: {e}", group.id)))?;
        let mut group = Group {
            id: group.id,
            config: config.clone(),
            node,
            machine: group.machine,
            applied: machine_applied_index,
            deferred: Vec::new(),
            applied_at_last_trim: 0,
            lagging_trims: 0,
            published_leader: LeaderInfo::default(),
            proposals: Proposals::default(),
            proposal_batch: batching::ProposalBatch::default(),
            forward_deduplicator: ForwardDeduplicator::default(),
            reads: Reads::default(),
            conf_changes: BTreeMap::new(),
            leader_transfers: Vec::new(),
            outgoing_snapshots: BTreeMap::new(),
            snapshot_receiver: SnapshotReceiver::default(),
            last_seen: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            pending_snapshot: None,
            started_snapshot_transfers: 0,
            lease: lease::Lease::default(),
            asleep: false,
            last_activity_at: 0,
            sleep_request: None,
            ready: None,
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
        self.node.tick();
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
        self.published_leader = current;
        out.leaders.push((self.id, current));
        let completed = self
            .leader_transfers
            .extract_if(.., |transfer| current.leader == Some(transfer.target));
        for transfer in completed {
            out.replies.push(Reply::Transferred(transfer.request, Ok(())));
        }
    }

    fn complete_reads(&mut self, out: &mut Output) {
        for (id, index) in self.reads.take_completed(self.applied) {
            out.replies.push(Reply::Read(id, Ok(index)));
        }
    }

    /// Completes reads, shrinks the entry cache and compacts the log if that is due. Returns whether the log
    /// was compacted.
    pub(crate) fn end_round(&mut self, log: &mut Log<F>, now: u64, out: &mut Output) -> Result<bool, Fatal> {
        self.publish_leader_change(out);
        self.complete_reads(out);
        self.shrink_entry_cache();
        self.compact_if_due(log, now)
    }

    /// Lets the cache drop the entries that are applied and, on a leader, that every member has.
    fn shrink_entry_cache(&mut self) {
        let mut min_matched = self.applied;
        if self.is_leader() {
            for (_, progress) in self.node.raft.prs().iter() {
                min_matched = min_matched.min(progress.matched);
            }
        }
        self.node.mut_store().evict_before(min_matched);
    }

    /// Compacts the log once at least `compact_entries` entries can be dropped. Returns whether it did.
    fn compact_if_due(&mut self, log: &mut Log<F>, now: u64) -> Result<bool, Fatal> {
        let truncated = self.node.store().truncated_index();
        let compact_index = self.applied.saturating_sub(self.config.keep_entries);
        if compact_index.saturating_sub(truncated) < self.config.compact_entries {
            return Ok(false);
        }
        // Members that are catching up may lower the index, so check again that enough entries can be
        // dropped.
        let compact_index = self.limit_for_catching_up(compact_index, log.used_bytes(), now);
        if compact_index.saturating_sub(truncated) < self.config.compact_entries {
            return Ok(false);
        }
        let mut batch = log.new_batch();
        let compacted = self.compact(&mut batch, compact_index)?;
        log.commit(batch)?;
        Ok(compacted)
    }

    /// Drops the entries up to `index`, but none beyond what the state machine has made durable. Returns
    /// whether any were dropped.
    pub(crate) fn compact(&mut self, batch: &mut Batch, index: u64) -> Result<bool, Fatal> {
        let truncated = self.node.store().truncated_index();
        if index <= truncated {
            return Ok(false);
        }
        let durable_index = self.persist_machine()?;
        let compact_index = durable_index.min(index);
        if compact_index <= truncated {
            return Ok(false);
        }
        let compacted = self.node.mut_store().compact(batch, compact_index);
        compacted.map_err(|e| self.fatal("compacting the log", &e))?;
        Ok(true)
    }

    /// Records a trim, and returns the index up to which it may compact.
    ///
    /// A trim drops the entries that were already applied at the previous trim, except those that a follower
    /// still lacks. For an unresponsive follower, they are retained only for `LAGGING_GRACE_TRIMS` trims, and
    /// only while the log is within `hold_log_bytes`.
    pub(crate) fn next_trim_index(&mut self, log_bytes: u64, now: u64) -> u64 {
        let applied_at_last_trim = std::mem::replace(&mut self.applied_at_last_trim, self.applied);
        let mut trim_index = self.limit_for_catching_up(applied_at_last_trim, log_bytes, now);

        let mut lagging = self.follower_progress(now);
        lagging.retain(|follower| follower.matched < trim_index);
        self.lagging_trims = if lagging.is_empty() {
            0
        } else {
            self.lagging_trims.saturating_add(1)
        };

        let in_grace_period =
            self.lagging_trims <= LAGGING_GRACE_TRIMS && log_bytes <= self.config.hold_log_bytes;
        for follower in lagging {
            if follower.active || in_grace_period {
                trim_index = trim_index.min(follower.matched);
            }
        }
        trim_index
    }

    /// Lowers `compact_index`, so that the log keeps the entries that members need after a snapshot. Only a
    /// leader does so, and only while the log is within `hold_log_bytes`.
    ///
    /// Without this limit, the log could be compacted past a large snapshot while it is being sent. The
    /// member would then need another snapshot, and might never catch up.
    fn limit_for_catching_up(&mut self, compact_index: u64, log_bytes: u64, now: u64) -> u64 {
        if !self.is_leader() || log_bytes > self.config.hold_log_bytes {
            self.catching_up.clear();
            return compact_index;
        }
        self.update_catching_up(now);
        let snapshot_indices = self.outgoing_snapshots.values().map(OutgoingSnapshot::index);
        let matched_indices = self.catching_up.values().map(|member| member.matched);
        snapshot_indices
            .chain(matched_indices)
            .fold(compact_index, u64::min)
    }

    /// Records the progress of the members in `catching_up`, and stops tracking those that were removed, have
    /// caught up, or have stalled.
    fn update_catching_up(&mut self, now: u64) {
        // A member has caught up when it needs only entries that every compaction keeps.
        let caught_up_index = self.applied.saturating_sub(self.config.keep_entries);
        let members = self.node.raft.prs();
        self.catching_up.retain(|id, member| {
            let Some(progress) = members.get(*id) else {
                return false;
            };
            if progress.matched > member.matched {
                member.matched = progress.matched;
                member.last_progress_at = now;
            }
            let is_behind = member.matched < caught_up_index;
            let is_advancing = now.saturating_sub(member.last_progress_at) < CATCH_UP_TIMEOUT_TICKS;
            is_behind && is_advancing
        });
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
        self.has_ended() || self.known_leader().is_none() || is_hibernating_follower
    }

    /// Whether the group has *ended*: another group on this node has taken over its state.
    pub(crate) fn has_ended(&self) -> bool {
        self.machine.has_ended()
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
        self.machine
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

    pub(crate) fn leader(&self) -> LeaderInfo {
        self.published_leader
    }

    pub(crate) fn membership(&self) -> &Membership {
        self.node.store().membership()
    }

    pub(crate) fn machine(&self) -> &dyn StateMachine {
        self.machine.as_ref()
    }

    /// Returns the applied index and the last log index.
    pub(crate) fn applied_and_last_index(&self) -> (u64, u64) {
        (self.applied, self.node.store().last_entry_index())
    }

    pub(crate) fn log_summary(&self) -> LogSummary {
        self.node.store().summary()
    }

    pub(crate) fn persist_machine(&mut self) -> Result<u64, Fatal> {
        self.machine
            .persist()
            .map_err(|e| self.fatal("syncing the state machine", &e))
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
        max_committed_size_per_ready: MAX_APPLY_BYTES,
        ..raft::Config::default()
    }
}
