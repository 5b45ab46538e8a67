//! The on-disk backend, built on fjall.
//!
//! fjall has no range tombstones, so a range delete reads the keys in the range and deletes each of them.
//!
//! An import replaces the whole content of keyspaces atomically, which fjall cannot do either. Each of our
//! keyspaces is therefore a fjall keyspace named `NAME.GENERATION`, and a small extra keyspace records the
//! current generations. An import fills the next generation and then updates that record.

mod reclaim;
mod rewrite;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use bytes::Bytes;
use fjall::{Database, KeyspaceCreateOptions, PersistMode, Readable};
use hearth_disk::durable;

use crate::batch::Batch;
use crate::unfinished;
use crate::{EngineConfig, EngineError, Keyspace};

/// Name of the fjall keyspace that maps each keyspace name to its current generation (u64, little-endian).
const GENERATIONS_KEYSPACE: &str = "#generations";

/// The size of one journal file, which is also the smallest total journal limit that fjall accepts.
const JOURNAL_BYTES: u64 = 64 << 20;

/// One generation of a keyspace, and the fjall keyspace that stores it.
#[derive(Clone)]
struct Generation {
    number: u64,
    handle: fjall::Keyspace,
}

/// The current generation of each open keyspace, by name. The map is copied on write, so a snapshot keeps the
/// handles that it started with.
type Handles = Arc<BTreeMap<Arc<str>, Generation>>;

#[derive(Clone)]
pub(crate) struct Disk {
    inner: Arc<Inner>,
}

struct Inner {
    path: PathBuf,
    db: Database,
    /// The keyspace [`GENERATIONS_KEYSPACE`].
    generations: fjall::Keyspace,
    memtable_bytes: u64,
    handles: RwLock<Handles>,
    /// The writer lock. It is held while a batch is resolved and written, and while generations change.
    writer: Mutex<WriteStats>,
    /// While a batch is being committed, this holds the state before it, and new snapshots use that state.
    ///
    /// A fresh fjall snapshot could see part of the batch: if a flush finishes during the commit, fjall
    /// advances its visible sequence number past the batch.
    snapshot_before_write: Mutex<Option<Arc<fjall::Snapshot>>>,
    /// Locked for the duration of a reclaim pass.
    reclaim_history: Mutex<reclaim::History>,
}

#[derive(Default)]
struct WriteStats {
    written_bytes: u64,
    /// Number of deletions per keyspace since the engine was opened.
    deletions: BTreeMap<Arc<str>, u64>,
    /// `written_bytes` at the last `persist`, or `None` before the first.
    synced_bytes: Option<u64>,
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Disk")
            .field("path", &self.inner.path)
            .finish_non_exhaustive()
    }
}

impl Disk {
    pub(crate) fn open(path: &Path, config: &EngineConfig) -> Result<Disk, EngineError> {
        // fjall would create the directory without syncing its parent.
        durable::create_dir_all(path, durable::DEFAULT_DIR_MODE).map_err(|e| io_error(path, &e))?;
        // Remove the files of a database whose creation was interrupted.
        unfinished::clear(path)?;

        let builder = Database::builder(path)
            .cache_size(config.cache_bytes)
            .max_journaling_size(JOURNAL_BYTES)
            // This filter lets `reclaim` cancel a compaction. It keeps every entry.
            .with_compaction_filter_factories(Arc::new(|_| Some(rewrite::filter_factory())))
            .worker_threads(config.workers);
        // fjall panics on some kinds of corruption. Turn that into an error for the caller.
        let opened = catch_unwind(AssertUnwindSafe(|| builder.open()));
        let db = match opened {
            Ok(result) => result.map_err(|e| engine_error(path, e))?,
            Err(_) => {
                let reason = "its files contradict each other".to_owned();
                return Err(EngineError::Damaged {
                    path: path.to_owned(),
                    reason,
                });
            }
        };

        let generations = open_keyspace(&db, path, GENERATIONS_KEYSPACE, KeyspaceCreateOptions::default())?;
        let inner = Inner {
            path: path.to_owned(),
            db,
            generations,
            memtable_bytes: config.memtable_bytes,
            handles: RwLock::default(),
            writer: Mutex::default(),
            snapshot_before_write: Mutex::default(),
            reclaim_history: Mutex::new(reclaim::History::new()),
        };
        Ok(Disk {
            inner: Arc::new(inner),
        })
    }

    fn error(&self, error: fjall::Error) -> EngineError {
        engine_error(&self.inner.path, error)
    }

    fn handles(&self) -> Handles {
        self.inner
            .handles
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn handle(&self, keyspace: &Keyspace) -> Result<fjall::Keyspace, EngineError> {
        find_handle(&self.handles(), keyspace)
    }

    /// Takes the writer lock. Poisoning is ignored, because fjall's batches are atomic and a panicked writer
    /// leaves no partial write.
    fn lock_writer(&self) -> MutexGuard<'_, WriteStats> {
        self.inner.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_snapshot_before_write(&self) -> MutexGuard<'_, Option<Arc<fjall::Snapshot>>> {
        self.inner
            .snapshot_before_write
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes `generation` the current generation of keyspace `name`. Returns the one that it replaces.
    fn set_current(&self, name: Arc<str>, generation: Generation) -> Option<Generation> {
        let mut handles = self.inner.handles.write().unwrap_or_else(PoisonError::into_inner);
        let mut updated = BTreeMap::clone(&handles);
        let old = updated.insert(name, generation);
        *handles = Arc::new(updated);
        old
    }

    fn open_generation(&self, name: &str, number: u64) -> Result<Generation, EngineError> {
        let options = KeyspaceCreateOptions::default().max_memtable_size(self.inner.memtable_bytes);
        let fjall_name = format!("{name}.{number}");
        let handle = open_keyspace(&self.inner.db, &self.inner.path, &fjall_name, options)?;
        Ok(Generation { number, handle })
    }

    /// Opens the current generation of keyspace `name`, creating it if needed.
    pub(crate) fn create(&self, name: &str) -> Result<(), EngineError> {
        let _writer = self.lock_writer();
        if self.handles().contains_key(name) {
            return Ok(());
        }
        let current_number = self.stored_generation(name)?;

        // Delete other generations, which an interrupted import or its cleanup left behind.
        for fjall_name in self.inner.db.list_keyspace_names() {
            let Some((base_name, suffix)) = fjall_name.rsplit_once('.') else {
                continue;
            };
            if base_name == name && suffix != current_number.to_string() {
                let stale = self
                    .inner
                    .db
                    .keyspace(&fjall_name, KeyspaceCreateOptions::default);
                let stale = stale.map_err(|e| self.error(e))?;
                self.inner.db.delete_keyspace(stale).map_err(|e| self.error(e))?;
            }
        }

        let generation = self.open_generation(name, current_number)?;
        self.set_current(name.into(), generation);
        Ok(())
    }

    /// Returns the recorded generation of a keyspace. It is 0 until the first import.
    fn stored_generation(&self, name: &str) -> Result<u64, EngineError> {
        let stored = self.inner.generations.get(name).map_err(|e| self.error(e))?;
        let Some(bytes) = stored else {
            return Ok(0);
        };
        match <[u8; 8]>::try_from(bytes.as_ref()) {
            Ok(array) => Ok(u64::from_le_bytes(array)),
            Err(_) => Err(EngineError::Damaged {
                path: self.inner.path.clone(),
                reason: format!("the generation of keyspace `{name}` is malformed"),
            }),
        }
    }

    pub(crate) fn write(&self, batch: Batch) -> Result<(), EngineError> {
        let mut writer = self.lock_writer();
        let handles = self.handles();
        // Expand range deletes into the keys that they cover.
        let resolved = batch.resolve(|keyspace, bounds| {
            let handle = find_handle(&handles, keyspace)?;
            let keys = handle
                .range::<&[u8], _>(bounds)
                .map(|entry| entry.key().map(Bytes::from));
            keys.collect::<Result<_, _>>().map_err(|e| self.error(e))
        })?;

        // Each change is a key with its new value, or with `None` to delete it.
        let mut fjall_batch = self.inner.db.batch();
        for (keyspace, changes) in resolved {
            let handle = find_handle(&handles, &keyspace)?;
            let deletions = changes.values().filter(|value| value.is_none()).count();
            *writer.deletions.entry(keyspace.name).or_default() += deletions as u64;
            for (key, value) in changes {
                writer.written_bytes += (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64;
                match value {
                    Some(value) => fjall_batch.insert(&handle, key, value),
                    None => fjall_batch.remove(&handle, key),
                }
            }
        }

        // While the batch is being committed, new snapshots get the state from before it.
        *self.lock_snapshot_before_write() = Some(Arc::new(self.inner.db.snapshot()));
        let committed = fjall_batch.commit();
        *self.lock_snapshot_before_write() = None;
        committed.map_err(|e| self.error(e))
    }

    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self.handle(keyspace)?.get(key).map_err(|e| self.error(e))?;
        Ok(value.map(Bytes::from))
    }

    pub(crate) fn snapshot(&self) -> Result<DiskSnapshot, EngineError> {
        // Hold the lock, so that no generation changes between taking the snapshot and copying the handles.
        let handles = self.inner.handles.read().unwrap_or_else(PoisonError::into_inner);
        let before_write = self.lock_snapshot_before_write();
        let snapshot = match &*before_write {
            Some(snapshot) => snapshot.clone(),
            None => Arc::new(self.inner.db.snapshot()),
        };
        Ok(DiskSnapshot {
            disk: self.clone(),
            snapshot,
            handles: handles.clone(),
        })
    }

    /// Makes all writes durable. Many Raft groups share an engine and each calls this, so the sync is skipped
    /// if nothing was written since the last one.
    pub(crate) fn persist(&self) -> Result<(), EngineError> {
        let mut writer = self.lock_writer();
        if writer.synced_bytes != Some(writer.written_bytes) {
            self.sync()?;
            writer.synced_bytes = Some(writer.written_bytes);
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.inner
            .db
            .persist(PersistMode::SyncAll)
            .map_err(|e| self.error(e))
    }

    pub(crate) fn disk_bytes(&self) -> Result<u64, EngineError> {
        self.inner.db.disk_space().map_err(|e| self.error(e))
    }

    /// Starts an import by opening an empty next generation of each keyspace.
    pub(crate) fn begin_replace(&self, keyspaces: &[Keyspace]) -> Result<DiskReplace, EngineError> {
        let _writer = self.lock_writer();
        let handles = self.handles();
        let mut next_generations = BTreeMap::new();
        for keyspace in keyspaces {
            let Some(current) = handles.get(&keyspace.name) else {
                return Err(EngineError::NoKeyspace(keyspace.name().to_owned()));
            };
            let next = self.open_generation(keyspace.name(), current.number + 1)?;
            // An abandoned import may have left data here. Clear only in that case, because a `clear` is
            // expensive: it is journaled, and the next start then replays all later writes into memory, even
            // those that were flushed.
            if !next.handle.is_empty().map_err(|e| self.error(e))? {
                next.handle.clear().map_err(|e| self.error(e))?;
            }
            next_generations.insert(keyspace.name.clone(), next);
        }
        Ok(DiskReplace {
            disk: self.clone(),
            next_generations,
        })
    }
}

/// Opens or creates a fjall keyspace. Syncs the parent of a new keyspace's directory, which fjall does not
/// do.
fn open_keyspace(
    db: &Database,
    path: &Path,
    name: &str,
    options: KeyspaceCreateOptions,
) -> Result<fjall::Keyspace, EngineError> {
    let is_new = !db.keyspace_exists(name);
    let keyspace = db.keyspace(name, || options).map_err(|e| engine_error(path, e))?;
    if is_new {
        durable::sync_parent(keyspace.path()).map_err(|e| io_error(path, &e))?;
    }
    Ok(keyspace)
}

fn find_handle(handles: &Handles, keyspace: &Keyspace) -> Result<fjall::Keyspace, EngineError> {
    match handles.get(&keyspace.name) {
        Some(current) => Ok(current.handle.clone()),
        None => Err(EngineError::NoKeyspace(keyspace.name().to_owned())),
    }
}

/// An import in progress, which writes to the next generation of each keyspace.
pub(crate) struct DiskReplace {
    disk: Disk,
    next_generations: BTreeMap<Arc<str>, Generation>,
}

impl std::fmt::Debug for DiskReplace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskReplace")
            .field("disk", &self.disk)
            .finish_non_exhaustive()
    }
}

impl DiskReplace {
    pub(crate) fn put(&mut self, name: &str, pairs: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        let Some(next) = self.next_generations.get(name) else {
            return Err(EngineError::Import(
                "it has a keyspace that is not being replaced",
            ));
        };
        let _writer = self.disk.lock_writer();
        let mut batch = self.disk.inner.db.batch();
        for (key, value) in pairs {
            batch.insert(&next.handle, key, value);
        }
        batch.commit().map_err(|e| self.disk.error(e))
    }

    /// Switches all keyspaces to their new generations in one batch, and deletes the old generations once
    /// that is durable.
    pub(crate) fn finish(mut self) -> Result<(), EngineError> {
        // Take the generations out of `self`, so that `drop` does not clear them.
        let next_generations = std::mem::take(&mut self.next_generations);
        let disk = &self.disk;
        let _writer = disk.lock_writer();
        let mut batch = disk.inner.db.batch();
        for (name, next) in &next_generations {
            batch.insert(
                &disk.inner.generations,
                name.as_bytes(),
                next.number.to_le_bytes(),
            );
        }
        // All keyspaces share one ordered journal, so once the switch is durable, so is the imported data.
        batch.commit().map_err(|e| disk.error(e))?;
        disk.sync()?;

        for (name, next) in next_generations {
            if let Some(old) = disk.set_current(name, next) {
                disk.inner
                    .db
                    .delete_keyspace(old.handle)
                    .map_err(|e| disk.error(e))?;
            }
        }
        Ok(())
    }
}

impl Drop for DiskReplace {
    /// Frees the space of an unfinished import. If that fails, the next import or the next open clears it.
    fn drop(&mut self) {
        for next in self.next_generations.values() {
            let _ = next.handle.clear();
        }
    }
}

#[derive(Clone)]
pub(crate) struct DiskSnapshot {
    disk: Disk,
    snapshot: Arc<fjall::Snapshot>,
    handles: Handles,
}

impl std::fmt::Debug for DiskSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskSnapshot")
            .field("disk", &self.disk)
            .finish_non_exhaustive()
    }
}

impl DiskSnapshot {
    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let handle = find_handle(&self.handles, keyspace)?;
        let value = self.snapshot.get(&handle, key).map_err(|e| self.disk.error(e))?;
        Ok(value.map(Bytes::from))
    }

    pub(crate) fn range(
        &self,
        keyspace: &Keyspace,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Result<DiskRange, EngineError> {
        let handle = find_handle(&self.handles, keyspace)?;
        let iter = self.snapshot.range::<&[u8], _>(&handle, bounds);
        Ok(DiskRange {
            iter,
            disk: self.disk.clone(),
        })
    }
}

pub(crate) struct DiskRange {
    iter: fjall::Iter,
    disk: Disk,
}

impl std::fmt::Debug for DiskRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskRange").finish_non_exhaustive()
    }
}

impl DiskRange {
    fn pair(&self, guard: fjall::Guard) -> Result<(Bytes, Bytes), EngineError> {
        let (key, value) = guard.into_inner().map_err(|e| self.disk.error(e))?;
        Ok((key.into(), value.into()))
    }

    pub(crate) fn next(&mut self) -> Option<Result<(Bytes, Bytes), EngineError>> {
        let guard = self.iter.next()?;
        Some(self.pair(guard))
    }

    pub(crate) fn next_back(&mut self) -> Option<Result<(Bytes, Bytes), EngineError>> {
        let guard = self.iter.next_back()?;
        Some(self.pair(guard))
    }
}

fn io_error(path: &Path, error: &std::io::Error) -> EngineError {
    EngineError::Io {
        path: path.to_owned(),
        reason: error.to_string(),
    }
}

/// Translates an error of fjall. One that is not known to have another cause is reported as damage.
fn engine_error(path: &Path, error: fjall::Error) -> EngineError {
    let path = path.to_owned();
    match error {
        fjall::Error::Locked => EngineError::Locked { path },
        fjall::Error::Io(e) if is_corruption(&e) => EngineError::Damaged {
            path,
            reason: e.to_string(),
        },
        fjall::Error::Io(e) => EngineError::Io {
            path,
            reason: e.to_string(),
        },
        fjall::Error::InvalidVersion(version) => EngineError::Version {
            path,
            version: format!("{version:?}"),
        },
        fjall::Error::Poisoned => EngineError::Io {
            path,
            reason: "an earlier write or sync failed".to_owned(),
        },
        fjall::Error::Storage(fjall::LsmError::Io(e)) if !is_corruption(&e) => EngineError::Io {
            path,
            reason: e.to_string(),
        },
        other => EngineError::Damaged {
            path,
            reason: format!("{other:?}"),
        },
    }
}

/// Whether an I/O error is caused by the files' content and not by the operating system.
fn is_corruption(error: &std::io::Error) -> bool {
    use std::io::ErrorKind;
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::InvalidData | ErrorKind::NotFound
    )
}
