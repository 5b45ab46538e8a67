//! Chunked snapshot transfer: a sliding-window sender, and a receiver that verifies chunks and writes them to
//! the state machine.
//!
//! Each chunk has a checksum, and the last one also has a checksum over the whole snapshot. The receiver
//! acknowledges cumulatively and buffers out-of-order chunks within the window. Without progress, the sender
//! retransmits the window and eventually gives up.
//!
//! A receiver runs one transfer at a time and streams its content into a [`SnapshotSink`]. Transfer ids
//! increase, also from one leader to the next. A transfer with a higher id replaces the current transfer, and
//! a stalled transfer is dropped. All times are in ticks.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::machine::{MachineError, SnapshotSink, SnapshotSource, StateMachine};
use crate::wire::{RaftMessage, SnapshotAck, SnapshotChunk};
use crate::{HostConfig, NodeId};

/// Maximum number of unacknowledged chunks.
const WINDOW_CHUNKS: u64 = 8;
/// Ticks without progress before the window is sent again.
const RESEND_TICKS: u64 = 3;
/// Ticks without progress before the sender abandons the transfer.
const SEND_TIMEOUT_TICKS: u64 = 100;
/// Ticks without progress before the receiver drops the transfer.
const RECEIVE_TIMEOUT_TICKS: u64 = 2 * SEND_TIMEOUT_TICKS;

/// A snapshot being sent to one member.
pub(crate) struct OutgoingSnapshot {
    transfer_id: u64,
    /// The Raft message that describes the snapshot. It is sent with the first chunk.
    head: RaftMessage,
    source: Box<dyn SnapshotSource>,
    chunk_bytes: usize,
    /// Unacknowledged chunks. The first has sequence number `acked_chunks`.
    window: VecDeque<SnapshotChunk>,
    acked_chunks: u64,
    next_seq: u64,
    total_crc: crc32fast::Hasher,
    /// The next chunk's data, read ahead so that the last chunk can be marked as such.
    lookahead: Option<Bytes>,
    finished_reading: bool,
    last_progress_at: u64,
    /// The start of the retransmission timer. Every acknowledged chunk and every retransmission restarts it.
    resend_timer_started_at: u64,
}

/// The state of an outgoing transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferState {
    Running,
    /// The receiver has acknowledged every chunk.
    Finished,
    /// The transfer timed out, or the receiver rejected it.
    Failed,
}

impl OutgoingSnapshot {
    pub(crate) fn new(
        transfer_id: u64,
        head: RaftMessage,
        mut source: Box<dyn SnapshotSource>,
        chunk_bytes: usize,
        now: u64,
    ) -> Result<OutgoingSnapshot, MachineError> {
        let lookahead = source.next_chunk(chunk_bytes)?;
        Ok(OutgoingSnapshot {
            transfer_id,
            head,
            source,
            chunk_bytes,
            window: VecDeque::new(),
            acked_chunks: 0,
            next_seq: 0,
            total_crc: crc32fast::Hasher::new(),
            lookahead,
            finished_reading: false,
            last_progress_at: now,
            resend_timer_started_at: now,
        })
    }

    /// Reads chunks until the window is full, and returns them for sending.
    pub(crate) fn fill_window(&mut self) -> Result<Vec<SnapshotChunk>, MachineError> {
        let mut new_chunks = Vec::new();
        while !self.finished_reading && (self.window.len() as u64) < WINDOW_CHUNKS {
            // An empty snapshot has no lookahead, and is sent as one empty chunk.
            let data = self.lookahead.take().unwrap_or_default();
            self.lookahead = self.source.next_chunk(self.chunk_bytes)?;
            self.finished_reading = self.lookahead.is_none();
            self.total_crc.update(&data);
            let chunk = SnapshotChunk {
                transfer: self.transfer_id,
                seq: self.next_seq,
                crc: crc32fast::hash(&data),
                data,
                last: self.finished_reading,
                total_crc: if self.finished_reading {
                    self.total_crc.clone().finalize()
                } else {
                    0
                },
                head: (self.next_seq == 0).then(|| self.head.clone()),
            };
            self.next_seq += 1;
            self.window.push_back(chunk.clone());
            new_chunks.push(chunk);
        }
        Ok(new_chunks)
    }

    /// Returns the applied index of the snapshot.
    pub(crate) fn index(&self) -> u64 {
        self.head.snapshot.as_ref().map_or(0, |meta| meta.index)
    }

    pub(crate) fn handle_ack(&mut self, ack: &SnapshotAck, now: u64) -> TransferState {
        if ack.transfer != self.transfer_id {
            return TransferState::Running;
        }
        if ack.failed {
            return TransferState::Failed;
        }
        // `ack.next` is the first chunk that the receiver lacks. Drop the chunks before it from the window.
        while self.acked_chunks < ack.next && self.window.pop_front().is_some() {
            self.acked_chunks += 1;
            self.last_progress_at = now;
            self.resend_timer_started_at = now;
        }
        if self.finished_reading && self.window.is_empty() {
            TransferState::Finished
        } else {
            TransferState::Running
        }
    }

    /// Whether the receiver has made no progress for so long that the transfer must be abandoned.
    pub(crate) fn has_timed_out(&self, now: u64) -> bool {
        now.saturating_sub(self.last_progress_at) >= SEND_TIMEOUT_TICKS
    }

    /// If the retransmission timer has expired, restarts it and returns the unacknowledged chunks.
    pub(crate) fn chunks_to_resend(&mut self, now: u64) -> Vec<SnapshotChunk> {
        if now.saturating_sub(self.resend_timer_started_at) < RESEND_TICKS {
            return Vec::new();
        }
        self.resend_timer_started_at = now;
        self.window.iter().cloned().collect()
    }
}

/// A snapshot being received.
struct IncomingSnapshot {
    from: NodeId,
    transfer_id: u64,
    next_seq: u64,
    /// Chunks within the sender's window that arrived after a gap.
    out_of_order: BTreeMap<u64, SnapshotChunk>,
    head: RaftMessage,
    sink: Box<dyn SnapshotSink>,
    bytes: u64,
    total_crc: crc32fast::Hasher,
    last_progress_at: u64,
}

/// The state of an incoming transfer after an in-order chunk.
enum ReceiveState {
    InProgress,
    Complete,
    Refused,
}

impl IncomingSnapshot {
    /// Writes the next in-order chunk to the sink, followed by any buffered chunks that continue it.
    fn advance(
        &mut self,
        chunk: SnapshotChunk,
        max_bytes: Option<u64>,
    ) -> Result<ReceiveState, MachineError> {
        let mut next_chunk = Some(chunk);
        while let Some(chunk) = next_chunk {
            self.bytes += chunk.data.len() as u64;
            self.total_crc.update(&chunk.data);
            self.next_seq += 1;
            let intact = !chunk.last || self.total_crc.clone().finalize() == chunk.total_crc;
            if !intact || max_bytes.is_some_and(|max| self.bytes > max) {
                tracing::warn!(
                    from = self.from,
                    bytes = self.bytes,
                    intact,
                    "a snapshot is refused"
                );
                return Ok(ReceiveState::Refused);
            }
            self.sink.feed(&chunk.data)?;
            if chunk.last {
                if !self.sink.can_restore()? {
                    return Ok(ReceiveState::Refused);
                }
                return Ok(ReceiveState::Complete);
            }
            next_chunk = self.out_of_order.remove(&self.next_seq);
        }
        Ok(ReceiveState::InProgress)
    }
}

/// A completely received snapshot.
pub(crate) struct ReceivedSnapshot {
    pub(crate) head: RaftMessage,
    pub(crate) sink: Box<dyn SnapshotSink>,
}

/// What the receiver made of one chunk.
pub(crate) enum ChunkOutcome {
    /// The chunk is dropped without a response.
    Ignored,
    /// The sender gets this acknowledgement or refusal.
    Respond(SnapshotAck),
    /// The chunk completed the snapshot.
    Complete {
        last_ack: SnapshotAck,
        snapshot: Box<ReceivedSnapshot>,
    },
}

/// A sender's last transfer that was received completely.
struct CompletedTransfer {
    id: u64,
    chunk_count: u64,
}

/// Receives the snapshots for one group.
#[derive(Default)]
pub(crate) struct SnapshotReceiver {
    current: Option<IncomingSnapshot>,
    /// Kept for each sender, so that duplicates of a finished transfer's chunks can be acknowledged again.
    completed: BTreeMap<NodeId, CompletedTransfer>,
}

impl SnapshotReceiver {
    pub(crate) fn is_receiving(&self) -> bool {
        self.current.is_some()
    }

    /// Handles one chunk.
    ///
    /// `sink_in_use` means that a complete snapshot is still waiting to be installed. The state machine has
    /// only one sink, so no new transfer starts until then; the sender will retransmit.
    pub(crate) fn handle_chunk(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
        config: &HostConfig,
        machine: &mut dyn StateMachine,
        sink_in_use: bool,
        now: u64,
    ) -> Result<ChunkOutcome, MachineError> {
        let transfer_id = chunk.transfer;
        if crc32fast::hash(&chunk.data) != chunk.crc {
            // The chunk was corrupted in transit. The sender will retransmit it.
            return Ok(ChunkOutcome::Ignored);
        }

        if let Some(completed) = self.completed.get(&from) {
            if transfer_id == completed.id {
                // The transfer's last acknowledgement may have been lost, so repeat it.
                return Ok(ChunkOutcome::Respond(ack(transfer_id, completed.chunk_count)));
            }
            if transfer_id < completed.id {
                return Ok(ChunkOutcome::Ignored);
            }
        }

        if chunk.seq == 0 && !sink_in_use {
            self.start_transfer_if_newer(from, &chunk, machine, now)?;
        }
        match self.take_current(from, transfer_id) {
            Some(incoming) => self.continue_transfer(incoming, chunk, config.max_snapshot_bytes, now),
            None => Ok(outcome_for_unknown_transfer(&chunk)),
        }
    }

    /// Starts the transfer that begins with `first_chunk`, unless the current transfer is at least as new.
    fn start_transfer_if_newer(
        &mut self,
        from: NodeId,
        first_chunk: &SnapshotChunk,
        machine: &mut dyn StateMachine,
        now: u64,
    ) -> Result<(), MachineError> {
        if let Some(current) = &self.current
            && current.transfer_id >= first_chunk.transfer
        {
            return Ok(());
        }
        let Some(head) = first_chunk.head.clone() else {
            return Ok(());
        };
        // Drop the old sink before the state machine creates a new one.
        self.current = None;
        self.current = Some(IncomingSnapshot {
            from,
            transfer_id: first_chunk.transfer,
            next_seq: 0,
            out_of_order: BTreeMap::new(),
            head,
            sink: machine.receive()?,
            bytes: 0,
            total_crc: crc32fast::Hasher::new(),
            last_progress_at: now,
        });
        Ok(())
    }

    /// Adds `chunk` to its transfer, and puts the transfer back into `self.current` unless it has ended.
    fn continue_transfer(
        &mut self,
        mut incoming: IncomingSnapshot,
        chunk: SnapshotChunk,
        max_bytes: Option<u64>,
        now: u64,
    ) -> Result<ChunkOutcome, MachineError> {
        let transfer_id = incoming.transfer_id;

        // Buffer a chunk that is early, and drop a duplicate.
        if chunk.seq != incoming.next_seq {
            let repeated_ack = ack(transfer_id, incoming.next_seq);
            if (incoming.next_seq..incoming.next_seq + WINDOW_CHUNKS).contains(&chunk.seq) {
                incoming.out_of_order.insert(chunk.seq, chunk);
            }
            self.current = Some(incoming);
            return Ok(ChunkOutcome::Respond(repeated_ack));
        }

        if incoming.sink.is_backlogged() {
            self.current = Some(incoming);
            return Ok(ChunkOutcome::Ignored);
        }

        incoming.last_progress_at = now;
        let state = incoming.advance(chunk, max_bytes)?;
        let next_ack = ack(transfer_id, incoming.next_seq);
        Ok(match state {
            ReceiveState::InProgress => {
                self.current = Some(incoming);
                ChunkOutcome::Respond(next_ack)
            }
            ReceiveState::Refused => ChunkOutcome::Respond(refusal(transfer_id)),
            ReceiveState::Complete => {
                let completed = CompletedTransfer {
                    id: transfer_id,
                    chunk_count: incoming.next_seq,
                };
                self.completed.insert(incoming.from, completed);
                let snapshot = ReceivedSnapshot {
                    head: incoming.head,
                    sink: incoming.sink,
                };
                ChunkOutcome::Complete {
                    last_ack: next_ack,
                    snapshot: Box::new(snapshot),
                }
            }
        })
    }

    /// Removes and returns the current transfer, if it is the transfer `transfer_id` of the sender `from`.
    fn take_current(&mut self, from: NodeId, transfer_id: u64) -> Option<IncomingSnapshot> {
        let current = self.current.as_ref()?;
        if current.transfer_id != transfer_id || current.from != from {
            return None;
        }
        self.current.take()
    }

    /// Drops a transfer whose sender has stopped sending.
    pub(crate) fn tick(&mut self, now: u64) {
        let Some(current) = &self.current else {
            return;
        };
        if now.saturating_sub(current.last_progress_at) >= RECEIVE_TIMEOUT_TICKS {
            tracing::info!(
                from = current.from,
                bytes = current.bytes,
                "an unfinished snapshot is dropped"
            );
            self.current = None;
        }
    }
}

fn outcome_for_unknown_transfer(chunk: &SnapshotChunk) -> ChunkOutcome {
    if chunk.seq < WINDOW_CHUNKS {
        // The transfer's first chunk may simply not have arrived yet.
        return ChunkOutcome::Ignored;
    }
    // The sender gets beyond the first window only after this node has acknowledged the start. So this node
    // has lost the transfer, by a restart or a timeout, and the transfer cannot complete.
    ChunkOutcome::Respond(refusal(chunk.transfer))
}

/// Acknowledges all chunks before the sequence number `next`.
fn ack(transfer: u64, next: u64) -> SnapshotAck {
    SnapshotAck {
        transfer,
        next,
        failed: false,
    }
}

fn refusal(transfer: u64) -> SnapshotAck {
    SnapshotAck {
        failed: true,
        ..ack(transfer, 0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::{Committed, Membership};

    const SENDER: NodeId = 1;
    const OTHER_SENDER: NodeId = 2;
    const TRANSFER: u64 = 5;
    const OLDER_TRANSFER: u64 = 4;
    const NEWER_TRANSFER: u64 = 6;
    const CHUNK_BYTES: usize = 10;
    /// The tick at which all chunks and acknowledgements arrive.
    const NOW: u64 = 0;

    /// The receiver's response to one chunk.
    #[derive(Debug, PartialEq)]
    enum Response {
        /// Nothing was sent back.
        Silence,
        /// An acknowledgement with the sequence number of the next expected chunk.
        Expects(u64),
        Refused,
        /// The last acknowledgement, with the content of the snapshot.
        Complete {
            next: u64,
            content: String,
        },
    }

    /// A state machine that only counts the sinks that it creates.
    #[derive(Default)]
    struct CountingMachine {
        sinks: u64,
        is_backlogged: Arc<AtomicBool>,
    }

    struct Sink {
        content: Vec<u8>,
        is_backlogged: Arc<AtomicBool>,
    }

    impl SnapshotSink for Sink {
        fn feed(&mut self, data: &[u8]) -> Result<(), MachineError> {
            self.content.extend_from_slice(data);
            Ok(())
        }

        fn is_backlogged(&self) -> bool {
            self.is_backlogged.load(Ordering::Relaxed)
        }
    }

    impl StateMachine for CountingMachine {
        fn applied_index(&self) -> u64 {
            0
        }

        fn apply(&mut self, _: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
            Ok(Vec::new())
        }

        fn set_log_sync(&mut self, _: crate::LogSync) {}

        fn checkpoint(&mut self) -> crate::Checkpoint {
            Box::new(|| Ok(0))
        }

        fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
            Err("not used by these tests".into())
        }

        fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
            self.sinks += 1;
            Ok(Box::new(Sink {
                content: Vec::new(),
                is_backlogged: self.is_backlogged.clone(),
            }))
        }

        fn restore(&mut self, _: u64, _: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
            Ok(())
        }
    }

    /// Yields its chunks in reverse order.
    struct ChunkSource(Vec<&'static str>);

    impl SnapshotSource for ChunkSource {
        fn next_chunk(&mut self, _: usize) -> Result<Option<Bytes>, MachineError> {
            Ok(self.0.pop().map(Bytes::from))
        }
    }

    /// Returns the three chunks of the snapshot `onetwothree`, sent under the id `transfer`.
    fn chunks(transfer: u64) -> Vec<SnapshotChunk> {
        let head = RaftMessage {
            snapshot: Some(crate::wire::SnapshotMeta {
                membership: Some(crate::convert::membership_to_record(&Membership::default())),
                ..Default::default()
            }),
            ..RaftMessage::default()
        };
        let source = Box::new(ChunkSource(vec!["three", "two", "one"]));
        let mut outgoing = OutgoingSnapshot::new(transfer, head, source, CHUNK_BYTES, NOW).unwrap();
        outgoing.fill_window().unwrap()
    }

    struct Receiver {
        inner: SnapshotReceiver,
        sink_in_use: bool,
        machine: CountingMachine,
        config: HostConfig,
    }

    impl Receiver {
        fn new() -> Receiver {
            Receiver {
                inner: SnapshotReceiver::default(),
                sink_in_use: false,
                machine: CountingMachine::default(),
                config: HostConfig::default(),
            }
        }

        fn deliver(&mut self, from: NodeId, chunk: &SnapshotChunk) -> Response {
            let machine = &mut self.machine;
            let result =
                self.inner
                    .handle_chunk(from, chunk.clone(), &self.config, machine, self.sink_in_use, NOW);
            match result.unwrap() {
                ChunkOutcome::Ignored => Response::Silence,
                ChunkOutcome::Respond(ack) if ack.failed => Response::Refused,
                ChunkOutcome::Respond(ack) => Response::Expects(ack.next),
                ChunkOutcome::Complete { last_ack, snapshot } => {
                    assert!(!last_ack.failed);
                    let sink: Box<dyn std::any::Any> = snapshot.sink;
                    let content = String::from_utf8(sink.downcast::<Sink>().unwrap().content).unwrap();
                    Response::Complete {
                        next: last_ack.next,
                        content,
                    }
                }
            }
        }
    }

    #[test]
    fn a_backlogged_sink_gets_a_chunk_only_when_it_is_sent_again() {
        let mut receiver = Receiver::new();
        let sent = chunks(TRANSFER);
        assert_eq!(receiver.deliver(SENDER, &sent[0]), Response::Expects(1));
        receiver.machine.is_backlogged.store(true, Ordering::Relaxed);
        assert_eq!(receiver.deliver(SENDER, &sent[1]), Response::Silence);
        receiver.machine.is_backlogged.store(false, Ordering::Relaxed);
        assert_eq!(receiver.deliver(SENDER, &sent[1]), Response::Expects(2));
    }

    #[test]
    fn reordered_and_duplicated_chunks_are_reassembled() {
        let mut receiver = Receiver::new();
        let sent = chunks(TRANSFER);
        assert_eq!(
            receiver.deliver(SENDER, &sent[1]),
            Response::Silence,
            "no transfer has started"
        );
        receiver.sink_in_use = true;
        assert_eq!(
            receiver.deliver(SENDER, &sent[0]),
            Response::Silence,
            "the sink is in use"
        );
        receiver.sink_in_use = false;

        assert_eq!(receiver.deliver(SENDER, &sent[0]), Response::Expects(1));
        assert_eq!(
            receiver.deliver(SENDER, &sent[2]),
            Response::Expects(1),
            "chunk 1 is missing"
        );
        let mut damaged = sent[1].clone();
        damaged.data = Bytes::from("twa");
        assert_eq!(receiver.deliver(SENDER, &damaged), Response::Silence);
        assert_eq!(
            receiver.deliver(SENDER, &sent[0]),
            Response::Expects(1),
            "a duplicate chunk"
        );

        let complete = Response::Complete {
            next: 3,
            content: "onetwothree".to_owned(),
        };
        assert_eq!(
            receiver.deliver(SENDER, &sent[1]),
            complete,
            "the last chunk was buffered"
        );
        assert_eq!(
            receiver.deliver(SENDER, &sent[2]),
            Response::Expects(3),
            "a duplicate is acknowledged but not written"
        );
        assert_eq!(receiver.machine.sinks, 1);
    }

    #[test]
    fn a_newer_transfer_replaces_the_older_and_a_stale_one_is_dropped() {
        let mut receiver = Receiver::new();
        let old = chunks(TRANSFER);
        let new = chunks(NEWER_TRANSFER);
        assert_eq!(receiver.deliver(SENDER, &old[0]), Response::Expects(1));
        assert_eq!(receiver.deliver(OTHER_SENDER, &new[0]), Response::Expects(1));
        assert_eq!(receiver.deliver(SENDER, &old[1]), Response::Silence);
        assert_eq!(receiver.deliver(SENDER, &old[0]), Response::Silence);

        // The newer transfer lasts until the timeout.
        receiver.inner.tick(RECEIVE_TIMEOUT_TICKS - 1);
        assert_eq!(receiver.deliver(OTHER_SENDER, &new[1]), Response::Expects(2));
        receiver.inner.tick(RECEIVE_TIMEOUT_TICKS);
        assert_eq!(
            receiver.deliver(OTHER_SENDER, &new[2]),
            Response::Silence,
            "the transfer was dropped"
        );
        let beyond_first_window = SnapshotChunk {
            seq: WINDOW_CHUNKS,
            ..new[2].clone()
        };
        assert_eq!(
            receiver.deliver(OTHER_SENDER, &beyond_first_window),
            Response::Refused,
            "the sender must restart the transfer"
        );
        assert_eq!(receiver.machine.sinks, 2);
    }

    #[test]
    fn a_bad_total_checksum_or_an_oversized_snapshot_is_refused() {
        let mut receiver = Receiver::new();
        let mut sent = chunks(TRANSFER);
        sent[2].total_crc ^= 1;
        receiver.deliver(SENDER, &sent[0]);
        receiver.deliver(SENDER, &sent[1]);
        assert_eq!(receiver.deliver(SENDER, &sent[2]), Response::Refused);

        // The first two chunks have three bytes each, so the second exceeds the limit.
        receiver.config.max_snapshot_bytes = Some(4);
        let sent = chunks(NEWER_TRANSFER);
        assert_eq!(receiver.deliver(SENDER, &sent[0]), Response::Expects(1));
        assert_eq!(receiver.deliver(SENDER, &sent[1]), Response::Refused);
    }

    #[test]
    fn chunks_of_another_sender_or_an_older_transfer_are_not_mixed_in() {
        let mut receiver = Receiver::new();
        let old = chunks(TRANSFER);
        let new = chunks(NEWER_TRANSFER);
        assert_eq!(receiver.deliver(SENDER, &new[0]), Response::Expects(1));
        assert_eq!(receiver.deliver(OTHER_SENDER, &new[1]), Response::Silence);
        assert_eq!(receiver.deliver(SENDER, &old[1]), Response::Silence);
        assert_eq!(receiver.deliver(SENDER, &new[1]), Response::Expects(2));
        let last_response = receiver.deliver(SENDER, &new[2]);
        assert!(matches!(last_response, Response::Complete { .. }));
        assert_eq!(receiver.deliver(SENDER, &old[0]), Response::Silence);
        assert_eq!(receiver.machine.sinks, 1);
    }

    #[test]
    fn a_transfer_finishes_only_when_its_own_last_chunk_is_acknowledged() {
        let source = Box::new(ChunkSource(vec!["two", "one"]));
        let mut outgoing =
            OutgoingSnapshot::new(TRANSFER, RaftMessage::default(), source, CHUNK_BYTES, NOW).unwrap();
        assert_eq!(
            outgoing.handle_ack(&ack(TRANSFER, 0), NOW),
            TransferState::Running
        );
        assert_eq!(outgoing.fill_window().unwrap().len(), 2);

        let mut state_after = |response: SnapshotAck| outgoing.handle_ack(&response, NOW);
        assert_eq!(state_after(ack(OLDER_TRANSFER, 2)), TransferState::Running);
        assert_eq!(state_after(refusal(OLDER_TRANSFER)), TransferState::Running);
        assert_eq!(state_after(ack(TRANSFER, 1)), TransferState::Running);
        assert_eq!(state_after(refusal(TRANSFER)), TransferState::Failed);
        assert_eq!(state_after(ack(TRANSFER, 2)), TransferState::Finished);
    }
}
