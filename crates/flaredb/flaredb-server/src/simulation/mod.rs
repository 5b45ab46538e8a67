//! What the simulator (flaredb-sim) needs of a store: the machines of its regions on a simulated disk, and their commands.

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

/// The only region: all keys.
const REGION: u64 = 1;
const VERSION: u64 = 1;

/// Looks at the region from outside of its host.
#[derive(Clone, Debug)]
pub struct View(Tables);

impl View {
    /// The value of a raw key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, String> {
        let stored = self.0.engine.get(&self.0.raw, key).map_err(|e| e.to_string())?;
        let value = stored.map(|stored| RawValue::decode(stored).ok_or("a damaged value"));
        Ok(value.transpose()?.map(|value| value.value))
    }

    /// Every raw key with what is stored for it.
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

/// Opens a replica.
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

/// A whole store without its tasks: the machines of many regions over one engine. Clones share it.
#[derive(Clone, Debug)]
pub struct Stand {
    store: u64,
    tables: Tables,
    shared: Arc<Shared>,
    planted: Option<Planted>,
}

impl Stand {
    /// Opens a store's state. A new one begins with the `first` regions.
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

    /// The machine of a region, which may not be here yet.
    pub fn machine(&self, region: u64) -> Result<Box<dyn StateMachine>, String> {
        let mut machine = Machine::open(region, self.tables.clone(), self.shared.clone()).map_err(text)?;
        machine.plant(self.planted);
        Ok(Box::new(machine))
    }

    /// The regions that requests see.
    pub fn regions(&self) -> Vec<Region> {
        self.shared.all()
    }

    /// One of them.
    pub fn region(&self, id: u64) -> Option<Region> {
        self.shared.get(id)
    }

    /// Regions that became parts of others, and whose groups are to be removed.
    pub fn ended(&self) -> Vec<u64> {
        self.shared.ended()
    }

    /// Regions that had replicas here once: what their logs hold is to be removed.
    pub fn gone(&self) -> Result<Vec<u64>, String> {
        self.tables.all_gone().map_err(text)
    }

    /// Whether a replica of the region may begin here.
    pub fn may_join(&self, region: &Region) -> Result<bool, String> {
        may_join(&self.tables, &self.shared, self.store, region).map_err(text)
    }

    /// What this store answers when others ask for a region.
    pub fn look(&self, region: u64) -> Result<Option<Region>, String> {
        self.tables.look(region).map_err(text)
    }

    /// A raw value, as a request reads it once its region has confirmed the read. `None`: the region has other borders by now.
    pub fn read(&self, region: u64, version: u64, key: &[u8]) -> Result<Option<Option<Bytes>>, String> {
        let picture = self.tables.engine.snapshot().map_err(|e| e.to_string())?;
        let now = self.tables.region_in(&picture, region).map_err(text)?;
        if now.is_none_or(|now| now.epoch.version != version) {
            return Ok(None);
        }
        Ok(Some(View(self.tables.clone()).get(key)?))
    }

    /// Everything that is stored for a region's keys.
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

/// What an entry of a region's log does.
#[derive(Clone, Debug)]
pub enum Order {
    /// Sets a key.
    Put(Bytes, Bytes),
    /// Sets a key that has a certain value: key, old, new.
    Swap(Bytes, Bytes, Bytes),
    /// Cuts the region: first key and number of the upper half.
    Split(Bytes, u64),
    /// Freezes it for a merge.
    Freeze(Merging),
    /// Takes a frozen neighbour in.
    Absorb(Region),
    /// Ends the epoch.
    Fence,
    /// Lets a frozen region go on.
    Thaw,
}

impl Order {
    /// The entry, for this version of the region.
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

/// What a machine answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Done; of an exchange, whether it was made.
    Done(bool),
    /// Nothing was done: the region has changed, or cannot do it.
    Refused,
}

/// Reads a machine's answer.
pub fn answer(bytes: &Bytes) -> Result<Answer, MachineError> {
    let outcome = Outcome::decode(bytes.clone())?;
    if outcome.stale || !outcome.refused.is_empty() {
        return Ok(Answer::Refused);
    }
    Ok(Answer::Done(outcome.swapped))
}

/// The entry that sets a key of the only region.
pub fn put(key: &[u8], value: &[u8]) -> Vec<u8> {
    let own = Bytes::copy_from_slice;
    Order::Put(own(key), own(value)).encode(VERSION)
}

/// The entry that sets a key of it which has a certain value.
pub fn swap(key: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let own = Bytes::copy_from_slice;
    Order::Swap(own(key), own(old), own(new)).encode(VERSION)
}

/// Whether a command was carried out in the only region, by the machine's answer.
pub fn done(bytes: &Bytes, swap: bool) -> Result<bool, MachineError> {
    match answer(bytes)? {
        Answer::Done(swapped) => Ok(!swap || swapped),
        Answer::Refused => Err("a command was refused in the only region".into()),
    }
}
