//! One Raft group on this node: a `raft::RawNode` with its log, state machine, pending requests and snapshot
//! transfers.
//!
//! `now` and all deadlines are in ticks. The methods that check for a planted bug return true only in tests
//! of the simulator, which enable a deliberate bug to prove that it is detected.
//!
//! A *round* is one call of [`crate::Host::round`], which handles all inputs that arrived since the previous call.
//!
//! The log shrinks in two ways. It is compacted whenever it holds too many entries. The service can also request
//! a *trim* ([`crate::Input::TrimLog`]), which frees the space of old entries however few they are.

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
/// Maximum size of the committed entries applied in one pass.
const MAX_APPLY_BYTES: u64 = 16 << 20;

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

struct PendingTransfer {
    request: RequestId,
    target: NodeId,
    deadline: u64,
}

/// The progress of a member that received a snapshot and still needs the entries after it.
struct CatchUp {
    matched: u64,
    /// The tick at which `matched` last advanced.
    last_progress_at: u64,
}

pub(crate) struct Group<F: FileSystem> {
    id: GroupId,
    config: HostConfig,
    node: RawNode<GroupLog<F>>,
    machine: Box<dyn StateMachine>,
    applied: u64,
    /// A committed removal that the leader may not apply yet, and the committed entries after it.
    deferred: Vec<raft::eraftpb::Entry>,
    /// `applied` at the last [`crate::Input::TrimLog`].
    applied_at_trim: u64,
    /// Number of consecutive trims at which a follower lacked old entries.
    lagging_trims: u32,
    leader: LeaderInfo,
    proposals: Proposals,
    batch: batching::ProposalBatch,
    forwarded: ForwardDeduplicator,
    reads: Reads,
    /// Pending membership changes by sequence number.
    conf_changes: BTreeMap<u64, PendingConfChange>,
    leader_transfers: Vec<PendingTransfer>,
    outgoing_snapshots: BTreeMap<NodeId, OutgoingSnapshot>,
    snapshot_receiver: SnapshotReceiver,
    /// The tick of the last message from each member.
    last_seen: BTreeMap<NodeId, u64>,
    catching_up: BTreeMap<NodeId, CatchUp>,
    /// A snapshot that was passed to `raft` and is waiting to be installed.
    pending_snapshot: Option<(ReceivedSnapshot, Membership)>,
    /// Counts outgoing snapshots, to give each a new transfer id.
    next_transfer: u64,
    lease: lease::Lease,
    /// Whether the group is hibernating; see `sleep.rs`.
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
        let existed = log.has_group(group.id);
        let mut group_log = log.open_group(group.id, &Membership::initial(&group.initial))?;
        let mut machine_index = group.machine.applied_index();
        recover_snapshot_install(config, log, &mut group_log, machine_index)?;

        // A new group's log starts after index 1, while its empty state machine reports index 0.
        if machine_index < group_log.truncated_index() && group_log.is_uncompacted() {
            machine_index = group_log.truncated_index();
        }
        if let Some(reason) = describe_mismatch(&group_log, machine_index) {
            return Err(OpenError::Mismatch {
                group: group.id,
                reason,
            });
        }

        group_log.start_replay_at(machine_index);
        if replay_mode == ReplayMode::Everything {
            group_log.commit_everything();
        }
        let raft_config = raft_config(config, machine_index);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft_config, group_log, &logger)
            .map_err(|e| OpenError::Config(format!("group {}: {e}", group.id)))?;
        let mut group = Group {
            id: group.id,
            config: config.clone(),
            node,
            machine: group.machine,
            applied: machine_index,
            deferred: Vec::new(),
            applied_at_trim: 0,
            lagging_trims: 0,
            leader: LeaderInfo::default(),
            proposals: Proposals::default(),
            batch: batching::ProposalBatch::default(),
            forwarded: ForwardDeduplicator::default(),
            reads: Reads::default(),
            conf_changes: BTreeMap::new(),
            leader_transfers: Vec::new(),
            outgoing_snapshots: BTreeMap::new(),
            snapshot_receiver: SnapshotReceiver::default(),
            last_seen: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            pending_snapshot: None,
            next_transfer: 0,
            lease: lease::Lease::default(),
            asleep: false,
            last_activity_at: 0,
            sleep_request: None,
            ready: None,
        };
        if existed {
            group.start_vote_blackout();
        }
        group.set_deterministic_timeout();
        Ok(group)
    }

    /// Replaces the election timeout that `raft` draws from the thread's RNG with a hash of seed, node, group
    /// and term, so that simulated runs are reproducible.
    fn set_deterministic_timeout(&mut self) {
        let mut hash = self.config.seed ^ self.config.node.rotate_left(17) ^ self.id.rotate_left(41);
        hash = hash.wrapping_add(self.node.raft.term.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        // The finalizer of SplitMix64.
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        hash ^= hash >> 31;
        let spread = self.config.election_ticks as u64;
        let ticks = self.config.election_ticks + usize::try_from(hash % spread).unwrap_or(0);
        if self.node.raft.randomized_election_timeout() != ticks {
            self.node.raft.set_randomized_election_timeout(ticks);
        }
    }

    pub(crate) fn tick(&mut self, now: u64, out: &mut Output) -> Result<(), Fatal> {
        // Submit before the retransmission below, so that a proposal is never both batched and in a message.
        self.submit_batch(out);
        self.node.tick();
        self.set_deterministic_timeout();
        // A node that cannot campaign (a learner or a removed member) would otherwise never forget a dead
        // leader.
        let raft = &mut self.node.raft;
        if !raft.promotable() && raft.election_elapsed > 2 * self.config.election_ticks {
            raft.leader_id = raft::INVALID_ID;
        }
        // Retry unconfirmed reads. A new leader silently drops reads until it has committed in its term, and
        // messages may be lost.
        self.reads
            .retry(now.saturating_sub(self.config.election_ticks as u64 / 2));

        self.expire_reads_and_proposals(now, out);
        self.resend_forwarded(now, out);
        self.expire_conf_changes_and_transfers(now, out);
        self.tick_snapshots(now, out)
    }

    fn expire_reads_and_proposals(&mut self, now: u64, out: &mut Output) {
        let leader = self.leader.leader;
        for id in self.reads.take_expired(now) {
            out.replies
                .push(Reply::Read(id, Err(ReadError::TimedOut { leader })));
        }
        for id in self.proposals.take_expired(now) {
            out.replies.push(Reply::Proposed(id, Err(ProposeError::Unknown)));
        }
    }

    fn expire_conf_changes_and_transfers(&mut self, now: u64, out: &mut Output) {
        for (_, change) in self
            .conf_changes
            .extract_if(.., |_, change| change.deadline <= now)
        {
            out.replies
                .push(Reply::ConfChanged(change.request, Err(ConfChangeError::Unknown)));
        }
        for transfer in self
            .leader_transfers
            .extract_if(.., |transfer| transfer.deadline <= now)
        {
            let error = TransferError::TimedOut(transfer.target);
            out.replies.push(Reply::Transferred(transfer.request, Err(error)));
        }
    }

    /// Publishes a change of leader, term or role. A new leader or term invalidates every read context.
    fn update_leader(&mut self, out: &mut Output) {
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
        if current == self.leader {
            return;
        }
        let is_new_leadership = current.leader != self.leader.leader || current.term != self.leader.term;
        if is_new_leadership && !self.reuses_read_context() {
            self.reads.reset();
        }
        self.leader = current;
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
        self.update_leader(out);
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
        // Members that are catching up may lower the index, so check again that enough is left to compact.
        let compact_index = compact_index.min(self.catch_up_retention_index(log.used_bytes(), now));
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
        let compact_index = self.persist_machine()?.min(index);
        if compact_index <= truncated {
            return Ok(false);
        }
        let compacted = self.node.mut_store().compact(batch, compact_index);
        compacted.map_err(|e| self.fatal("compacting the log", &e))?;
        Ok(true)
    }

    /// Returns the index up to which a trim may compact: the applied index at the previous call, lowered to
    /// retain the entries that a follower lacks. An unresponsive follower counts for at most `LAGGING_GRACE_TRIMS`
    /// trims.
    pub(crate) fn next_trim_index(&mut self, log_bytes: u64, now: u64) -> u64 {
        let applied_at_last_trim = std::mem::replace(&mut self.applied_at_trim, self.applied);
        let trim_index = applied_at_last_trim.min(self.catch_up_retention_index(log_bytes, now));
        let mut lagging = self.status(now).progress;
        lagging.retain(|follower| follower.matched < trim_index);
        self.lagging_trims = if lagging.is_empty() {
            0
        } else {
            self.lagging_trims.saturating_add(1)
        };
        let in_grace_period =
            self.lagging_trims <= LAGGING_GRACE_TRIMS && log_bytes <= self.config.hold_log_bytes;
        let protected = lagging
            .iter()
            .filter(|follower| follower.active || in_grace_period);
        protected
            .map(|follower| follower.matched)
            .min()
            .unwrap_or(trim_index)
    }

    /// Returns the index after which all entries are retained for members that are catching up, or `u64::MAX`
    /// if there are none. Otherwise the log could be compacted past a large snapshot while it is being sent,
    /// and the member would need new snapshots forever.
    fn catch_up_retention_index(&mut self, log_bytes: u64, now: u64) -> u64 {
        if !self.is_leader() || log_bytes > self.config.hold_log_bytes {
            self.catching_up.clear();
            return u64::MAX;
        }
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
            member.matched < caught_up_index
                && now.saturating_sub(member.last_progress_at) < CATCH_UP_TIMEOUT_TICKS
        });
        let transfers = self.outgoing_snapshots.values().map(OutgoingSnapshot::index);
        let matched = self.catching_up.values().map(|member| member.matched);
        transfers.chain(matched).min().unwrap_or(u64::MAX)
    }

    /// Returns the group's status. The host fills in the host-wide log statistics.
    pub(crate) fn status(&self, now: u64) -> Status {
        let raft = &self.node.raft;
        let is_leader = raft.state == StateRole::Leader;
        let mut progress: Vec<PeerProgress> = raft
            .prs()
            .iter()
            .filter(|(id, _)| is_leader && **id != self.config.node)
            .map(|(id, p)| PeerProgress {
                id: *id,
                matched: p.matched,
                // A group hibernates only while all its members' nodes are alive.
                active: self.asleep
                    || self
                        .last_seen
                        .get(id)
                        .is_some_and(|at| now.saturating_sub(*at) <= self.config.election_ticks as u64),
                snapshot: self.outgoing_snapshots.contains_key(id),
            })
            .collect();
        progress.sort_by_key(|p| p.id);
        Status {
            group: self.id,
            node: self.config.node,
            leader: self.leader,
            asleep: self.asleep,
            commit: raft.raft_log.committed,
            applied: self.applied,
            first_index: self.node.store().truncated_index() + 1,
            last_index: raft.raft_log.last_index(),
            log_bytes: 0,
            membership: self.membership().clone(),
            progress,
            syncs: 0,
            fsyncs: Vec::new(),
            sync_buckets: Vec::new(),
            sync_total: std::time::Duration::ZERO,
        }
    }

    /// Whether the group may be removed from this node: it has ended, it has no known leader, or it is a
    /// hibernating follower and so cannot tell whether it still has one.
    pub(crate) fn is_removable(&self) -> bool {
        self.has_ended() || self.known_leader().is_none() || (self.asleep && !self.is_leader())
    }

    /// Whether another group on this node has taken over this group's state.
    pub(crate) fn has_ended(&self) -> bool {
        self.machine.has_ended()
    }

    /// Deletes the state machine's data and fails all pending requests.
    pub(crate) fn remove(mut self) -> Result<Vec<Reply>, Fatal> {
        // An ended group applies nothing more on any member. Otherwise the other members may still apply a
        // pending proposal.
        let proposal_error = if self.has_ended() {
            ProposeError::Dropped
        } else {
            ProposeError::Unknown
        };
        self.machine
            .remove()
            .map_err(|e| self.fatal("removing the state", &e))?;
        let mut replies = Vec::new();
        // Every request has expired by the last possible tick.
        for request in self.proposals.take_expired(u64::MAX) {
            replies.push(Reply::Proposed(request, Err(proposal_error.clone())));
        }
        for request in self.reads.take_expired(u64::MAX) {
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
        self.leader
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
        let id = self.node.raft.leader_id;
        (id != raft::INVALID_ID).then_some(id)
    }

    fn fatal(&self, action: &str, error: &dyn std::fmt::Display) -> Fatal {
        Fatal {
            reason: format!("group {}: {action} failed: {error}", self.id),
        }
    }

    fn reuses_read_context(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.config.planted == Some(crate::PlantedBug::ReuseReadContext);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn forgets_hard_state(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.config.planted == Some(crate::PlantedBug::ForgetHardState);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }

    fn acknowledges_early(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        return self.config.planted == Some(crate::PlantedBug::AckBeforeCommit);
        #[cfg(not(feature = "planted-bugs"))]
        false
    }
}

/// Returns why the log cannot be replayed onto a state machine at `machine_index`, or `None` if it can.
fn describe_mismatch<F: FileSystem>(group_log: &GroupLog<F>, machine_index: u64) -> Option<String> {
    if machine_index < group_log.truncated_index() {
        Some(format!(
            "its state ends at entry {machine_index}, its log begins after {}",
            group_log.truncated_index()
        ))
    } else if machine_index > group_log.last_entry_index() {
        Some(format!(
            "its state ends at entry {machine_index}, its log already at {}",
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
    machine_index: u64,
) -> Result<(), OpenError> {
    if let Some(installing) = group_log.installing() {
        let is_restored = machine_index >= installing.index;
        let mut batch = log.new_batch();
        let result = if is_restored {
            group_log.finish_install(&mut batch)
        } else {
            group_log.abort_install(&mut batch)
        };
        result
            .and_then(|()| log.commit(batch).map_err(|e| e.reason))
            .map_err(|reason| OpenError::Io {
                dir: config.log_dir.clone(),
                reason,
            })?;
    }
    Ok(())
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
