//! Raw clients. Each runs one single-key operation at a time, and sends it to the store that it believes
//! leads the key's region.

use bytes::Bytes;
use flaredb_core::keys::{DEFAULT, Mode, prefix};
use flaredb_core::region::Region;
use flaredb_server::simulation::{Answer, Order, answer};
use raft_host::{Input, NodeId, ProposeError, Reply};
use testkit::sim::registers::history::{Op, Record};
use testkit::sim::{Fault, MS, Options, SimRng, World};

use super::{Ask, Bug, Event, Stores, leads};

/// How long a client waits for a reply before it treats the outcome as unknown.
const PATIENCE_US: u64 = 3_500 * MS;
/// Number of keys in use at a time. The keys change every `KEY_EPOCH_US`, because operations with unknown
/// outcomes would otherwise accumulate on a key and slow down the linearizability check.
const KEYS: u64 = 4;
const KEY_EPOCH_US: u64 = 4_000 * MS;

#[derive(Clone, Copy, Debug)]
enum Asked {
    Put(u64),
    Get,
    Cas(u64, u64),
}

#[derive(Clone, Copy, Debug)]
struct Running {
    op: u64,
    key: u64,
    asked: Asked,
    called: u64,
    /// ID and version of the region that the operation was sent to.
    region: (u64, u64),
}

#[derive(Debug)]
pub(crate) struct Clients {
    rng: SimRng,
    /// The operation in flight for each client.
    running: Vec<Option<Running>>,
    next_op: u64,
    /// The last value that any client tried to write to each active key. Compare-and-swap uses it as the
    /// expected value, so that some swaps succeed.
    recent: Vec<u64>,
    pub(crate) records: Vec<Record>,
    pub(crate) successes: u64,
}

impl Clients {
    pub(crate) fn new(options: &Options, rng: SimRng) -> Clients {
        Clients {
            rng,
            running: vec![None; options.clients as usize],
            next_op: 1,
            recent: vec![0; KEYS as usize],
            records: Vec::new(),
            successes: 0,
        }
    }

    pub(crate) fn busy(&self) -> bool {
        self.running.iter().any(Option::is_some)
    }

    fn take(&mut self, client: u32, op: u64) -> Option<Running> {
        self.running.get_mut(client as usize)?.take_if(|r| r.op == op)
    }

    /// Records an operation whose outcome is unknown. Returns `false` for a read, which has no effect and is
    /// not recorded.
    fn unknown(&mut self, client: u32, running: Running) -> bool {
        let op = match running.asked {
            Asked::Put(value) => Op::Put(value),
            Asked::Cas(old, new) => Op::Cas(old, new, None),
            Asked::Get => return false,
        };
        self.records.push(Record {
            client,
            key: running.key,
            op,
            called: running.called,
            returned: None,
        });
        true
    }

    /// Records the operations that are still in flight at the end of the run as unknown.
    pub(crate) fn finish(&mut self) {
        for client in 0..self.running.len() {
            if let Some(running) = self.running.get_mut(client).and_then(Option::take) {
                self.unknown(u32::try_from(client).unwrap_or(0), running);
            }
        }
    }
}

/// Returns the raw key of a register. Consecutive registers are scattered over the key range.
fn stored(key: u64) -> Bytes {
    let place = u8::try_from(key * 97 % 251).unwrap_or(0);
    let mut bytes = prefix(Mode::Raw, DEFAULT).to_vec();
    bytes.push(place);
    bytes.extend_from_slice(&key.to_be_bytes());
    bytes.into()
}

fn number(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

/// Picks the store and region for a key, from either the driver's map or a random store's view. Both may be
/// stale.
fn route(world: &mut World<'_, Stores>, key: &Bytes) -> Option<(NodeId, Region)> {
    let up = world.up();
    let rng = &mut world.service.clients.rng;
    if rng.chance(700) {
        let entry = world.service.driver.map.find(key)?;
        return Some((entry.leader, entry.region.clone()));
    }
    let store = *rng.pick(&up)?;
    let regions = world.view(store)?.stand.regions();
    let region = regions.into_iter().find(|region| region.contains(key))?;
    Some((store, region))
}

/// Like [`route`], but returns `None` if the store would reject the request (see `Store::admit`).
pub(super) fn admitted(world: &mut World<'_, Stores>, key: &Bytes) -> Option<(NodeId, Region)> {
    route(world, key).filter(|(store, region)| {
        let here = world.view(*store).and_then(|seen| seen.stand.region(region.id));
        let same =
            here.is_some_and(|here| here.epoch.version == region.epoch.version && here.merging.is_none());
        same && leads(world, *store, region.id).is_some()
    })
}

/// Starts a random operation for `client`, unless it already has one in flight.
pub(super) fn act(world: &mut World<'_, Stores>, client: u32) {
    let slots = &world.service.clients.running;
    if world.service.resting || slots.get(client as usize).is_none_or(Option::is_some) {
        return;
    }
    let clients = &mut world.service.clients;
    let slot = clients.rng.below(KEYS);
    let key = world.now / KEY_EPOCH_US * KEYS + slot;
    let bytes = stored(key);
    let Some((store, region)) = admitted(world, &bytes) else {
        return think(world, client, world.now + 50 * MS);
    };
    let clients = &mut world.service.clients;
    let op = clients.next_op;
    clients.next_op += 1;
    let recent = clients.recent.get_mut(slot as usize);
    let asked = match clients.rng.below(10) {
        0..=3 => Asked::Put(op),
        4..=7 => Asked::Get,
        _ => Asked::Cas(recent.as_ref().map_or(0, |r| **r), op),
    };
    if let (Some(recent), Asked::Put(_) | Asked::Cas(..)) = (recent, asked) {
        *recent = op;
    }
    if let Some(running) = clients.running.get_mut(client as usize) {
        *running = Some(Running {
            op,
            key,
            asked,
            called: world.now,
            region: (region.id, region.epoch.version),
        });
    }
    world.schedule(world.now + PATIENCE_US, Event::GiveUp(client, op));
    let order = match asked {
        Asked::Get => None,
        Asked::Put(value) => Some(Order::Put(bytes, number(value))),
        Asked::Cas(old, new) => Some(Order::Swap(bytes, number(old), number(new))),
    };
    let group = region.id;
    let version = region.epoch.version;
    world.ask(store, Ask::Client(client, op), |id| match order {
        None => Input::ReadIndex { group, id },
        Some(order) => Input::Propose {
            group,
            id,
            data: order.encode(version).into(),
        },
    });
}

/// Schedules the client's next operation for a random time shortly after `at`.
fn think(world: &mut World<'_, Stores>, client: u32, at: u64) {
    let pause = world.service.clients.rng.below(60) * MS;
    world.schedule(at + pause, Event::Client(client));
}

fn done(world: &mut World<'_, Stores>, client: u32, running: Running, op: Op, at: u64) {
    world.note(&[u64::from(client), running.op, at]);
    let clients = &mut world.service.clients;
    clients.successes += 1;
    clients.records.push(Record {
        client,
        key: running.key,
        op,
        called: running.called,
        returned: Some(at),
    });
}

/// Reads the key from the store after the read index is confirmed. The outer `None` means that the store is
/// down or the region has changed. The inner `None` means that the key does not exist.
fn read(world: &World<'_, Stores>, node: NodeId, running: &Running) -> Result<Option<Option<u64>>, String> {
    let Some(seen) = world.view(node) else {
        return Ok(None);
    };
    let (region, mut version) = running.region;
    if world.service.bug == Some(Bug::StaleBorders) {
        version = seen.stand.region(region).map_or(version, |now| now.epoch.version);
    }
    let found = seen.stand.read(region, version, &stored(running.key))?;
    let number = |bytes: Bytes| bytes.as_ref().try_into().map(u64::from_be_bytes);
    match found {
        None => Ok(None),
        Some(None) => Ok(Some(None)),
        Some(Some(bytes)) => number(bytes).map(|n| Some(Some(n))).map_err(|e| e.to_string()),
    }
}

pub(super) fn reply(
    world: &mut World<'_, Stores>,
    client: u32,
    op: u64,
    node: NodeId,
    reply: Reply,
    at: u64,
) {
    if matches!(
        reply,
        Reply::Proposed(_, Err(ProposeError::Unknown | ProposeError::Stopped))
    ) {
        return lost(world, client, op);
    }
    let Some(running) = world.service.clients.take(client, op) else {
        return;
    };
    let seen = match (reply, running.asked) {
        (Reply::Read(_, Ok(_)), _) => match read(world, node, &running) {
            Ok(value) => value.map(Op::Get),
            Err(why) => return world.fail(format!("store {node} cannot be read: {why}")),
        },
        (Reply::Proposed(_, Ok(applied)), asked) => match (answer(&applied.response), asked) {
            (Ok(Answer::Done(_)), Asked::Put(value)) => Some(Op::Put(value)),
            (Ok(Answer::Done(swapped)), Asked::Cas(old, new)) => Some(Op::Cas(old, new, Some(swapped))),
            (Ok(_), _) => None,
            (Err(why), _) => return world.fail(format!("an answer cannot be read: {why}")),
        },
        // The operation definitely failed. It is not recorded, so the history check fails if its value is
        // ever read.
        _ => return think(world, client, at + 50 * MS),
    };
    match seen {
        Some(op) => done(world, client, running, op, at),
        None => world.faults.note("WrongBordersRefused", 1),
    }
    think(world, client, at);
}

/// Ends an operation whose outcome is unknown, because it timed out, the store went down, or the store could
/// not tell.
pub(super) fn lost(world: &mut World<'_, Stores>, client: u32, op: u64) {
    let Some(running) = world.service.clients.take(client, op) else {
        return;
    };
    let unknown = world.service.clients.unknown(client, running);
    world.faults.add(Fault::OutcomeUnknown, u64::from(unknown));
    think(world, client, world.now + 50 * MS);
}
