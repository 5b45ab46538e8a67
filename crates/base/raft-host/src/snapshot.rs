//! Chunked snapshot transfer: a sliding-window sender, and a receiver that verifies chunks and writes them to
//! the state machine.
//!
//! Each chunk has a checksum, and the last one also has a checksum over the whole snapshot. The receiver
//! acknowledges cumulatively and buffers out-of-order chunks within the window. Without progress, the sender
//! retransmits the window and eventually gives up.
//!
//! A receiver runs one transfer at a time and streams its content into a [`SnapshotSink`]. A newer transfer
//! (from a later leader, or a retry) replaces it, and a stalled transfer is dropped.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::machine::{MachineError, SnapshotSink, SnapshotSource, StateMachine};
use crate::wire::{RaftMessage, SnapshotAck, SnapshotChunk};
use crate::{HostConfig, NodeId};

/// Maximum number of unacknowledged chunks.
const WINDOW_CHUNKS: u64 = 8;
/// Ticks without progress before the window is sent again.
const RESEND_TICKS: u64 = 3;
/// Ticks without progress before the transfer is abandoned.
const TIMEOUT_TICKS: u64 = 100;

/// A snapshot being sent to one member.
pub(crate) struct OutgoingSnapshot {
    transfer_id: u64,
    /// The Raft message that describes the snapshot. It is sent with the first chunk.
    head: RaftMessage,
    source: Box<dyn SnapshotSource>,
    chunk_bytes: usize,
    /// Unacknowledged chunks. The first has sequence number `acked`.
    window: VecDeque<SnapshotChunk>,
    acked: u64,
    next_seq: u64,
    total_crc: crc32fast::Hasher,
    /// The next chunk's data, read ahead so that the last chunk can be marked as such.
    lookahead: Option<Bytes>,
    finished_reading: bool,
    last_progress_at: u64,
    sent_at: u64,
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
        transfer: u64,
        head: RaftMessage,
        mut source: Box<dyn SnapshotSource>,
        chunk_bytes: usize,
        now: u64,
    ) -> Result<OutgoingSnapshot, MachineError> {
        let lookahead = source.next_chunk(chunk_bytes)?;
        Ok(OutgoingSnapshot {
            transfer_id: transfer,
            head,
            source,
            chunk_bytes,
            window: VecDeque::new(),
            acked: 0,
            next_seq: 0,
            total_crc: crc32fast::Hasher::new(),
            lookahead,
            finished_reading: false,
            last_progress_at: now,
            sent_at: now,
        })
    }

    /// Reads chunks until the window is full, and returns them for sending.
    pub(crate) fn fill_window(&mut self) -> Result<Vec<SnapshotChunk>, MachineError> {
        let mut new_chunks = Vec::new();
        while !self.finished_reading && (self.window.len() as u64) < WINDOW_CHUNKS {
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
        while self.acked < ack.next && self.window.pop_front().is_some() {
            self.acked += 1;
            self.last_progress_at = now;
            self.sent_at = now;
        }
        if self.finished_reading && self.window.is_empty() {
            TransferState::Finished
        } else {
            TransferState::Running
        }
    }

    /// Returns the transfer's state and the chunks to retransmit.
    pub(crate) fn tick(&mut self, now: u64) -> (TransferState, Vec<SnapshotChunk>) {
        if now.saturating_sub(self.last_progress_at) >= TIMEOUT_TICKS {
            return (TransferState::Failed, Vec::new());
        }
        if now.saturating_sub(self.sent_at) < RESEND_TICKS {
            return (TransferState::Running, Vec::new());
        }
        self.sent_at = now;
        (TransferState::Running, self.window.iter().cloned().collect())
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
                return Ok(if self.sink.can_restore()? {
                    ReceiveState::Complete
                } else {
                    ReceiveState::Refused
                });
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

/// The acknowledgement to send for a chunk and, if the chunk completed it, the snapshot.
type ChunkResult = (Option<SnapshotAck>, Option<ReceivedSnapshot>);

/// Receives the snapshots for one group.
#[derive(Default)]
pub(crate) struct SnapshotReceiver {
    current: Option<IncomingSnapshot>,
    /// The id and chunk count of each sender's last complete transfer, so that duplicates of its chunks can
    /// be acknowledged again.
    completed: BTreeMap<NodeId, (u64, u64)>,
}

impl SnapshotReceiver {
    pub(crate) fn is_receiving(&self) -> bool {
        self.current.is_some()
    }

    /// Handles one chunk. If `sink_in_use` is set, the state machine's only sink is in use and no new transfer
    /// starts; the sender will retransmit.
    pub(crate) fn handle_chunk(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
        config: &HostConfig,
        machine: &mut dyn StateMachine,
        sink_in_use: bool,
        now: u64,
    ) -> Result<ChunkResult, MachineError> {
        let transfer = chunk.transfer;
        if crc32fast::hash(&chunk.data) != chunk.crc {
            // The chunk was corrupted in transit. The sender will retransmit it.
            return Ok((None, None));
        }

        // The chunk belongs to a finished transfer, whose last acknowledgement may have been lost.
        if let Some((completed_id, chunk_count)) = self.completed.get(&from)
            && transfer <= *completed_id
        {
            let repeated_ack = (transfer == *completed_id).then(|| ack(transfer, *chunk_count));
            return Ok((repeated_ack, None));
        }

        // The first chunk of a newer transfer replaces the current transfer.
        if chunk.seq == 0
            && let Some(head) = chunk.head.clone()
            && !sink_in_use
            && self.current.as_ref().is_none_or(|i| i.transfer_id < transfer)
        {
            // Drop the old sink before the state machine creates a new one.
            self.current = None;
            self.current = Some(IncomingSnapshot {
                from,
                transfer_id: transfer,
                next_seq: 0,
                out_of_order: BTreeMap::new(),
                head,
                sink: machine.receive()?,
                bytes: 0,
                total_crc: crc32fast::Hasher::new(),
                last_progress_at: now,
            });
        }
        // Take the chunk's transfer out of `current`. It is put back below unless it has ended.
        let Some(mut incoming) = self
            .current
            .take_if(|i| i.transfer_id == transfer && i.from == from)
        else {
            // A chunk beyond the first window means that the start of the transfer was acknowledged, before a
            // restart or before the transfer was dropped. The transfer cannot complete, so reject it instead
            // of letting the sender time out.
            if chunk.seq >= WINDOW_CHUNKS {
                return Ok((Some(refusal(transfer)), None));
            }
            return Ok((None, None));
        };

        // Buffer a chunk that is early, and ignore a duplicate.
        if chunk.seq != incoming.next_seq {
            let repeated_ack = ack(transfer, incoming.next_seq);
            if (incoming.next_seq..incoming.next_seq + WINDOW_CHUNKS).contains(&chunk.seq) {
                incoming.out_of_order.insert(chunk.seq, chunk);
            }
            self.current = Some(incoming);
            return Ok((Some(repeated_ack), None));
        }

        incoming.last_progress_at = now;
        let state = incoming.advance(chunk, config.max_snapshot_bytes)?;
        let next_ack = ack(transfer, incoming.next_seq);
        Ok(match state {
            ReceiveState::InProgress => {
                self.current = Some(incoming);
                (Some(next_ack), None)
            }
            ReceiveState::Refused => (Some(refusal(transfer)), None),
            ReceiveState::Complete => {
                self.completed.insert(from, (transfer, incoming.next_seq));
                let received = ReceivedSnapshot {
                    head: incoming.head,
                    sink: incoming.sink,
                };
                (Some(next_ack), Some(received))
            }
        })
    }

    /// Drops a transfer whose sender has stopped sending.
    pub(crate) fn tick(&mut self, now: u64) {
        let is_stale = |i: &mut IncomingSnapshot| now.saturating_sub(i.last_progress_at) >= 2 * TIMEOUT_TICKS;
        if let Some(dropped) = self.current.take_if(is_stale) {
            tracing::info!(
                from = dropped.from,
                bytes = dropped.bytes,
                "an unfinished snapshot is dropped"
            );
        }
    }
}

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
    use super::*;
    use crate::{Committed, Membership};

    /// Stands for a refusal in the result of `Receiver::deliver`.
    const REFUSED: u64 = 99;

    /// A state machine that only counts the sinks that it creates.
    #[derive(Default)]
    struct CountingMachine {
        sinks: u64,
    }

    struct Sink(Vec<u8>);

    impl SnapshotSink for Sink {
        fn feed(&mut self, data: &[u8]) -> Result<(), MachineError> {
            self.0.extend_from_slice(data);
            Ok(())
        }
    }

    impl StateMachine for CountingMachine {
        fn applied_index(&self) -> u64 {
            0
        }

        fn apply(&mut self, _: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
            Ok(Vec::new())
        }

        fn persist(&mut self) -> Result<u64, MachineError> {
            Ok(0)
        }

        fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
            Err("not used by these tests".into())
        }

        fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
            self.sinks += 1;
            Ok(Box::new(Sink(Vec::new())))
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
        let mut outgoing = OutgoingSnapshot::new(transfer, head, source, 10, 0).unwrap();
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

        /// Delivers a chunk. Returns the next sequence number that is expected (or `REFUSED`) and, once it is
        /// complete, the snapshot's content.
        fn deliver(&mut self, from: NodeId, chunk: &SnapshotChunk) -> (Option<u64>, Option<String>) {
            let machine = &mut self.machine;
            let result =
                self.inner
                    .handle_chunk(from, chunk.clone(), &self.config, machine, self.sink_in_use, 0);
            let (ack, received) = result.unwrap();
            let text = received.map(|r| {
                let sink: Box<dyn std::any::Any> = r.sink;
                String::from_utf8(sink.downcast::<Sink>().unwrap().0).unwrap()
            });
            (ack.map(|a| if a.failed { REFUSED } else { a.next }), text)
        }
    }

    #[test]
    fn reordered_and_duplicated_chunks_are_reassembled() {
        let mut receiver = Receiver::new();
        let sent = chunks(5);
        assert_eq!(
            receiver.deliver(1, &sent[1]),
            (None, None),
            "no transfer has started"
        );
        receiver.sink_in_use = true;
        assert_eq!(receiver.deliver(1, &sent[0]), (None, None), "the sink is in use");
        receiver.sink_in_use = false;
        assert_eq!(receiver.deliver(1, &sent[0]), (Some(1), None));
        assert_eq!(
            receiver.deliver(1, &sent[2]),
            (Some(1), None),
            "chunk 1 is missing"
        );
        let mut damaged = sent[1].clone();
        damaged.data = Bytes::from("twa");
        assert_eq!(receiver.deliver(1, &damaged), (None, None));
        assert_eq!(
            receiver.deliver(1, &sent[0]),
            (Some(1), None),
            "a duplicate chunk"
        );
        assert_eq!(
            receiver.deliver(1, &sent[1]),
            (Some(3), Some("onetwothree".to_owned())),
            "the last chunk was buffered"
        );
        assert_eq!(
            receiver.deliver(1, &sent[2]),
            (Some(3), None),
            "a duplicate is acknowledged but not written"
        );
        assert_eq!(receiver.machine.sinks, 1);
    }

    #[test]
    fn a_newer_transfer_replaces_the_older_and_a_stale_one_is_dropped() {
        let mut receiver = Receiver::new();
        let old = chunks(5);
        let new = chunks(6);
        assert_eq!(receiver.deliver(1, &old[0]), (Some(1), None));
        assert_eq!(receiver.deliver(2, &new[0]), (Some(1), None));
        assert_eq!(receiver.deliver(1, &old[1]), (None, None));
        assert_eq!(receiver.deliver(1, &old[0]), (None, None));
        receiver.inner.tick(2 * TIMEOUT_TICKS - 1);
        assert_eq!(receiver.deliver(2, &new[1]), (Some(2), None));
        receiver.inner.tick(2 * TIMEOUT_TICKS);
        assert_eq!(
            receiver.deliver(2, &new[2]),
            (None, None),
            "the transfer was dropped"
        );
        let late = SnapshotChunk {
            seq: WINDOW_CHUNKS,
            ..new[2].clone()
        };
        assert_eq!(
            receiver.deliver(2, &late),
            (Some(REFUSED), None),
            "the sender must restart the transfer"
        );
        assert_eq!(receiver.machine.sinks, 2);
    }

    #[test]
    fn a_bad_total_checksum_or_an_oversized_snapshot_is_refused() {
        let mut receiver = Receiver::new();
        let mut sent = chunks(5);
        sent[2].total_crc ^= 1;
        receiver.deliver(1, &sent[0]);
        receiver.deliver(1, &sent[1]);
        assert_eq!(receiver.deliver(1, &sent[2]), (Some(REFUSED), None));
        receiver.config.max_snapshot_bytes = Some(4);
        let sent = chunks(6);
        assert_eq!(receiver.deliver(1, &sent[0]), (Some(1), None));
        assert_eq!(receiver.deliver(1, &sent[1]), (Some(REFUSED), None));
    }

    #[test]
    fn chunks_of_another_sender_or_an_older_transfer_are_not_mixed_in() {
        let mut receiver = Receiver::new();
        let old = chunks(5);
        let new = chunks(6);
        assert_eq!(receiver.deliver(1, &new[0]), (Some(1), None));
        assert_eq!(receiver.deliver(2, &new[1]), (None, None));
        assert_eq!(receiver.deliver(1, &old[1]), (None, None));
        assert_eq!(receiver.deliver(1, &new[1]), (Some(2), None));
        assert!(receiver.deliver(1, &new[2]).1.is_some());
        assert_eq!(receiver.deliver(1, &old[0]), (None, None));
        assert_eq!(receiver.machine.sinks, 1);
    }

    #[test]
    fn a_transfer_finishes_only_when_its_own_last_chunk_is_acknowledged() {
        let source = Box::new(ChunkSource(vec!["two", "one"]));
        let mut outgoing = OutgoingSnapshot::new(5, RaftMessage::default(), source, 10, 0).unwrap();
        assert_eq!(outgoing.handle_ack(&ack(5, 0), 0), TransferState::Running);
        assert_eq!(outgoing.fill_window().unwrap().len(), 2);
        // This is transfer 5, so responses to transfer 4 are ignored.
        assert_eq!(outgoing.handle_ack(&ack(4, 2), 0), TransferState::Running);
        assert_eq!(outgoing.handle_ack(&refusal(4), 0), TransferState::Running);
        assert_eq!(outgoing.handle_ack(&ack(5, 1), 0), TransferState::Running);
        assert_eq!(outgoing.handle_ack(&refusal(5), 0), TransferState::Failed);
        assert_eq!(outgoing.handle_ack(&ack(5, 2), 0), TransferState::Finished);
    }
}
