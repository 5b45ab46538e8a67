//! Raw clients. Each runs one single-key operation at a time, and sends it to the store that it believes
//! leads the key's region, or for a follower read to any replica. The results are recorded for the linearizability check, which sees each key as a
//! numbered register that holds an integer.
//!
//! `world.view(node)` is a store's state, or `None` while it is down. The driver is the placement driver.

use bytes::Bytes;
use flaredb_core::keys::{DEFAULT, Mode, prefix};
use flaredb_core::region::Region;
use flaredb_server::simulation::{ApplyResult, RegionCommand, decode_result};
use raft_host::{Input, NodeId, ProposeError, Reply};
use testkit::sim::registers::history::{Op, Record};
use testkit::sim::{Fault, MS, Options, SimRng, World};

use super::{Bug, Event, Requester, Stores, leadership};

/// How long a client waits for a reply before it treats the outcome as unknown.
const OPERATION_TIMEOUT_US: u64 = 3_500 * MS;
/// Number of keys in use at a time. The keys change every `KEY_EPOCH_US`, because operations with unknown
/// outcomes would otherwise accumulate on a key and slow down the linearizability check.
const ACTIVE_KEYS: u64 = 4;
const KEY_EPOCH_US: u64 = 4_000 * MS;
/// Minimum pause after an operation that failed or could not be routed.
const RETRY_DELAY_US: u64 = 50 * MS;
/// The probability that a client routes by the driver's map instead of a store's view.
const DRIVER_ROUTE_PER_MILLE: u64 = 700;
/// The probability that an operation is a read on any replica.
const FOLLOWER_READ_PER_MILLE: u64 = 300;

#[derive(Clone, Copy, Debug)]
enum RawRequest {
    Put(u64),
    Get,
    Cas { old: u64, new: u64 },
}

#[derive(Clone, Copy, Debug)]
struct PendingOp {
    id: u64,
    key: u64,
    request: RawRequest,
    called_at: u64,
    /// The region that the operation was sent to.
    region_id: u64,
    region_version: u64,
}

#[derive(Debug)]
pub(crate) struct Clients {
    rng: SimRng,
    /// The operation in flight for each client.
    pending: Vec<Option<PendingOp>>,
    next_op_id: u64,
    /// The last value that any client tried to write to each active key. Compare-and-swap uses it as the
    /// expected value, so that some swaps succeed.
    last_written: Vec<u64>,
    pub(crate) records: Vec<Record>,
    pub(crate) successes: u64,
}

impl Clients {
    pub(crate) fn new(options: &Options, rng: SimRng) -> Clients {
        Clients {
            rng,
            pending: vec![None; options.clients as usize],
            next_op_id: 1,
            last_written: vec![0; ACTIVE_KEYS as usize],
            records: Vec::new(),
            successes: 0,
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.pending.iter().any(Option::is_some)
    }

    /// Removes the client's operation in flight. Returns `None` if the operation `op_id` has already ended.
    fn take_pending(&mut self, client: u32, op_id: u64) -> Option<PendingOp> {
        let in_flight = self.pending.get_mut(client as usize)?;
        let is_current = in_flight.is_some_and(|pending| pending.id == op_id);
        if is_current { in_flight.take() } else { None }
    }

    /// Records an operation whose outcome is unknown. Returns `false` for a read, which has no effect and is
    /// not recorded.
    fn record_unknown(&mut self, client: u32, pending: PendingOp) -> bool {
        let op = match pending.request {
            RawRequest::Put(value) => Op::Put(value),
            // `None`: it is unknown whether the swap succeeded.
            RawRequest::Cas { old, new } => Op::Cas(old, new, None),
            RawRequest::Get => return false,
        };
        self.records.push(Record {
            client,
            key: pending.key,
            op,
            called_at: pending.called_at,
            returned_at: None,
        });
        true
    }

    /// Records the operations that are still in flight at the end of the run as unknown.
    pub(crate) fn finish(&mut self) {
        for client in 0..self.pending.len() {
            if let Some(pending) = self.pending.get_mut(client).and_then(Option::take) {
                self.record_unknown(u32::try_from(client).unwrap_or(0), pending);
            }
        }
    }
}

/// Returns the raw key of a register. Consecutive registers are scattered over the key range.
fn raw_key(key: u64) -> Bytes {
    // 97 and 251 are coprime, so 251 consecutive registers get distinct bytes.
    let scatter_byte = u8::try_from(key * 97 % 251).unwrap_or(0);
    let mut bytes = prefix(Mode::Raw, DEFAULT).to_vec();
    bytes.push(scatter_byte);
    bytes.extend_from_slice(&key.to_be_bytes());
    bytes.into()
}

fn encode_value(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

/// Picks the store and region for a key, from either the driver's map or a random store's view. Both may be
/// stale.
fn route(world: &mut World<'_, Stores>, key: &Bytes) -> Option<(NodeId, Region)> {
    if world.service.clients.rng.chance(DRIVER_ROUTE_PER_MILLE) {
        let entry = world.service.driver.map.find(key)?;
        return Some((entry.leader, entry.region.clone()));
    }
    route_to_any_replica(world, key)
}

/// Picks a random store, and the region for a key in that store's view.
fn route_to_any_replica(world: &mut World<'_, Stores>, key: &Bytes) -> Option<(NodeId, Region)> {
    let running_stores = world.running_nodes();
    let store = *world.service.clients.rng.pick(&running_stores)?;
    let regions = world.view(store)?.store.regions();
    let region = regions.into_iter().find(|region| region.contains(key))?;
    Some((store, region))
}

/// Like [`route`], but returns `None` if a real store would reject the request: the store must lead the
/// region and have the same version of it, and the region must not be frozen for a merge.
pub(super) fn route_admitted(world: &mut World<'_, Stores>, key: &Bytes) -> Option<(NodeId, Region)> {
    let (store, region) = route(world, key)?;
    let local_region = world.view(store)?.store.region(region.id)?;
    let is_current = local_region.epoch.version == region.epoch.version && local_region.merging.is_none();
    if !is_current || leadership(world, store, region.id).is_none() {
        return None;
    }
    Some((store, region))
}

/// Starts a random operation for `client`, unless it already has one in flight or the run is ending.
pub(super) fn start_operation(world: &mut World<'_, Stores>, client: u32) {
    let is_idle = world
        .service
        .clients
        .pending
        .get(client as usize)
        .is_some_and(Option::is_none);
    if world.service.is_quiescing || !is_idle {
        return;
    }

    // Choose one of the keys that are active at this time, and find its region.
    let clients = &mut world.service.clients;
    let slot = clients.rng.below(ACTIVE_KEYS);
    let first_active_key = world.now / KEY_EPOCH_US * ACTIVE_KEYS;
    let key = first_active_key + slot;
    let stored_key = raw_key(key);
    let is_follower_read = clients.rng.chance(FOLLOWER_READ_PER_MILLE);
    let target = if is_follower_read {
        route_to_any_replica(world, &stored_key).filter(|(_, region)| region.merging.is_none())
    } else {
        route_admitted(world, &stored_key)
    };
    let Some((store, region)) = target else {
        return schedule_next_operation(world, client, world.now + RETRY_DELAY_US);
    };

    // Choose the operation. A write uses the operation's ID as its value, so every value is unique.
    let clients = &mut world.service.clients;
    let op_id = clients.next_op_id;
    clients.next_op_id += 1;
    let last_written = clients.last_written.get(slot as usize).copied().unwrap_or(0);
    let request = match clients.rng.below(10) {
        _ if is_follower_read => RawRequest::Get,
        0..=4 => RawRequest::Put(op_id),
        5..=7 => RawRequest::Get,
        _ => RawRequest::Cas {
            old: last_written,
            new: op_id,
        },
    };
    let is_write = !matches!(request, RawRequest::Get);
    if is_write && let Some(value) = clients.last_written.get_mut(slot as usize) {
        *value = op_id;
    }
    if let Some(pending) = clients.pending.get_mut(client as usize) {
        *pending = Some(PendingOp {
            id: op_id,
            key,
            request,
            called_at: world.now,
            region_id: region.id,
            region_version: region.epoch.version,
        });
    }
    world.schedule(
        world.now + OPERATION_TIMEOUT_US,
        Event::ClientTimeout(client, op_id),
    );

    // A write goes through the log. A read waits for a read index.
    let write_command = match request {
        RawRequest::Get => None,
        RawRequest::Put(value) => Some(RegionCommand::Put(stored_key, encode_value(value))),
        RawRequest::Cas { old, new } => Some(RegionCommand::Swap(
            stored_key,
            encode_value(old),
            encode_value(new),
        )),
    };
    let group = region.id;
    let version = region.epoch.version;
    world.send_request(
        store,
        Requester::Client(client, op_id),
        |id| match write_command {
            None => Input::ReadIndex { group, id },
            Some(write_command) => Input::Propose {
                group,
                id,
                data: write_command.encode(version).into(),
            },
        },
    );
}

/// Schedules the client's next operation for a random time shortly after `at`.
fn schedule_next_operation(world: &mut World<'_, Stores>, client: u32, at: u64) {
    let pause = world.service.clients.rng.below(60) * MS;
    world.schedule(at + pause, Event::Client(client));
}

fn record_success(world: &mut World<'_, Stores>, client: u32, pending: PendingOp, op: Op, at: u64) {
    world.record_trace(&[u64::from(client), pending.id, at]);
    let clients = &mut world.service.clients;
    clients.successes += 1;
    clients.records.push(Record {
        client,
        key: pending.key,
        op,
        called_at: pending.called_at,
        returned_at: Some(at),
    });
}

/// Returns the write as the history records it, or `None` if the region refused the command.
fn completed_write(request: RawRequest, result: ApplyResult) -> Option<Op> {
    let ApplyResult::Done(swapped) = result else {
        return None;
    };
    match request {
        RawRequest::Put(value) => Some(Op::Put(value)),
        RawRequest::Cas { old, new } => Some(Op::Cas(old, new, Some(swapped))),
        RawRequest::Get => None,
    }
}

/// Reads the key from the store after the read index is confirmed. Returns the completed read, or `None` if
/// the store is down or the region has changed.
fn read(world: &World<'_, Stores>, node: NodeId, pending: &PendingOp) -> Result<Option<Op>, String> {
    let Some(view) = world.view(node) else {
        return Ok(None);
    };
    let region = pending.region_id;
    let mut version = pending.region_version;
    if world.service.bug == Some(Bug::StaleBorders) {
        // The planted bug reads at the region's current version, and so misses a split or merge.
        version = view
            .store
            .region(region)
            .map_or(version, |current| current.epoch.version);
    }
    let Some(stored) = view.store.read(region, version, &raw_key(pending.key))? else {
        return Ok(None);
    };
    let decode_u64 = |bytes: Bytes| bytes.as_ref().try_into().map(u64::from_be_bytes);
    let value = stored.map(decode_u64).transpose().map_err(|e| e.to_string())?;
    Ok(Some(Op::Get(value)))
}

/// Ends the operation `op_id` with the reply of the store `node`, which reaches the client at the time `at`.
pub(super) fn handle_reply(
    world: &mut World<'_, Stores>,
    client: u32,
    op_id: u64,
    node: NodeId,
    reply: Reply,
    at: u64,
) {
    let is_outcome_unknown = matches!(
        reply,
        Reply::Proposed(_, Err(ProposeError::Unknown | ProposeError::Stopped))
    );
    if is_outcome_unknown {
        return abandon_operation(world, client, op_id);
    }
    let Some(pending) = world.service.clients.take_pending(client, op_id) else {
        return;
    };

    // `None` means that the operation had no effect, because the region changed after it was sent.
    let completed = match reply {
        Reply::Read(_, Ok(_)) => match read(world, node, &pending) {
            Ok(completed) => completed,
            Err(error) => return world.fail(format!("store {node} cannot be read: {error}")),
        },
        Reply::Proposed(_, Ok(applied)) => match decode_result(&applied.response) {
            Ok(result) => completed_write(pending.request, result),
            Err(error) => return world.fail(format!("an answer cannot be read: {error}")),
        },
        // The operation definitely failed. It is not recorded, so the history check fails if its value is
        // ever read.
        _ => return schedule_next_operation(world, client, at + RETRY_DELAY_US),
    };
    match completed {
        Some(op) => record_success(world, client, pending, op, at),
        None => world.faults.add_service_event("WrongBordersRefused", 1),
    }
    schedule_next_operation(world, client, at);
}

/// Ends an operation whose outcome is unknown, because it timed out, the store went down, or the store could
/// not tell.
pub(super) fn abandon_operation(world: &mut World<'_, Stores>, client: u32, op_id: u64) {
    let Some(pending) = world.service.clients.take_pending(client, op_id) else {
        return;
    };
    let was_recorded = world.service.clients.record_unknown(client, pending);
    world.faults.add(Fault::OutcomeUnknown, u64::from(was_recorded));
    schedule_next_operation(world, client, world.now + RETRY_DELAY_US);
}
