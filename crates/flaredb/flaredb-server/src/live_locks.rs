//! An in-memory copy of the `lock` table.
//!
//! Every lock that was ever released leaves a tombstone in the engine, and a range read has to step over all
//! of them. Readers therefore use an ordered map that holds only the live locks. The table remains the
//! durable copy, from which the map is loaded at start.
//!
//! Invariant: a [`TableSnapshot`] shows the locks and the engine as of one moment. Otherwise a reader could
//! miss both a lock and the commit record that replaced it.

use std::ops::{Bound, Deref, DerefMut};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kv_engine::{Batch, Engine, EngineError, Keyspace, Snapshot};

/// Encoded locks by key. A clone is cheap and does not see later changes.
type LockMap = imbl::OrdMap<Bytes, Bytes>;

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

/// An engine batch that may change locks. Only [`LiveLocks::write`] can write it.
#[derive(Debug, Default)]
pub(crate) struct TableBatch {
    batch: Batch,
    lock_edits: Vec<LockEdit>,
}

impl TableBatch {
    /// Stages a change for both the `lock` table and its copy in memory.
    pub(crate) fn edit_locks(&mut self, table: &Keyspace, edit: LockEdit) {
        match &edit {
            LockEdit::Put(key, lock) => self.batch.put(table, key.clone(), lock.clone()),
            LockEdit::Delete(key) => self.batch.delete(table, key.clone()),
            LockEdit::DeleteRange { start, end } => self.batch.delete_range(table, bounds(start, end)),
        }
        self.lock_edits.push(edit);
    }
}

impl Deref for TableBatch {
    type Target = Batch;

    fn deref(&self) -> &Batch {
        &self.batch
    }
}

impl DerefMut for TableBatch {
    fn deref_mut(&mut self) -> &mut Batch {
        &mut self.batch
    }
}

/// An engine snapshot with the locks of the same moment.
#[derive(Debug)]
pub(crate) struct TableSnapshot {
    snapshot: Snapshot,
    locks: LockMap,
}

impl TableSnapshot {
    /// Returns the encoded lock on `key`.
    pub(crate) fn lock(&self, key: &[u8]) -> Option<&Bytes> {
        self.locks.get(key)
    }

    /// Returns the encoded locks in `start..end`. An empty `end` means that there is no upper bound.
    pub(crate) fn locks<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
    ) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a Bytes)> {
        locks_in(&self.locks, start, end)
    }
}

impl Deref for TableSnapshot {
    type Target = Snapshot;

    fn deref(&self) -> &Snapshot {
        &self.snapshot
    }
}

/// The live locks of all regions of a store.
#[derive(Debug)]
pub(crate) struct LiveLocks {
    /// Held for a whole write, so that `Published::before_write` lacks no completed write.
    writer: Mutex<()>,
    published: Mutex<Published>,
}

#[derive(Debug)]
struct Published {
    locks: LockMap,
    /// While a write changes locks, the engine's state that matches `locks`. Readers use it instead of
    /// waiting, because a write can be as large as a region.
    before_write: Option<Snapshot>,
}

impl LiveLocks {
    pub(crate) fn load(engine: &Engine, table: &Keyspace) -> Result<LiveLocks, EngineError> {
        let mut locks = LockMap::new();
        for pair in engine
            .snapshot()?
            .range(table, (Bound::Unbounded, Bound::Unbounded))?
        {
            let (key, lock) = pair?;
            // Copy both, because they may be slices of a whole block of the engine.
            locks.insert(Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&lock));
        }
        let published = Published {
            locks,
            before_write: None,
        };
        Ok(LiveLocks {
            writer: Mutex::default(),
            published: Mutex::new(published),
        })
    }

    fn published(&self) -> MutexGuard<'_, Published> {
        self.published.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn snapshot(&self, engine: &Engine) -> Result<TableSnapshot, EngineError> {
        let published = self.published();
        let snapshot = match &published.before_write {
            Some(snapshot) => snapshot.clone(),
            None => engine.snapshot()?,
        };
        Ok(TableSnapshot {
            snapshot,
            locks: published.locks.clone(),
        })
    }

    /// Writes the batch to the engine and to the map. Readers see both changes at once.
    pub(crate) fn write(&self, engine: &Engine, batch: TableBatch) -> Result<(), EngineError> {
        let _writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        if batch.lock_edits.is_empty() {
            return engine.write(batch.batch);
        }
        let before_write = engine.snapshot()?;
        let mut locks = {
            let mut published = self.published();
            published.before_write = Some(before_write);
            published.locks.clone()
        };

        // An error ends the process. Until then, readers keep the state before this write.
        engine.write(batch.batch)?;
        for edit in batch.lock_edits {
            apply(&mut locks, edit);
        }
        let after_write = Published {
            locks,
            before_write: None,
        };
        // The old map is freed after the mutex is released.
        let _replaced = std::mem::replace(&mut *self.published(), after_write);
        Ok(())
    }
}

fn apply(locks: &mut LockMap, edit: LockEdit) {
    match edit {
        LockEdit::Put(key, lock) => {
            locks.insert(key, lock);
        }
        LockEdit::Delete(key) => {
            locks.remove(&key);
        }
        LockEdit::DeleteRange { start, end } => {
            let before = locks.clone();
            for (key, _) in locks_in(&before, &start, &end) {
                locks.remove(key);
            }
        }
    }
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

fn locks_in<'a>(
    locks: &'a LockMap,
    start: &'a [u8],
    end: &'a [u8],
) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a Bytes)> {
    locks.range::<_, [u8]>(bounds(start, end))
}

#[cfg(test)]
mod tests {
    use kv_engine::MemoryDisk;

    use super::*;

    #[test]
    fn the_map_equals_the_table_in_every_snapshot_and_after_a_restart() {
        let engine = Engine::memory(&MemoryDisk::new());
        let table = engine.keyspace("lock").unwrap();
        let locks = LiveLocks::load(&engine, &table).unwrap();
        let put = |key: &'static str| LockEdit::Put(key.into(), "lock".into());
        let delete_range = |start: &'static str, end: &'static str| LockEdit::DeleteRange {
            start: start.into(),
            end: end.into(),
        };
        let batches = [
            vec![put("a"), put("b"), put("c"), put("d"), put("e")],
            vec![LockEdit::Delete("a".into()), delete_range("e", "b")],
            vec![delete_range("b", "d"), put("c")],
            vec![delete_range("e", "")],
        ];
        let mut snapshots = Vec::new();
        for edits in batches {
            let mut batch = TableBatch::default();
            for edit in edits {
                batch.edit_locks(&table, edit);
            }
            locks.write(&engine, batch).unwrap();
            snapshots.push(locks.snapshot(&engine).unwrap());
        }
        let restarted = LiveLocks::load(&engine, &table).unwrap();
        snapshots.push(restarted.snapshot(&engine).unwrap());

        for (snapshot, expected) in snapshots.iter().zip(["abcde", "bcde", "cde", "cd", "cd"]) {
            let in_memory: Vec<u8> = snapshot.locks(b"", b"").map(|(key, _)| key[0]).collect();
            let stored = snapshot.range(&table, bounds(b"", b"")).unwrap();
            let stored: Vec<u8> = stored.map(|pair| pair.unwrap().0[0]).collect();
            assert_eq!(in_memory, expected.as_bytes());
            assert_eq!(stored, expected.as_bytes());
        }
    }
}
