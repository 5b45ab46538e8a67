//! A global record of what every member has applied, for safety checks that a real cluster could not make.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The entries, operations and states that members have applied. The first member to reach an index sets the
/// expected value for all others.
#[derive(Debug, Default)]
pub struct Journal {
    /// Maps a log index to the entry's term and content checksum.
    entries: BTreeMap<u64, (u64, u32)>,
    /// Maps an operation to the log index at which it was applied.
    ops: BTreeMap<u64, u64>,
    /// Maps a log index to the rolling checksum of the state after it.
    states: BTreeMap<u64, u64>,
    /// The first violation that was detected.
    pub(crate) violation: Option<String>,
}

impl Journal {
    /// Records that `node` applied an entry. Every member must apply the same entry at `index`.
    pub fn record_entry(&mut self, node: u64, index: u64, term: u64, content: u32) {
        let expected = *self.entries.entry(index).or_insert((term, content));
        if expected != (term, content) {
            self.fail(format!(
                "node {node} applied another entry at {index} than the others: {expected:?}"
            ));
        }
    }

    /// Records that `node` applied the operation `op`. An operation must appear at only one index.
    pub fn record_op(&mut self, node: u64, op: u64, index: u64) {
        let expected = *self.ops.entry(op).or_insert(index);
        if expected != index {
            self.fail(format!(
                "node {node} applied operation {op} at {index}, but it stands at {expected} too"
            ));
        }
    }

    /// Records a checksum of the state (or response) of `node` after entry `index`. It must be the same on
    /// every member.
    pub fn record_state(&mut self, node: u64, index: u64, state: u64) {
        let expected = *self.states.entry(index).or_insert(state);
        if expected != state {
            self.fail(format!(
                "node {node} has another state after entry {index} than the others"
            ));
        }
    }

    /// Records a violation. Only the first one is kept.
    pub fn fail(&mut self, message: String) {
        self.violation.get_or_insert(message);
    }

    /// Returns whether any member has applied the operation `op`.
    pub fn is_applied(&self, op: u64) -> bool {
        self.ops.contains_key(&op)
    }

    /// Returns the highest index that any member has applied.
    pub fn last_index(&self) -> u64 {
        self.entries.last_key_value().map_or(0, |(index, _)| *index)
    }
}

/// A handle to the [`Journal`] that all members share.
#[derive(Clone, Debug, Default)]
pub struct SharedJournal(Arc<Mutex<Journal>>);

impl SharedJournal {
    /// Locks the journal. The simulation is single-threaded, so the lock is never contended.
    pub fn lock(&self) -> MutexGuard<'_, Journal> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
