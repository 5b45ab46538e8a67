//! The write buffer, and the checkpoints that move its content to the backend.
//!
//! ```text
//!   write ──> active layer ──freeze──> frozen layer ──sync the log, then write──> backend
//! ```
//!
//! A read takes the first of the three that knows its key. The frozen layer stays until the backend has all of
//! it, so it hides a half-written checkpoint.
//!
//! Locks are taken in the order `checkpoint_lock`, `status`, `layers`. Only the first is held during I/O.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::backend::{Backend, Replace};
use crate::batch::Batch;
use crate::error::EngineError;
use crate::keyspace::Keyspace;
use crate::layer::{Changes, Layer};
use crate::mutex::lock;
use crate::snapshot::Snapshot;

/// The engine is backlogged while its active layer exceeds this multiple of the configured size.
const BACKLOG_FACTOR: u64 = 2;
/// A write blocks while the active layer exceeds this multiple of the configured size.
const HARD_LIMIT_FACTOR: u64 = 8;

pub(crate) type SyncLog = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Size of the active layer at which a checkpoint is due.
    pub(crate) buffer_bytes: u64,
    /// Amount of puts in an append-only keyspace from which they are written ahead of their checkpoint.
    pub(crate) ingest_bytes: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Layers {
    pub(crate) active: Arc<Layer>,
    pub(crate) frozen: Option<Arc<Layer>>,
}

impl Layers {
    /// Returns `None` if only the backend knows the key.
    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Option<Option<Bytes>> {
        let newest = self.active.get(keyspace, key);
        newest.or_else(|| self.frozen.as_ref()?.get(keyspace, key))
    }
}

#[derive(Default)]
struct Status {
    /// Whether anything was written since the last freeze.
    is_dirty: bool,
    /// Number of batches written so far.
    batches: u64,
    active_bytes: u64,
    frozen_bytes: u64,
    is_closing: bool,
    /// The error of a failed checkpoint. Its layer stays frozen, so that reads remain correct.
    failure: Option<EngineError>,
    sync_log: Option<SyncLog>,
    /// The append-only keyspaces, in the order of their declaration.
    append_only: Vec<Keyspace>,
}

impl Status {
    fn check(&self) -> Result<(), EngineError> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

pub(crate) struct Buffer {
    pub(crate) backend: Backend,
    limits: Limits,
    /// Held for a whole checkpoint, and while an import switches keyspaces.
    checkpoint_lock: Mutex<()>,
    /// The writers' lock. It is held for every change of `layers`.
    status: Mutex<Status>,
    /// The readers' lock.
    layers: RwLock<Layers>,
    /// Wakes the checkpoint thread.
    work: Condvar,
    /// Wakes those who wait for the active layer to shrink.
    room: Condvar,
    is_backlogged: AtomicBool,
    /// The size of both layers. The disk backend keeps that much space free.
    buffered_bytes: Arc<AtomicU64>,
}

impl std::fmt::Debug for Buffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Buffer")
            .field("backend", &self.backend)
            .finish_non_exhaustive()
    }
}

impl Buffer {
    pub(crate) fn new(backend: Backend, limits: Limits) -> Buffer {
        let buffered_bytes = match &backend {
            Backend::Disk(disk) => disk.buffered_bytes(),
            Backend::Memory(_) => Arc::default(),
        };
        Buffer {
            backend,
            limits,
            checkpoint_lock: Mutex::default(),
            status: Mutex::default(),
            layers: RwLock::default(),
            work: Condvar::new(),
            room: Condvar::new(),
            is_backlogged: AtomicBool::new(false),
            buffered_bytes,
        }
    }

    fn layers(&self) -> RwLockReadGuard<'_, Layers> {
        self.layers.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn layers_mut(&self) -> RwLockWriteGuard<'_, Layers> {
        self.layers.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_write_ahead(&self, sync_log: SyncLog) {
        // The earlier function is dropped after the lock is released, because it may own a whole log.
        let _earlier = lock(&self.status).sync_log.replace(sync_log);
    }

    pub(crate) fn declare_append_only(&self, keyspace: &Keyspace) {
        let mut status = lock(&self.status);
        if !status.append_only.contains(keyspace) {
            status.append_only.push(keyspace.clone());
        }
    }

    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.backend.check_alive()?;
        let buffered = self.layers().get(keyspace, key);
        match buffered {
            Some(value) => Ok(value),
            // If a checkpoint has changed the key meanwhile, the value was written during this call.
            None => self.backend.get(keyspace, key),
        }
    }

    pub(crate) fn snapshot(&self) -> Result<Snapshot, EngineError> {
        // While the lock is held, the backend can change only in keys that the frozen layer hides.
        let guard = self.layers();
        let backend = self.backend.snapshot()?;
        let layers = guard.clone();
        drop(guard);
        Ok(Snapshot::new(layers, backend))
    }

    pub(crate) fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.backend.validate(&batch)?;
        let mut status = self.wait_until_within(HARD_LIMIT_FACTOR)?;
        let was_dirty = std::mem::replace(&mut status.is_dirty, true);
        let was_full = self.is_full(&status);
        status.batches += 1;
        status.active_bytes = self.apply(batch);
        self.publish_sizes(&status);
        let is_full = self.is_full(&status);
        drop(status);

        match &self.backend {
            Backend::Memory(_) if is_full => return self.checkpoint(),
            // This is the only system call of a write, and it happens twice per checkpoint.
            Backend::Disk(_) if !was_dirty || (is_full && !was_full) => self.work.notify_one(),
            _ => {}
        }
        Ok(())
    }

    /// Applies a batch to the active layer and returns the layer's size. The caller holds the writers' lock.
    fn apply(&self, batch: Batch) -> u64 {
        if batch.is_short() {
            let mut layers = self.layers_mut();
            Arc::make_mut(&mut layers.active).apply(batch);
            return layers.active.memory_bytes();
        }
        let mut updated = Layer::clone(&self.layers().active);
        updated.apply(batch);
        let bytes = updated.memory_bytes();
        // The replaced layer is freed after the readers' lock is released.
        let _replaced = std::mem::replace(&mut self.layers_mut().active, Arc::new(updated));
        bytes
    }

    fn is_full(&self, status: &Status) -> bool {
        status.active_bytes >= self.limits.buffer_bytes
    }

    fn exceeds(&self, status: &Status, factor: u64) -> bool {
        status.active_bytes > self.limits.buffer_bytes.saturating_mul(factor)
    }

    fn publish_sizes(&self, status: &Status) {
        let buffered_bytes = status.active_bytes + status.frozen_bytes;
        self.buffered_bytes.store(buffered_bytes, Ordering::Relaxed);
        let is_backlogged = self.exceeds(status, BACKLOG_FACTOR);
        self.is_backlogged.store(is_backlogged, Ordering::Relaxed);
    }

    pub(crate) fn buffered_bytes(&self) -> u64 {
        self.buffered_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn is_backlogged(&self) -> bool {
        self.is_backlogged.load(Ordering::Relaxed)
    }

    pub(crate) fn wait_for_room(&self) -> Result<(), EngineError> {
        self.backend.check_alive()?;
        self.wait_until_within(BACKLOG_FACTOR).map(drop)
    }

    /// Takes the writers' lock once the active layer is at most `factor` times its configured size.
    fn wait_until_within(&self, factor: u64) -> Result<MutexGuard<'_, Status>, EngineError> {
        let must_wait = |status: &mut Status| status.failure.is_none() && self.exceeds(status, factor);
        let status = self.room.wait_while(lock(&self.status), must_wait);
        let status = status.unwrap_or_else(PoisonError::into_inner);
        status.check()?;
        Ok(status)
    }

    /// Sleeps until the active layer is full, has been dirty for `max_age`, or has not changed for `max_idle`.
    /// Returns false if the engine is closing.
    pub(crate) fn wait_until_due(&self, max_age: Duration, max_idle: Duration) -> bool {
        let is_clean = |status: &mut Status| !status.is_closing && !status.is_dirty;
        let status = self.work.wait_while(lock(&self.status), is_clean);
        let mut status = status.unwrap_or_else(PoisonError::into_inner);

        let dirty_since = Instant::now();
        let can_wait = |status: &mut Status| !status.is_closing && !self.is_full(status);
        loop {
            let batches_before = status.batches;
            let waited = self.work.wait_timeout_while(status, max_idle, can_wait);
            (status, _) = waited.unwrap_or_else(PoisonError::into_inner);
            let is_idle = status.batches == batches_before;
            if is_idle || !can_wait(&mut status) || dirty_since.elapsed() >= max_age {
                return !status.is_closing;
            }
        }
    }

    pub(crate) fn close(&self) {
        lock(&self.status).is_closing = true;
        self.work.notify_one();
    }

    /// Makes every later write and checkpoint fail with the first such error.
    pub(crate) fn poison(&self, error: &EngineError) {
        lock(&self.status).failure.get_or_insert_with(|| error.clone());
        self.room.notify_all();
    }

    /// Moves everything written so far to the backend, without syncing it.
    pub(crate) fn checkpoint(&self) -> Result<(), EngineError> {
        self.checkpoint_locked(&lock(&self.checkpoint_lock))
    }

    pub(crate) fn persist(&self) -> Result<(), EngineError> {
        self.checkpoint()?;
        self.backend.persist().inspect_err(|error| self.poison(error))
    }

    fn checkpoint_locked(&self, _checkpoint_lock: &MutexGuard<'_, ()>) -> Result<(), EngineError> {
        let outcome = self.freeze().and_then(|frozen| match frozen {
            Some(layer) => self.write_frozen(&layer),
            None => Ok(()),
        });
        outcome.inspect_err(|error| self.poison(error))
    }

    /// Freezes the active layer and returns it, unless nothing was written.
    fn freeze(&self) -> Result<Option<Arc<Layer>>, EngineError> {
        let mut status = lock(&self.status);
        status.check()?;
        if self.layers().frozen.is_some() {
            return Err(EngineError::CheckpointPanicked);
        }
        if !std::mem::take(&mut status.is_dirty) {
            return Ok(None);
        }
        let mut layers = self.layers_mut();
        let frozen = std::mem::take(&mut layers.active);
        layers.frozen = Some(frozen.clone());
        drop(layers);

        let may_have_waiters = self.exceeds(&status, BACKLOG_FACTOR);
        status.frozen_bytes = std::mem::take(&mut status.active_bytes);
        self.publish_sizes(&status);
        if may_have_waiters {
            self.room.notify_all();
        }
        Ok(Some(frozen))
    }

    fn write_frozen(&self, layer: &Layer) -> Result<(), EngineError> {
        let status = lock(&self.status);
        let sync_log = status.sync_log.clone();
        let append_only = status.append_only.clone();
        drop(status);

        if let Some(sync_log) = sync_log {
            sync_log().map_err(EngineError::WriteAhead)?;
        }
        let ingested = self.ingest(layer, &append_only)?;
        self.backend.commit(layer, &ingested)?;

        let mut status = lock(&self.status);
        self.layers_mut().frozen = None;
        status.frozen_bytes = 0;
        self.publish_sizes(&status);
        Ok(())
    }

    /// Writes large amounts of puts in append-only keyspaces ahead of the checkpoint, and returns those
    /// keyspaces. No keyspace gets ahead of one that was declared before it.
    fn ingest(&self, layer: &Layer, append_only: &[Keyspace]) -> Result<Vec<Keyspace>, EngineError> {
        let changed = append_only
            .iter()
            .filter_map(|keyspace| Some((keyspace, layer.keyspaces.get(keyspace)?)));
        // A put that follows a range deletion may replace a value that is still visible on disk.
        let mut candidates: Vec<_> = changed
            .take_while(|(_, changes)| changes.tombstones().next().is_none())
            .collect();
        let last_large = candidates
            .iter()
            .rposition(|(_, changes)| put_bytes(changes) >= self.limits.ingest_bytes);
        candidates.truncate(last_large.map_or(0, |position| position + 1));

        let mut ingested = Vec::new();
        for (keyspace, changes) in candidates {
            if !self.backend.ingest(keyspace, changes)? {
                break;
            }
            ingested.push(keyspace.clone());
        }
        Ok(ingested)
    }

    /// Completes an import of `keyspaces`.
    pub(crate) fn replace(&self, keyspaces: &[Keyspace], replace: Replace) -> Result<(), EngineError> {
        // The switch is durable, so all earlier batches must reach the disk before it, and in whole.
        let checkpoint_lock = lock(&self.checkpoint_lock);
        self.checkpoint_locked(&checkpoint_lock)?;
        replace.finish(|switch_backend| {
            let mut status = lock(&self.status);
            let mut layers = self.layers_mut();
            switch_backend();
            let active = Arc::make_mut(&mut layers.active);
            for keyspace in keyspaces {
                active.keyspaces.remove(keyspace);
            }
            status.active_bytes = active.memory_bytes();
            self.publish_sizes(&status);
            self.room.notify_all();
        })
    }
}

fn put_bytes(changes: &Changes) -> u64 {
    let sizes = changes
        .puts()
        .map(|(key, value)| (key.len() + value.len()) as u64);
    sizes.sum()
}
