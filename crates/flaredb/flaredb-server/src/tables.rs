//! The layout of a store's data in the engine.
//!
//! ```text
//!   table     key                        value
//!   raw       key                     -> expiry time and value (flaredb_core::raw)
//!   lock      key                     -> lock
//!   write     encoded key, !commit_ts -> write record
//!   default   encoded key, !start_ts  -> value
//!   meta      "r", region ID          -> region description
//!             "a", region ID          -> applied index
//!             "g", region ID          -> tombstone: the epoch at which the replica was removed
//!             "boot"                  -> present once the store is bootstrapped
//!   incoming  region ID, chunk number -> chunk of a snapshot that is being received
//! ```
//!
//! An *encoded* key is a user key in a form that keeps its sort order when a timestamp is appended. `!ts` is
//! the bitwise complement of a timestamp, so that newer versions sort first.
//!
//! Regions do not overlap, so all regions of a store share these tables, and a split moves no data.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use flaredb_core::keys::encode_boundary;
use flaredb_core::region::{Epoch, Region};
use kv_engine::{Batch, Engine, EngineError, Keyspace, Snapshot};
use prost::Message;

use crate::live_locks::{LOCK_CACHE_BYTES, LiveLocks, TableBatch, TableSnapshot};
use crate::lock_cache::LockEdit;

const BOOTSTRAPPED_KEY: &[u8] = b"boot";
// The first byte of each kind of per-region key in the `meta` table.
const REGION_PREFIX: u8 = b'r';
const APPLIED_PREFIX: u8 = b'a';
const TOMBSTONE_PREFIX: u8 = b'g';

/// The engine and its tables, which the engine calls keyspaces. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    pub(crate) engine: Engine,
    pub(crate) raw: Keyspace,
    /// Changed only through [`Tables::edit_locks`], which keeps `live_locks` equal to it.
    pub(crate) lock: Keyspace,
    live_locks: Arc<LiveLocks>,
    pub(crate) write: Keyspace,
    pub(crate) default: Keyspace,
    pub(crate) meta: Keyspace,
    pub(crate) incoming: Keyspace,
}

/// An error from the engine, or stored state that is corrupt or inconsistent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StorageError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("the stored {0} is corrupt")]
    Corrupt(&'static str),
    #[error("region {0} was to become a part of another one here, and is not frozen")]
    Unfrozen(u64),
}

/// An owned key range in one table.
pub(crate) type KeyBounds = (Bound<Bytes>, Bound<Bytes>);

fn meta_key(kind: u8, region: u64) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&region.to_be_bytes());
    key
}

pub(crate) fn as_slices(bounds: &KeyBounds) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let (start, end) = bounds;
    (start.as_ref().map(AsRef::as_ref), end.as_ref().map(AsRef::as_ref))
}

/// Returns the bounds of `start..end`. An empty key means that the range is unbounded on that side.
pub(crate) fn key_bounds(start: &[u8], end: &[u8]) -> KeyBounds {
    let start = if start.is_empty() {
        Bound::Unbounded
    } else {
        Bound::Included(Bytes::copy_from_slice(start))
    };
    let end = if end.is_empty() {
        Bound::Unbounded
    } else {
        Bound::Excluded(Bytes::copy_from_slice(end))
    };
    (start, end)
}

impl Tables {
    pub(crate) fn open(engine: Engine) -> Result<Tables, StorageError> {
        let tables = Tables {
            raw: engine.keyspace("raw")?,
            lock: engine.keyspace("lock")?,
            live_locks: Arc::new(LiveLocks::load(
                &engine,
                engine.keyspace("lock")?,
                LOCK_CACHE_BYTES,
            )?),
            write: engine.keyspace("write")?,
            // A value is written once, and is read only through a lock or a write record. If a crash keeps it
            // without them, it stays unread until the log is replayed or the region's range is deleted.
            default: engine.append_only_keyspace("default")?,
            meta: engine.keyspace("meta")?,
            incoming: engine.keyspace("incoming")?,
            engine,
        };
        // Discard partially received snapshots. Their transfers start again from the beginning.
        let mut batch = Batch::new();
        batch.delete_range(&tables.incoming, (Bound::Unbounded, Bound::Unbounded));
        tables.engine.write(batch)?;
        Ok(tables)
    }

    /// Returns the current state of all tables, with the live locks.
    pub(crate) fn snapshot(&self) -> Result<TableSnapshot, StorageError> {
        Ok(self.live_locks.snapshot(&self.engine)?)
    }

    /// Writes a batch that changes regions or their data.
    pub(crate) fn write_batch(&self, batch: TableBatch) -> Result<(), StorageError> {
        Ok(self.live_locks.write(&self.engine, batch)?)
    }

    pub(crate) fn edit_locks(&self, batch: &mut TableBatch, edit: LockEdit) {
        batch.edit_locks(&self.lock, edit);
    }

    /// Returns the four tables that hold region data, each with whether its keys are encoded.
    pub(crate) fn data_tables(&self) -> [(&Keyspace, bool); 4] {
        [
            (&self.raw, false),
            (&self.lock, false),
            (&self.write, true),
            (&self.default, true),
        ]
    }

    /// Returns the bounds of a range of user keys in a data table.
    pub(crate) fn table_bounds(start: &[u8], end: &[u8], has_encoded_keys: bool) -> KeyBounds {
        if has_encoded_keys {
            key_bounds(&encode_boundary(start), &encode_boundary(end))
        } else {
            key_bounds(start, end)
        }
    }

    /// Removes a range from all data tables.
    pub(crate) fn delete_data(&self, batch: &mut TableBatch, start: &[u8], end: &[u8]) {
        batch.delete_range(&self.raw, as_slices(&key_bounds(start, end)));
        self.delete_txn_data(batch, start, end);
    }

    /// Removes a range from the transaction tables.
    pub(crate) fn delete_txn_data(&self, batch: &mut TableBatch, start: &[u8], end: &[u8]) {
        let locks = LockEdit::DeleteRange {
            start: Bytes::copy_from_slice(start),
            end: Bytes::copy_from_slice(end),
        };
        self.edit_locks(batch, locks);
        let has_encoded_keys = true;
        let versions = Tables::table_bounds(start, end, has_encoded_keys);
        batch.delete_range(&self.write, as_slices(&versions));
        batch.delete_range(&self.default, as_slices(&versions));
    }

    pub(crate) fn put_region(&self, batch: &mut Batch, region: &Region) {
        batch.put(
            &self.meta,
            meta_key(REGION_PREFIX, region.id),
            region.encode_to_vec(),
        );
    }

    pub(crate) fn put_applied(&self, batch: &mut Batch, region: u64, index: u64) {
        batch.put(
            &self.meta,
            meta_key(APPLIED_PREFIX, region),
            index.to_be_bytes().to_vec(),
        );
    }

    /// Replaces a replica's metadata with a tombstone, which prevents an outdated description from recreating
    /// the replica. The data is untouched: it either belongs to another region now, or the caller removes it
    /// with [`Tables::delete_data`].
    pub(crate) fn delete_region(&self, batch: &mut Batch, region: &Region) {
        batch.delete(&self.meta, meta_key(REGION_PREFIX, region.id));
        batch.delete(&self.meta, meta_key(APPLIED_PREFIX, region.id));
        batch.put(
            &self.meta,
            meta_key(TOMBSTONE_PREFIX, region.id),
            region.epoch.encode_to_vec(),
        );
    }

    /// Removes the tombstone of a region that has a replica here again.
    pub(crate) fn clear_tombstone(&self, batch: &mut Batch, region: u64) {
        batch.delete(&self.meta, meta_key(TOMBSTONE_PREFIX, region));
    }

    /// Returns the epoch at which the region's replica was removed from this store, if it was.
    pub(crate) fn tombstone(&self, region: u64) -> Result<Option<Epoch>, StorageError> {
        let stored = self.engine.get(&self.meta, &meta_key(TOMBSTONE_PREFIX, region))?;
        stored
            .map(|bytes| Epoch::decode(bytes).map_err(|_| StorageError::Corrupt("epoch of a region")))
            .transpose()
    }

    /// Returns the IDs of the regions whose replicas were removed from this store.
    pub(crate) fn tombstoned_regions(&self) -> Result<Vec<u64>, StorageError> {
        let snapshot = self.engine.snapshot()?;
        let mut ids = Vec::new();
        for pair in snapshot.prefix(&self.meta, &[TOMBSTONE_PREFIX])? {
            let (key, _) = pair?;
            let id_bytes = key.get(1..).and_then(|after_prefix| after_prefix.try_into().ok());
            let id_bytes = id_bytes.ok_or(StorageError::Corrupt("number of a region"))?;
            ids.push(u64::from_be_bytes(id_bytes));
        }
        Ok(ids)
    }

    /// Returns the description of the region, or of the region that absorbed it in a merge. The engine is
    /// synced after the read, because other stores decide merges on this result and a crash must not undo it.
    pub(crate) fn durable_region(&self, id: u64) -> Result<Option<Region>, StorageError> {
        let description = match self.region_in(&self.engine.snapshot()?, id)? {
            Some(region) => Some(region),
            None => self.regions()?.into_iter().find(|r| r.absorbed.contains(&id)),
        };
        self.engine.persist()?;
        Ok(description)
    }

    pub(crate) fn region_in(&self, snapshot: &Snapshot, id: u64) -> Result<Option<Region>, StorageError> {
        let stored = snapshot.get(&self.meta, &meta_key(REGION_PREFIX, id))?;
        stored
            .map(|bytes| Region::decode(bytes).map_err(|_| StorageError::Corrupt("description of a region")))
            .transpose()
    }

    pub(crate) fn regions(&self) -> Result<Vec<Region>, StorageError> {
        let snapshot = self.engine.snapshot()?;
        let mut regions = Vec::new();
        for pair in snapshot.prefix(&self.meta, &[REGION_PREFIX])? {
            let (_, bytes) = pair?;
            let region =
                Region::decode(bytes).map_err(|_| StorageError::Corrupt("description of a region"))?;
            regions.push(region);
        }
        Ok(regions)
    }

    pub(crate) fn applied_index(&self, region: u64) -> Result<u64, StorageError> {
        let Some(stored) = self.engine.get(&self.meta, &meta_key(APPLIED_PREFIX, region))? else {
            return Ok(0);
        };
        let bytes = stored
            .as_ref()
            .try_into()
            .map_err(|_| StorageError::Corrupt("applied index"))?;
        Ok(u64::from_be_bytes(bytes))
    }

    pub(crate) fn is_bootstrapped(&self) -> Result<bool, StorageError> {
        Ok(self.engine.get(&self.meta, BOOTSTRAPPED_KEY)?.is_some())
    }

    /// Creates the initial regions and marks the store as bootstrapped, atomically and durably.
    pub(crate) fn bootstrap(&self, regions: &[Region]) -> Result<(), StorageError> {
        let mut batch = Batch::new();
        for region in regions {
            self.put_region(&mut batch, region);
        }
        batch.put(&self.meta, BOOTSTRAPPED_KEY, Bytes::from_static(b"1"));
        self.engine.write(batch)?;
        Ok(self.engine.persist()?)
    }
}

#[cfg(test)]
mod tests {
    use kv_engine::EngineConfig;

    use super::*;

    #[test]
    fn the_first_regions_and_a_reported_region_survive_a_power_cut() {
        // The test runs again under `strace`, which checks that each acknowledged step is durable.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };

        // The engine (fjall) writes this file while it creates a keyspace. The keyspace is still empty then,
        // so the order in which those writes reach the disk does not matter.
        scenario.allow_any_order("keyspaces/*/current");
        let engine = Engine::open(&scenario.dir().join("state"), &EngineConfig::default()).unwrap();
        let tables = Tables::open(engine).unwrap();
        let mut region = Region {
            id: 1,
            ..Region::default()
        };
        tables.bootstrap(std::slice::from_ref(&region)).unwrap();
        scenario.acknowledge("bootstrap");

        region.id = 2;
        let mut batch = Batch::new();
        tables.put_region(&mut batch, &region);
        tables.engine.write(batch).unwrap();
        assert!(tables.durable_region(2).unwrap().is_some());
        scenario.acknowledge("report a region");
    }
}
