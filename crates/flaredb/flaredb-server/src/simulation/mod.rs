//! The parts of a store that the simulator (`flaredb-sim`) uses: region state machines on a simulated disk,
//! and their commands. A *planted* bug is injected on purpose, to prove that the simulator detects it.

pub mod transactions;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use flaredb_core::merge::PendingMerge;
use flaredb_core::raw::RawValue;
use flaredb_core::region::{Epoch, Region};
use kv_engine::{Engine, MemoryDisk};
use prost::Message;
use raft_host::{MachineError, StateMachine};

use crate::groups::may_join;
use crate::machine::RegionMachine;
pub use crate::planted::PlantedBug;
use crate::record::{Command, CommandAction, Empty, Outcome, Put, RawCas, RawWrite, Split};
use crate::registry::RegionRegistry;
use crate::tables::{StorageError, Tables, as_slices};

/// The size of the write buffer. It holds a few entries, so that checkpoints are frequent.
const ENGINE_BUFFER_BYTES: u64 = 700;

/// ID of the region in single-region simulations. It covers all keys.
const SINGLE_REGION_ID: u64 = 1;
/// That region never splits or merges, so its version is constant.
const SINGLE_REGION_VERSION: u64 = 1;

/// Direct read access to a replica's raw data, bypassing the Raft host.
#[derive(Clone, Debug)]
pub struct RawDataView(Tables);

impl RawDataView {
    /// Returns the value of a raw key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, String> {
        let Some(stored) = self.0.engine.get(&self.0.raw, key).map_err(|e| e.to_string())? else {
            return Ok(None);
        };
        let decoded = RawValue::decode(stored).ok_or("a damaged value")?;
        Ok(Some(decoded.value))
    }

    /// Calls `visit` with every raw key and its encoded value.
    pub fn for_each_pair(&self, mut visit: impl FnMut(&[u8], &[u8])) -> Result<(), String> {
        let snapshot = self.0.engine.snapshot().map_err(|e| e.to_string())?;
        let pairs = snapshot.range(&self.0.raw, (Bound::Unbounded, Bound::Unbounded));
        for pair in pairs.map_err(|e| e.to_string())? {
            let (key, value) = pair.map_err(|e| e.to_string())?;
            visit(&key, &value);
        }
        Ok(())
    }
}

/// Opens a replica of the single region, creating the region if the disk is empty.
pub fn open(
    disk: &MemoryDisk,
    planted: Option<PlantedBug>,
) -> Result<(Box<dyn StateMachine>, RawDataView), String> {
    let tables = Tables::open(Engine::memory_buffered(disk, ENGINE_BUFFER_BYTES)).map_err(error_message)?;
    if !tables.is_bootstrapped().map_err(error_message)? {
        let region = Region {
            id: SINGLE_REGION_ID,
            epoch: Epoch {
                conf_ver: 1,
                version: SINGLE_REGION_VERSION,
            },
            ..Region::default()
        };
        tables.bootstrap(&[region]).map_err(error_message)?;
    }
    let registry = Arc::new(RegionRegistry::default());
    let mut machine =
        RegionMachine::open(SINGLE_REGION_ID, tables.clone(), registry).map_err(error_message)?;
    machine.plant(planted);
    Ok((Box::new(machine), RawDataView(tables)))
}

fn error_message(error: StorageError) -> String {
    error.to_string()
}

/// A store without its background tasks: the state machines of many regions over one engine. Clones share the
/// state.
#[derive(Clone, Debug)]
pub struct SimulatedStore {
    store: u64,
    tables: Tables,
    registry: Arc<RegionRegistry>,
    planted: Option<PlantedBug>,
}

impl SimulatedStore {
    /// Opens a store's state. A new store is bootstrapped with the regions in `initial_regions`.
    pub fn open(
        store: u64,
        disk: &MemoryDisk,
        initial_regions: &[Region],
        planted: Option<PlantedBug>,
    ) -> Result<SimulatedStore, String> {
        let tables =
            Tables::open(Engine::memory_buffered(disk, ENGINE_BUFFER_BYTES)).map_err(error_message)?;
        if !tables.is_bootstrapped().map_err(error_message)? {
            tables.bootstrap(initial_regions).map_err(error_message)?;
        }
        let registry = Arc::new(RegionRegistry::default());
        for region in tables.regions().map_err(error_message)? {
            registry.set(&region);
        }
        Ok(SimulatedStore {
            store,
            tables,
            registry,
            planted,
        })
    }

    /// Opens the state machine of a region, which need not exist on this store yet.
    pub fn machine(&self, region: u64) -> Result<Box<dyn StateMachine>, String> {
        let mut machine =
            RegionMachine::open(region, self.tables.clone(), self.registry.clone()).map_err(error_message)?;
        machine.plant(self.planted);
        Ok(Box::new(machine))
    }

    /// Returns the regions as request handlers see them.
    pub fn regions(&self) -> Vec<Region> {
        self.registry.all()
    }

    pub fn region(&self, id: u64) -> Option<Region> {
        self.registry.get(id)
    }

    /// Returns the regions that were merged away and whose Raft groups must be removed.
    pub fn absorbed_regions(&self) -> Vec<u64> {
        self.registry.absorbed_regions()
    }

    /// Returns the regions whose replicas were removed from this store. Their Raft logs must be removed too.
    pub fn tombstoned_regions(&self) -> Result<Vec<u64>, String> {
        self.tables.tombstoned_regions().map_err(error_message)
    }

    /// Returns whether this store may create a replica of the region.
    pub fn may_join(&self, region: &Region) -> Result<bool, String> {
        may_join(&self.tables, &self.registry, self.store, region).map_err(error_message)
    }

    /// Returns the description of the region, or of the region that absorbed it. Other stores ask for this to
    /// decide a merge.
    pub fn durable_region(&self, region: u64) -> Result<Option<Region>, String> {
        self.tables.durable_region(region).map_err(error_message)
    }

    /// Reads a raw value as a request does after its read barrier. Returns `None` if the region is gone or no
    /// longer at `version`, and `Some(None)` if the key does not exist.
    pub fn read(&self, region: u64, version: u64, key: &[u8]) -> Result<Option<Option<Bytes>>, String> {
        let snapshot = self.tables.engine.snapshot().map_err(|e| e.to_string())?;
        let current = self.tables.region_in(&snapshot, region).map_err(error_message)?;
        if current.is_none_or(|current| current.epoch.version != version) {
            return Ok(None);
        }
        Ok(Some(RawDataView(self.tables.clone()).get(key)?))
    }

    /// Calls `visit` with every stored pair in the region's range, in all data tables.
    pub fn for_each_pair(&self, region: &Region, mut visit: impl FnMut(&[u8], &[u8])) -> Result<(), String> {
        let snapshot = self.tables.engine.snapshot().map_err(|e| e.to_string())?;
        for (table, has_encoded_keys) in self.tables.data_tables() {
            let range = Tables::table_bounds(&region.start, &region.end, has_encoded_keys);
            for pair in snapshot
                .range(table, as_slices(&range))
                .map_err(|e| e.to_string())?
            {
                let (key, value) = pair.map_err(|e| e.to_string())?;
                visit(&key, &value);
            }
        }
        Ok(())
    }
}

/// A command that the simulator can propose to a region.
#[derive(Clone, Debug)]
pub enum RegionCommand {
    /// Sets a key.
    Put(Bytes, Bytes),
    /// Compare-and-swap with a key, the expected value and the new value.
    Swap(Bytes, Bytes, Bytes),
    /// Splits the region, given the first key and the ID of the upper half.
    Split(Bytes, u64),
    /// Freezes the region for a merge.
    Freeze(PendingMerge),
    /// Merges a frozen neighbour into the region.
    Absorb(Region),
    /// Advances the region's epoch, which aborts pending merges into it.
    Fence,
    /// Unfreezes the region.
    Thaw,
}

impl RegionCommand {
    /// Encodes the command as a log entry for the given region version.
    pub fn encode(self, version: u64) -> Vec<u8> {
        let encode_value = |value| {
            RawValue {
                expires_at_s: 0,
                value,
            }
            .encode()
        };
        let action = match self {
            RegionCommand::Put(key, value) => CommandAction::Raw(RawWrite {
                puts: vec![Put {
                    key,
                    value: encode_value(value),
                }],
                ..RawWrite::default()
            }),
            RegionCommand::Swap(key, old, new) => CommandAction::Cas(RawCas {
                key,
                expected: Some(old),
                value: Some(encode_value(new)),
            }),
            RegionCommand::Split(split_key, id) => CommandAction::Split(Split {
                split_key,
                new_region_id: id,
            }),
            RegionCommand::Freeze(merging) => CommandAction::Freeze(merging),
            RegionCommand::Absorb(source) => CommandAction::Absorb(source),
            RegionCommand::Fence => CommandAction::Fence(Empty {}),
            RegionCommand::Thaw => CommandAction::Thaw(Empty {}),
        };
        let command = Command {
            version,
            now_s: 1,
            action: Some(action),
        };
        command.encode_to_vec()
    }
}

/// The result of applying a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyResult {
    /// The command was applied. The flag is true only for a compare-and-swap that succeeded.
    Done(bool),
    /// The command had no effect, because the region has changed or rejected it.
    Refused,
}

/// Decodes a state machine's response.
pub fn decode_result(bytes: &Bytes) -> Result<ApplyResult, MachineError> {
    let outcome = Outcome::decode(bytes.clone())?;
    let is_refused = !outcome.refused.is_empty();
    if outcome.stale || is_refused {
        return Ok(ApplyResult::Refused);
    }
    Ok(ApplyResult::Done(outcome.swapped))
}

/// Returns the log entry that sets a key in the single region.
pub fn put(key: &[u8], value: &[u8]) -> Vec<u8> {
    let to_bytes = Bytes::copy_from_slice;
    RegionCommand::Put(to_bytes(key), to_bytes(value)).encode(SINGLE_REGION_VERSION)
}

/// Returns the log entry for a compare-and-swap in the single region.
pub fn swap(key: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let to_bytes = Bytes::copy_from_slice;
    RegionCommand::Swap(to_bytes(key), to_bytes(old), to_bytes(new)).encode(SINGLE_REGION_VERSION)
}

/// Returns whether a command in the single region took effect, given the state machine's response. `is_swap`
/// says whether the command was a compare-and-swap.
pub fn took_effect(bytes: &Bytes, is_swap: bool) -> Result<bool, MachineError> {
    match decode_result(bytes)? {
        ApplyResult::Done(swapped) => Ok(!is_swap || swapped),
        ApplyResult::Refused => Err("a command was refused in the only region".into()),
    }
}
