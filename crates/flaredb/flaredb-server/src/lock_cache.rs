//! The live locks in memory, up to a limit. Clients choose the number and size of their locks, so those that
//! do not fit stay in the `lock` table only.
//!
//! Invariant: every live lock is in the map with its current value, or its key is in the overflow range.

use std::ops::{Bound, RangeInclusive};

use bytes::Bytes;
use kv_engine::{EngineError, Keyspace, Snapshot};

/// Estimated memory for a lock, besides its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A change to the `lock` table.
#[derive(Debug)]
pub(crate) enum LockEdit {
    Put(Bytes, Bytes),
    Delete(Bytes),
    /// Deletes the locks in `start..end`. An empty `end` means that there is no upper bound.
    DeleteRange {
        start: Bytes,
        end: Bytes,
    },
}

/// Keys with their encoded locks.
pub(crate) type LockIter<'a> = Box<dyn DoubleEndedIterator<Item = Result<(Bytes, Bytes), EngineError>> + 'a>;

/// A clone is cheap and does not see later changes. Methods that take a snapshot need the one that has the
/// same edits.
#[derive(Clone, Debug)]
pub(crate) struct LockCache {
    table: Keyspace,
    map: imbl::OrdMap<Bytes, Bytes>,
    free_bytes: usize,
    /// Covers the keys of all locks that did not fit. Reads that touch it use the table.
    overflow: Option<RangeInclusive<Bytes>>,
}

impl LockCache {
    pub(crate) fn load(
        snapshot: &Snapshot,
        table: Keyspace,
        max_bytes: usize,
    ) -> Result<LockCache, EngineError> {
        let pairs = snapshot.range(&table, (Bound::Unbounded, Bound::Unbounded))?;
        let mut cache = LockCache {
            table,
            map: imbl::OrdMap::new(),
            free_bytes: max_bytes,
            overflow: None,
        };
        for pair in pairs {
            let (key, lock) = pair?;
            // Copy both, because they may be slices of a whole block of the engine.
            cache.insert(Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&lock));
        }
        Ok(cache)
    }

    pub(crate) fn get(&self, snapshot: &Snapshot, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match &self.overflow {
            Some(overflow) if overflow.start().as_ref() <= key && key <= overflow.end().as_ref() => {
                snapshot.get(&self.table, key)
            }
            _ => Ok(self.map.get(key).cloned()),
        }
    }

    /// Returns the locks in `start..end`. An empty `end` means that there is no upper bound.
    pub(crate) fn range<'a>(
        &'a self,
        snapshot: &Snapshot,
        start: &'a [u8],
        end: &'a [u8],
    ) -> Result<LockIter<'a>, EngineError> {
        let touches_overflow = self.overflow.as_ref().is_some_and(|overflow| {
            start <= overflow.end().as_ref() && (end.is_empty() || overflow.start().as_ref() < end)
        });
        if touches_overflow {
            return Ok(Box::new(snapshot.range(&self.table, bounds(start, end))?.fuse()));
        }
        let pairs = self.map.range::<_, [u8]>(bounds(start, end)).fuse();
        Ok(Box::new(pairs.map(|(key, lock)| Ok((key.clone(), lock.clone())))))
    }

    pub(crate) fn apply(&mut self, edit: LockEdit) {
        match edit {
            LockEdit::Put(key, lock) => self.insert(key, lock),
            LockEdit::Delete(key) => self.remove(&key),
            LockEdit::DeleteRange { start, end } => {
                let before = self.map.clone();
                for (key, _) in before.range::<_, [u8]>(bounds(&start, &end)) {
                    self.remove(key);
                }
            }
        }
    }

    pub(crate) fn has_overflow(&self) -> bool {
        self.overflow.is_some()
    }

    /// Moves the start of the overflow range to the first lock that is not in the map. The range ends when
    /// there is none.
    pub(crate) fn shrink_overflow(&mut self, snapshot: &Snapshot) -> Result<(), EngineError> {
        let Some((first, last)) = self.overflow.clone().map(RangeInclusive::into_inner) else {
            return Ok(());
        };
        let range = (Bound::Included(first.as_ref()), Bound::Included(last.as_ref()));
        for pair in snapshot.range(&self.table, range)? {
            let (key, _) = pair?;
            if !self.map.contains_key(&key) {
                self.overflow = Some(Bytes::copy_from_slice(&key)..=last);
                return Ok(());
            }
        }
        self.overflow = None;
        Ok(())
    }

    fn insert(&mut self, key: Bytes, lock: Bytes) {
        self.remove(&key);
        if let Some(free_bytes) = self.free_bytes.checked_sub(entry_bytes(&key, &lock)) {
            self.free_bytes = free_bytes;
            self.map.insert(key, lock);
            return;
        }
        self.overflow = Some(match self.overflow.take().map(RangeInclusive::into_inner) {
            Some((first, last)) => first.min(key.clone())..=last.max(key),
            None => key.clone()..=key,
        });
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(lock) = self.map.remove(key) {
            self.free_bytes += entry_bytes(key, &lock);
        }
    }
}

fn entry_bytes(key: &[u8], lock: &[u8]) -> usize {
    key.len() + lock.len() + ENTRY_OVERHEAD_BYTES
}

/// Returns the bounds of `start..end`, where an empty `end` is unbounded. A reversed range becomes an empty one.
pub(crate) fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    let lower = if start.is_empty() {
        Bound::Unbounded
    } else {
        Bound::Included(start)
    };
    let upper = if end.is_empty() {
        Bound::Unbounded
    } else {
        Bound::Excluded(end.max(start))
    };
    (lower, upper)
}

#[cfg(test)]
mod tests {
    use kv_engine::{Batch, Engine, MemoryDisk};

    use super::*;

    #[test]
    fn locks_beyond_the_limit_are_read_from_the_table_until_they_are_released() {
        let engine = Engine::memory(&MemoryDisk::new());
        let table = engine.keyspace("lock").unwrap();
        let mut batch = Batch::new();
        for key in ["a", "b", "c", "d"] {
            batch.put(&table, key, "lock");
        }
        engine.write(batch).unwrap();
        let mut snapshot = engine.snapshot().unwrap();
        let mut cache = LockCache::load(&snapshot, table.clone(), 2 * entry_bytes(b"a", b"lock")).unwrap();
        assert_eq!(cache.map.len(), 2);

        for (released, overflow) in [("a", "cd"), ("c", "dd"), ("d", "")] {
            assert!(cache.get(&snapshot, released.as_bytes()).unwrap().is_some());
            let mut batch = Batch::new();
            batch.delete(&table, released);
            engine.write(batch).unwrap();
            snapshot = engine.snapshot().unwrap();
            cache.apply(LockEdit::Delete(released.into()));
            cache.shrink_overflow(&snapshot).unwrap();

            let ends = cache
                .overflow
                .clone()
                .map(|range| [range.start()[0], range.end()[0]]);
            assert_eq!(ends.map_or(Vec::new(), Vec::from), overflow.as_bytes());
            assert_eq!(cache.get(&snapshot, released.as_bytes()).unwrap(), None);
        }
        assert_eq!(cache.free_bytes, entry_bytes(b"a", b"lock"));
    }
}
