//! The store under the write buffer: fjall on disk, or the simulator's maps.

use bytes::Bytes;

use crate::batch::Batch;
use crate::disk::{Disk, DiskRange, DiskReplace, DiskSnapshot};
use crate::error::EngineError;
use crate::keyspace::Keyspace;
use crate::layer::{Changes, Layer};
use crate::memory::{Memory, MemoryRange, MemoryReplace, MemorySnapshot};
use crate::span::{Direction, Span};

#[derive(Debug)]
pub(crate) enum Backend {
    Disk(Disk),
    Memory(Memory),
}

impl Backend {
    pub(crate) fn create(&self, keyspace: &Keyspace) -> Result<(), EngineError> {
        match self {
            Backend::Disk(disk) => disk.create(keyspace),
            Backend::Memory(memory) => memory.create(keyspace),
        }
    }

    /// Fails if the simulated disk has crashed, which also ends access to the write buffer.
    pub(crate) fn check_alive(&self) -> Result<(), EngineError> {
        match self {
            Backend::Disk(_) => Ok(()),
            Backend::Memory(memory) => memory.check_alive(),
        }
    }

    /// Fails if a checkpoint could not write `batch`.
    pub(crate) fn validate(&self, batch: &Batch) -> Result<(), EngineError> {
        match self {
            Backend::Disk(disk) => disk.validate(batch),
            Backend::Memory(memory) => memory.validate(batch),
        }
    }

    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self {
            Backend::Disk(disk) => disk.get(keyspace, key),
            Backend::Memory(memory) => memory.get(keyspace, key),
        }
    }

    /// The snapshot may show any part of a checkpoint that is being written.
    pub(crate) fn snapshot(&self) -> Result<BackendSnapshot, EngineError> {
        match self {
            Backend::Disk(disk) => Ok(BackendSnapshot::Disk(disk.snapshot())),
            Backend::Memory(memory) => memory.snapshot().map(BackendSnapshot::Memory),
        }
    }

    /// Writes the puts of `changes` ahead of their checkpoint. Returns false, having written nothing, if they
    /// must go with the checkpoint instead.
    pub(crate) fn ingest(&self, keyspace: &Keyspace, changes: &Changes) -> Result<bool, EngineError> {
        match self {
            Backend::Disk(disk) => disk.ingest(keyspace, changes),
            Backend::Memory(memory) => memory.ingest(keyspace, changes).map(|()| true),
        }
    }

    /// Writes `layer` atomically, except for the puts of the `ingested` keyspaces.
    pub(crate) fn commit(&self, layer: &Layer, ingested: &[Keyspace]) -> Result<(), EngineError> {
        match self {
            Backend::Disk(disk) => disk.commit(layer, ingested),
            Backend::Memory(memory) => memory.commit(layer, ingested),
        }
    }

    pub(crate) fn persist(&self) -> Result<(), EngineError> {
        match self {
            Backend::Disk(disk) => disk.persist(),
            Backend::Memory(memory) => memory.persist(),
        }
    }

    pub(crate) fn begin_replace(&self, keyspaces: &[Keyspace]) -> Result<Replace, EngineError> {
        match self {
            Backend::Disk(disk) => disk.begin_replace(keyspaces).map(Replace::Disk),
            Backend::Memory(memory) => memory.begin_replace(keyspaces).map(Replace::Memory),
        }
    }
}

#[derive(Debug)]
pub(crate) enum BackendSnapshot {
    Disk(DiskSnapshot),
    Memory(MemorySnapshot),
}

impl BackendSnapshot {
    pub(crate) fn is_open(&self, keyspace: &Keyspace) -> bool {
        match self {
            BackendSnapshot::Disk(snapshot) => snapshot.is_open(keyspace),
            BackendSnapshot::Memory(snapshot) => snapshot.is_open(keyspace),
        }
    }

    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self {
            BackendSnapshot::Disk(snapshot) => snapshot.get(keyspace, key),
            BackendSnapshot::Memory(snapshot) => snapshot.get(keyspace, key),
        }
    }

    pub(crate) fn range(&self, keyspace: &Keyspace, span: &Span) -> Result<BackendRange, EngineError> {
        match self {
            BackendSnapshot::Disk(snapshot) => snapshot.range(keyspace, span).map(BackendRange::Disk),
            BackendSnapshot::Memory(snapshot) => snapshot.range(keyspace, span).map(BackendRange::Memory),
        }
    }
}

#[derive(Debug)]
pub(crate) enum BackendRange {
    Disk(DiskRange),
    Memory(MemoryRange),
}

impl BackendRange {
    pub(crate) fn next(&mut self, direction: Direction) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        match self {
            BackendRange::Disk(range) => range.next(direction),
            BackendRange::Memory(range) => Ok(range.next(direction)),
        }
    }
}

/// The new content of the keyspaces that an import replaces.
#[derive(Debug)]
pub(crate) enum Replace {
    Disk(DiskReplace),
    Memory(MemoryReplace),
}

impl Replace {
    pub(crate) fn put(&mut self, name: &str, pairs: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        match self {
            Replace::Disk(replace) => replace.put(name, pairs),
            Replace::Memory(replace) => replace.put(name, pairs),
        }
    }

    /// Switches to the new content durably. `publish` gets the quick step that shows the switch to readers,
    /// and must call it.
    pub(crate) fn finish(self, publish: impl FnOnce(&mut dyn FnMut())) -> Result<(), EngineError> {
        match self {
            Replace::Disk(replace) => replace.finish(publish),
            Replace::Memory(replace) => replace.finish(publish),
        }
    }
}
