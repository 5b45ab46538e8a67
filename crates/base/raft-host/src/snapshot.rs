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
const WINDOW: u64 = 8;
/// Ticks without progress before the window is sent again.
const RESEND_TICKS: u64 = 3;
/// Ticks without progress before the transfer is abandoned.
const GIVE_UP_TICKS: u64 = 100;

/// A snapshot being sent to one member.
pub(crate) struct Outgoing {
    transfer: u64,
    /// The Raft message that describes the snapshot. It is sent with the first chunk.
    head: RaftMessage,
    source: Box<dyn SnapshotSource>,
    chunk_bytes: usize,
    /// Unacknowledged chunks. The first has sequence number `acked`.
    window: VecDeque<SnapshotChunk>,
    acked: u64,
    next_seq: u64,
    total: crc32fast::Hasher,
    /// The next chunk's data, read ahead so that the last chunk can be marked as such.
    ahead: Option<Bytes>,
    finished_reading: bool,
    moved_at: u64,
    sent_at: u64,
}

/// The state of an outgoing transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Running,
    /// The receiver has acknowledged every chunk.
    Finished,
    /// The transfer timed out, or the receiver rejected it.
    Failed,
}

impl Outgoing {
    pub(crate) fn new(
        transfer: u64,
        head: RaftMessage,
        mut source: Box<dyn SnapshotSource>,
        chunk_bytes: usize,
        now: u64,
    ) -> Result<Outgoing, MachineError> {
        let ahead = source.next_chunk(chunk_bytes)?;
        Ok(Outgoing {
            transfer,
            head,
            source,
            chunk_bytes,
            window: VecDeque::new(),
            acked: 0,
            next_seq: 0,
            total: crc32fast::Hasher::new(),
            ahead,
            finished_reading: false,
            moved_at: now,
            sent_at: now,
        })
    }

    /// Reads chunks until the window is full, and returns them for sending.
    pub(crate) fn fill(&mut self) -> Result<Vec<SnapshotChunk>, MachineError> {
        let mut send = Vec::new();
        while !self.finished_reading && (self.window.len() as u64) < WINDOW {
            let data = self.ahead.take().unwrap_or_default();
            self.ahead = self.source.next_chunk(self.chunk_bytes)?;
            self.finished_reading = self.ahead.is_none();
            self.total.update(&data);
            let chunk = SnapshotChunk {
                transfer: self.transfer,
                seq: self.next_seq,
                crc: crc32fast::hash(&data),
                data,
                last: self.finished_reading,
                total_crc: if self.finished_reading {
                    self.total.clone().finalize()
                } else {
                    0
                },
                head: (self.next_seq == 0).then(|| self.head.clone()),
            };
            self.next_seq += 1;
            self.window.push_back(chunk.clone());
            send.push(chunk);
        }
        Ok(send)
    }

    /// Returns the applied index of the snapshot.
    pub(crate) fn index(&self) -> u64 {
        self.head.snapshot.as_ref().map_or(0, |meta| meta.index)
    }

    pub(crate) fn acknowledged(&mut self, ack: &SnapshotAck, now: u64) -> Outcome {
        if ack.transfer != self.transfer {
            return Outcome::Running;
        }
        if ack.failed {
            return Outcome::Failed;
        }
        while self.acked < ack.next && self.window.pop_front().is_some() {
            self.acked += 1;
            self.moved_at = now;
            self.sent_at = now;
        }
        if self.finished_reading && self.window.is_empty() {
            Outcome::Finished
        } else {
            Outcome::Running
        }
    }

    /// Returns the transfer's state and the chunks to retransmit.
    pub(crate) fn tick(&mut self, now: u64) -> (Outcome, Vec<SnapshotChunk>) {
        if now.saturating_sub(self.moved_at) >= GIVE_UP_TICKS {
            return (Outcome::Failed, Vec::new());
        }
        if now.saturating_sub(self.sent_at) < RESEND_TICKS {
            return (Outcome::Running, Vec::new());
        }
        self.sent_at = now;
        (Outcome::Running, self.window.iter().cloned().collect())
    }
}

/// A snapshot being received.
struct Incoming {
    from: NodeId,
    transfer: u64,
    next: u64,
    /// Chunks within the sender's window that arrived after a gap.
    early: BTreeMap<u64, SnapshotChunk>,
    head: RaftMessage,
    sink: Box<dyn SnapshotSink>,
    bytes: u64,
    total: crc32fast::Hasher,
    moved_at: u64,
}

/// The state of an incoming transfer after an in-order chunk.
enum Step {
    Goes,
    Whole,
    Refused,
}

impl Incoming {
    /// Writes the next in-order chunk to the sink, followed by any buffered chunks that continue it.
    fn advance(&mut self, chunk: SnapshotChunk, max_bytes: Option<u64>) -> Result<Step, MachineError> {
        let mut turn = Some(chunk);
        while let Some(chunk) = turn {
            self.bytes += chunk.data.len() as u64;
            self.total.update(&chunk.data);
            self.next += 1;
            let intact = !chunk.last || self.total.clone().finalize() == chunk.total_crc;
            if !intact || max_bytes.is_some_and(|max| self.bytes > max) {
                tracing::warn!(
                    from = self.from,
                    bytes = self.bytes,
                    intact,
                    "a snapshot is refused"
                );
                return Ok(Step::Refused);
            }
            self.sink.feed(&chunk.data)?;
            if chunk.last {
                return Ok(if self.sink.fits()? {
                    Step::Whole
                } else {
                    Step::Refused
                });
            }
            turn = self.early.remove(&self.next);
        }
        Ok(Step::Goes)
    }
}

/// A completely received snapshot.
pub(crate) struct Received {
    pub(crate) head: RaftMessage,
    pub(crate) sink: Box<dyn SnapshotSink>,
}

/// The acknowledgement to send for a chunk and, if the chunk completed it, the snapshot.
type Taken = (Option<SnapshotAck>, Option<Received>);

/// Receives the snapshots for one group.
#[derive(Default)]
pub(crate) struct Arrivals {
    running: Option<Incoming>,
    /// The id and chunk count of each sender's last complete transfer, so that duplicates of its chunks can
    /// be acknowledged again.
    complete: BTreeMap<NodeId, (u64, u64)>,
}

impl Arrivals {
    pub(crate) fn is_receiving(&self) -> bool {
        self.running.is_some()
    }

    /// Handles one chunk. If `closed` is set, the state machine's only sink is in use and no new transfer
    /// starts; the sender will retransmit.
    pub(crate) fn take(
        &mut self,
        from: NodeId,
        chunk: SnapshotChunk,
        config: &HostConfig,
        machine: &mut dyn StateMachine,
        closed: bool,
        now: u64,
    ) -> Result<Taken, MachineError> {
        let transfer = chunk.transfer;
        if crc32fast::hash(&chunk.data) != chunk.crc {
            // The chunk was corrupted in transit. The sender will retransmit it.
            return Ok((None, None));
        }
        if let Some((done, length)) = self.complete.get(&from)
            && transfer <= *done
        {
            let again = (transfer == *done).then(|| ack(transfer, *length));
            return Ok((again, None));
        }
        if chunk.seq == 0
            && let Some(head) = chunk.head.clone()
            && !closed
            && self.running.as_ref().is_none_or(|i| i.transfer < transfer)
        {
            // Drop the old sink before the state machine creates a new one.
            self.running = None;
            self.running = Some(Incoming {
                from,
                transfer,
                next: 0,
                early: BTreeMap::new(),
                head,
                sink: machine.receive()?,
                bytes: 0,
                total: crc32fast::Hasher::new(),
                moved_at: now,
            });
        }
        let Some(mut incoming) = self.running.take_if(|i| i.transfer == transfer && i.from == from) else {
            // A chunk beyond the first window means that the start of the transfer was acknowledged, before a
            // restart or before the transfer was dropped. The transfer cannot complete, so reject it instead
            // of letting the sender time out.
            return Ok(((chunk.seq >= WINDOW).then(|| refusal(transfer)), None));
        };
        if chunk.seq != incoming.next {
            let again = ack(transfer, incoming.next);
            if (incoming.next..incoming.next + WINDOW).contains(&chunk.seq) {
                incoming.early.insert(chunk.seq, chunk);
            }
            self.running = Some(incoming);
            return Ok((Some(again), None));
        }
        incoming.moved_at = now;
        let step = incoming.advance(chunk, config.max_snapshot_bytes)?;
        let next = ack(transfer, incoming.next);
        Ok(match step {
            Step::Goes => {
                self.running = Some(incoming);
                (Some(next), None)
            }
            Step::Refused => (Some(refusal(transfer)), None),
            Step::Whole => {
                self.complete.insert(from, (transfer, incoming.next));
                let received = Received {
                    head: incoming.head,
                    sink: incoming.sink,
                };
                (Some(next), Some(received))
            }
        })
    }

    /// Drops a transfer whose sender has stopped sending.
    pub(crate) fn tick(&mut self, now: u64) {
        let stale = |i: &mut Incoming| now.saturating_sub(i.moved_at) >= 2 * GIVE_UP_TICKS;
        if let Some(gone) = self.running.take_if(stale) {
            tracing::info!(
                from = gone.from,
                bytes = gone.bytes,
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

    /// A state machine that only counts the sinks that it creates.
    #[derive(Default)]
    struct Machine {
        sinks: u64,
    }

    struct Sink(Vec<u8>);

    impl SnapshotSink for Sink {
        fn feed(&mut self, data: &[u8]) -> Result<(), MachineError> {
            self.0.extend_from_slice(data);
            Ok(())
        }
    }

    impl StateMachine for Machine {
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
    struct Pieces(Vec<&'static str>);

    impl SnapshotSource for Pieces {
        fn next_chunk(&mut self, _: usize) -> Result<Option<Bytes>, MachineError> {
            Ok(self.0.pop().map(Bytes::from))
        }
    }

    fn chunks(transfer: u64) -> Vec<SnapshotChunk> {
        let head = RaftMessage {
            snapshot: Some(crate::wire::SnapshotMeta {
                membership: Some(crate::convert::membership_to(&Membership::default())),
                ..Default::default()
            }),
            ..RaftMessage::default()
        };
        let source = Box::new(Pieces(vec!["three", "two", "one"]));
        let mut outgoing = Outgoing::new(transfer, head, source, 10, 0).unwrap();
        outgoing.fill().unwrap()
    }

    struct Receiver {
        arrivals: Arrivals,
        machine: Machine,
        config: HostConfig,
    }

    impl Receiver {
        fn new() -> Receiver {
            Receiver {
                arrivals: Arrivals::default(),
                machine: Machine::default(),
                config: HostConfig::default(),
            }
        }

        /// Delivers a chunk. Returns the acknowledged sequence number (99 for a rejection) and, once it is
        /// complete, the snapshot's content.
        fn take(
            &mut self,
            from: NodeId,
            chunk: &SnapshotChunk,
            closed: bool,
        ) -> (Option<u64>, Option<String>) {
            let machine = &mut self.machine;
            let taken = self
                .arrivals
                .take(from, chunk.clone(), &self.config, machine, closed, 0);
            let (ack, received) = taken.unwrap();
            let text = received.map(|r| {
                let sink: Box<dyn std::any::Any> = r.sink;
                String::from_utf8(sink.downcast::<Sink>().unwrap().0).unwrap()
            });
            (ack.map(|a| if a.failed { 99 } else { a.next }), text)
        }
    }

    #[test]
    fn pieces_arrive_in_any_order_and_doubled() {
        let mut to = Receiver::new();
        let sent = chunks(5);
        assert_eq!(
            to.take(1, &sent[1], false),
            (None, None),
            "no transfer has started"
        );
        assert_eq!(to.take(1, &sent[0], true), (None, None), "the sink is in use");
        assert_eq!(to.take(1, &sent[0], false), (Some(1), None));
        assert_eq!(to.take(1, &sent[2], false), (Some(1), None), "chunk 1 is missing");
        let mut damaged = sent[1].clone();
        damaged.data = Bytes::from("twa");
        assert_eq!(to.take(1, &damaged, false), (None, None));
        assert_eq!(to.take(1, &sent[0], false), (Some(1), None), "a duplicate chunk");
        assert_eq!(
            to.take(1, &sent[1], false),
            (Some(3), Some("onetwothree".to_owned())),
            "the last chunk was buffered"
        );
        assert_eq!(
            to.take(1, &sent[2], false),
            (Some(3), None),
            "a duplicate is acknowledged but not written"
        );
        assert_eq!(to.machine.sinks, 1);
    }

    #[test]
    fn a_newer_transfer_replaces_the_older_and_a_stale_one_is_dropped() {
        let mut to = Receiver::new();
        let old = chunks(5);
        let new = chunks(6);
        assert_eq!(to.take(1, &old[0], false), (Some(1), None));
        assert_eq!(to.take(2, &new[0], false), (Some(1), None));
        assert_eq!(to.take(1, &old[1], false), (None, None));
        assert_eq!(to.take(1, &old[0], false), (None, None));
        to.arrivals.tick(2 * GIVE_UP_TICKS - 1);
        assert_eq!(to.take(2, &new[1], false), (Some(2), None));
        to.arrivals.tick(2 * GIVE_UP_TICKS);
        assert_eq!(
            to.take(2, &new[2], false),
            (None, None),
            "the transfer was dropped"
        );
        let late = SnapshotChunk {
            seq: WINDOW,
            ..new[2].clone()
        };
        assert_eq!(
            to.take(2, &late, false),
            (Some(99), None),
            "the sender must restart the transfer"
        );
        assert_eq!(to.machine.sinks, 2);
    }

    #[test]
    fn a_wrong_whole_and_a_too_big_one_are_refused() {
        let mut to = Receiver::new();
        let mut sent = chunks(5);
        sent[2].total_crc ^= 1;
        to.take(1, &sent[0], false);
        to.take(1, &sent[1], false);
        assert_eq!(to.take(1, &sent[2], false), (Some(99), None));
        to.config.max_snapshot_bytes = Some(4);
        let sent = chunks(6);
        assert_eq!(to.take(1, &sent[0], false), (Some(1), None));
        assert_eq!(to.take(1, &sent[1], false), (Some(99), None));
    }

    #[test]
    fn chunks_of_another_sender_or_an_older_transfer_are_not_mixed_in() {
        let mut to = Receiver::new();
        let old = chunks(5);
        let new = chunks(6);
        assert_eq!(to.take(1, &new[0], false), (Some(1), None));
        assert_eq!(to.take(2, &new[1], false), (None, None));
        assert_eq!(to.take(1, &old[1], false), (None, None));
        assert_eq!(to.take(1, &new[1], false), (Some(2), None));
        assert!(to.take(1, &new[2], false).1.is_some());
        assert_eq!(to.take(1, &old[0], false), (None, None));
        assert_eq!(to.machine.sinks, 1);
    }

    #[test]
    fn a_transfer_finishes_only_when_its_own_last_chunk_is_acknowledged() {
        let source = Box::new(Pieces(vec!["two", "one"]));
        let mut outgoing = Outgoing::new(5, RaftMessage::default(), source, 10, 0).unwrap();
        assert_eq!(outgoing.acknowledged(&ack(5, 0), 0), Outcome::Running);
        assert_eq!(outgoing.fill().unwrap().len(), 2);
        assert_eq!(outgoing.acknowledged(&ack(4, 2), 0), Outcome::Running);
        assert_eq!(outgoing.acknowledged(&refusal(4), 0), Outcome::Running);
        assert_eq!(outgoing.acknowledged(&ack(5, 1), 0), Outcome::Running);
        assert_eq!(outgoing.acknowledged(&refusal(5), 0), Outcome::Failed);
        assert_eq!(outgoing.acknowledged(&ack(5, 2), 0), Outcome::Finished);
    }
}
