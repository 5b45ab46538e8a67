//! Implements `chainfire-core`'s revision store on `kv-engine`.
//!
//! The writes of a batch of commands are staged, and are readable immediately. They are committed atomically
//! with the applied index, so after a crash the log is replayed from exactly the right entry.

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
};

use bytes::Bytes;
use chainfire_core::{
    Event, EventRevision, KeyRange, SavedLease, Version,
    auth::{Auth, AuthChange},
    storage::{RevisionReader, RevisionStore},
};
use kv_engine::Batch;
use prost::Message;

use crate::{
    auth,
    state::{
        error::StorageError,
        layout::{encode_revision, history_key},
        members::MemberWrite,
        record::{EventRecord, HistoryRecord, KeyRecord, META_KEY, MetaRecord, encode_lease},
        tables::Tables,
    },
};

/// Bytes charged per event in addition to its key and value. It approximates the size of the event's records.
const EVENT_OVERHEAD: u64 = 100;
/// A large batch is sorted each time it has grown by this many events, so that it never holds all its changes
/// twice.
const MAX_UNSORTED_EVENTS: usize = 1024;

/// The logical size of an event, which counts against the quota.
pub(crate) fn logical_bytes(key_bytes: usize, value_bytes: usize) -> u64 {
    EVENT_OVERHEAD + (key_bytes as u64) + (value_bytes as u64)
}

/// The committed tables, overlaid with the staged changes of the batch being applied.
#[derive(Debug, Clone)]
pub struct EngineStore {
    tables: Tables,
    /// Sorted by position.
    staged: Vec<(EventRevision, Event)>,
    batch: Batch,
    /// Logical bytes of all events ever stored.
    stored_bytes: u64,
}

impl EngineStore {
    pub fn new(tables: Tables, stored_bytes: u64) -> EngineStore {
        EngineStore {
            tables,
            staged: Vec::new(),
            batch: Batch::new(),
            stored_bytes,
        }
    }

    fn staged_event(&self, position: EventRevision) -> Option<&Event> {
        let index = self.staged.binary_search_by_key(&position, |(at, _)| *at).ok()?;
        self.staged.get(index).map(|(_, event)| event)
    }

    /// Stages writes to the member table.
    pub(crate) fn put_members(&mut self, writes: Vec<MemberWrite>) {
        for (key, value) in writes {
            self.batch.put(&self.tables.members, key, value);
        }
    }

    /// Stages the deletion of the whole member table.
    pub(crate) fn clear_members(&mut self) {
        let all = (Bound::Unbounded, Bound::Unbounded);
        self.batch.delete_range(&self.tables.members, all);
    }

    pub fn put_lease(&mut self, lease: &SavedLease) {
        self.batch
            .put(&self.tables.leases, lease.id.to_be_bytes(), encode_lease(lease));
    }

    pub(crate) fn delete_lease(&mut self, id: i64) {
        self.batch.delete(&self.tables.leases, id.to_be_bytes());
    }

    /// Stages the records of changed users, roles and settings.
    pub fn put_auth(&mut self, auth: &Auth, changes: &[AuthChange]) {
        for change in changes {
            let Some((key, record)) = auth::record::encode_change(auth, change) else {
                // This kind of change is not persisted.
                continue;
            };
            match record {
                Some(record) => self.batch.put(&self.tables.auth, key, record),
                None => self.batch.delete(&self.tables.auth, key),
            }
        }
    }

    /// Logical bytes of all events ever stored, the staged ones included.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Atomically writes the staged changes together with `meta`, which holds the applied index.
    pub fn commit(&mut self, meta: &MetaRecord) -> Result<(), StorageError> {
        self.batch.put(&self.tables.meta, META_KEY, meta.encode_to_vec());
        self.tables.engine.write(std::mem::take(&mut self.batch))?;
        self.staged.clear();
        self.staged.shrink_to(MAX_UNSORTED_EVENTS);
        Ok(())
    }
}

/// Adds an event's `revisions` and `history` records to a batch.
pub(crate) fn stage_event(batch: &mut Batch, tables: &Tables, position: EventRevision, event: &Event) {
    let record = EventRecord::from_event(event).encode_to_vec();
    batch.put(&tables.revisions, encode_revision(position), record);
    let version = HistoryRecord::from_event(event).encode_to_vec();
    batch.put(&tables.history, history_key(&event.kv.key, position), version);
}

impl RevisionReader for EngineStore {
    type Error = StorageError;

    fn get(&self, position: EventRevision) -> Result<Option<Event>, StorageError> {
        match self.staged_event(position) {
            Some(staged) => Ok(Some(staged.clone())),
            None => self.tables.get(position),
        }
    }

    fn value(&self, position: EventRevision) -> Result<Option<Bytes>, StorageError> {
        match self.staged_event(position) {
            Some(staged) => Ok(Some(staged.kv.value.clone())),
            None => self.tables.value(position),
        }
    }

    fn scan(&self, from: EventRevision, limit: usize) -> Result<Vec<(EventRevision, Event)>, StorageError> {
        assert!(
            self.staged.is_empty(),
            "a scan must not run while writes are staged"
        );
        self.tables.scan(from, limit)
    }

    /// Always returns true, which means that `revision` is not compacted. The caller has already compared
    /// `revision` with its in-memory compacted revision. Space is reclaimed only up to the committed
    /// compacted revision, which is never the higher of the two. Whoever reads from a copy of the store must
    /// check afterwards that no compaction has run.
    fn versions_at(
        &self,
        keys: &KeyRange,
        revision: i64,
        visit: &mut dyn FnMut(&Bytes, Version) -> ControlFlow<()>,
    ) -> Result<bool, StorageError> {
        let snapshot = self.tables.engine.snapshot()?;
        let mut staged = self
            .staged
            .iter()
            .filter(|(position, event)| position.main <= revision && keys.contains(&event.kv.key))
            .peekable();
        if staged.peek().is_none() {
            self.tables.versions_at_in(&snapshot, keys, revision, visit)?;
            return Ok(true);
        }
        // This batch has changed keys in the range, so lay its versions over the committed ones.
        let mut merged = BTreeMap::new();
        self.tables
            .versions_at_in(&snapshot, keys, revision, &mut |key, version| {
                merged.insert(key.clone(), version);
                ControlFlow::Continue(())
            })?;
        for (position, event) in staged {
            merged.insert(event.kv.key.clone(), Version::from_event(*position, event));
        }
        for (key, version) in &merged {
            if !version.is_deletion() && visit(key, *version).is_break() {
                break;
            }
        }
        Ok(true)
    }
}

impl RevisionStore for EngineStore {
    /// Loses an event on purpose, to check that the tests detect it.
    #[cfg(feature = "planted-bugs")]
    fn drop_event(&mut self, position: EventRevision) -> Result<(), StorageError> {
        self.batch
            .delete(&self.tables.revisions, encode_revision(position));
        self.staged.retain(|(at, _)| *at != position);
        Ok(())
    }

    fn put(&mut self, position: EventRevision, event: &Event) -> Result<(), StorageError> {
        stage_event(&mut self.batch, &self.tables, position, event);
        let key = &event.kv.key;
        let version = Version::from_event(position, event);
        // Within a batch the last write to a key wins, so a frequently written key costs one record.
        if version.is_deletion() {
            self.batch.delete(&self.tables.keys, key);
        } else {
            let record = KeyRecord::from_version(&version).encode_to_vec();
            self.batch.put(&self.tables.keys, key, record);
        }
        self.stored_bytes += logical_bytes(event.kv.key.len(), event.kv.value.len());
        debug_assert!(self.staged.last().is_none_or(|(last, _)| *last < position));
        self.staged.push((position, event.clone()));
        if self.staged.len().is_multiple_of(MAX_UNSORTED_EVENTS) {
            self.batch.presort();
        }
        Ok(())
    }
}
