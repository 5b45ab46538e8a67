//! Local storage for a service's state: an ordered key-value store with named keyspaces.
//!
//! # What it is
//! A small synchronous API over an LSM tree (`fjall`, which no other crate uses directly). The simulator uses
//! an in-memory implementation ([`MemoryDisk`]) that loses unsynced writes as a power failure would.
//!
//! A write changes only a buffer in memory, which reads merge with the stored data. *Checkpoints* move the
//! buffer's content to the disk in the background.
//!
//! # What it deliberately does not know
//! Raft, revisions and record formats. It does not sync writes automatically, because replicated state is
//! replayed from its log.
//!
//! # Entry points
//! [`Engine::open`], [`Engine::keyspace`], [`Engine::write`] with a [`Batch`], [`Engine::snapshot`],
//! [`Engine::persist`], [`Engine::reclaim`], [`Snapshot::export`] and [`Engine::import`]. [`ExportReader`]
//! verifies an export without an engine, and [`verify()`] an engine's files.
//!
//! # Invariants
//! 1. A batch is atomic across keyspaces, both for readers and after a crash.
//! 2. A crash restores the state of some moment at or after the last [`Engine::persist`]. Only the newest
//!    batches can be lost, never one in the middle. Puts of lost batches may survive in a keyspace that was
//!    opened with [`Engine::append_only_keyspace`].
//! 3. A [`Snapshot`] never changes, even while an import replaces its keyspaces.
//! 4. An import replaces its keyspaces atomically. If it fails, is dropped or is interrupted by a crash, they
//!    are unchanged.
//! 5. No part of a batch reaches the disk before the function given to [`Engine::set_write_ahead`] has been
//!    called after the batch was written, and has succeeded.

mod backend;
mod batch;
mod buffer;
mod checkpointer;
mod config;
mod disk;
mod error;
mod export;
mod host_memory;
mod keyspace;
mod layer;
mod memory;
mod mutex;
mod range;
mod small_bytes;
mod snapshot;
mod span;
mod unfinished;
mod verify;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use backend::Backend;
pub use batch::Batch;
use buffer::{Buffer, Limits};
use checkpointer::Checkpointer;
pub use config::{EngineConfig, ReclaimMode};
pub use error::EngineError;
pub use export::{Export, ExportReader, ExportedPairs, Import};
pub use host_memory::usable_memory_bytes;
pub use keyspace::{Keyspace, MAX_KEY_BYTES};
pub use memory::MemoryDisk;
pub use range::Range;
pub use snapshot::Snapshot;
pub use verify::verify;

/// The free space needed to trim a Raft log. The backend adds the margin that it needs for its own flushes.
const LOG_TRIM_BYTES: u64 = 64 << 20;
/// Amount of puts in an append-only keyspace that is worth a table of its own.
const DISK_INGEST_BYTES: u64 = 1 << 20;
/// Replaces [`DISK_INGEST_BYTES`] in simulations, so that their small checkpoints take both paths.
const MEMORY_INGEST_BYTES: u64 = 64;

/// An open engine. Clones are cheap and share the same engine.
///
/// Dropping the last clone of an engine on disk writes a checkpoint. On a simulated disk, it loses the
/// buffered writes.
#[derive(Clone, Debug)]
pub struct Engine {
    buffer: Arc<Buffer>,
    /// `None` on a simulated disk, where `write` runs the checkpoints.
    _checkpointer: Option<Arc<Checkpointer>>,
}

impl Engine {
    /// Opens or creates an engine in the directory `path`. Only one process can have it open.
    pub fn open(path: &Path, config: &EngineConfig) -> Result<Engine, EngineError> {
        let backend = Backend::Disk(disk::Disk::open(path, config)?);
        let limits = Limits {
            // With a size of 0, an empty buffer would always be due for a checkpoint.
            buffer_bytes: config.buffer_bytes.max(1),
            ingest_bytes: DISK_INGEST_BYTES,
        };
        let buffer = Arc::new(Buffer::new(backend, limits));
        let checkpointer = Checkpointer::start(buffer.clone()).map_err(|e| disk::io_error(path, &e))?;
        Ok(Engine {
            buffer,
            _checkpointer: Some(Arc::new(checkpointer)),
        })
    }

    /// Opens an engine on a simulated disk, on which each batch is one unsynced write. Engines that were
    /// opened before the disk's last crash fail every operation.
    pub fn memory(disk: &MemoryDisk) -> Engine {
        let limits = Limits {
            buffer_bytes: 0,
            ingest_bytes: u64::MAX,
        };
        Engine::simulated(disk, limits)
    }

    /// Like [`Engine::memory`], but only a write that fills the buffer runs a checkpoint, which is one or more
    /// unsynced writes. A buffered key counts as 128 bytes in addition to itself and its value.
    pub fn memory_buffered(disk: &MemoryDisk, buffer_bytes: u64) -> Engine {
        let limits = Limits {
            buffer_bytes,
            ingest_bytes: MEMORY_INGEST_BYTES,
        };
        Engine::simulated(disk, limits)
    }

    fn simulated(disk: &MemoryDisk, limits: Limits) -> Engine {
        let backend = Backend::Memory(memory::Memory::open(disk));
        Engine {
            buffer: Arc::new(Buffer::new(backend, limits)),
            _checkpointer: None,
        }
    }

    /// Opens the keyspace `name`, creating it if needed. A name has 1 to 64 characters from `[a-z0-9_-]`.
    pub fn keyspace(&self, name: &str) -> Result<Keyspace, EngineError> {
        let keyspace = Keyspace::named(name)?;
        self.buffer.backend.create(&keyspace)?;
        Ok(keyspace)
    }

    /// Opens a keyspace whose puts may reach the disk before the rest of their checkpoint, which saves writing
    /// them to the journal. Deletions never do.
    ///
    /// After a crash, the keyspace may hold puts of lost batches. The caller must ignore or delete them. If a
    /// put survives, so do the puts of its checkpoint in the append-only keyspaces that were opened earlier.
    pub fn append_only_keyspace(&self, name: &str) -> Result<Keyspace, EngineError> {
        let keyspace = self.keyspace(name)?;
        self.buffer.declare_append_only(&keyspace);
        Ok(keyspace)
    }

    /// Makes every checkpoint call `sync_log` before it writes anything, so that the stored state is never
    /// ahead of the log. An error fails the checkpoint. Replaces an earlier function.
    ///
    /// `sync_log` runs on the checkpoint thread, or within [`Engine::persist`], [`Engine::reclaim`],
    /// [`Import::finish`] and a simulated [`Engine::write`]. It must not wait for a thread that calls one of
    /// them or [`Engine::wait_for_room`], and must not own a clone of the engine.
    pub fn set_write_ahead(&self, sync_log: Arc<dyn Fn() -> Result<(), String> + Send + Sync>) {
        self.buffer.set_write_ahead(sync_log);
    }

    /// Makes the engine call `hook` whenever its files cannot be read or written, on the thread that has noticed
    /// it. `hook` must not use the engine or own a clone of it. Only the first hook is kept.
    pub fn set_failure_hook(&self, hook: Box<dyn Fn() + Send + Sync>) {
        if let Backend::Disk(disk) = &self.buffer.backend {
            disk.set_failure_hook(hook);
        }
    }

    /// Applies a batch atomically, in memory. It is not durable until [`Engine::persist`] is called.
    ///
    /// This blocks only if the buffer has grown to eight times its size. After a failed checkpoint, it fails
    /// with that checkpoint's error.
    pub fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.buffer.write(batch)
    }

    /// Whether the buffer has grown to more than twice its size, because a checkpoint is slow. Writers should
    /// then pause.
    pub fn is_backlogged(&self) -> bool {
        self.buffer.is_backlogged()
    }

    /// Blocks while [`Engine::is_backlogged`]. Fails if a checkpoint has failed.
    pub fn wait_for_room(&self) -> Result<(), EngineError> {
        self.buffer.wait_for_room()
    }

    /// Returns the current value of `key`.
    pub fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.buffer.get(keyspace, key)
    }

    /// Returns a snapshot of all keyspaces. Taking one is cheap, but it keeps the present write buffer in
    /// memory, and data that is overwritten later cannot be reclaimed until it is dropped.
    pub fn snapshot(&self) -> Result<Snapshot, EngineError> {
        self.buffer.snapshot()
    }

    /// Makes everything written so far durable, with a checkpoint and an fsync. Reads and writes continue
    /// meanwhile.
    pub fn persist(&self) -> Result<(), EngineError> {
        self.buffer.persist()
    }

    /// Returns the memory of the writes that no checkpoint has written yet. They need no more than that on disk.
    pub fn buffered_bytes(&self) -> u64 {
        self.buffer.buffered_bytes()
    }

    /// Returns the approximate disk usage, including what the buffered writes will take.
    pub fn disk_bytes(&self) -> Result<u64, EngineError> {
        let stored_bytes = match &self.buffer.backend {
            Backend::Disk(disk) => disk.disk_bytes()?,
            Backend::Memory(memory) => memory.disk_bytes()?,
        };
        Ok(stored_bytes + self.buffer.buffered_bytes())
    }

    /// Returns the size of the stored and buffered keys and values, including deleted and overwritten ones but
    /// excluding the journals.
    pub fn data_bytes(&self) -> Result<u64, EngineError> {
        let stored_bytes = match &self.buffer.backend {
            Backend::Disk(disk) => disk.data_bytes(),
            Backend::Memory(memory) => memory.disk_bytes()?,
        };
        Ok(stored_bytes + self.buffer.buffered_bytes())
    }

    /// Whether the disk has enough free space to trim a Raft log that is stored on it. Trimming copies the
    /// log's live entries before it frees the rest.
    pub fn has_headroom(&self) -> bool {
        match &self.buffer.backend {
            Backend::Disk(disk) => disk.require_space(LOG_TRIM_BYTES).is_ok(),
            Backend::Memory(_) => true,
        }
    }

    /// Frees the disk space of deleted and overwritten data. This may take minutes, during which reads and
    /// writes continue.
    ///
    /// It aborts instead of stalling writers or filling the disk. It can check for that only at live keys, so
    /// it cannot abort while it scans a range that holds only deleted keys.
    pub fn reclaim(&self, mode: ReclaimMode) -> Result<(), EngineError> {
        let Backend::Disk(disk) = &self.buffer.backend else {
            return Ok(());
        };
        // Buffered deletions free nothing. But a checkpoint that fills the disk would stop the engine.
        if disk.require_space(0).is_ok() {
            self.buffer.checkpoint()?;
        }
        disk.reclaim(mode)
    }

    /// Starts replacing the whole content of `keyspaces` with the output of [`Snapshot::export`]; see
    /// [`Import`].
    pub fn import(&self, keyspaces: &[Keyspace]) -> Result<Import, EngineError> {
        Import::begin(self.buffer.clone(), keyspaces)
    }
}
