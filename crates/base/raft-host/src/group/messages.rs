//! Receives and sends a group's peer messages, including snapshot transfers.
//!
//! A message also affects hibernation. A group that has been idle for a while is *asleep*: it gets no ticks,
//! so it sends no heartbeats and starts no elections (see `sleep.rs`). `now` is always a number of ticks.

use raft::eraftpb::{EntryType, Message, MessageType};
use raft::{ProgressState, SnapshotStatus, Storage as _};
use raft_engine::env::FileSystem;

use super::install::PendingSnapshot;
use super::{CatchUp, Group, sleep};
use crate::convert;
use crate::round::Output;
use crate::snapshot::{ChunkOutcome, OutgoingSnapshot, ReceivedSnapshot, TransferState};
use crate::wire::{Body, PeerMessage, RaftMessage, SnapshotAck, SnapshotChunk, SnapshotMeta};
use crate::{Fatal, NodeId};

impl<F: FileSystem> Group<F> {
    pub(crate) fn handle_peer_message(
        &mut self,
        message: PeerMessage,
        now: u64,
        out: &mut Output,
    ) -> Result<(), Fatal> {
        let from = message.from;
        // Any message lets a follower forward its next batch of proposals.
        self.proposal_batch.awaits_leader = false;
        if self.membership().get(from).is_some() {
            self.last_seen.insert(from, now);
            self.disconnected.remove(&from);
        }

        // A dropped message is sent again, unless it is a refusal.
        if self.is_installing() && !matches!(message.body, Some(Body::Refuse(_))) {
            return Ok(());
        }

        // The leader asks this idle group to hibernate. `try_sleep` decides once all inputs are handled.
        if let Some(Body::Sleep(request)) = &message.body {
            self.sleep_request = if self.asleep { None } else { Some((from, *request)) };
            return Ok(());
        }

        let raft_message_kind = match &message.body {
            Some(Body::Raft(raft)) => Some(raft.kind),
            _ => None,
        };
        // A late response to the last heartbeat must not wake a leader that has just fallen asleep.
        if self.asleep && raft_message_kind.is_some_and(sleep::is_heartbeat_response) {
            return Ok(());
        }
        // Any other message wakes the group, but heartbeat traffic does not restart its idle timer.
        if raft_message_kind.is_some_and(sleep::is_heartbeat) {
            self.resume_ticks();
        } else {
            self.wake(now);
        }

        match message.body {
            Some(Body::Raft(raft)) => self.handle_raft_message(from, raft, now),
            Some(Body::Chunk(chunk)) => self.handle_snapshot_chunk(from, chunk, now, out)?,
            Some(Body::Ack(ack)) => self.handle_snapshot_ack(from, &ack, now, out)?,
            Some(Body::Forward(forward)) => self.handle_forward(from, forward, out),
            Some(Body::Refuse(refuse)) => self.handle_refusal(&refuse, out),
            // A follower declines to hibernate. That only has to wake the group, which happened above.
            Some(Body::Awake(_)) => {}
            // `Alive` is a heartbeat between nodes, which belongs to no group. `Sleep` was handled above.
            Some(Body::Alive(_) | Body::Sleep(_)) | None => {
                tracing::debug!(group = self.id, from, "an unknown kind of message is dropped")
            }
        }
        Ok(())
    }

    fn handle_raft_message(&mut self, from: NodeId, wire_message: RaftMessage, now: u64) {
        let message = match convert::from_wire(from, self.config.node, wire_message) {
            Ok(message) => message,
            Err(reason) => {
                tracing::warn!(group = self.id, from, why = reason, "a peer's message is dropped");
                return;
            }
        };
        match message.get_msg_type() {
            MessageType::MsgAppend => self.handle_append(message),
            MessageType::MsgReadIndex => self.handle_read_index_request(message),
            MessageType::MsgHeartbeatResponse if !message.context.is_empty() => {
                self.add_to_read_quorum(from);
                self.step(message);
            }
            MessageType::MsgTimeoutNow if self.must_sync_before_campaign() => {}
            _ if self.must_ignore_vote_request(&message, now) => {}
            _ => self.step(message),
        }
    }

    /// Handles an append. One that only announces a commit gets no response, because its last entry has had
    /// one. If that response was lost, the leader asks again after its next heartbeat.
    fn handle_append(&mut self, append: Message) {
        let mut conf_changes = append
            .entries
            .iter()
            .filter(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        if let Some(change) = conf_changes.next_back() {
            self.last_conf_change_index = change.index;
        }
        let committed_before = self.node.raft.raft_log.committed;
        let follows_entry_of_this_leader = append.entries.is_empty() && append.log_term == append.term;
        // The leader waits to hear who knows that a removal is committed; see `deferred.rs`.
        let awaits_conf_change = self.last_conf_change_index > committed_before;
        self.step(append);

        let raft = &mut self.node.raft;
        let has_committed = raft.raft_log.committed > committed_before;
        if follows_entry_of_this_leader && has_committed && !awaits_conf_change {
            raft.msgs
                .pop_if(|response| response.get_msg_type() == MessageType::MsgAppendResponse);
        }
    }

    /// Whether `raft` would panic if this node started an election before its records are durable.
    pub(super) fn must_sync_before_campaign(&self) -> bool {
        if self.is_leader() {
            return false;
        }
        let log = &self.node.raft.raft_log;
        // `raft` would read the entries that a snapshot has just replaced.
        let is_snapshot_unconfirmed =
            self.is_installing() || log.applied < self.node.store().truncated_index();
        // A sole voter wins at once, and a new leader may have no entries that are not durable.
        is_snapshot_unconfirmed || (log.persisted < log.last_index() && self.is_quorum_with(&[]))
    }

    /// Protects `raft` from stale state about a node that was removed and added again with an empty log.
    ///
    /// Messages to or from the node's earlier replica may still be in flight. They refer to entries that were
    /// committed before the node was added again, so ignoring what they claim is safe.
    fn reset_stale_replica_state(&mut self, message: &mut Message) {
        let raft = &mut self.node.raft;
        // In a rejection, `reject_hint` is the last index at which the sender's log may still match.
        let rejects_with_empty_log = message.reject && message.reject_hint == 0;
        match message.get_msg_type() {
            // This node is the new replica. `raft` would panic on a commit index beyond its empty log.
            MessageType::MsgHeartbeat if raft.raft_log.last_index() == 0 => message.commit = 0,
            // The sender is the new replica. Forget what its earlier replica acknowledged, which `raft` would
            // otherwise trust for the rest of the term.
            MessageType::MsgAppendResponse if rejects_with_empty_log && message.term == raft.term => {
                if let Some(progress) = raft.mut_prs().get_mut(message.from)
                    && progress.matched > 0
                    && progress.state != ProgressState::Snapshot
                {
                    progress.become_probe();
                    progress.matched = 0;
                }
            }
            _ => {}
        }
    }

    pub(super) fn step(&mut self, mut message: Message) {
        self.reset_stale_replica_state(&mut message);
        // It is normal for `raft` to reject messages from unknown members or old terms.
        if let Err(e) = self.node.step(message) {
            tracing::debug!(group = self.id, error = %e, "a peer's message was not taken");
        }
        self.set_deterministic_timeout();
    }

    /// Starts an election, unless a leader is known or a membership change is waiting to be applied.
    pub(crate) fn campaign(&mut self) {
        if self.known_leader().is_some() || self.must_sync_before_campaign() {
            return;
        }
        if let Err(e) = self.node.campaign() {
            tracing::debug!(group = self.id, error = %e, "no election now");
        }
        self.set_deterministic_timeout();
    }

    pub(crate) fn report_unreachable(&mut self, node: NodeId) {
        if self.membership().get(node).is_some() {
            self.disconnected.insert(node);
        }
        self.node.report_unreachable(node);
        self.reset_read_quorum();
    }

    /// Converts messages from `raft` for the network. A snapshot message starts a chunked transfer instead.
    pub(super) fn prepare_messages(
        &mut self,
        messages: Vec<Message>,
        now: u64,
    ) -> Result<Vec<PeerMessage>, Fatal> {
        let mut converted = Vec::with_capacity(messages.len());
        for message in messages {
            let to = message.to;
            if message.get_msg_type() != MessageType::MsgSnapshot {
                converted.push(self.message(to, Body::Raft(convert::to_wire(message))));
            } else if self.machine.is_some() {
                let chunks = self.begin_snapshot_transfer(message, now)?;
                converted.extend(
                    chunks
                        .into_iter()
                        .map(|chunk| self.message(to, Body::Chunk(chunk))),
                );
            } else {
                // A worker has the state machine. `raft` tries again after the member's next heartbeat.
                self.fail_snapshot_transfer(to);
            }
        }
        Ok(converted)
    }

    /// Starts a transfer, and returns its first chunks.
    fn begin_snapshot_transfer(
        &mut self,
        mut message: Message,
        now: u64,
    ) -> Result<Vec<SnapshotChunk>, Fatal> {
        let to = message.to;
        let announced_index = message.get_snapshot().get_metadata().index;
        assert!(
            announced_index <= self.applied,
            "a snapshot describes a state that is yet to come"
        );
        // A membership change may have been applied since `raft` described the snapshot. The content is taken
        // now, so the metadata must be current too. `raft` accepts a snapshot that is newer than the one it
        // announced.
        let term = self.node.store().term(self.applied);
        let meta = SnapshotMeta {
            index: self.applied,
            term: term.map_err(|e| self.fatal("describing a snapshot", &e))?,
            membership: Some(convert::membership_to_record(self.membership())),
        };

        // The first chunk carries a *head*: `raft`'s message, with the metadata in place of its snapshot.
        message.clear_snapshot();
        let mut head = convert::to_wire(message);
        head.snapshot = Some(meta);
        let source = self
            .machine_mut()?
            .snapshot()
            .map_err(|e| self.fatal("taking a snapshot", &e))?;

        let transfer_id = self.next_snapshot_transfer_id(head.term);
        let mut outgoing =
            OutgoingSnapshot::new(transfer_id, head, source, self.config.snapshot_chunk_bytes, now)
                .map_err(|e| self.fatal("reading a snapshot", &e))?;
        let chunks = outgoing
            .fill_window()
            .map_err(|e| self.fatal("reading a snapshot", &e))?;
        self.outgoing_snapshots.insert(to, outgoing);
        Ok(chunks)
    }

    /// Returns an id that is higher than those of all earlier transfers. The counter restarts with the
    /// process, but a node that leads again after a restart does so in a later term. So the term forms the
    /// upper half of the id.
    fn next_snapshot_transfer_id(&mut self, term: u64) -> u64 {
        self.started_snapshot_transfers += 1;
        (term << 32) | self.started_snapshot_transfers
    }

    fn send_chunks(&self, to: NodeId, chunks: Vec<SnapshotChunk>, out: &mut Output) {
        out.messages
            .extend(chunks.into_iter().map(|c| self.message(to, Body::Chunk(c))));
    }

    fn handle_snapshot_ack(
        &mut self,
        from: NodeId,
        ack: &SnapshotAck,
        now: u64,
        out: &mut Output,
    ) -> Result<(), Fatal> {
        let Some(outgoing) = self.outgoing_snapshots.get_mut(&from) else {
            return Ok(());
        };
        match outgoing.handle_ack(ack, now) {
            TransferState::Running => match outgoing.fill_window() {
                Ok(chunks) => self.send_chunks(from, chunks, out),
                Err(e) => return Err(self.fatal("reading a snapshot", &e)),
            },
            TransferState::Finished => self.finish_snapshot_transfer(from, now),
            TransferState::Failed => self.fail_snapshot_transfer(from),
        }
        Ok(())
    }

    /// Reports a successful transfer to `raft`. The leader then retains the entries after the snapshot, which
    /// the member needs to catch up.
    fn finish_snapshot_transfer(&mut self, to: NodeId, now: u64) {
        if let Some(transfer) = self.outgoing_snapshots.remove(&to) {
            let catch_up = CatchUp {
                matched: transfer.index(),
                last_progress_at: now,
            };
            self.catching_up.insert(to, catch_up);
        }
        self.node.report_snapshot(to, SnapshotStatus::Finish);
    }

    fn fail_snapshot_transfer(&mut self, to: NodeId) {
        self.outgoing_snapshots.remove(&to);
        self.node.report_snapshot(to, SnapshotStatus::Failure);
    }

    /// Retransmits unacknowledged chunks, and abandons stalled transfers in both directions.
    pub(super) fn tick_snapshots(&mut self, now: u64, out: &mut Output) -> Result<(), Fatal> {
        self.snapshot_receiver.tick(now);
        if !self.is_leader() {
            self.outgoing_snapshots.clear();
            return Ok(());
        }
        let peers: Vec<NodeId> = self.outgoing_snapshots.keys().copied().collect();
        for peer in peers {
            let Some(outgoing) = self.outgoing_snapshots.get_mut(&peer) else {
                continue;
            };
            if outgoing.has_timed_out(now) {
                tracing::warn!(group = self.id, peer, "a snapshot could not be sent");
                self.fail_snapshot_transfer(peer);
            } else {
                let chunks = outgoing.chunks_to_resend(now);
                self.send_chunks(peer, chunks, out);
            }
        }
        Ok(())
    }

    /// Writes a snapshot chunk to the state machine's sink. After the last chunk, passes the snapshot to
    /// `raft`.
    fn handle_snapshot_chunk(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
        now: u64,
        out: &mut Output,
    ) -> Result<(), Fatal> {
        // The state machine has only one sink, and a snapshot that is waiting to be installed still holds it.
        let sink_in_use = self.pending_snapshot.is_some();
        let Some(machine) = self.machine.as_deref_mut() else {
            // A worker has the state machine. The sender will retransmit the chunk.
            return Ok(());
        };
        let result =
            self.snapshot_receiver
                .handle_chunk(from, chunk, &self.config, machine, sink_in_use, now);
        match result.map_err(|e| self.fatal("taking in a snapshot", &e))? {
            ChunkOutcome::Ignored => {}
            ChunkOutcome::Respond(ack) => out.messages.push(self.message(from, Body::Ack(ack))),
            ChunkOutcome::Complete { last_ack, snapshot } => {
                out.messages.push(self.message(from, Body::Ack(last_ack)));
                self.offer_snapshot_to_raft(from, *snapshot);
            }
        }
        Ok(())
    }

    fn offer_snapshot_to_raft(&mut self, from: NodeId, received: ReceivedSnapshot) {
        match convert::snapshot_message(from, self.config.node, &received.head) {
            Ok((message, membership)) => {
                let index = message.get_snapshot().get_metadata().index;
                let term = message.get_snapshot().get_metadata().term;
                self.step(message);
                // Keep the content only if `raft` wants it installed. `raft` ignores a snapshot if the log
                // has caught up in the meantime. It still holds one that was installed in this round.
                let to_install = self.node.raft.raft_log.unstable_snapshot().as_ref();
                let is_accepted = to_install.is_some_and(|snapshot| snapshot.get_metadata().index == index);
                if is_accepted && index > self.applied {
                    self.pending_snapshot = Some(PendingSnapshot {
                        index,
                        term,
                        membership,
                        sink: received.sink,
                    });
                }
            }
            Err(reason) => tracing::warn!(group = self.id, from, why = reason, "a snapshot is dropped"),
        }
    }
}
