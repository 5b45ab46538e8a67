//! The state machine trait that a replicated service implements.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;

use crate::Membership;

/// An error from a state machine. It is fatal for the host, because replicas must not diverge.
pub type MachineError = Box<dyn std::error::Error + Send + Sync>;

/// Makes the entries durable that the log has received so far. It blocks, and can run on any thread.
pub type LogSync = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// Makes a state durable (fsync), and returns an applied index that is durable then.
pub type Checkpoint = Box<dyn FnOnce() -> Result<u64, MachineError> + Send>;

/// A deterministic state machine: the same entries in the same order produce the same state and responses on
/// every member. The host owns it. Readers share its underlying storage (through snapshots) and do not
/// call this trait.
///
/// A state machine need not sync what it applies: after a crash, the log replays everything after
/// [`StateMachine::applied_index`]. Therefore the index must be stored in the same atomic write as the effects.
pub trait StateMachine: Send {
    /// Returns the index of the last applied entry, or 0 for a new state machine. Called once, when the group
    /// is opened.
    fn applied_index(&self) -> u64;

    /// Called once, when the group is opened. An entry is applied as soon as a majority has it, which may be
    /// before this node's log has. So the state machine must call `sync_log` before it writes applied state to
    /// disk. Otherwise a crash could leave the state ahead of the log.
    fn set_log_sync(&mut self, sync_log: LogSync);

    /// Returns how many of `entries`, from the first, can be applied within about a millisecond each. If that
    /// is none, the first goes to [`StateMachine::apply_slow`].
    fn quick_entries(&self, entries: &[Committed<'_>]) -> usize {
        entries.len()
    }

    /// Applies `entries`, which are consecutive and never empty, and returns exactly one response for each.
    /// The response to a [`Payload::Command`] goes to its proposer if that is waiting on this node; all
    /// others are ignored. Every entry advances the applied index, even if it has no effect.
    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError>;

    /// Like [`StateMachine::apply`], for one entry that is not quick. It runs on a worker thread, so that it
    /// delays neither heartbeats nor other groups.
    fn apply_slow(&mut self, entry: Committed<'_>) -> Result<Vec<Bytes>, MachineError> {
        self.apply(&[entry])
    }

    /// Returns a function that makes the current state durable. It runs on a worker thread, while further
    /// entries are applied. The log is never compacted beyond the index that it returns.
    fn checkpoint(&mut self) -> Checkpoint;

    /// Returns a consistent snapshot of the applied state. It is read in chunks while further entries are
    /// applied.
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError>;

    /// Starts receiving a snapshot from another member. The current state stays in use, and entries are still
    /// applied to it, until [`StateMachine::restore`]. A dropped sink must leave nothing behind. At most one
    /// sink exists at a time.
    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError>;

    /// Replaces the whole state with the complete snapshot in `sink`, whose applied index is `index`. `sink`
    /// comes from this state machine's `receive`. The replacement must be atomic with respect to a crash, and
    /// durable when this returns. It runs on a worker thread, unless [`SnapshotSink::ends_other_groups`].
    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError>;

    /// Whether another group on this node has taken over the state. An ended group does no more work and
    /// waits for [`crate::Host::remove_group`]. Entries that it has not applied never take effect on any
    /// member.
    fn has_ended(&self) -> bool {
        false
    }

    /// Deletes the state because the group is being removed from this node. None of it may remain on disk
    /// when this returns.
    fn remove(&mut self) -> Result<(), MachineError> {
        Err("this state machine cannot be removed".into())
    }
}

/// A committed entry.
#[derive(Clone, Copy, Debug)]
pub struct Committed<'a> {
    /// Position in the log, starting at 1. No-op and membership entries have indices too.
    pub index: u64,
    /// The term of the leader that proposed it.
    pub term: u64,
    pub payload: Payload<'a>,
}

/// What an entry carries.
#[derive(Clone, Copy, Debug)]
pub enum Payload<'a> {
    /// A command that was passed to `propose`.
    Command(&'a [u8]),
    /// The empty entry that starts a leader's term.
    Noop,
    /// The group's membership from this entry on.
    Membership(&'a Membership),
}

/// Reads a snapshot sequentially.
pub trait SnapshotSource: Send {
    /// Returns the next chunk of about `max` bytes, or `None` at the end. The state machine defines the
    /// format. The sink receives the same bytes but possibly with different chunk boundaries, so treat them
    /// as one byte stream.
    fn next_chunk(&mut self, max: usize) -> Result<Option<Bytes>, MachineError>;
}

/// Receives a snapshot sequentially. It must write to disk, because a snapshot may not fit in memory.
///
/// The `Any` bound lets the state machine recover its own type: `let sink: Box<dyn Any> = sink;
/// sink.downcast::<Sink>()`.
pub trait SnapshotSink: Any + Send {
    /// Writes the next chunk, whose checksum has been verified. Chunk boundaries may differ from those of the
    /// source.
    fn feed(&mut self, data: &[u8]) -> Result<(), MachineError>;

    /// Whether [`SnapshotSink::feed`] could block. Chunks are dropped meanwhile, and the sender repeats them.
    fn is_backlogged(&self) -> bool {
        false
    }

    /// Called after the last chunk. Returns whether the snapshot can replace the state now. If not, the
    /// sender starts again later.
    fn can_restore(&mut self) -> Result<bool, MachineError> {
        Ok(true)
    }

    /// Whether the snapshot takes over the state of other groups. It is then restored on the host's thread,
    /// so that they cannot advance meanwhile.
    fn ends_other_groups(&self) -> bool {
        false
    }
}
