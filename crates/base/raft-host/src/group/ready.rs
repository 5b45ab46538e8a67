//! Processes a `raft::Ready`: sends, writes and applies its contents in the order that Raft's safety
//! requires.
//!
//! ```text
//!   begin_ready:  send leader messages -> install snapshot -> apply committed entries
//!                 -> add new entries to the batch
//!   (the caller: one append and one fsync for all groups)
//!   finish_ready: send follower messages -> send messages released by the fsync
//!                 -> apply newly committed entries
//! ```
//! A leader's appends are sent in parallel with its own fsync. All of a follower's messages wait for the
//! fsync.
//!
//! The context of an entry or a read holds its [`Origin`]: the node that made the request, a number for that
//! start of its process (the incarnation), and a sequence number. The node finds the waiting caller by it.

use prost::Message as _;
use raft::StateRole;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType,
};
use raft_engine::env::FileSystem;

use super::{Group, PendingSnapshot, SnapshotPosition};
use crate::convert;
use crate::log::{Batch, Log};
use crate::machine::{Committed, Payload};
use crate::proposals::Origin;
use crate::round::{Output, Reply};
use crate::wire::MembershipRecord;
use crate::{AppliedProposal, ConfChangeError, Fatal, GroupId, Membership, NodeId, Peer, ProposeError};

// The values of `ConfChangeRecord::transition` and `ConfChangeSingleRecord::kind`, apart from the defaults.
const TRANSITION_IMPLICIT: i32 = ConfChangeTransition::Implicit as i32;
const TRANSITION_EXPLICIT: i32 = ConfChangeTransition::Explicit as i32;
const KIND_REMOVE_NODE: i32 = ConfChangeType::RemoveNode as i32;
const KIND_ADD_LEARNER: i32 = ConfChangeType::AddLearnerNode as i32;

/// Mirrors `ConfChangeV2`. It is decoded with prost, so that data from a peer never reaches the `raft`
/// crate's parser.
#[derive(Clone, PartialEq, prost::Message)]
struct ConfChangeRecord {
    #[prost(int32, tag = "1")]
    transition: i32,
    #[prost(message, repeated, tag = "2")]
    changes: Vec<ConfChangeSingleRecord>,
    #[prost(bytes = "vec", tag = "3")]
    context: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ConfChangeSingleRecord {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    node: u64,
}

impl<F: FileSystem> Group<F> {
    /// Does the part of a `Ready` that precedes the fsync, and adds its writes to `batch`. Returns whether
    /// there was a `Ready`.
    pub(crate) fn begin_ready(
        &mut self,
        log: &mut Log<F>,
        batch: &mut Batch,
        now: u64,
        out: &mut Output,
    ) -> Result<bool, Fatal> {
        // Earlier work that had to wait may be able to proceed now, which would produce a `Ready`.
        self.apply_deferred(log, out)?;
        self.submit_batch_if_idle(out);
        if !self.node.has_ready() {
            return Ok(false);
        }
        let mut ready = self.node.ready();

        // A change of leader or term invalidates the reads in flight, so handle it before any confirmation.
        self.publish_leader_change(out);
        for state in ready.take_read_states() {
            self.confirm_reads(&state.request_ctx, state.index);
        }

        self.send(ready.take_messages(), now, out)?;
        if !ready.snapshot().is_empty() {
            self.install_snapshot(log, ready.snapshot().get_metadata().index, out)?;
        }
        self.apply(log, ready.take_committed_entries(), out)?;
        self.complete_reads(out);

        // True only in a test that plants this bug for the simulator to find.
        let skip_hard_state = self.planted_bug_forgets_hard_state();
        let entries = ready.take_entries();
        let hard_state = ready.hs().cloned();
        let appended = self
            .node
            .mut_store()
            .append(batch, entries, hard_state.as_ref(), skip_hard_state);
        appended.map_err(|e| self.fatal("adding to the log", &e))?;
        self.ready = Some(ready);
        Ok(true)
    }

    /// Records that the leader has confirmed the read-index request `context` at `index`.
    fn confirm_reads(&mut self, context: &[u8], index: u64) {
        if let Some(seq) = self.own_request_seq(context)
            && let Some(requested_at) = self.reads.confirm(seq, index)
        {
            // A majority has confirmed the leader, so for a while no other can be elected. During this lease,
            // the leader serves reads without asking again.
            self.renew_lease(requested_at);
        }
    }

    /// Does the rest of the `Ready`. The batch from `begin_ready` must be durable.
    pub(crate) fn finish_ready(&mut self, log: &mut Log<F>, now: u64, out: &mut Output) -> Result<(), Fatal> {
        let Some(mut ready) = self.ready.take() else {
            return Ok(());
        };
        self.send(ready.take_persisted_messages(), now, out)?;
        let mut light_ready = self.node.advance_append(ready);
        self.send(light_ready.take_messages(), now, out)?;
        self.apply(log, light_ready.take_committed_entries(), out)?;
        self.node.advance_apply_to(self.applied);
        self.set_deterministic_timeout();

        // Stop if `raft` failed to read from the log at any point.
        match self.node.store().read_error() {
            Some(reason) => Err(Fatal { reason }),
            None => Ok(()),
        }
    }

    /// Replaces the state machine and the log with `pending_snapshot`, which `raft` has accepted at `index`.
    fn install_snapshot(&mut self, log: &mut Log<F>, index: u64, out: &mut Output) -> Result<(), Fatal> {
        let Some(PendingSnapshot { received, membership }) = self.pending_snapshot.take() else {
            return Err(self.fatal("installing a snapshot", &"its content is missing"));
        };
        let meta = match &received.head.snapshot {
            Some(meta) if meta.index == index => meta,
            _ => return Err(self.fatal("installing a snapshot", &"another one was announced")),
        };
        let position = SnapshotPosition {
            index,
            term: meta.term,
            membership: Some(convert::membership_to_record(&membership)),
        };

        // Persist the intent, restore the state machine, then reset the log. If a crash interrupts this,
        // `Group::open` finishes or aborts the installation.
        let mut batch = log.new_batch();
        let begin_result = self.node.mut_store().begin_install(&mut batch, position);
        begin_result.map_err(|e| self.fatal("installing a snapshot", &e))?;
        log.commit(batch)?;

        self.machine
            .restore(index, received.sink)
            .map_err(|e| self.fatal("restoring a snapshot", &e))?;

        let before = self.membership().clone();
        let mut batch = log.new_batch();
        let finish_result = self.node.mut_store().finish_install(&mut batch);
        finish_result.map_err(|e| self.fatal("installing a snapshot", &e))?;
        log.commit(batch)?;

        self.applied = index;
        // The snapshot may or may not contain this node's pending proposals from earlier terms.
        for id in self.proposals.on_snapshot_installed(meta.term) {
            out.replies.push(Reply::Proposed(id, Err(ProposeError::Unknown)));
        }
        publish_membership(self.id, &before, membership, out);
        Ok(())
    }

    /// Applies committed entries in order. Consecutive normal entries go to the state machine in one call. A
    /// membership change ends such a run, because `raft` must apply it before any later entry.
    pub(super) fn apply(
        &mut self,
        log: &mut Log<F>,
        entries: Vec<Entry>,
        out: &mut Output,
    ) -> Result<(), Fatal> {
        let mut normal_entries: Vec<Entry> = Vec::new();
        for entry in entries {
            // The removal of a voter is *deferred* until enough other voters know that it is committed (see
            // `deferred.rs`). All later entries wait behind it.
            if !self.deferred.is_empty() {
                self.deferred.push(entry);
                continue;
            }
            if entry.get_entry_type() == EntryType::EntryNormal {
                normal_entries.push(entry);
                continue;
            }
            self.apply_normal_entries(&normal_entries, out)?;
            normal_entries.clear();
            if self.must_defer(&entry) {
                self.defer(log, entry)?;
            } else {
                self.apply_conf_change(log, &entry, out)?;
            }
        }
        self.apply_normal_entries(&normal_entries, out)
    }

    fn apply_normal_entries(&mut self, normal_entries: &[Entry], out: &mut Output) -> Result<(), Fatal> {
        let Some(last) = normal_entries.last() else {
            return Ok(());
        };
        let committed: Vec<Committed<'_>> = normal_entries.iter().map(to_committed).collect();
        let responses = self.apply_to_machine(&committed)?;
        for (entry, response) in normal_entries.iter().zip(responses) {
            self.fail_superseded_proposals(entry.term, out);
            if let Some(seq) = self.own_request_seq(&entry.context)
                && let Some(id) = self.proposals.take(seq)
            {
                let applied = AppliedProposal {
                    index: entry.index,
                    term: entry.term,
                    response,
                };
                out.replies.push(Reply::Proposed(id, Ok(applied)));
            }
        }
        self.set_applied(last.index);
        Ok(())
    }

    fn apply_conf_change(&mut self, log: &mut Log<F>, entry: &Entry, out: &mut Output) -> Result<(), Fatal> {
        let record = ConfChangeRecord::decode(entry.data.as_ref())
            .map_err(|e| self.fatal("reading a membership change", &e))?;
        let (change, peer_addresses) = to_raft_conf_change(&record);
        // The caller that is waiting for this change, if it was requested on this node.
        let waiter = self
            .own_request_seq(&entry.context)
            .and_then(|seq| self.conf_changes.remove(&seq));

        let outcome = match self.node.apply_conf_change(&change) {
            // Every member rejects the change in the same way, so the membership stays consistent.
            Err(e) => Err(ConfChangeError::Invalid(e.to_string())),
            Ok(state) => {
                let membership = self.adopt_membership(log, entry.index, &state, &peer_addresses, out)?;
                Ok(membership)
            }
        };

        // The state machine gets the entry even if the change was rejected, so that its index has no gap.
        let membership = self.membership().clone();
        let payload = Payload::Membership(&membership);
        self.apply_to_machine(&[Committed {
            index: entry.index,
            term: entry.term,
            payload,
        }])?;
        self.fail_superseded_proposals(entry.term, out);
        self.set_applied(entry.index);
        if let Some(waiter) = waiter {
            out.replies.push(Reply::ConfChanged(waiter.request, outcome));
        }
        Ok(())
    }

    /// Stores and publishes the membership that `raft` switched to at the entry `index`, and returns it.
    fn adopt_membership(
        &mut self,
        log: &mut Log<F>,
        index: u64,
        state: &ConfState,
        peer_addresses: &[Peer],
        out: &mut Output,
    ) -> Result<Membership, Fatal> {
        // The lease is void, because only a majority of the old members confirmed it.
        self.end_lease();
        self.step_down_if_removed();
        let before = self.membership().clone();
        let after = before.updated(state, peer_addresses);
        let mut batch = log.new_batch();
        let stored = self
            .node
            .mut_store()
            .set_membership(&mut batch, index, after.clone());
        stored.map_err(|e| self.fatal("noting the members", &e))?;
        log.commit(batch)?;
        publish_membership(self.id, &before, after.clone(), out);
        Ok(after)
    }

    /// Returns the voters that a membership change removes.
    pub(super) fn removed_voters(&self, entry: &Entry) -> Vec<NodeId> {
        let Ok(record) = ConfChangeRecord::decode(entry.data.as_ref()) else {
            return Vec::new();
        };
        let voters: Vec<NodeId> = self.membership().voters().collect();
        match &record.changes[..] {
            // An empty change ends a joint configuration. `outgoing` lists the voters of the old
            // configuration, and those that are not voters of the new configuration are removed.
            [] => {
                let outgoing = self.membership().outgoing.iter().copied();
                outgoing.filter(|id| !voters.contains(id)).collect()
            }
            [only] if only.kind == KIND_REMOVE_NODE && voters.contains(&only.node) => {
                vec![only.node]
            }
            // Several changes begin a joint configuration, in which all old voters still vote. Any other
            // single change removes no voter.
            _ => Vec::new(),
        }
    }

    /// Steps down if this leader has just applied its own removal, which an earlier leader proposed. `raft`
    /// would let it keep leading although it no longer tracks its own progress, and would panic at the next
    /// acknowledgement.
    fn step_down_if_removed(&mut self) {
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Leader && raft.prs().get(self.config.node).is_none() {
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
            // `raft` does not expect a follower to have messages at this point. Dropping them is safe,
            // because Raft tolerates lost messages.
            raft.msgs.clear();
        }
    }

    fn apply_to_machine(&mut self, committed: &[Committed<'_>]) -> Result<Vec<bytes::Bytes>, Fatal> {
        let first = committed.first().map_or(0, |c| c.index);
        assert_eq!(first, self.applied + 1, "entries are applied without a gap");
        let responses = self
            .machine
            .apply(committed)
            .map_err(|e| self.fatal("applying entries", &e))?;
        assert_eq!(
            responses.len(),
            committed.len(),
            "a state machine answers every entry"
        );
        Ok(responses)
    }

    fn set_applied(&mut self, index: u64) {
        self.applied = index;
        self.node.mut_store().set_applied(index);
    }

    /// Called when an entry of `term` is applied. Pending proposals from earlier terms can then never be
    /// applied, so they fail with `Dropped` and their callers can retry.
    fn fail_superseded_proposals(&mut self, term: u64, out: &mut Output) {
        for id in self.proposals.on_entry_applied(term) {
            out.replies.push(Reply::Proposed(id, Err(ProposeError::Dropped)));
        }
    }

    /// Returns the sequence number in an encoded [`Origin`], if the request is this process's own.
    fn own_request_seq(&self, context: &[u8]) -> Option<u64> {
        let origin = Origin::decode(context)?;
        self.is_own(origin).then_some(origin.seq)
    }

    /// Whether the request was made on this node, since the process last started.
    pub(super) fn is_own(&self, origin: Origin) -> bool {
        origin.node == self.config.node && origin.incarnation == self.config.incarnation
    }
}

/// Converts a normal entry for the state machine.
fn to_committed(entry: &Entry) -> Committed<'_> {
    // Every command has an origin in its context. The entry that begins a leader's term has none.
    let payload = if entry.context.is_empty() {
        Payload::Noop
    } else {
        Payload::Command(&entry.data)
    };
    Committed {
        index: entry.index,
        term: entry.term,
        payload,
    }
}

/// Converts a decoded change to the `raft` crate's type, and extracts the peer addresses from its context.
fn to_raft_conf_change(record: &ConfChangeRecord) -> (ConfChangeV2, Vec<Peer>) {
    let mut change = ConfChangeV2::default();
    change.set_transition(match record.transition {
        TRANSITION_IMPLICIT => ConfChangeTransition::Implicit,
        TRANSITION_EXPLICIT => ConfChangeTransition::Explicit,
        _ => ConfChangeTransition::Auto,
    });
    let singles = record.changes.iter().map(|c| {
        let mut single = ConfChangeSingle::default();
        single.set_change_type(match c.kind {
            KIND_REMOVE_NODE => ConfChangeType::RemoveNode,
            KIND_ADD_LEARNER => ConfChangeType::AddLearnerNode,
            _ => ConfChangeType::AddNode,
        });
        single.node_id = c.node;
        single
    });
    change.set_changes(singles.collect::<Vec<_>>().into());

    // `raft` knows only node ids, so the proposer put the addresses into the context.
    let addresses = MembershipRecord::decode(record.context.as_slice()).unwrap_or_default();
    let peers = addresses.members.into_iter().map(|member| Peer {
        id: member.id,
        address: member.address,
    });
    (change, peers.collect())
}

/// Adds a new membership, and the address changes that it implies, to the output. The address `None` marks a
/// member that was removed.
fn publish_membership(group: GroupId, before: &Membership, after: Membership, out: &mut Output) {
    for member in &after.members {
        if before.get(member.id) != Some(member) {
            out.addresses.push((member.id, Some(member.address.clone())));
        }
    }
    for member in &before.members {
        if after.get(member.id).is_none() {
            out.addresses.push((member.id, None));
        }
    }
    out.memberships.push((group, after));
}
