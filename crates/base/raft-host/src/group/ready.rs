//! Processes a `raft::Ready`: queues its records for the log, and sends each of its messages as early as
//! Raft's safety allows.
//!
//! | message | leaves |
//! |---|---|
//! | a follower's or candidate's votes, vote requests and acknowledgements | once the group's records are durable |
//! | a leader's messages, heartbeat responses, read-index requests | at once, unless a *fence* is not durable yet |
//!
//! A fence is a batch that no peer may learn of before it is durable:
//! - A new term or vote. A sole voter leads a new term immediately. If it sent entries of that term to a
//!   learner and then lost power, it could lead the same term again with different entries.
//! - The commit of a membership change. After a restart it would otherwise have to be committed again, and a
//!   removed member may no longer be there to help.

use std::time::Duration;

use raft::Ready;
use raft::eraftpb::{Message, MessageType};
use raft_engine::env::FileSystem;

use super::Group;
use super::unsynced::UnsyncedReady;
use crate::Fatal;
use crate::log::Log;
use crate::round::Output;

/// Whether a follower's message promises nothing about its log.
fn is_independent_of_log(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex
    )
}

impl<F: FileSystem> Group<F> {
    /// Gives the group one turn. Returns whether it has more to do. `clock` is as in [`Self::issue_reads`].
    pub(crate) fn advance(
        &mut self,
        log: &mut Log<F>,
        now: u64,
        clock: Option<Duration>,
        out: &mut Output,
    ) -> Result<bool, Fatal> {
        self.release_synced(log, out);
        // A change of leader or term invalidates the reads in flight, so handle it before any confirmation.
        self.publish_leader_change(out);
        self.note_leadership_transfer();
        self.issue_reads(now, clock);
        self.submit_batch_if_idle(out);
        self.begin_install(log, out)?;
        if self.is_installing() {
            return Ok(false);
        }
        if self.node.has_ready() {
            self.handle_ready(log, now, out)?;
        }
        self.apply_committed(log, out)?;
        self.complete_reads(out);
        self.release_synced(log, out);

        // `raft` refuses an applied index beyond its durable entries.
        let raft_log = &self.node.raft.raft_log;
        let durable_applied = self.applied.min(raft_log.persisted);
        if durable_applied > raft_log.applied {
            self.node.advance_apply_to(durable_applied);
        }
        self.set_deterministic_timeout();

        // Stop if `raft` failed to read from the log at any point.
        match self.node.store().read_error() {
            Some(reason) => Err(Fatal { reason }),
            None => Ok(self.node.has_ready() || self.can_apply()),
        }
    }

    /// Whether the group waits for a sync of the log.
    pub(crate) fn has_unsynced_records(&self) -> bool {
        !self.unsynced.queue.is_empty()
    }

    /// Tells `raft` which records have become durable, and sends the messages that waited for them.
    fn release_synced(&mut self, log: &Log<F>, out: &mut Output) {
        let durable = log.writer().durable();
        while let Some(ready) = self.unsynced.queue.pop_front_if(|ready| ready.batch <= durable) {
            self.node.on_persist_ready(ready.number);
            out.messages.extend(ready.messages);
        }
    }

    fn handle_ready(&mut self, log: &mut Log<F>, now: u64, out: &mut Output) -> Result<(), Fatal> {
        let mut ready = self.node.ready();
        for state in ready.take_read_states() {
            self.confirm_reads(&state.request_ctx, state.index);
        }
        let snapshot = ready.snapshot();
        if !snapshot.is_empty() && snapshot.get_metadata().index != self.applied {
            return Err(self.fatal("installing a snapshot", &"its content is missing"));
        }
        self.queue_records(log, &mut ready, now)?;
        self.report_waiting_followers(out);

        let number = ready.number();
        let mut immediate = ready.take_messages();
        let mut after_sync = ready.take_persisted_messages();
        immediate.extend(after_sync.extract_if(.., |message| is_independent_of_log(message)));
        self.node.advance_append_async(ready);
        let mut immediate = self.prepare_messages(immediate, now)?;
        let mut after_sync = self.prepare_messages(after_sync, now)?;

        if let Some(newest) = self.unsynced.queue.back_mut() {
            if self.unsynced.fence > log.writer().durable() {
                newest.messages.append(&mut immediate);
            }
            newest.messages.append(&mut after_sync);
            newest.number = number;
        } else {
            self.node.on_persist_ready(number);
        }
        out.messages.append(&mut immediate);
        out.messages.append(&mut after_sync);
        Ok(())
    }

    /// Adds the entries and the hard state of `ready` to the group's log, and queues them for the disk.
    fn queue_records(&mut self, log: &mut Log<F>, ready: &mut Ready, now: u64) -> Result<(), Fatal> {
        let raft = &self.node.raft;
        let stored = self.node.store().hard_state();
        let committed = raft.raft_log.committed;
        let changes_term_or_vote = raft.term != stored.term || raft.vote != stored.vote;
        let conf_change_index = if self.is_leader() {
            raft.pending_conf_index
        } else {
            self.last_conf_change_index
        };
        let commits_conf_change = stored.commit < conf_change_index && conf_change_index <= committed;

        // True only in a test that plants this bug for the simulator to find.
        let skip_hard_state = self.planted_bug_forgets_hard_state();
        let mut batch = log.new_batch();
        let store = self.node.mut_store();
        let mut appended = store.append(&mut batch, ready.take_entries(), ready.hs(), skip_hard_state);
        if commits_conf_change {
            appended = appended.and_then(|()| store.set_committed(&mut batch, committed));
        }
        appended.map_err(|e| self.fatal("adding to the log", &e))?;
        if batch.is_empty() {
            return Ok(());
        }

        let batch = log.enqueue(batch)?;
        if changes_term_or_vote || commits_conf_change {
            self.unsynced.fence = batch;
        }
        self.unsynced.queue.push_back(UnsyncedReady {
            batch,
            number: ready.number(),
            queued_at: now,
            messages: Vec::new(),
        });
        Ok(())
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
}
