//! Local storage for a service's state: an ordered key-value store with named keyspaces.
//!
//! # What it is
//! A small synchronous API over an LSM tree (`fjall`, which no other crate uses directly). The simulator uses
//! an in-memory implementation ([`MemoryDisk`]) that loses unsynced writes as a power failure would.
//!
//! # What it deliberately does not know
//! Raft, revisions and record formats. It does not sync writes automatically, because replicated state is
//! replayed from its log.
//!
//! # Entry points
//! [`Engine::open`], [`Engine::keyspace`], [`Engine::write`] with a [`Batch`], [`Engine::snapshot`],
//! [`Engine::persist`], [`Engine::reclaim`], [`Snapshot::export`] and [`Engine::import`]. [`ExportReader`]
//! verifies an export without an engine.
//!
//! # Invariants
//! 1. A batch is atomic across keyspaces, both for readers and after a crash.
//! 2. A crash restores the state of some moment at or after the last [`Engine::persist`]. Only the newest
//!    batches can be lost, never one in the middle.
//! 3. A [`Snapshot`] never changes, even while an import replaces its keyspaces.
//! 4. An import replaces its keyspaces atomically. If it fails, is dropped or is interrupted by a crash, they
//!    are unchanged.

mod batch;
mod bounds;
mod config;
mod disk;
mod error;
mod export;
mod keyspace;
mod memory;
mod range;
mod unfinished;

use std::ops::Bound;
use std::path::Path;

use bytes::Bytes;

pub use batch::Batch;
pub use config::{EngineConfig, ReclaimMode};
pub use error::EngineError;
pub use export::{Export, ExportReader, ExportedPairs, Import};
pub use keyspace::{Keyspace, MAX_KEY_BYTES};
pub use memory::MemoryDisk;
pub use range::Range;

/// The free space needed to trim a Raft log. The backend adds the margin that it needs for its own flushes.
const LOG_TRIM_BYTES: u64 = 64 << 20;

/// An open engine. Clones are cheap and share the same engine.
#[derive(Clone, Debug)]
pub struct Engine {
    backend: Backend,
}

#[derive(Clone, Debug)]
enum Backend {
    Disk(disk::Disk),
    Memory(memory::Memory),
}

impl Engine {
    /// Opens or creates an engine in the directory `path`. Only one process can have it open.
    pub fn open(path: &Path, config: &EngineConfig) -> Result<Engine, EngineError> {
        Ok(Engine {
            backend: Backend::Disk(disk::Disk::open(path, config)?),
        })
    }

    /// Opens an engine on a simulated disk. Engines that were opened before the disk's last crash fail every
    /// operation.
    pub fn memory(disk: &MemoryDisk) -> Engine {
        Engine {
            backend: Backend::Memory(memory::Memory::open(disk)),
        }
    }

    /// Opens the keyspace `name`, creating it if needed. A name has 1 to 64 characters from `[a-z0-9_-]`.
    pub fn keyspace(&self, name: &str) -> Result<Keyspace, EngineError> {
        let allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_' || b == b'-';
        if name.is_empty() || name.len() > 64 || !name.bytes().all(allowed) {
            return Err(EngineError::Name(name.to_owned()));
        }
        match &self.backend {
            Backend::Disk(disk) => disk.create(name)?,
            Backend::Memory(memory) => memory.create(name)?,
        }
        Ok(Keyspace { name: name.into() })
    }

    /// Applies a batch atomically. It is not durable until [`Engine::persist`] is called.
    pub fn write(&self, batch: Batch) -> Result<(), EngineError> {
        batch.validate_keys()?;
        match &self.backend {
            Backend::Disk(disk) => disk.write(batch),
            Backend::Memory(memory) => memory.write(batch),
        }
    }

    /// Returns the current value of `key`.
    pub fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match &self.backend {
            Backend::Disk(disk) => disk.get(keyspace, key),
            Backend::Memory(memory) => memory.snapshot()?.get(keyspace, key),
        }
    }

    /// Returns a snapshot of all keyspaces. Taking one is cheap, but data that is overwritten later cannot be
    /// reclaimed until it is dropped.
    pub fn snapshot(&self) -> Result<Snapshot, EngineError> {
        let backend = match &self.backend {
            Backend::Disk(disk) => SnapshotBackend::Disk(disk.snapshot()?),
            Backend::Memory(memory) => SnapshotBackend::Memory(memory.snapshot()?),
        };
        Ok(Snapshot { backend })
    }

    /// Makes everything written so far durable (fsync).
    pub fn persist(&self) -> Result<(), EngineError> {
        match &self.backend {
            Backend::Disk(disk) => disk.persist(),
            Backend::Memory(memory) => memory.persist(),
        }
    }

    /// Returns the approximate disk usage.
    pub fn disk_bytes(&self) -> Result<u64, EngineError> {
        match &self.backend {
            Backend::Disk(disk) => disk.disk_bytes(),
            Backend::Memory(memory) => memory.disk_bytes(),
        }
    }

    /// Returns the size of the stored keys and values, including deleted and overwritten ones but excluding
    /// the journals.
    pub fn data_bytes(&self) -> Result<u64, EngineError> {
        match &self.backend {
            Backend::Disk(disk) => Ok(disk.data_bytes()),
            Backend::Memory(memory) => memory.disk_bytes(),
        }
    }

    /// Whether the disk has enough free space to trim a Raft log that is stored on it. Trimming copies the
    /// log's live entries before it frees the rest.
    pub fn has_headroom(&self) -> bool {
        match &self.backend {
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
        match &self.backend {
            Backend::Disk(disk) => disk.reclaim(mode),
            Backend::Memory(_) => Ok(()),
        }
    }

    /// Starts replacing the whole content of `keyspaces` with the output of [`Snapshot::export`]; see
    /// [`Import`].
    pub fn import(&self, keyspaces: &[Keyspace]) -> Result<Import, EngineError> {
        let target = match &self.backend {
            Backend::Disk(disk) => export::ImportTarget::Disk(disk.begin_replace(keyspaces)?),
            Backend::Memory(memory) => export::ImportTarget::Memory(memory.begin_replace(keyspaces)?),
        };
        Ok(Import::new(target))
    }
}

/// A consistent point-in-time view of an engine. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Snapshot {
    backend: SnapshotBackend,
}

#[derive(Clone, Debug)]
enum SnapshotBackend {
    Disk(disk::DiskSnapshot),
    Memory(memory::MemorySnapshot),
}

impl Snapshot {
    /// Returns the value of `key`.
    pub fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match &self.backend {
            SnapshotBackend::Disk(snapshot) => snapshot.get(keyspace, key),
            SnapshotBackend::Memory(snapshot) => snapshot.get(keyspace, key),
        }
    }

    /// Iterates over the pairs in `bounds` in ascending order; use `.rev()` for descending order. The range
    /// is empty if its start is after its end.
    pub fn range<'a>(
        &self,
        keyspace: &Keyspace,
        bounds: (Bound<&'a [u8]>, Bound<&'a [u8]>),
    ) -> Result<Range, EngineError> {
        if bounds::is_empty(bounds) {
            return Ok(Range::empty());
        }
        match &self.backend {
            SnapshotBackend::Disk(snapshot) => snapshot.range(keyspace, bounds).map(Range::disk),
            SnapshotBackend::Memory(snapshot) => snapshot.range(keyspace, bounds).map(Range::memory),
        }
    }

    /// Iterates over the pairs whose key starts with `prefix`, in ascending order.
    pub fn prefix(&self, keyspace: &Keyspace, prefix: &[u8]) -> Result<Range, EngineError> {
        let end = bounds::prefix_end(prefix);
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.range(keyspace, (Bound::Included(prefix), end))
    }

    /// Exports `keyspaces` as a checksummed byte stream.
    pub fn export(&self, keyspaces: &[Keyspace]) -> Export {
        Export::new(self.clone(), keyspaces)
    }
}
