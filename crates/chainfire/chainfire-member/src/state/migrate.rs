//! Migrates state written by an earlier release to the current layout, when it is opened or received as a snapshot.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use chainfire_core::{Digest, EventRevision, Version};
use kv_engine::Batch;
use prost::Message;

use crate::state::{
    error::StorageError,
    record::{KeyRecord, META_KEY, MetaRecord, RECLAIM_KEY, ReclaimRecord},
    storage::{logical_bytes, stage_event},
    tables::Tables,
};

/// The current storage layout.
///
/// - 0: only the `revisions`, `leases` and `meta` keyspaces.
/// - 1: adds the `history` and `keys` keyspaces, and links each event to the version that it replaced
///   (`prev`).
pub const LAYOUT: u32 = 1;
/// A batch is written once it holds this many operations.
const MAX_BATCH_WRITES: usize = 1024;

/// Migrates the tables to the current layout. The new layout number is written last, so after a crash the
/// migration starts over.
pub(crate) fn migrate(tables: &Tables) -> Result<(), StorageError> {
    let Some(meta) = tables.meta()? else {
        // The store is empty.
        return Ok(());
    };
    if meta.layout == LAYOUT {
        return Ok(());
    }
    if meta.layout > LAYOUT {
        return Err(StorageError::Layout {
            found: meta.layout,
            known: LAYOUT,
        });
    }
    tracing::info!(
        revision = meta.revision,
        "migrating state from an earlier release: building the key index"
    );
    // Discard what an interrupted migration may have written.
    let mut batch = Batch::new();
    for keyspace in [&tables.history, &tables.keys] {
        batch.delete_range(keyspace, (Bound::Unbounded, Bound::Unbounded));
    }
    tables.engine.write(batch)?;
    let (live, stored_bytes) = rewrite_events(tables)?;
    finish(tables, &meta, live, stored_bytes)
}

/// Rewrites every event with its `prev` link and its `history` record. Returns the live keys and the total
/// logical bytes.
fn rewrite_events(tables: &Tables) -> Result<(BTreeMap<Bytes, Version>, u64), StorageError> {
    let snapshot = tables.engine.snapshot()?;
    let mut live: BTreeMap<Bytes, Version> = BTreeMap::new();
    let mut stored_bytes = 0;
    let mut batch = Batch::new();
    for pair in tables.events_in(&snapshot, EventRevision { main: 0, sub: 0 })? {
        let (position, mut event) = pair?;
        let version = Version::from_event(position, &event);
        let key = Bytes::copy_from_slice(&event.kv.key);
        let old = if version.is_deletion() {
            live.remove(&key)
        } else {
            live.insert(key, version)
        };
        event.prev = old.map(|old| old.revision);
        stored_bytes += logical_bytes(event.kv.key.len(), event.kv.value.len());
        stage_event(&mut batch, tables, position, &event);
        if batch.len() >= MAX_BATCH_WRITES {
            tables.engine.write(std::mem::take(&mut batch))?;
        }
    }
    tables.engine.write(batch)?;
    Ok((live, stored_bytes))
}

/// Writes the `keys` keyspace, then the metadata that marks the migration as complete.
fn finish(
    tables: &Tables,
    meta: &MetaRecord,
    live: BTreeMap<Bytes, Version>,
    stored_bytes: u64,
) -> Result<(), StorageError> {
    let mut batch = Batch::new();
    for (key, version) in live {
        batch.put(
            &tables.keys,
            key,
            KeyRecord::from_version(&version).encode_to_vec(),
        );
        if batch.len() >= MAX_BATCH_WRITES {
            tables.engine.write(std::mem::take(&mut batch))?;
        }
    }
    let meta = MetaRecord {
        layout: LAYOUT,
        stored_bytes,
        // The old layout has no running hash of the state, so the hash starts at the current log index.
        digest: Digest::default().value(),
        digest_since: meta.applied,
        ..meta.clone()
    };
    batch.put(&tables.meta, META_KEY, meta.encode_to_vec());
    // Earlier releases reclaimed space during the compaction itself, so nothing is pending.
    let reclaimed = ReclaimRecord {
        done: meta.compacted,
        // `compacted` is -1 if nothing has been compacted.
        next_main: meta.compacted.max(0),
        ..ReclaimRecord::default()
    };
    batch.put(&tables.meta, RECLAIM_KEY, reclaimed.encode_to_vec());
    tables.engine.write(batch)?;
    tables.engine.persist()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_format_is_refused() {
        let tables = Tables::open(kv_engine::Engine::memory(&kv_engine::MemoryDisk::default())).unwrap();
        let meta = MetaRecord {
            layout: LAYOUT + 1,
            ..MetaRecord::default()
        };
        let mut batch = Batch::new();
        batch.put(&tables.meta, META_KEY, meta.encode_to_vec());
        tables.engine.write(batch).unwrap();
        let error = migrate(&tables).unwrap_err();
        assert!(matches!(error, StorageError::Layout { .. }), "{error}");
        assert!(tables.meta().unwrap() == Some(meta));
    }
}
