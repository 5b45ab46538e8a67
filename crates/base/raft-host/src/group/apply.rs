//! Applies committed entries to the state machine, and answers their proposers.
//!
//! Entries are read from the group's log up to the commit index, whether or not this node has synced them.
//! (`raft` itself would release only synced entries.) An entry that takes long is applied on a worker thread,
//! which borrows the state machine. The group applies nothing else meanwhile, but it keeps replicating.
//!
//! The context of an entry or a read holds its [`Origin`]: the node that made the request, a number for that
//! start of its process (the incarnation), and a sequence number. The node finds the waiting caller by it.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use raft::{GetEntriesContext, Storage as _};
use raft_engine::env::FileSystem;

use super::Group;
use crate::entry::{FinishedApply, SlowApply, to_committed};
use crate::log::Log;
use crate::machine::Committed;
use crate::proposals::Origin;
use crate::round::{CommandFilter, Output, Reply};
use crate::{AppliedProposal, Fatal, ProposeError};

/// Limits on the entries that a group applies before the other groups get their turn.
const MAX_ENTRIES_PER_TURN: u64 = 256;
const MAX_BYTES_PER_TURN: u64 = 2 << 20;

impl<F: FileSystem> Group<F> {
    /// Whether [`Self::apply_committed`] has something to do.
    pub(super) fn can_apply(&self) -> bool {
        self.machine.is_some()
            && self.applied < self.node.raft.raft_log.committed
            && !self.is_removal_deferred()
    }

    /// Applies the next committed entries: one membership change, or a run of normal entries. All entries
    /// that `raft` has must be in the group's log.
    pub(super) fn apply_committed(&mut self, log: &mut Log<F>, out: &mut Output) -> Result<(), Fatal> {
        if !self.can_apply() {
            return Ok(());
        }
        let committed = self.node.raft.raft_log.committed;
        let last = committed.min(self.applied + MAX_ENTRIES_PER_TURN);
        let context = GetEntriesContext::empty(false);
        let entries = self
            .node
            .store()
            .entries(self.applied + 1, last + 1, MAX_BYTES_PER_TURN, context);
        let mut entries = entries.map_err(|e| self.fatal("reading committed entries", &e))?;

        let is_conf_change = |entry: &Entry| entry.get_entry_type() != EntryType::EntryNormal;
        match entries.iter().position(is_conf_change) {
            Some(0) => return self.apply_or_defer_conf_change(log, entries.swap_remove(0), out),
            Some(position) => entries.truncate(position),
            None => {}
        }
        self.apply_normal_entries(entries, out)
    }

    fn apply_normal_entries(&mut self, mut entries: Vec<Entry>, out: &mut Output) -> Result<(), Fatal> {
        let mut committed: Vec<Committed<'_>> = entries.iter().map(to_committed).collect();
        let quick_entries = self.machine_mut()?.quick_entries(&committed);
        if quick_entries == 0 {
            let entry = entries.swap_remove(0);
            self.slow_apply = self.machine.take().map(|machine| SlowApply { machine, entry });
            return Ok(());
        }
        committed.truncate(quick_entries);
        let responses = self.apply_to_machine(&committed)?;
        for (entry, response) in entries.iter().zip(responses) {
            self.finish_entry(entry, response, out);
        }
        Ok(())
    }

    /// Answers the confirmed reads for which enough entries are applied.
    pub(super) fn complete_reads(&mut self, out: &mut Output) {
        let mut completed = self.reads.take_completed(self.applied);
        let is_applying_slow_entry = self.machine.is_none();
        if is_applying_slow_entry {
            let log = self.node.store();
            let unapplied = self.applied + 1;
            let committed = self.node.raft.raft_log.committed;
            let is_unaffected = |index: u64, is_affected_by: CommandFilter| {
                let is_irrelevant = |entry: &Entry| {
                    let is_command =
                        entry.get_entry_type() == EntryType::EntryNormal && !entry.context.is_empty();
                    is_command && !is_affected_by(&entry.data)
                };
                index <= committed
                    && (unapplied..=index).all(|index| log.cached(index).is_some_and(is_irrelevant))
            };
            completed.extend(self.reads.take_unaffected(is_unaffected));
        }
        let replies = completed
            .into_iter()
            .map(|(id, index)| Reply::Read(id, Ok(index)));
        out.replies.extend(replies);
    }

    /// Returns the entry that the caller must apply on a worker thread, if there is one.
    pub(crate) fn take_slow_apply(&mut self) -> Option<SlowApply> {
        self.slow_apply.take()
    }

    /// Takes the state machine back from the worker thread.
    pub(crate) fn finish_slow_apply(
        &mut self,
        finished: FinishedApply,
        out: &mut Output,
    ) -> Result<(), Fatal> {
        let FinishedApply { apply, responses } = finished;
        self.machine = Some(apply.machine);
        self.slow_apply_ticks = 0;
        let mut responses = responses.map_err(|e| self.fatal("applying entries", &e))?;
        assert_eq!(responses.len(), 1, "a state machine answers every entry");
        self.finish_entry(&apply.entry, responses.swap_remove(0), out);
        Ok(())
    }

    /// Records that a normal entry is applied, and answers its proposer if that is on this node.
    fn finish_entry(&mut self, entry: &Entry, response: Bytes, out: &mut Output) {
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
        self.set_applied(entry.index);
    }

    pub(super) fn apply_to_machine(&mut self, committed: &[Committed<'_>]) -> Result<Vec<Bytes>, Fatal> {
        let first = committed.first().map_or(0, |c| c.index);
        assert_eq!(first, self.applied + 1, "entries are applied without a gap");
        let responses = self
            .machine_mut()?
            .apply(committed)
            .map_err(|e| self.fatal("applying entries", &e))?;
        assert_eq!(
            responses.len(),
            committed.len(),
            "a state machine answers every entry"
        );
        Ok(responses)
    }

    pub(super) fn set_applied(&mut self, index: u64) {
        self.applied = index;
        self.node.mut_store().set_applied(index);
    }

    /// Called when an entry of `term` is applied. Pending proposals from earlier terms can then never be
    /// applied, so they fail with `Dropped` and their callers can retry.
    pub(super) fn fail_superseded_proposals(&mut self, term: u64, out: &mut Output) {
        for id in self.proposals.on_entry_applied(term) {
            out.replies.push(Reply::Proposed(id, Err(ProposeError::Dropped)));
        }
    }

    /// Returns the sequence number in an encoded [`Origin`], if the request is this process's own.
    pub(super) fn own_request_seq(&self, context: &[u8]) -> Option<u64> {
        let origin = Origin::decode(context)?;
        self.is_own(origin).then_some(origin.seq)
    }

    /// Whether the request was made on this node, since the process last started.
    pub(super) fn is_own(&self, origin: Origin) -> bool {
        origin.node == self.config.node && origin.incarnation == self.config.incarnation
    }
}
