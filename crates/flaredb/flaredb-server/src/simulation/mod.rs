//! The parts of a store that the simulator (`flaredb-sim`) uses: region state machines on a simulated disk,
//! and their commands.

pub mod transactions;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use flaredb_core::merge::Merging;
use flaredb_core::raw::RawValue;
use flaredb_core::region::{Epoch, Region};
use kv_engine::{Engine, MemoryDisk};
use prost::Message;
use raft_host::{MachineError, StateMachine};

use crate::groups::may_join;
use crate::machine::{Machine, Shared};
pub use crate::planted::Planted;
use crate::record::{Act, Command, Empty, Outcome, Put, RawCas, RawWrite, Split};
use crate::tables::{StorageError, Tables, borrow};

/// ID of the region in single-region simulations. It covers all keys.
const REGION: u64 = 1;
const VERSION: u64 = 1;

/// Direct read access to a replica's raw data, bypassing the Raft host.
#[derive(Clone, Debug)]
pub struct View(Tables);

impl View {
    /// Returns the value of a raw key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, String> {
        let stored = self.0.engine.get(&self.0.raw, key).map_err(|e| e.to_string())?;
        let value = stored.map(|stored| RawValue::decode(stored).ok_or("a damaged value"));
        Ok(value.transpose()?.map(|value| value.value))
    }

    /// Calls `see` with every raw key and its encoded value.
    pub fn each(&self, mut see: impl FnMut(&[u8], &[u8])) -> Result<(), String> {
        let picture = self.0.engine.snapshot().map_err(|e| e.to_string())?;
        let all = picture.range(&self.0.raw, (Bound::Unbounded, Bound::Unbounded));
        for pair in all.map_err(|e| e.to_string())? {
            let (key, value) = pair.map_err(|e| e.to_string())?;
            see(&key, &value);
        }
        Ok(())
    }
}

/// Opens a replica of the single region, creating the region if the disk is empty.
pub fn open(disk: &MemoryDisk, planted: Option<Planted>) -> Result<(Box<dyn StateMachine>, View), String> {
    let tables = Tables::open(Engine::memory(disk)).map_err(text)?;
    if !tables.is_bootstrapped().map_err(text)? {
        let region = Region {
            id: REGION,
            epoch: Epoch {
                conf_ver: 1,
                version: VERSION,
            },
            ..Region::default()
        };
        tables.bootstrap(&[region]).map_err(text)?;
    }
    let shared = Arc::new(Shared::default());
    let mut machine = Machine::open(REGION, tables.clone(), shared).map_err(text)?;
    machine.plant(planted);
    Ok((Box::new(machine), View(tables)))
}

fn text(error: StorageError) -> String {
    error.to_string()
}

/// A store without its background tasks: the state machines of many regions over one engine. Clones share the
/// state.
#[derive(Clone, Debug)]
pub struct Stand {
    store: u64,
    tables: Tables,
    shared: Arc<Shared>,
    planted: Option<Planted>,
}

impl Stand {
    /// Opens a store's state. A new store is bootstrapped with the regions in `first`.
    pub fn open(
        store: u64,
        disk: &MemoryDisk,
        first: &[Region],
        planted: Option<Planted>,
    ) -> Result<Stand, String> {
        let tables = Tables::open(Engine::memory(disk)).map_err(text)?;
        if !tables.is_bootstrapped().map_err(text)? {
            tables.bootstrap(first).map_err(text)?;
        }
        let shared = Arc::new(Shared::default());
        tables
            .regions()
            .map_err(text)?
            .iter()
            .for_each(|region| shared.set(region));
        Ok(Stand {
            store,
            tables,
            shared,
            planted,
        })
    }

    /// Opens the state machine of a region, which need not exist on this store yet.
    pub fn machine(&self, region: u64) -> Result<Box<dyn StateMachine>, String> {
        let mut machine = Machine::open(region, self.tables.clone(), self.shared.clone()).map_err(text)?;
        machine.plant(self.planted);
        Ok(Box::new(machine))
    }

    /// Returns the regions as request handlers see them.
    pub fn regions(&self) -> Vec<Region> {
        self.shared.all()
    }

    pub fn region(&self, id: u64) -> Option<Region> {
        self.shared.get(id)
    }

    /// Returns the regions that were merged away and whose Raft groups must be removed.
    pub fn ended(&self) -> Vec<u64> {
        self.shared.ended()
    }

    /// Returns the regions whose replicas were removed from this store. Their Raft logs must be removed too.
    pub fn gone(&self) -> Result<Vec<u64>, String> {
        self.tables.all_gone().map_err(text)
    }

    /// Returns whether this store may create a replica of the region.
    pub fn may_join(&self, region: &Region) -> Result<bool, String> {
        may_join(&self.tables, &self.shared, self.store, region).map_err(text)
    }

    /// Returns this store's response to another store's query for a region.
    pub fn look(&self, region: u64) -> Result<Option<Region>, String> {
        self.tables.look(region).map_err(text)
    }

    /// Reads a raw value as a request does after its read barrier. Returns `None` if the region is no longer
    /// at `version`.
    pub fn read(&self, region: u64, version: u64, key: &[u8]) -> Result<Option<Option<Bytes>>, String> {
        let picture = self.tables.engine.snapshot().map_err(|e| e.to_string())?;
        let now = self.tables.region_in(&picture, region).map_err(text)?;
        if now.is_none_or(|now| now.epoch.version != version) {
            return Ok(None);
        }
        Ok(Some(View(self.tables.clone()).get(key)?))
    }

    /// Calls `see` with every stored pair in the region's range, in all data tables.
    pub fn each(&self, region: &Region, mut see: impl FnMut(&[u8], &[u8])) -> Result<(), String> {
        let picture = self.tables.engine.snapshot().map_err(|e| e.to_string())?;
        for (table, encoded) in self.tables.data() {
            let range = Tables::range_in(&region.start, &region.end, encoded);
            for pair in picture.range(table, borrow(&range)).map_err(|e| e.to_string())? {
                let (key, value) = pair.map_err(|e| e.to_string())?;
                see(&key, &value);
            }
        }
        Ok(())
    }
}

/// A command that the simulator can propose to a region.
#[derive(Clone, Debug)]
pub enum Order {
    /// Sets a key.
    Put(Bytes, Bytes),
    /// Compare-and-swap with a key, the expected value and the new value.
    Swap(Bytes, Bytes, Bytes),
    /// Splits the region, given the first key and the ID of the upper half.
    Split(Bytes, u64),
    /// Freezes the region for a merge.
    Freeze(Merging),
    /// Merges a frozen neighbour into the region.
    Absorb(Region),
    /// Advances the region's epoch, which aborts pending merges into it.
    Fence,
    /// Unfreezes the region.
    Thaw,
}

impl Order {
    /// Encodes the command as a log entry for the given region version.
    pub fn encode(self, version: u64) -> Vec<u8> {
        let stored = |value| RawValue { ends_at_s: 0, value }.encode();
        let act = match self {
            Order::Put(key, value) => Act::Raw(RawWrite {
                puts: vec![Put {
                    key,
                    value: stored(value),
                }],
                ..RawWrite::default()
            }),
            Order::Swap(key, old, new) => Act::Cas(RawCas {
                key,
                expected: Some(old),
                value: Some(stored(new)),
            }),
            Order::Split(at, id) => Act::Split(Split { at, id }),
            Order::Freeze(merging) => Act::Freeze(merging),
            Order::Absorb(source) => Act::Absorb(source),
            Order::Fence => Act::Fence(Empty {}),
            Order::Thaw => Act::Thaw(Empty {}),
        };
        let command = Command {
            version,
            now_s: 1,
            act: Some(act),
        };
        command.encode_to_vec()
    }
}

/// The result of applying a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The command was applied. For a compare-and-swap, the flag says whether it succeeded.
    Done(bool),
    /// The command had no effect, because the region has changed or rejected it.
    Refused,
}

/// Decodes a state machine's response.
pub fn answer(bytes: &Bytes) -> Result<Answer, MachineError> {
    let outcome = Outcome::decode(bytes.clone())?;
    if outcome.stale || !outcome.refused.is_empty() {
        return Ok(Answer::Refused);
    }
    Ok(Answer::Done(outcome.swapped))
}

/// Returns the log entry that sets a key in the single region.
pub fn put(key: &[u8], value: &[u8]) -> Vec<u8> {
    let own = Bytes::copy_from_slice;
    Order::Put(own(key), own(value)).encode(VERSION)
}

/// Returns the log entry for a compare-and-swap in the single region.
pub fn swap(key: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let own = Bytes::copy_from_slice;
    Order::Swap(own(key), own(old), own(new)).encode(VERSION)
}

/// Returns whether a command in the single region took effect, given the state machine's response. `swap`
/// says whether the command was a compare-and-swap.
pub fn done(bytes: &Bytes, swap: bool) -> Result<bool, MachineError> {
    match answer(bytes)? {
        Answer::Done(swapped) => Ok(!swap || swapped),
        Answer::Refused => Err("a command was refused in the only region".into()),
    }
}
