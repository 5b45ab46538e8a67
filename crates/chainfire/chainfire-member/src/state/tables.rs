//! A member's keyspaces in the engine, and reads of committed data that need no lock.
//!
//! `history` holds one record per version of a key. A record's key is the escaped user key (its *prefix*),
//! followed by the version's revision.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use chainfire_core::{
    Event, EventKind, EventRevision, KeyRange, SavedLease, Version,
    auth::Auth,
    storage::RevisionReader,
    watch::{EventLog, EventSummary},
};
use kv_engine::{Batch, Engine, EngineError, ExportedPairs, Keyspace, Snapshot};
use prost::Message;

use crate::state::error::{StorageError, unreadable};
use crate::state::values::ValueCache;
use crate::{
    auth,
    state::{
        layout::{
            ENCODED_REVISION_BYTES, decode_revision, encode_revision, history_bounds, history_key,
            history_prefix, split_history_key, unescape,
        },
        members::MemberTable,
        record::{
            EventRecord, HistoryRecord, KeyRecord, META_KEY, MetaRecord, RECLAIM_KEY, ReclaimRecord,
            decode_lease,
        },
    },
};

/// A history scan reads this many versions of one key sequentially before it seeks to the version that it
/// needs.
const SEEK_AFTER_VERSIONS: usize = 32;

/// A member's keyspaces. [`crate::state::layout`] describes their contents.
#[derive(Debug, Clone)]
pub struct Tables {
    pub engine: Engine,
    pub(crate) revisions: Keyspace,
    pub(crate) history: Keyspace,
    pub keys: Keyspace,
    pub leases: Keyspace,
    pub auth: Keyspace,
    pub meta: Keyspace,
    pub members: Keyspace,
    all: Vec<Keyspace>,
    value_cache: Option<Arc<ValueCache>>,
}

impl Tables {
    pub fn open(engine: Engine) -> Result<Tables, EngineError> {
        // `revisions` comes first, so that a `history` record never reaches the disk before its event. See
        // `state::orphans`.
        let revisions = engine.append_only_keyspace("revisions")?;
        let history = engine.append_only_keyspace("history")?;
        let mut all = vec![revisions.clone(), history.clone()];
        let mut open = |name| {
            let keyspace = engine.keyspace(name)?;
            all.push(keyspace.clone());
            Ok::<_, EngineError>(keyspace)
        };
        Ok(Tables {
            revisions,
            history,
            keys: open("keys")?,
            leases: open("leases")?,
            auth: open("auth")?,
            meta: open("meta")?,
            members: open("members")?,
            all,
            engine,
            value_cache: None,
        })
    }

    pub(crate) fn with_value_cache(self) -> Tables {
        let value_cache = Some(Arc::new(ValueCache::sized_for_host()));
        Tables { value_cache, ..self }
    }

    pub(crate) fn clear_value_cache(&self) {
        if let Some(cache) = &self.value_cache {
            cache.clear();
        }
    }

    /// All keyspaces, for exporting and importing snapshots.
    pub fn all(&self) -> &[Keyspace] {
        &self.all
    }

    pub fn meta(&self) -> Result<Option<MetaRecord>, StorageError> {
        decode_meta(self.engine.get(&self.meta, META_KEY)?)
    }

    pub fn meta_in(&self, snapshot: &Snapshot) -> Result<Option<MetaRecord>, StorageError> {
        decode_meta(snapshot.get(&self.meta, META_KEY)?)
    }

    /// Reads the reclaimer's progress.
    pub(crate) fn reclaim_progress(&self) -> Result<ReclaimRecord, StorageError> {
        match self.engine.get(&self.meta, RECLAIM_KEY)? {
            None => Ok(ReclaimRecord {
                // Nothing has been reclaimed yet.
                done: -1,
                ..ReclaimRecord::default()
            }),
            Some(bytes) => ReclaimRecord::decode(bytes).map_err(|_| unreadable("the reclaimed revision")),
        }
    }

    /// Writes exported pairs to their keyspace. Used to build a state from an export.
    pub fn import_pairs(&self, exported: ExportedPairs) -> Result<(), String> {
        let name = exported.keyspace;
        let keyspace = self.all.iter().find(|candidate| candidate.name() == name);
        let keyspace = keyspace.ok_or_else(|| {
            format!("it has a keyspace `{name}`, which this release does not know; use a newer one")
        })?;
        let mut batch = Batch::new();
        for (key, value) in exported.pairs {
            batch.put(keyspace, key, value);
        }
        self.engine.write(batch).map_err(|error| error.to_string())
    }

    pub fn members(&self) -> Result<MemberTable, StorageError> {
        let all = (Bound::Unbounded, Bound::Unbounded);
        let pairs: Vec<_> = self
            .engine
            .snapshot()?
            .range(&self.members, all)?
            .collect::<Result<_, _>>()?;
        MemberTable::load(pairs.into_iter())
    }

    pub fn auth(&self) -> Result<Auth, StorageError> {
        let all = (Bound::Unbounded, Bound::Unbounded);
        let snapshot = self.engine.snapshot()?;
        let records: Vec<_> = snapshot.range(&self.auth, all)?.collect::<Result<_, _>>()?;
        auth::record::restore(records).ok_or_else(|| unreadable("a user or a role"))
    }

    pub fn leases(&self) -> Result<Vec<SavedLease>, StorageError> {
        self.leases_in(&self.engine.snapshot()?)
    }

    pub(crate) fn leases_in(&self, snapshot: &Snapshot) -> Result<Vec<SavedLease>, StorageError> {
        let all = (Bound::Unbounded, Bound::Unbounded);
        snapshot
            .range(&self.leases, all)?
            .map(|pair| {
                let (id, value) = pair?;
                let id = <[u8; 8]>::try_from(id.as_ref()).map_err(|_| unreadable("a lease"))?;
                decode_lease(i64::from_be_bytes(id), &value).ok_or_else(|| unreadable("a lease"))
            })
            .collect()
    }

    /// Iterates over the live keys in order. Each key is copied, because the engine may return a slice of a
    /// whole block.
    pub(crate) fn live_keys(
        &self,
    ) -> Result<impl Iterator<Item = Result<(Bytes, Version), StorageError>>, StorageError> {
        let all = (Bound::Unbounded, Bound::Unbounded);
        let pairs = self.engine.snapshot()?.range(&self.keys, all)?;
        Ok(pairs.map(|pair| {
            let (key, record) = pair?;
            let record = KeyRecord::decode(record).map_err(|_| unreadable("a key"))?;
            Ok((Bytes::copy_from_slice(&key), record.version()))
        }))
    }

    /// Iterates over the events in a snapshot, starting at `from`.
    pub(crate) fn events_in(
        &self,
        snapshot: &Snapshot,
        from: EventRevision,
    ) -> Result<impl Iterator<Item = Result<(EventRevision, Event), StorageError>> + use<>, StorageError>
    {
        let first = encode_revision(from);
        let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(&first), Bound::Unbounded);
        Ok(snapshot.range(&self.revisions, bounds)?.map(|pair| {
            let (key, value) = pair?;
            let position = decode_revision(&key).ok_or_else(|| unreadable("a revision's key"))?;
            Ok((position, decode_event(position, value)?))
        }))
    }

    /// Visits every stored version of the keys in a range, ordered by key and then by revision. `visit` gets
    /// the key in its escaped form.
    pub(crate) fn versions_in(
        &self,
        snapshot: &Snapshot,
        keys: &KeyRange,
        visit: &mut dyn FnMut(&[u8], EventRevision, HistoryRecord),
    ) -> Result<(), StorageError> {
        let Some((start, end)) = history_bounds(keys) else {
            // The range is empty.
            return Ok(());
        };
        let bounds = (as_slice(&start), as_slice(&end));
        for pair in snapshot.range(&self.history, bounds)? {
            let (key, record) = pair?;
            let (prefix, position) = split_history_key(&key).ok_or_else(|| unreadable("a version's key"))?;
            visit(prefix, position, decode_history(record)?);
        }
        Ok(())
    }

    /// Returns a key's latest version at the end of a revision, which may be a deletion.
    fn last_version(
        &self,
        snapshot: &Snapshot,
        prefix: &[u8],
        revision: i64,
    ) -> Result<Option<Version>, StorageError> {
        let last = EventRevision {
            main: revision,
            sub: u32::MAX,
        };
        let upper_bound = [prefix, &encode_revision(last)].concat();
        let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(prefix), Bound::Included(&upper_bound));
        let Some(pair) = snapshot.range(&self.history, bounds)?.next_back() else {
            return Ok(None);
        };
        let (key, record) = pair?;
        let (_, position) = split_history_key(&key).ok_or_else(|| unreadable("a version's key"))?;
        Ok(Some(decode_history(record)?.version(position)))
    }

    /// Visits the keys in a range that existed at the end of a revision.
    pub(crate) fn versions_at_in(
        &self,
        snapshot: &Snapshot,
        keys: &KeyRange,
        revision: i64,
        visit: &mut dyn FnMut(&Bytes, Version) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        if keys.is_single() {
            let version = self.last_version(snapshot, &history_prefix(keys.start()), revision)?;
            if let Some(version) = version.filter(|version| !version.is_deletion()) {
                let _ = visit(keys.start(), version);
            }
            return Ok(());
        }
        let Some((mut start, end)) = history_bounds(keys) else {
            // The range is empty.
            return Ok(());
        };
        // Scan `history` sequentially. When a key has many versions, look up the right one directly and
        // restart the scan after that key.
        loop {
            let mut key_scan = KeyScan::default();
            let mut should_seek = false;
            for pair in snapshot.range(&self.history, (as_slice(&start), as_slice(&end)))? {
                let (key, record) = pair?;
                let (prefix, position) =
                    split_history_key(&key).ok_or_else(|| unreadable("a version's key"))?;
                // A new key begins, so the previous one is complete.
                if prefix != key_scan.prefix {
                    if key_scan.emit(visit)?.is_break() {
                        return Ok(());
                    }
                    key_scan = KeyScan::new(key.slice(..prefix.len()));
                }
                key_scan.versions_scanned += 1;
                if position.main <= revision {
                    key_scan.latest_visible = Some(decode_history(record)?.version(position));
                }
                if key_scan.versions_scanned > SEEK_AFTER_VERSIONS {
                    should_seek = true;
                    break;
                }
            }
            if should_seek {
                key_scan.latest_visible = self.last_version(snapshot, &key_scan.prefix, revision)?;
                // Resume after the highest revision that this key could have.
                let end_of_key = [&key_scan.prefix[..], &[0xFF; ENCODED_REVISION_BYTES]].concat();
                start = Bound::Excluded(end_of_key);
            }
            // The loop above has not yet visited the key at which it stopped.
            let flow = key_scan.emit(visit)?;
            let is_end_of_range = !should_seek;
            if flow.is_break() || is_end_of_range {
                return Ok(());
            }
        }
    }
}

/// The state of a history scan for one key.
#[derive(Default)]
struct KeyScan {
    /// The escaped key, with which all of its `history` records start.
    prefix: Bytes,
    versions_scanned: usize,
    /// The latest version found at or before the requested revision.
    latest_visible: Option<Version>,
}

impl KeyScan {
    fn new(prefix: Bytes) -> KeyScan {
        KeyScan {
            prefix,
            ..KeyScan::default()
        }
    }

    /// Visits the key, unless it did not exist at the requested revision.
    fn emit(
        &self,
        visit: &mut dyn FnMut(&Bytes, Version) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, StorageError> {
        let Some(version) = self.latest_visible.filter(|version| !version.is_deletion()) else {
            return Ok(ControlFlow::Continue(()));
        };
        let key = unescape(&self.prefix).ok_or_else(|| unreadable("a version's key"))?;
        Ok(visit(&Bytes::from(key), version))
    }
}

fn as_slice(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    bound.as_ref().map(Vec::as_slice)
}

fn decode_meta(bytes: Option<Bytes>) -> Result<Option<MetaRecord>, StorageError> {
    bytes
        .map(|bytes| MetaRecord::decode(bytes).map_err(|_| unreadable("the applied index")))
        .transpose()
}

fn decode_event(position: EventRevision, bytes: Bytes) -> Result<Event, StorageError> {
    let record = EventRecord::decode(bytes).map_err(|_| unreadable(format!("revision {}", position.main)))?;
    Ok(record.into_event(position))
}

pub(crate) fn decode_history(bytes: Bytes) -> Result<HistoryRecord, StorageError> {
    HistoryRecord::decode(bytes).map_err(|_| unreadable("a version"))
}

impl EventLog for Tables {
    type Error = StorageError;

    fn event(&self, position: EventRevision) -> Result<Option<Event>, StorageError> {
        self.get(position)
    }

    fn visit_events(
        &self,
        from: EventRevision,
        visit: &mut dyn FnMut(EventRevision, Event) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        for pair in self.events_in(&self.engine.snapshot()?, from)? {
            let (position, event) = pair?;
            if visit(position, event).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn visit_key(
        &self,
        key: &[u8],
        from: EventRevision,
        visit: &mut dyn FnMut(EventSummary) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        // A client may watch a key that is too long to be stored, and so too long for the engine's bounds.
        let start = history_key(key, from);
        if start.len() > kv_engine::MAX_KEY_BYTES {
            return Ok(());
        }
        let end = [history_prefix(key), vec![0xFF; ENCODED_REVISION_BYTES]].concat();
        let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(&start), Bound::Included(&end));
        for pair in self.engine.snapshot()?.range(&self.history, bounds)? {
            let (version_key, record) = pair?;
            let (_, position) =
                split_history_key(&version_key).ok_or_else(|| unreadable("a version's key"))?;
            let record = decode_history(record)?;
            let pair_bytes = key.len() + record.value_bytes as usize;
            let kind = if record.version(position).is_deletion() {
                EventKind::Delete
            } else {
                EventKind::Put
            };
            if visit(EventSummary::new(position, kind, pair_bytes)).is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// Reads only committed changes. Readers use it without holding the store's lock.
impl RevisionReader for Tables {
    type Error = StorageError;

    fn get(&self, position: EventRevision) -> Result<Option<Event>, StorageError> {
        let Some(bytes) = self.engine.get(&self.revisions, &encode_revision(position))? else {
            return Ok(None);
        };
        decode_event(position, bytes).map(Some)
    }

    fn value(&self, position: EventRevision) -> Result<Option<Bytes>, StorageError> {
        let cache = self.value_cache.as_deref();
        if let Some(value) = cache.and_then(|cache| cache.get(position)) {
            return Ok(Some(value));
        }
        let value = self.get(position)?.map(|event| event.kv.value);
        if let (Some(cache), Some(value)) = (cache, &value) {
            cache.insert(position, value);
        }
        Ok(value)
    }

    fn scan(&self, from: EventRevision, limit: usize) -> Result<Vec<(EventRevision, Event)>, StorageError> {
        self.events_in(&self.engine.snapshot()?, from)?
            .take(limit)
            .collect()
    }

    /// Returns false, without visiting anything, if `revision` has been compacted.
    fn versions_at(
        &self,
        keys: &KeyRange,
        revision: i64,
        visit: &mut dyn FnMut(&Bytes, Version) -> ControlFlow<()>,
    ) -> Result<bool, StorageError> {
        let snapshot = self.engine.snapshot()?;
        // Space is reclaimed only up to the stored compacted revision, so the snapshot contains every version
        // from its own compacted revision on. -1 means that nothing has been compacted.
        let compacted = self.meta_in(&snapshot)?.map_or(-1, |meta| meta.compacted);
        if revision < compacted {
            return Ok(false);
        }
        self.versions_at_in(&snapshot, keys, revision, visit)?;
        Ok(true)
    }
}
