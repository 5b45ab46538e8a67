//! The in-memory backend for the simulator. It is deterministic, and loses unsynced writes in a crash as a
//! disk does.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::batch::{Batch, ResolvedBatch};
use crate::{EngineError, Keyspace};

type Map = BTreeMap<Bytes, Bytes>;
/// The content of each keyspace, by name. A map is copied on write, so a snapshot is a cheap clone.
type State = BTreeMap<Arc<str>, Arc<Map>>;

/// A simulated disk. All synced writes and a prefix of the unsynced ones survive [`MemoryDisk::crash`].
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Number of crashes so far. An engine that was opened before the last crash fails every operation.
    crash_count: u64,
    /// The state at the last sync.
    durable: State,
    /// `durable` with the `unsynced` changes applied. Reads see this state.
    current: State,
    /// The changes since the last sync, oldest first.
    unsynced: Vec<Change>,
}

#[derive(Clone, Debug)]
enum Change {
    Create(Arc<str>),
    Write(ResolvedBatch),
}

impl MemoryDisk {
    pub fn new() -> MemoryDisk {
        MemoryDisk::default()
    }

    /// Returns the number of writes since the last sync.
    pub fn unsynced(&self) -> usize {
        lock(&self.shared).unsynced.len()
    }

    /// Simulates a power failure. The first `keep` unsynced writes survive and the rest are lost. Every open
    /// engine fails from now on.
    pub fn crash(&self, keep: usize) {
        let mut shared = lock(&self.shared);
        let shared = &mut *shared;
        shared.crash_count += 1;
        let mut state = std::mem::take(&mut shared.durable);
        for change in shared.unsynced.drain(..).take(keep) {
            apply(&mut state, change);
        }
        shared.durable = state.clone();
        shared.current = state;
    }
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn apply(state: &mut State, change: Change) {
    match change {
        Change::Create(name) => {
            state.entry(name).or_default();
        }
        Change::Write(resolved) => {
            for (keyspace, keys) in resolved {
                let map = Arc::make_mut(state.entry(keyspace.name).or_default());
                for (key, value) in keys {
                    match value {
                        Some(value) => map.insert(key, value),
                        None => map.remove(&key),
                    };
                }
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Memory {
    disk: MemoryDisk,
    /// The disk's crash count when this engine was opened.
    crash_count: u64,
}

impl Memory {
    pub(crate) fn open(disk: &MemoryDisk) -> Memory {
        Memory {
            disk: disk.clone(),
            crash_count: lock(&disk.shared).crash_count,
        }
    }

    fn lock_unless_crashed(&self) -> Result<MutexGuard<'_, Shared>, EngineError> {
        let shared = lock(&self.disk.shared);
        if shared.crash_count == self.crash_count {
            Ok(shared)
        } else {
            Err(EngineError::Crashed)
        }
    }

    pub(crate) fn create(&self, name: &str) -> Result<(), EngineError> {
        let mut shared = self.lock_unless_crashed()?;
        if !shared.current.contains_key(name) {
            let name: Arc<str> = name.into();
            apply(&mut shared.current, Change::Create(name.clone()));
            shared.unsynced.push(Change::Create(name));
        }
        Ok(())
    }

    pub(crate) fn write(&self, batch: Batch) -> Result<(), EngineError> {
        let mut shared = self.lock_unless_crashed()?;
        let resolved = batch.resolve(|keyspace, bounds| {
            let map = find_keyspace(&shared.current, keyspace)?;
            Ok(map.range::<[u8], _>(bounds).map(|(key, _)| key.clone()).collect())
        })?;
        // Refuse an unknown keyspace, which `apply` would create.
        for keyspace in resolved.keys() {
            find_keyspace(&shared.current, keyspace)?;
        }
        apply(&mut shared.current, Change::Write(resolved.clone()));
        shared.unsynced.push(Change::Write(resolved));
        Ok(())
    }

    pub(crate) fn snapshot(&self) -> Result<MemorySnapshot, EngineError> {
        Ok(MemorySnapshot {
            state: self.lock_unless_crashed()?.current.clone(),
        })
    }

    pub(crate) fn persist(&self) -> Result<(), EngineError> {
        let mut shared = self.lock_unless_crashed()?;
        shared.durable = shared.current.clone();
        shared.unsynced.clear();
        Ok(())
    }

    pub(crate) fn disk_bytes(&self) -> Result<u64, EngineError> {
        let shared = self.lock_unless_crashed()?;
        let pairs = shared.current.values().flat_map(|map| map.iter());
        Ok(pairs.map(|(k, v)| (k.len() + v.len()) as u64).sum())
    }

    pub(crate) fn begin_replace(&self, keyspaces: &[Keyspace]) -> Result<MemoryReplace, EngineError> {
        let shared = self.lock_unless_crashed()?;
        let mut imported = BTreeMap::new();
        for keyspace in keyspaces {
            find_keyspace(&shared.current, keyspace)?;
            imported.insert(keyspace.name.clone(), Map::new());
        }
        Ok(MemoryReplace {
            memory: self.clone(),
            imported,
        })
    }
}

fn find_keyspace<'a>(state: &'a State, keyspace: &Keyspace) -> Result<&'a Arc<Map>, EngineError> {
    state
        .get(&keyspace.name)
        .ok_or_else(|| EngineError::NoKeyspace(keyspace.name().to_owned()))
}

/// An import in progress.
#[derive(Debug)]
pub(crate) struct MemoryReplace {
    memory: Memory,
    imported: BTreeMap<Arc<str>, Map>,
}

impl MemoryReplace {
    pub(crate) fn put(&mut self, name: &str, pairs: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        let Some(map) = self.imported.get_mut(name) else {
            return Err(EngineError::Import(
                "it has a keyspace that is not being replaced",
            ));
        };
        map.extend(pairs);
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<(), EngineError> {
        let mut shared = self.memory.lock_unless_crashed()?;
        for (name, map) in self.imported {
            shared.current.insert(name, Arc::new(map));
        }
        shared.durable = shared.current.clone();
        shared.unsynced.clear();
        Ok(())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct MemorySnapshot {
    state: State,
}

impl MemorySnapshot {
    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(find_keyspace(&self.state, keyspace)?.get(key).cloned())
    }

    pub(crate) fn range(
        &self,
        keyspace: &Keyspace,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Result<MemoryRange, EngineError> {
        let (from, to) = crate::bounds::to_owned(bounds);
        let map = find_keyspace(&self.state, keyspace)?.clone();
        Ok(MemoryRange {
            map,
            from,
            to,
            done: false,
        })
    }
}

/// A range iterator that tracks its position by key, so that it can own the map instead of borrowing it.
#[derive(Debug)]
pub(crate) struct MemoryRange {
    map: Arc<Map>,
    from: Bound<Bytes>,
    to: Bound<Bytes>,
    done: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeEnd {
    Front,
    Back,
}

impl MemoryRange {
    fn take_from(&mut self, end: RangeEnd) -> Option<(Bytes, Bytes)> {
        let bounds = (
            self.from.as_ref().map(|b| b.as_ref()),
            self.to.as_ref().map(|b| b.as_ref()),
        );
        if self.done || crate::bounds::is_empty(bounds) {
            return None;
        }
        let mut range = self.map.range::<[u8], _>(bounds);
        let pair = match end {
            RangeEnd::Front => range.next(),
            RangeEnd::Back => range.next_back(),
        };
        let Some((key, value)) = pair else {
            self.done = true;
            return None;
        };
        let pair = (key.clone(), value.clone());

        // Narrow the range, so that the next call does not return this key again.
        let past_key = Bound::Excluded(key.clone());
        match end {
            RangeEnd::Front => self.from = past_key,
            RangeEnd::Back => self.to = past_key,
        }
        Some(pair)
    }

    pub(crate) fn next(&mut self) -> Option<(Bytes, Bytes)> {
        self.take_from(RangeEnd::Front)
    }

    pub(crate) fn next_back(&mut self) -> Option<(Bytes, Bytes)> {
        self.take_from(RangeEnd::Back)
    }
}
