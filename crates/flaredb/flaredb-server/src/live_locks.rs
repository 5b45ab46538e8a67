//! Keeps the `lock` table and its cache in step.
//!
//! Every lock that was ever released leaves a tombstone in the engine, and a range read has to step over all
//! of them. Readers therefore use a [`LockCache`], which holds only the live locks. The table remains the
//! durable copy, from which the cache is loaded at start.
//!
//! Invariant: a [`TableSnapshot`] shows the locks and the engine as of one moment. Otherwise a reader could
//! miss both a lock and the commit record that replaced it.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kv_engine::{Batch, Engine, EngineError, Keyspace, Snapshot};

use crate::lock_cache::{LockCache, LockEdit, LockIter, bounds};

/// Memory for the locks of a store, which is enough for about 250 000 with short keys.
pub(crate) const LOCK_CACHE_BYTES: usize = 64 << 20;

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
    locks: LockCache,
}

impl TableSnapshot {
    /// Returns the encoded lock on `key`.
    pub(crate) fn lock(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.locks.get(&self.snapshot, key)
    }

    /// Returns the encoded locks in `start..end`. An empty `end` means that there is no upper bound.
    pub(crate) fn locks<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> Result<LockIter<'a>, EngineError> {
        self.locks.range(&self.snapshot, start, end)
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
    locks: LockCache,
    /// While a write changes locks, the engine's state that matches `locks`. Readers use it instead of
    /// waiting, because a write can be as large as a region.
    before_write: Option<Snapshot>,
}

impl LiveLocks {
    pub(crate) fn load(engine: &Engine, table: Keyspace, max_bytes: usize) -> Result<LiveLocks, EngineError> {
        let locks = LockCache::load(&engine.snapshot()?, table, max_bytes)?;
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

    /// Writes the batch to the engine and to the cache. Readers see both changes at once.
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
            locks.apply(edit);
        }
        if locks.has_overflow() {
            locks.shrink_overflow(&engine.snapshot()?)?;
        }
        let after_write = Published {
            locks,
            before_write: None,
        };
        // The old cache is freed after the mutex is released.
        let _replaced = std::mem::replace(&mut *self.published(), after_write);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_engine::MemoryDisk;

    use super::*;

    #[test]
    fn the_cache_equals_the_table_in_every_snapshot_and_after_a_restart() {
        for max_bytes in [0, 150, 300, LOCK_CACHE_BYTES] {
            check_snapshots(max_bytes);
        }
    }

    fn check_snapshots(max_bytes: usize) {
        let engine = Engine::memory(&MemoryDisk::new());
        let table = engine.keyspace("lock").unwrap();
        let locks = LiveLocks::load(&engine, table.clone(), max_bytes).unwrap();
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
        let restarted = LiveLocks::load(&engine, table.clone(), max_bytes).unwrap();
        snapshots.push(restarted.snapshot(&engine).unwrap());

        for (snapshot, expected) in snapshots.iter().zip(["abcde", "bcde", "cde", "cd", "cd"]) {
            let in_memory: Vec<u8> = snapshot
                .locks(b"", b"")
                .unwrap()
                .map(|pair| pair.unwrap().0[0])
                .collect();
            let stored = snapshot.range(&table, bounds(b"", b"")).unwrap();
            let stored: Vec<u8> = stored.map(|pair| pair.unwrap().0[0]).collect();
            assert_eq!(in_memory, expected.as_bytes());
            assert_eq!(stored, expected.as_bytes());
        }
    }
}
