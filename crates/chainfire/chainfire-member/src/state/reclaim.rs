//! Reclaims space after a compaction, in small steps in the background.
//!
//! A compaction only advances the compacted revision (see [`chainfire_core::reclaim`]). The reclaimer scans
//! the events up to that revision and deletes the versions that they superseded. Its progress is written in
//! the same batch as the deletions, so a crash at any point is safe. It never holds the store's lock.
//! Progress is not replicated, so members may be at different positions.

use std::sync::{
    Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, Ordering},
};

use chainfire_core::{EventRevision, reclaim::obsolete_events};
use kv_engine::Batch;
use prost::Message;
use tokio::sync::{Notify, watch};

use crate::state::{
    error::StorageError,
    layout::{encode_revision, history_key},
    record::{RECLAIM_KEY, ReclaimRecord},
    storage::logical_bytes,
    tables::{Tables, decode_history},
};

/// Maximum number of events scanned in one step.
const MAX_STEP_EVENTS: usize = 256;
/// A step ends once it has scanned this many bytes of events, so its last event may exceed the limit.
const MAX_STEP_BYTES: usize = 1 << 20;

/// Reclaims compacted versions and publishes its progress.
#[derive(Debug)]
pub(crate) struct Reclaimer {
    tables: Tables,
    /// Held during a step, and while the tables are replaced.
    step_lock: Mutex<()>,
    /// Notified after a compaction, and after the tables are replaced.
    pub(crate) wake: Notify,
    /// The highest compacted revision whose space has been fully reclaimed.
    done: watch::Sender<i64>,
    freed_bytes: AtomicU64,
}

impl Reclaimer {
    pub(crate) fn new(tables: Tables) -> Result<Reclaimer, StorageError> {
        let record = tables.reclaim_progress()?;
        Ok(Reclaimer {
            tables,
            step_lock: Mutex::new(()),
            wake: Notify::new(),
            done: watch::Sender::new(record.done),
            freed_bytes: AtomicU64::new(record.freed_bytes),
        })
    }

    /// Blocks steps while the guard is held, so that the tables can be replaced. Call [`Reclaimer::reload`]
    /// after replacing them.
    pub(crate) fn pause(&self) -> MutexGuard<'_, ()> {
        self.step_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reloads the progress after the tables were replaced.
    pub(crate) fn reload(&self) -> Result<(), StorageError> {
        self.publish(&self.tables.reclaim_progress()?);
        self.wake.notify_one();
        Ok(())
    }

    fn publish(&self, record: &ReclaimRecord) {
        self.freed_bytes.store(record.freed_bytes, Ordering::Relaxed);
        self.done.send_replace(record.done);
    }

    /// Total logical bytes reclaimed so far.
    pub(crate) fn freed_bytes(&self) -> u64 {
        self.freed_bytes.load(Ordering::Relaxed)
    }

    /// Subscribes to the highest compacted revision whose space has been fully reclaimed.
    pub(crate) fn subscribe_progress(&self) -> watch::Receiver<i64> {
        self.done.subscribe()
    }

    /// Runs one step. Returns false if there is nothing more to do until the next compaction.
    pub(crate) fn step(&self) -> Result<bool, StorageError> {
        let _guard = self.pause();
        // -1 means that nothing has been compacted.
        let compacted = self.tables.meta()?.map_or(-1, |meta| meta.compacted);
        let mut record = self.tables.reclaim_progress()?;
        if record.done >= compacted {
            return Ok(false);
        }
        // A pass scans up to a fixed target, over several steps. A later compaction waits for the next pass.
        let is_between_passes = record.target <= record.done;
        if is_between_passes {
            record.target = compacted;
        }
        let target = record.target;
        let mut batch = Batch::new();
        let is_pass_complete = self.scan_events(&mut record, target, &mut batch)?;
        if is_pass_complete {
            // The next pass starts with the events at `target` again. This pass had to keep them, deletions
            // included, because a watcher may start at the compacted revision.
            record.done = target;
            record.next_main = target;
            record.next_sub = 0;
        }
        batch.put(&self.tables.meta, RECLAIM_KEY, record.encode_to_vec());
        self.tables.engine.write(batch)?;
        self.publish(&record);
        Ok(record.done < compacted)
    }

    /// Scans the next events and adds the deletions of the versions that they superseded to `batch`. Advances
    /// the position in `record`. Returns true once all events up to revision `target` have been scanned.
    fn scan_events(
        &self,
        record: &mut ReclaimRecord,
        target: i64,
        batch: &mut Batch,
    ) -> Result<bool, StorageError> {
        let tables = &self.tables;
        let snapshot = tables.engine.snapshot()?;
        let from = EventRevision {
            main: record.next_main,
            sub: record.next_sub,
        };
        let mut bytes = 0;
        for (scanned, pair) in tables.events_in(&snapshot, from)?.enumerate() {
            let (position, event) = pair?;
            if position.main > target {
                return Ok(true);
            }
            if scanned >= MAX_STEP_EVENTS || bytes >= MAX_STEP_BYTES {
                return Ok(false);
            }
            bytes += event.size_bytes();
            for obsolete in obsolete_events(position, &event, target) {
                let key = history_key(&event.kv.key, obsolete);
                // The version is missing if an earlier pass scanned the same event and deleted it.
                let Some(version) = snapshot.get(&tables.history, &key)? else {
                    continue;
                };
                let value_bytes = decode_history(version)?.value_bytes as usize;
                record.freed_bytes += logical_bytes(event.kv.key.len(), value_bytes);
                batch.delete(&tables.history, key);
                batch.delete(&tables.revisions, encode_revision(obsolete));
            }
            let next = position.next();
            record.next_main = next.main;
            record.next_sub = next.sub;
        }
        Ok(true)
    }
}
