//! One Raft group on this node: a `raft::RawNode` with its log, state machine, pending requests and snapshot
//! transfers.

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

use crate::host::{Output, Reply, RequestId};
use crate::log::{Batch, GroupLog, Log, Snapshotted};
use crate::proposals::{Forwarded, Proposals};
use crate::reads::Reads;
use crate::snapshot::{Arrivals, Outgoing, Received};
use crate::wire::Sleep;
use crate::{
    ConfChangeError, Fatal, Found, GroupConfig, GroupId, HostConfig, LeaderInfo, Membership, NodeId,
    OpenError, PeerProgress, ProposeError, ReadError, Role, StateMachine, Status, TransferError,
};

/// Maximum number of append messages in flight to one member.
const MAX_INFLIGHT_MESSAGES: usize = 128;
/// Maximum size of a leader's uncommitted entries. Above it, proposals are dropped.
const MAX_UNCOMMITTED_BYTES: u64 = 256 << 20;
/// Ticks without progress after which the leader stops retaining entries for a member that received a
/// snapshot.
const CATCH_UP_TICKS: u64 = 600;
/// Number of consecutive log trims that retain the entries which an unresponsive follower lacks. This is long
/// enough for a reboot.
const SPARING_TRIMS: u32 = 6;
/// Maximum size of the committed entries applied in one pass.
const MAX_APPLY_BYTES: u64 = 16 << 20;

/// Which log entries a group treats as committed when it is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// Only entries known to be committed. The others wait for a leader.
    Committed,
    /// All entries. Used for recovery when the majority is lost.
    Everything,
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
    held: batching::Held,
    forwarded: Forwarded,
    reads: Reads,
    /// Pending membership changes: sequence number to (request, deadline).
    conf_changes: BTreeMap<u64, (RequestId, u64)>,
    /// Pending leadership transfers: (request, target, deadline).
    transfers: Vec<(RequestId, NodeId, u64)>,
    outgoing: BTreeMap<NodeId, Outgoing>,
    arrivals: Arrivals,
    /// The tick of the last message from each member.
    heard: BTreeMap<NodeId, u64>,
    /// Members that received a snapshot and still need the entries after it, each with its matched index and
    /// the tick at which that last advanced.
    catching_up: BTreeMap<NodeId, (u64, u64)>,
    /// A snapshot that was passed to `raft` and is waiting to be installed.
    received: Option<(Received, Membership)>,
    next_transfer: u64,
    lease: lease::Lease,
    /// Whether the group is hibernating; see `sleep.rs`.
    asleep: bool,
    /// The tick of the last request or non-heartbeat message.
    news_at: u64,
    /// A leader's request to hibernate, handled at the end of the round.
    told_to_sleep: Option<(NodeId, Sleep)>,
    /// Set only between `begin_ready` and `finish_ready`.
    ready: Option<raft::Ready>,
}

impl<F: FileSystem> Group<F> {
    pub(crate) fn open(
        config: &HostConfig,
        log: &mut Log<F>,
        group: GroupConfig,
        trust: Trust,
    ) -> Result<Group<F>, OpenError> {
        let known = log.knows(group.id);
        let mut part = log.group(group.id, &Membership::initial(&group.initial))?;
        let mut machine_index = group.machine.applied_index();
        // A crash interrupted a snapshot installation. Finish it if the state machine has the snapshot, and
        // abort it otherwise.
        if let Some(installing) = part.installing() {
            let arrived = machine_index >= installing.index;
            let mut batch = log.batch();
            let done = if arrived {
                part.finish_install(&mut batch)
            } else {
                part.abort_install(&mut batch)
            };
            done.and_then(|()| log.commit(batch).map_err(|e| e.what))
                .map_err(|what| OpenError::Io {
                    dir: config.log_dir.clone(),
                    what,
                })?;
        }
        // A new group's log starts after index 1, while its empty state machine reports index 0.
        if machine_index < part.truncated() && part.is_beginning() {
            machine_index = part.truncated();
        }
        let what = if machine_index < part.truncated() {
            Some(format!(
                "its state ends at entry {machine_index}, its log begins after {}",
                part.truncated()
            ))
        } else if machine_index > part.last() {
            Some(format!(
                "its state ends at entry {machine_index}, its log already at {}",
                part.last()
            ))
        } else {
            None
        };
        if let Some(what) = what {
            return Err(OpenError::Mismatch {
                group: group.id,
                what,
            });
        }
        part.begin_at(machine_index);
        if trust == Trust::Everything {
            part.commit_everything();
        }
        let raft_config = raft_config(config, machine_index);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft_config, part, &logger)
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
            held: batching::Held::default(),
            forwarded: Forwarded::default(),
            reads: Reads::default(),
            conf_changes: BTreeMap::new(),
            transfers: Vec::new(),
            outgoing: BTreeMap::new(),
            arrivals: Arrivals::default(),
            heard: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            received: None,
            next_transfer: 0,
            lease: lease::Lease::default(),
            asleep: false,
            news_at: 0,
            told_to_sleep: None,
            ready: None,
        };
        if known {
            group.keep_quiet();
        }
        group.fix_timeout();
        Ok(group)
    }

    /// Replaces the election timeout that `raft` draws from the thread's RNG with a hash of seed, node, group
    /// and term, so that simulated runs are reproducible.
    fn fix_timeout(&mut self) {
        let mut x = self.config.seed ^ self.config.node.rotate_left(17) ^ self.id.rotate_left(41);
        x = x.wrapping_add(self.node.raft.term.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        x ^= x >> 31;
        let spread = self.config.election_ticks as u64;
        let ticks = self.config.election_ticks + usize::try_from(x % spread).unwrap_or(0);
        if self.node.raft.randomized_election_timeout() != ticks {
            self.node.raft.set_randomized_election_timeout(ticks);
        }
    }

    pub(crate) fn tick(&mut self, now: u64, out: &mut Output) -> Result<(), Fatal> {
        // Submit before the retransmission below, so that a proposal is never both batched and in a message.
        self.submit(out);
        self.node.tick();
        self.fix_timeout();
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
        let leader = self.leader.leader;
        for id in self.reads.expired(now) {
            out.replies
                .push(Reply::Read(id, Err(ReadError::TimedOut { leader })));
        }
        for id in self.proposals.expired(now) {
            out.replies.push(Reply::Proposed(id, Err(ProposeError::Unknown)));
        }
        self.forward_again(now, out);
        let replies = &mut out.replies;
        self.conf_changes.retain(|_, (id, deadline)| {
            let keep = *deadline > now;
            if !keep {
                replies.push(Reply::ConfChanged(*id, Err(ConfChangeError::Unknown)));
            }
            keep
        });
        self.transfers.retain(|(id, to, deadline)| {
            let keep = *deadline > now;
            if !keep {
                replies.push(Reply::Transferred(*id, Err(TransferError::TimedOut(*to))));
            }
            keep
        });
        self.tick_snapshots(now, out)
    }

    /// Publishes a change of leader, term or role. A new leader or term invalidates every read context.
    fn note_leader(&mut self, out: &mut Output) {
        let raft = &self.node.raft;
        let now = LeaderInfo {
            leader: (raft.leader_id != raft::INVALID_ID).then_some(raft.leader_id),
            term: raft.term,
            role: match raft.state {
                StateRole::Follower => Role::Follower,
                StateRole::PreCandidate => Role::PreCandidate,
                StateRole::Candidate => Role::Candidate,
                StateRole::Leader => Role::Leader,
            },
        };
        if now == self.leader {
            return;
        }
        if (now.leader, now.term) != (self.leader.leader, self.leader.term) && !self.reuses_read_context() {
            self.reads.reset();
        }
        self.leader = now;
        out.leaders.push((self.id, now));
        let replies = &mut out.replies;
        self.transfers.retain(|(id, to, _)| {
            let done = now.leader == Some(*to);
            if done {
                replies.push(Reply::Transferred(*id, Ok(())));
            }
            !done
        });
    }

    fn answer_reads(&mut self, out: &mut Output) {
        for (id, index) in self.reads.done(self.applied) {
            out.replies.push(Reply::Read(id, Ok(index)));
        }
    }

    /// Completes reads, shrinks the entry cache and compacts the log if that is due. Returns whether the log
    /// was compacted.
    pub(crate) fn end_round(&mut self, log: &mut Log<F>, now: u64, out: &mut Output) -> Result<bool, Fatal> {
        self.note_leader(out);
        self.answer_reads(out);
        let led = self.node.raft.prs().iter().filter(|_| self.leads());
        let needed = led.fold(self.applied, |least, (_, progress)| least.min(progress.matched));
        self.node.mut_store().release(needed);
        let truncated = self.node.store().truncated();
        let unneeded = self.applied.saturating_sub(self.config.keep_entries);
        if unneeded.saturating_sub(truncated) < self.config.compact_entries {
            return Ok(false);
        }
        let unneeded = unneeded.min(self.held(log.used_bytes(), now));
        if unneeded.saturating_sub(truncated) < self.config.compact_entries {
            return Ok(false);
        }
        let mut batch = log.batch();
        let compacted = self.compact(&mut batch, unneeded)?;
        log.commit(batch)?;
        Ok(compacted)
    }

    /// Drops the entries up to `index`, but none beyond what the state machine has made durable. Returns
    /// whether any were dropped.
    pub(crate) fn compact(&mut self, batch: &mut Batch, index: u64) -> Result<bool, Fatal> {
        let truncated = self.node.store().truncated();
        if index <= truncated {
            return Ok(false);
        }
        let to = self.persist_machine()?.min(index);
        if to <= truncated {
            return Ok(false);
        }
        let compacted = self.node.mut_store().compact(batch, to);
        compacted.map_err(|e| self.fatal("compacting the log", &e))?;
        Ok(true)
    }

    /// Returns the index up to which a trim may compact: the applied index at the previous call, lowered to
    /// retain the entries that a follower lacks. An unresponsive follower counts for at most `SPARING_TRIMS`
    /// trims.
    pub(crate) fn age_entries(&mut self, log_bytes: u64, now: u64) -> u64 {
        let old = std::mem::replace(&mut self.applied_at_trim, self.applied).min(self.held(log_bytes, now));
        let mut lagging = self.status(now).progress;
        lagging.retain(|follower| follower.matched < old);
        self.lagging_trims = if lagging.is_empty() {
            0
        } else {
            self.lagging_trims.saturating_add(1)
        };
        let spares = self.lagging_trims <= SPARING_TRIMS && log_bytes <= self.config.hold_log_bytes;
        let awaited = lagging.iter().filter(|follower| follower.active || spares);
        awaited.fold(old, |old, follower| old.min(follower.matched))
    }

    /// Returns the index after which all entries are retained for members that are catching up, or `u64::MAX`
    /// if there are none. Otherwise the log could be compacted past a large snapshot while it is being sent,
    /// and the member would need new snapshots forever.
    fn held(&mut self, log_bytes: u64, now: u64) -> u64 {
        if !self.leads() || log_bytes > self.config.hold_log_bytes {
            self.catching_up.clear();
            return u64::MAX;
        }
        let enough = self.applied.saturating_sub(self.config.keep_entries);
        let members = self.node.raft.prs();
        self.catching_up.retain(|id, (matched, since)| {
            let Some(progress) = members.get(*id) else {
                return false;
            };
            if progress.matched > *matched {
                *matched = progress.matched;
                *since = now;
            }
            *matched < enough && now.saturating_sub(*since) < CATCH_UP_TICKS
        });
        let transfers = self.outgoing.values().map(Outgoing::index);
        let matched = self.catching_up.values().map(|(matched, _)| *matched);
        transfers.chain(matched).min().unwrap_or(u64::MAX)
    }

    /// Returns the group's status. The host fills in the host-wide log statistics.
    pub(crate) fn status(&self, now: u64) -> Status {
        let raft = &self.node.raft;
        let leads = raft.state == StateRole::Leader;
        let mut progress: Vec<PeerProgress> = raft
            .prs()
            .iter()
            .filter(|(id, _)| leads && **id != self.config.node)
            .map(|(id, p)| PeerProgress {
                id: *id,
                matched: p.matched,
                // A group hibernates only while all its members' nodes are alive.
                active: self.asleep
                    || self
                        .heard
                        .get(id)
                        .is_some_and(|at| now.saturating_sub(*at) <= self.config.election_ticks as u64),
                snapshot: self.outgoing.contains_key(id),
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
            first_index: self.node.store().truncated() + 1,
            last_index: raft.raft_log.last_index(),
            log_bytes: 0,
            membership: self.membership().clone(),
            progress,
            syncs: 0,
            fsyncs: Vec::new(),
            sync_classes: Vec::new(),
            sync_total: std::time::Duration::ZERO,
        }
    }

    /// Whether the group may be removed from this node: it has ended, it has no known leader, or it is a
    /// hibernating follower and so cannot tell whether it still has one.
    pub(crate) fn is_leftover(&self) -> bool {
        self.has_ended() || self.known_leader().is_none() || (self.asleep && !self.leads())
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.machine.has_ended()
    }

    /// Deletes the state machine's data and fails all pending requests.
    pub(crate) fn remove(mut self) -> Result<Vec<Reply>, Fatal> {
        let lost = if self.has_ended() {
            ProposeError::Dropped
        } else {
            ProposeError::Unknown
        };
        self.machine
            .remove()
            .map_err(|e| self.fatal("removing the state", &e))?;
        let id = self.id;
        let proposals = self.proposals.expired(u64::MAX).into_iter();
        let proposals = proposals.map(|request| Reply::Proposed(request, Err(lost.clone())));
        let reads = self.reads.expired(u64::MAX).into_iter();
        let reads = reads.map(|request| Reply::Read(request, Err(ReadError::NoGroup(id))));
        let changes = self.conf_changes.into_values();
        let changes = changes.map(|(request, _)| Reply::ConfChanged(request, Err(ConfChangeError::Unknown)));
        let transfers = self.transfers.into_iter();
        let transfers =
            transfers.map(|(request, ..)| Reply::Transferred(request, Err(TransferError::NoGroup(id))));
        Ok(proposals.chain(reads).chain(changes).chain(transfers).collect())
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
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.applied, self.node.store().last())
    }

    pub(crate) fn found(&self) -> Found {
        self.node.store().found()
    }

    pub(crate) fn persist_machine(&mut self) -> Result<u64, Fatal> {
        self.machine
            .persist()
            .map_err(|e| self.fatal("syncing the state machine", &e))
    }

    fn leads(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    fn known_leader(&self) -> Option<NodeId> {
        let id = self.node.raft.leader_id;
        (id != raft::INVALID_ID).then_some(id)
    }

    fn fatal(&self, what: &str, error: &dyn std::fmt::Display) -> Fatal {
        Fatal {
            what: format!("group {}: {what} failed: {error}", self.id),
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
