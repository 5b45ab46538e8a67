//! The in-memory backend for the simulator. It is deterministic, and loses unsynced writes in a crash as a
//! disk does.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use crate::batch::Batch;
use crate::error::EngineError;
use crate::keyspace::Keyspace;
use crate::layer::{Changes, Entry, Layer};
use crate::mutex::lock;
use crate::span::{Direction, Span};

type Map = BTreeMap<Bytes, Bytes>;
/// The content of each keyspace. A map is copied on write, so a snapshot is a cheap clone.
type State = BTreeMap<Keyspace, Arc<Map>>;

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
    Create(Keyspace),
    Write(Vec<(Keyspace, Vec<Entry>)>),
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

impl Shared {
    fn write(&mut self, change: Change) {
        apply(&mut self.current, change.clone());
        self.unsynced.push(change);
    }
}

fn apply(state: &mut State, change: Change) {
    match change {
        Change::Create(keyspace) => {
            state.entry(keyspace).or_default();
        }
        Change::Write(keyspaces) => {
            for (keyspace, keys) in keyspaces {
                let map = Arc::make_mut(state.entry(keyspace).or_default());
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

    pub(crate) fn check_alive(&self) -> Result<(), EngineError> {
        self.lock_unless_crashed().map(drop)
    }

    pub(crate) fn create(&self, keyspace: &Keyspace) -> Result<(), EngineError> {
        let mut shared = self.lock_unless_crashed()?;
        if !shared.current.contains_key(keyspace) {
            shared.write(Change::Create(keyspace.clone()));
        }
        Ok(())
    }

    pub(crate) fn validate(&self, batch: &Batch) -> Result<(), EngineError> {
        let shared = self.lock_unless_crashed()?;
        batch.validate(|keyspace| shared.current.contains_key(keyspace))
    }

    pub(crate) fn ingest(&self, keyspace: &Keyspace, changes: &Changes) -> Result<(), EngineError> {
        let change = Change::Write(vec![(keyspace.clone(), puts(changes).collect())]);
        self.lock_unless_crashed()?.write(change);
        Ok(())
    }

    pub(crate) fn commit(&self, layer: &Layer, ingested: &[Keyspace]) -> Result<(), EngineError> {
        let mut shared = self.lock_unless_crashed()?;
        let mut keyspaces = Vec::new();
        for (keyspace, changes) in layer.keyspaces.iter() {
            let map = find_keyspace(&shared.current, keyspace)?;
            let mut entries: Vec<Entry> = changes.deleted_keys().map(|key| (key, None)).collect();
            for span in changes.tombstones() {
                let covered = map.range::<[u8], _>(span.bounds());
                entries.extend(covered.map(|(key, _)| (key.clone(), None)));
            }
            if !ingested.contains(keyspace) {
                entries.extend(puts(changes));
            }
            keyspaces.push((keyspace.clone(), entries));
        }
        shared.write(Change::Write(keyspaces));
        Ok(())
    }

    pub(crate) fn get(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let shared = self.lock_unless_crashed()?;
        Ok(find_keyspace(&shared.current, keyspace)?.get(key).cloned())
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
            imported.insert(keyspace.clone(), Map::new());
        }
        Ok(MemoryReplace {
            memory: self.clone(),
            imported,
        })
    }
}

fn find_keyspace<'a>(state: &'a State, keyspace: &Keyspace) -> Result<&'a Arc<Map>, EngineError> {
    state.get(keyspace).ok_or_else(|| keyspace.not_open())
}

fn puts(changes: &Changes) -> impl Iterator<Item = Entry> {
    changes
        .puts()
        .map(|(key, value)| (key.to_bytes(), Some(value.to_bytes())))
}

/// An import in progress.
#[derive(Debug)]
pub(crate) struct MemoryReplace {
    memory: Memory,
    imported: BTreeMap<Keyspace, Map>,
}

impl MemoryReplace {
    pub(crate) fn put(&mut self, name: &str, pairs: Vec<(Bytes, Bytes)>) -> Result<(), EngineError> {
        let Some((_, map)) = self
            .imported
            .iter_mut()
            .find(|(keyspace, _)| keyspace.name() == name)
        else {
            return Err(EngineError::Import(
                "it has a keyspace that is not being replaced",
            ));
        };
        map.extend(pairs);
        Ok(())
    }

    pub(crate) fn finish(mut self, publish: impl FnOnce(&mut dyn FnMut())) -> Result<(), EngineError> {
        let mut outcome = Ok(());
        publish(&mut || outcome = self.switch());
        outcome
    }

    fn switch(&mut self) -> Result<(), EngineError> {
        let mut shared = self.memory.lock_unless_crashed()?;
        for (keyspace, map) in std::mem::take(&mut self.imported) {
            shared.current.insert(keyspace, Arc::new(map));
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

    pub(crate) fn is_open(&self, keyspace: &Keyspace) -> bool {
        self.state.contains_key(keyspace)
    }

    pub(crate) fn range(&self, keyspace: &Keyspace, span: &Span) -> Result<MemoryRange, EngineError> {
        Ok(MemoryRange {
            map: find_keyspace(&self.state, keyspace)?.clone(),
            unread: span.clone(),
        })
    }
}

/// A range iterator that tracks its position by key, so that it can own the map instead of borrowing it.
#[derive(Debug)]
pub(crate) struct MemoryRange {
    map: Arc<Map>,
    unread: Span,
}

impl MemoryRange {
    pub(crate) fn next(&mut self, direction: Direction) -> Option<(Bytes, Bytes)> {
        if self.unread.is_empty() {
            return None;
        }
        let mut range = self.map.range::<[u8], _>(self.unread.bounds());
        let (key, value) = match direction {
            Direction::Ascending => range.next()?,
            Direction::Descending => range.next_back()?,
        };
        self.unread.skip_key(key, direction);
        Some((key.clone(), value.clone()))
    }
}
