//! The on-disk backend, built on fjall.
//!
//! An import replaces the whole content of keyspaces atomically, which fjall cannot do. Each of our
//! keyspaces is therefore a fjall keyspace named `NAME.GENERATION`, and a small extra keyspace records the
//! current generations. An import fills the next generation and then updates that record.

mod checkpoint;
mod reclaim;
mod replace;
mod rewrite;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

use bytes::Bytes;
use fjall::config::PartitioningPolicy;
use fjall::{Database, KeyspaceCreateOptions, PersistMode, Readable};
use hearth_disk::durable;
use hearth_scrub::{CheckError, Reader};

use crate::batch::Batch;
use crate::config::EngineConfig;
use crate::error::EngineError;
use crate::keyspace::{Keyspace, KeyspaceMap};
use crate::mutex::lock;
use crate::span::{Direction, Span};
use crate::{unfinished, verify};
pub(crate) use replace::DiskReplace;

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

/// The current generation of each open keyspace. The map is copied on write, so a snapshot keeps the
/// handles that it started with.
type Handles = Arc<KeyspaceMap<Generation>>;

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
    /// The writer lock. It is held while a batch is committed, and while generations change.
    writer: Mutex<WriteStats>,
    /// Held while an ingestion has table files that its keyspace does not list yet.
    ingestion_lock: Mutex<()>,
    /// The journals that existed before the engine was opened, and are not yet known to be deleted.
    inherited_journals: Mutex<Vec<PathBuf>>,
    /// The size of the write buffer, whose content will need disk space.
    buffered_bytes: Arc<AtomicU64>,
    /// Locked for the duration of a reclaim pass.
    reclaim_history: Mutex<reclaim::History>,
    failure_hook: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

#[derive(Default)]
struct WriteStats {
    written_bytes: u64,
    /// Number of deletions per keyspace since the engine was opened.
    deletions: KeyspaceMap<u64>,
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
        verify::verify_structure(path, &Reader::Closed).map_err(|e| check_error(path, e))?;
        let inherited_journals = checkpoint::list_journals(path).map_err(|e| io_error(path, &e))?;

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

        // fjall resumes its sequence numbers without regard to its catalog, and reuses the IDs of deleted
        // keyspaces. An old removal could then outrank a new keyspace, which the next open would delete.
        let catalog_number =
            verify::catalog::highest_sequence_number(path).map_err(|e| file_error(path, e))?;
        db.supervisor.seqno.fetch_max(catalog_number + 1);

        let generations = open_keyspace(&db, path, GENERATIONS_KEYSPACE, KeyspaceCreateOptions::default())?;
        let inner = Inner {
            path: path.to_owned(),
            db,
            generations,
            memtable_bytes: config.memtable_bytes,
            handles: RwLock::default(),
            writer: Mutex::default(),
            ingestion_lock: Mutex::default(),
            inherited_journals: Mutex::new(inherited_journals),
            buffered_bytes: Arc::default(),
            reclaim_history: Mutex::new(reclaim::History::new()),
            failure_hook: OnceLock::new(),
        };
        Ok(Disk {
            inner: Arc::new(inner),
        })
    }

    pub(crate) fn set_failure_hook(&self, hook: Box<dyn Fn() + Send + Sync>) {
        let _ = self.inner.failure_hook.set(hook);
    }

    fn error(&self, error: fjall::Error) -> EngineError {
        if let Some(hook) = self.inner.failure_hook.get() {
            hook();
        }
        engine_error(&self.inner.path, error)
    }

    fn handles(&self) -> Handles {
        self.inner
            .handles
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the counter in which the write buffer reports its size.
    pub(crate) fn buffered_bytes(&self) -> Arc<AtomicU64> {
        self.inner.buffered_bytes.clone()
    }

    /// Takes the writer lock. Poisoning is ignored, because fjall's batches are atomic and a panicked writer
    /// leaves no partial write.
    fn lock_writer(&self) -> MutexGuard<'_, WriteStats> {
        lock(&self.inner.writer)
    }

    /// Makes `generation` the current generation of `keyspace`. Returns the one that it replaces.
    fn set_current(&self, keyspace: &Keyspace, generation: Generation) -> Option<Generation> {
        let mut handles = self.inner.handles.write().unwrap_or_else(PoisonError::into_inner);
        Arc::make_mut(&mut handles).insert(keyspace, generation)
    }

    fn open_generation(&self, keyspace: &Keyspace, number: u64) -> Result<Generation, EngineError> {
        // A whole filter or index can be larger than a shard of the cache, and is then read again for every
        // get. Partitions are as small as data blocks, and only their index stays in memory. fjall stores the
        // options when it creates a keyspace, and ignores them for an existing one.
        let options = KeyspaceCreateOptions::default()
            .max_memtable_size(self.inner.memtable_bytes)
            .filter_block_partitioning_policy(PartitioningPolicy::all(true))
            .index_block_partitioning_policy(PartitioningPolicy::all(true));
        let fjall_name = format!("{}.{number}", keyspace.name());
        let handle = open_keyspace(&self.inner.db, &self.inner.path, &fjall_name, options)?;
        Ok(Generation { number, handle })
    }

    /// Opens the current generation of `keyspace`, creating it if needed.
    pub(crate) fn create(&self, keyspace: &Keyspace) -> Result<(), EngineError> {
        let _writer = self.lock_writer();
        if self.handles().get(keyspace).is_some() {
            return Ok(());
        }
        let current_number = self.stored_generation(keyspace.name())?;
        self.require_generation(keyspace, current_number)?;
        self.delete_other_generations(keyspace, current_number)?;
        let generation = self.open_generation(keyspace, current_number)?;
        self.set_current(keyspace, generation);
        Ok(())
    }

    /// Fails if the current generation once existed and is gone. The check of the files misses that while an
    /// interrupted import has left another generation.
    fn require_generation(&self, keyspace: &Keyspace, current_number: u64) -> Result<(), EngineError> {
        let db = &self.inner.db;
        let name = keyspace.name();
        let is_new = current_number == 0 && !db.keyspace_exists(&format!("{name}.1"));
        if is_new || db.keyspace_exists(&format!("{name}.{current_number}")) {
            return Ok(());
        }
        Err(EngineError::Damaged {
            path: self.inner.path.clone(),
            reason: format!("the files of keyspace `{name}` are missing"),
        })
    }

    /// Deletes the generations that an interrupted import or its cleanup left behind. The caller holds the
    /// writer lock.
    fn delete_other_generations(&self, keyspace: &Keyspace, current_number: u64) -> Result<(), EngineError> {
        let db = &self.inner.db;
        for fjall_name in db.list_keyspace_names() {
            let Some((base_name, suffix)) = fjall_name.rsplit_once('.') else {
                continue;
            };
            if base_name == keyspace.name() && suffix != current_number.to_string() {
                let stale = db.keyspace(&fjall_name, KeyspaceCreateOptions::default);
                let stale = stale.map_err(|e| self.error(e))?;
                db.delete_keyspace(stale).map_err(|e| self.error(e))?;
            }
        }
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

    pub(crate) fn validate(&self, batch: &Batch) -> Result<(), EngineError> {
        let handles = self.inner.handles.read().unwrap_or_else(PoisonError::into_inner);
        batch.validate(|keyspace| handles.get(keyspace).is_some())
    }

    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let handles = self.handles();
        let value = find_generation(&handles, keyspace)?.handle.get(key);
        Ok(value.map_err(|e| self.error(e))?.map(Bytes::from))
    }

    /// The caller holds the write buffer's read lock, so no import switches generations meanwhile.
    pub(crate) fn snapshot(&self) -> DiskSnapshot {
        // The handles come first, because a snapshot cannot read a keyspace that was created after it.
        let handles = self.handles();
        DiskSnapshot {
            snapshot: self.inner.db.snapshot(),
            handles,
            disk: self.clone(),
        }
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

fn find_generation<'a>(handles: &'a Handles, keyspace: &Keyspace) -> Result<&'a Generation, EngineError> {
    handles.get(keyspace).ok_or_else(|| keyspace.not_open())
}

pub(crate) struct DiskSnapshot {
    snapshot: fjall::Snapshot,
    handles: Handles,
    disk: Disk,
}

impl std::fmt::Debug for DiskSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskSnapshot")
            .field("disk", &self.disk)
            .finish_non_exhaustive()
    }
}

impl DiskSnapshot {
    pub(crate) fn is_open(&self, keyspace: &Keyspace) -> bool {
        self.handles.get(keyspace).is_some()
    }

    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let handle = &find_generation(&self.handles, keyspace)?.handle;
        let value = self.snapshot.get(handle, key).map_err(|e| self.disk.error(e))?;
        Ok(value.map(Bytes::from))
    }

    pub(crate) fn range(&self, keyspace: &Keyspace, span: &Span) -> Result<DiskRange, EngineError> {
        let handle = &find_generation(&self.handles, keyspace)?.handle;
        let iter = self.snapshot.range::<&[u8], _>(handle, span.bounds());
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
    pub(crate) fn next(&mut self, direction: Direction) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let guard = match direction {
            Direction::Ascending => self.iter.next(),
            Direction::Descending => self.iter.next_back(),
        };
        let Some(guard) = guard else { return Ok(None) };
        let (key, value) = guard.into_inner().map_err(|e| self.disk.error(e))?;
        Ok(Some((key.into(), value.into())))
    }
}

pub(crate) fn io_error(path: &Path, error: &std::io::Error) -> EngineError {
    EngineError::Io {
        path: path.to_owned(),
        reason: error.to_string(),
    }
}

fn check_error(path: &Path, error: CheckError) -> EngineError {
    // The check took the files for closed ones, so its result does not hold for those of a running process.
    if unfinished::is_locked(path) {
        return EngineError::Locked {
            path: path.to_owned(),
        };
    }
    file_error(path, error)
}

fn file_error(path: &Path, error: CheckError) -> EngineError {
    let path = path.to_owned();
    match error {
        CheckError::Io { source, .. } => io_error(&path, &source),
        CheckError::Damaged { path: file, reason } => {
            let file = file.strip_prefix(&path).unwrap_or(&file);
            let reason = format!("`{}`: {reason}", file.display());
            EngineError::Damaged { path, reason }
        }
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
