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
    pub fn entry(&mut self, node: u64, index: u64, term: u64, content: u32) {
        let first = *self.entries.entry(index).or_insert((term, content));
        if first != (term, content) {
            self.fail(format!(
                "node {node} applied another entry at {index} than the others: {first:?}"
            ));
        }
    }

    /// Records that `node` applied the operation `op`. An operation must appear at only one index.
    pub fn op(&mut self, node: u64, op: u64, index: u64) {
        let first = *self.ops.entry(op).or_insert(index);
        if first != index {
            self.fail(format!(
                "node {node} applied operation {op} at {index}, but it stands at {first} too"
            ));
        }
    }

    /// Records a checksum of the state (or response) of `node` after entry `index`. It must be the same on
    /// every member.
    pub fn state(&mut self, node: u64, index: u64, state: u64) {
        let first = *self.states.entry(index).or_insert(state);
        if first != state {
            self.fail(format!(
                "node {node} has another state after entry {index} than the others"
            ));
        }
    }

    /// Records a violation. Only the first one is kept.
    pub fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Returns whether any member has applied the operation `op`.
    pub fn applied(&self, op: u64) -> bool {
        self.ops.contains_key(&op)
    }

    /// Returns the highest index that any member has applied.
    pub fn last(&self) -> u64 {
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
