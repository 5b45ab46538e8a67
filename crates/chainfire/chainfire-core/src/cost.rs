//! Tells large requests from small ones, with little work. A member runs a large request on a copy of the
//! store, so that small ones need not wait for it.

use crate::{Command, KeyRange, Op, Range, Store, Txn, storage::RevisionStore};

/// A request that visits more keys than this is large.
pub const MAX_SMALL_REQUEST_KEYS: usize = 256;

/// Counts the keys that a request may visit, until there are too many for a small one.
struct KeyCounter<'a, S> {
    store: &'a Store<S>,
    keys: usize,
}

impl<S: RevisionStore> KeyCounter<'_, S> {
    fn is_large(&self) -> bool {
        self.keys > MAX_SMALL_REQUEST_KEYS
    }

    fn add_keys(&mut self, keys: &KeyRange) {
        if keys.is_single() {
            self.keys += 1;
        } else if !self.is_large() {
            self.keys += self
                .store
                .index()
                .range(keys)
                .take(MAX_SMALL_REQUEST_KEYS + 1)
                .count();
        }
    }

    fn add_range(&mut self, range: &Range) {
        let reads_history = range.revision > 0 && range.revision != self.store.revision();
        if reads_history && !range.keys.is_single() {
            // The index does not know how many keys the range once had.
            self.keys += MAX_SMALL_REQUEST_KEYS + 1;
        } else {
            self.add_keys(&range.keys);
        }
    }

    /// Counts both branches, because it is not known yet which of them runs.
    fn add_txn(&mut self, txn: &Txn) {
        for compare in &txn.compare {
            self.add_keys(&compare.keys);
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Range(range) => self.add_range(range),
                Op::Delete(delete) => self.add_keys(&delete.keys),
                Op::Txn(txn) => self.add_txn(txn),
                Op::Put(_) | Op::Unset => self.keys += 1,
            }
        }
    }

    fn add_lease(&mut self, id: i64) {
        self.keys += self.store.leases().get(id).map_or(0, |lease| lease.keys.len());
    }
}

impl<S: RevisionStore> Store<S> {
    fn is_large(&self, count: impl FnOnce(&mut KeyCounter<'_, S>)) -> bool {
        let mut counter = KeyCounter { store: self, keys: 0 };
        count(&mut counter);
        counter.is_large()
    }

    pub fn is_large_range(&self, range: &Range) -> bool {
        self.is_large(|counter| counter.add_range(range))
    }

    pub fn is_large_txn(&self, txn: &Txn) -> bool {
        self.is_large(|counter| counter.add_txn(txn))
    }

    pub fn is_large_command(&self, command: &Command) -> bool {
        self.is_large(|counter| match command {
            Command::Delete(delete) => counter.add_keys(&delete.keys),
            Command::Txn(txn) => counter.add_txn(txn),
            Command::LeaseRevoke { id } => counter.add_lease(*id),
            Command::LeaseExpire { leases } => leases.iter().for_each(|lease| counter.add_lease(lease.id)),
            Command::Put(_)
            | Command::Compact { .. }
            | Command::Alarm(_)
            | Command::LeaseGrant { .. }
            | Command::LeaseCheckpoint { .. }
            | Command::Auth(_) => {}
        })
    }
}
