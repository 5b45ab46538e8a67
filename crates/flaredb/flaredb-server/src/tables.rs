//! What lies where in the engine.
//!
//! ```text
//!   raw       key                     -> end and value (flaredb_core::raw)
//!   lock      key                     -> lock
//!   write     encoded key, !commit_ts -> what was committed
//!   default   encoded key, !start_ts  -> value
//!   meta      "r" region              -> Region        "a" region -> applied index        "boot" -> done
//!             "g" region              -> epoch in which its replica here went
//!   incoming  region, number          -> a piece of a snapshot that is on its way in
//! ```
//! Keys of regions do not overlap, so all regions of a store share the keyspaces, and a split moves nothing.

use std::ops::Bound;

use bytes::Bytes;
use flaredb_core::keys::encode_border;
use flaredb_core::region::{Epoch, Region};
use kv_engine::{Batch, Engine, EngineError, Keyspace, Snapshot};
use prost::Message;

const BOOTSTRAPPED: &[u8] = b"boot";

/// The engine and its keyspaces. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    pub(crate) engine: Engine,
    pub(crate) raw: Keyspace,
    pub(crate) lock: Keyspace,
    pub(crate) write: Keyspace,
    pub(crate) default: Keyspace,
    pub(crate) meta: Keyspace,
    pub(crate) incoming: Keyspace,
}

/// Why stored state could not be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StorageError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("the stored {0} is corrupt")]
    Damaged(&'static str),
    #[error("region {0} was to become a part of another one here, and is not frozen")]
    Unfrozen(u64),
}

/// Borders in a keyspace of the engine.
pub(crate) type Borders = (Bound<Bytes>, Bound<Bytes>);

fn numbered(kind: u8, region: u64) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&region.to_be_bytes());
    key
}

pub(crate) fn borrow(borders: &Borders) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (
        borders.0.as_ref().map(AsRef::as_ref),
        borders.1.as_ref().map(AsRef::as_ref),
    )
}

/// The borders of a range of keys: from `start` to before `end`; empty means no border.
pub(crate) fn borders(start: &[u8], end: &[u8]) -> Borders {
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
            write: engine.keyspace("write")?,
            default: engine.keyspace("default")?,
            meta: engine.keyspace("meta")?,
            incoming: engine.keyspace("incoming")?,
            engine,
        };
        // Snapshots that were on their way in when the process ended begin anew.
        let mut batch = Batch::new();
        batch.delete_range(&tables.incoming, (Bound::Unbounded, Bound::Unbounded));
        tables.engine.write(batch)?;
        Ok(tables)
    }

    /// The four keyspaces with regions' data, and whether their keys are encoded.
    pub(crate) fn data(&self) -> [(&Keyspace, bool); 4] {
        [
            (&self.raw, false),
            (&self.lock, false),
            (&self.write, true),
            (&self.default, true),
        ]
    }

    /// A range of keys in one of the four.
    pub(crate) fn range_in(start: &[u8], end: &[u8], encoded: bool) -> Borders {
        if encoded {
            borders(&encode_border(start), &encode_border(end))
        } else {
            borders(start, end)
        }
    }

    pub(crate) fn delete_data(&self, batch: &mut Batch, start: &[u8], end: &[u8]) {
        for (keyspace, encoded) in self.data() {
            let range = Tables::range_in(start, end, encoded);
            batch.delete_range(keyspace, borrow(&range));
        }
    }

    pub(crate) fn put_region(&self, batch: &mut Batch, region: &Region) {
        batch.put(&self.meta, numbered(b'r', region.id), region.encode_to_vec());
    }

    pub(crate) fn put_applied(&self, batch: &mut Batch, region: u64, index: u64) {
        batch.put(&self.meta, numbered(b'a', region), index.to_be_bytes().to_vec());
    }

    /// Removes the record of a replica that is no more. Its content is another region's, or goes with [`Tables::delete_data`].
    pub(crate) fn delete_region(&self, batch: &mut Batch, region: &Region) {
        batch.delete(&self.meta, numbered(b'r', region.id));
        batch.delete(&self.meta, numbered(b'a', region.id));
        batch.put(
            &self.meta,
            numbered(b'g', region.id),
            region.epoch.encode_to_vec(),
        );
    }

    /// A replica comes back.
    pub(crate) fn welcome(&self, batch: &mut Batch, region: u64) {
        batch.delete(&self.meta, numbered(b'g', region));
    }

    /// The epoch in which the replica of a region went from here.
    pub(crate) fn gone(&self, region: u64) -> Result<Option<Epoch>, StorageError> {
        let stored = self.engine.get(&self.meta, &numbered(b'g', region))?;
        stored
            .map(|bytes| Epoch::decode(bytes).map_err(|_| StorageError::Damaged("epoch of a region")))
            .transpose()
    }

    /// Regions that had replicas here, and have none.
    pub(crate) fn all_gone(&self) -> Result<Vec<u64>, StorageError> {
        let snapshot = self.engine.snapshot()?;
        let mut gone = Vec::new();
        for pair in snapshot.prefix(&self.meta, b"g")? {
            let (key, _) = pair?;
            let id = key.get(1..).and_then(|id| id.try_into().ok());
            gone.push(u64::from_be_bytes(
                id.ok_or(StorageError::Damaged("number of a region"))?,
            ));
        }
        Ok(gone)
    }

    /// A region as it is here, or the one that has absorbed it. What is told is on the disk.
    pub(crate) fn look(&self, id: u64) -> Result<Option<Region>, StorageError> {
        let found = match self.region_in(&self.engine.snapshot()?, id)? {
            Some(region) => Some(region),
            None => self.regions()?.into_iter().find(|r| r.absorbed.contains(&id)),
        };
        self.engine.persist()?;
        Ok(found)
    }

    pub(crate) fn region_in(&self, snapshot: &Snapshot, id: u64) -> Result<Option<Region>, StorageError> {
        let stored = snapshot.get(&self.meta, &numbered(b'r', id))?;
        stored
            .map(|bytes| Region::decode(bytes).map_err(|_| StorageError::Damaged("description of a region")))
            .transpose()
    }

    pub(crate) fn regions(&self) -> Result<Vec<Region>, StorageError> {
        let snapshot = self.engine.snapshot()?;
        let mut regions = Vec::new();
        for pair in snapshot.prefix(&self.meta, b"r")? {
            let (_, bytes) = pair?;
            let region =
                Region::decode(bytes).map_err(|_| StorageError::Damaged("description of a region"))?;
            regions.push(region);
        }
        Ok(regions)
    }

    pub(crate) fn applied(&self, region: u64) -> Result<u64, StorageError> {
        match self.engine.get(&self.meta, &numbered(b'a', region))? {
            None => Ok(0),
            Some(bytes) => {
                let bytes = bytes.as_ref().try_into();
                Ok(u64::from_be_bytes(
                    bytes.map_err(|_| StorageError::Damaged("applied index"))?,
                ))
            }
        }
    }

    pub(crate) fn is_bootstrapped(&self) -> Result<bool, StorageError> {
        Ok(self.engine.get(&self.meta, BOOTSTRAPPED)?.is_some())
    }

    /// Makes the first regions, durably and once.
    pub(crate) fn bootstrap(&self, regions: &[Region]) -> Result<(), StorageError> {
        let mut batch = Batch::new();
        for region in regions {
            self.put_region(&mut batch, region);
        }
        batch.put(&self.meta, BOOTSTRAPPED.to_vec(), Bytes::from_static(b"1"));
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
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        // fjall writes this file while it creates a keyspace, which holds nothing yet.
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
        assert!(tables.look(2).unwrap().is_some());
        scenario.acknowledge("report a region");
    }
}
