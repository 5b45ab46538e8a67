//! Simulated key-value clients. Each runs one operation at a time against a random member, and records the
//! outcome for the checkers.
//!
//! Times are microseconds on the simulator's clock. `rng.chance(n)` is true n times in 1000.

use std::collections::BTreeSet;

use chainfire_core::OpError;
use chainfire_member::simulation::{Command, CommandResponse};
use raft_host::{Input, ProposeError, Reply};
use testkit::sim::{Fault, GROUP, MS, SimRng, World};

use crate::ops::{ClientRequest, OpGenerator};
use crate::records::{NOT_APPLIED, Outcome, Record, revision_of};
use crate::{Bug, Chainfire, Event, PendingRequest};

/// A client abandons an operation after this time, and records its outcome as unknown.
const OPERATION_TIMEOUT_US: u64 = 3_500 * MS;

#[derive(Debug)]
struct InFlightOp {
    /// A unique number, so that a late reply is not taken for that of the client's next operation.
    op_id: u64,
    node: u64,
    /// Identifies the node's process. It changes when the node restarts.
    generation: u64,
    request: ClientRequest,
    called_at: u64,
}

#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) generator: OpGenerator,
    /// Each client's current operation, indexed by client. `None` means that the client is idle.
    in_flight: Vec<Option<InFlightOp>>,
    next_op_id: u64,
    pub(crate) records: Vec<Record>,
    /// Encoded commands that were reported to a client as dropped. They must never appear in the log.
    pub(crate) dropped: BTreeSet<bytes::Bytes>,
    /// Number of operations that got a result, including refusals.
    pub(crate) successes: u64,
    /// Set at the end of a run, when clients start no new operations.
    pub(crate) is_draining: bool,
}

impl Clients {
    pub(crate) fn new(clients: u32, rng: SimRng) -> Clients {
        Clients {
            generator: OpGenerator::new(rng),
            in_flight: (0..clients).map(|_| None).collect(),
            next_op_id: 1,
            records: Vec::new(),
            dropped: BTreeSet::new(),
            successes: 0,
            is_draining: false,
        }
    }

    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.in_flight.len()).unwrap_or(0)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight.iter().any(Option::is_some)
    }

    fn is_idle(&self, client: u32) -> bool {
        matches!(self.in_flight.get(client as usize), Some(None))
    }

    /// Returns the client's operation `op_id`, or `None` if that operation has already finished.
    fn find_in_flight(&self, client: u32, op_id: u64) -> Option<&InFlightOp> {
        let current = self.in_flight.get(client as usize)?.as_ref();
        current.filter(|operation| operation.op_id == op_id)
    }

    /// Like `find_in_flight`, but also removes the operation, which makes the client idle.
    fn take_in_flight(&mut self, client: u32, op_id: u64) -> Option<InFlightOp> {
        self.find_in_flight(client, op_id)?;
        self.in_flight.get_mut(client as usize)?.take()
    }

    fn record(
        &mut self,
        client: u32,
        in_flight: InFlightOp,
        returned_at: u64,
        outcome: Outcome,
        log_index: u64,
    ) {
        if let Some(revision) = revision_of(&outcome) {
            self.generator.known_revision = self.generator.known_revision.max(revision);
        }
        self.records.push(Record {
            client,
            node: in_flight.node,
            generation: in_flight.generation,
            request: in_flight.request,
            called_at: in_flight.called_at,
            returned_at,
            outcome,
            log_index,
        });
    }

    /// Records the operations that are still in flight at the end of the run, with an unknown outcome.
    pub(crate) fn finish(&mut self, now: u64) {
        for client in 0..self.count() {
            if let Some(operation) = self.in_flight.get_mut(client as usize).and_then(Option::take) {
                self.record(client, operation, now, Outcome::Unknown, NOT_APPLIED);
            }
        }
    }
}

/// Sends 40 % of the operations straight to the leader, and the rest to any running member. Returns `None` if
/// no member is running.
fn choose_node(world: &mut World<'_, Chainfire>) -> Option<u64> {
    let running_nodes = world.running_nodes();
    let leader = world.leader();
    let rng = world.service.clients.generator.rng();
    if leader.is_some() && rng.chance(400) {
        return leader;
    }
    rng.pick(&running_nodes).copied()
}

/// Starts a client's next operation, unless the client is busy or the run is ending.
pub(crate) fn start_operation(world: &mut World<'_, Chainfire>, client: u32) {
    let clients = &world.service.clients;
    if !clients.is_idle(client) || clients.is_draining {
        return;
    }
    let now = world.now;
    let Some(node) = choose_node(world) else {
        // Try again later.
        world.schedule(now + 100 * MS, Event::Client { client });
        return;
    };
    let clients = &mut world.service.clients;
    let request = clients.generator.next(now);
    let op_id = clients.next_op_id;
    clients.next_op_id += 1;
    let generation = world.generation(node);
    let operation = InFlightOp {
        op_id,
        node,
        generation,
        request: request.clone(),
        called_at: now,
    };
    if let Some(slot) = world.service.clients.in_flight.get_mut(client as usize) {
        *slot = Some(operation);
    }
    world.schedule(now + OPERATION_TIMEOUT_US, Event::ClientTimeout { client, op_id });
    submit(world, client, op_id, node, &request);
}

/// Sends a request to a member. A linearizable read is served only once Raft has confirmed it.
fn submit(world: &mut World<'_, Chainfire>, client: u32, op_id: u64, node: u64, request: &ClientRequest) {
    let to_follower = world.leader() != Some(node);
    let pending = PendingRequest::Operation {
        client,
        op_id,
        to_follower,
    };
    let has_stale_read_bug = world.service.bug == Some(Bug::StaleRead);
    match request {
        ClientRequest::Write(command) => match command.encode() {
            Ok(data) => world.send_request(node, pending, |id| Input::Propose {
                group: GROUP,
                id,
                data,
            }),
            Err(error) => complete(
                world,
                client,
                op_id,
                world.now,
                Outcome::Refused(error),
                NOT_APPLIED,
            ),
        },
        // The injected bug serves a linearizable read in the same way as a serializable one.
        ClientRequest::Range(range) if range.serializable || has_stale_read_bug => {
            read(world, client, op_id, node, world.now)
        }
        ClientRequest::Range(_) | ClientRequest::ReadTxn(_) => {
            world.send_request(node, pending, |id| Input::ReadIndex { group: GROUP, id });
        }
    }
}

/// Serves a client's read from the member's current state.
fn read(world: &mut World<'_, Chainfire>, client: u32, op_id: u64, node: u64, at: u64) {
    let Some(operation) = world.service.clients.find_in_flight(client, op_id) else {
        return;
    };
    let request = operation.request.clone();
    let Some(view) = world.view(node) else {
        // The member is down.
        return on_no_reply(world, client, op_id);
    };
    let result = match request {
        ClientRequest::Range(range) => view.member.range(range).map(Outcome::Range),
        ClientRequest::ReadTxn(txn) => view.member.read_txn(txn).map(Outcome::ReadTxn),
        ClientRequest::Write(_) => return,
    };
    let outcome = result.unwrap_or_else(Outcome::Refused);
    complete(world, client, op_id, at, outcome, NOT_APPLIED);
}

/// Records an operation's outcome, and schedules the client's next one. Does nothing if the operation has
/// already finished.
fn complete(
    world: &mut World<'_, Chainfire>,
    client: u32,
    op_id: u64,
    at: u64,
    outcome: Outcome,
    log_index: u64,
) {
    let Some(operation) = world.service.clients.take_in_flight(client, op_id) else {
        return;
    };
    let has_result = !matches!(outcome, Outcome::Unknown | Outcome::Dropped);
    let pause_us = if has_result {
        world.service.clients.generator.rng().below(40) * MS
    } else {
        50 * MS
    };
    if has_result {
        world.service.clients.successes += 1;
    }
    // The trace is a checksum of the run, which detects nondeterminism.
    world.record_trace(&[
        u64::from(client),
        op_id,
        at,
        revision_of(&outcome).unwrap_or(0).cast_unsigned(),
    ]);
    count_outcome(world, &operation.request, &outcome);

    // Some outcomes also matter to the lease owners or to the checker of dropped commands.
    match (&operation.request, &outcome) {
        (ClientRequest::Write(Command::Grant(grant)), Outcome::Wrote(CommandResponse::Granted(reply))) => {
            crate::leases::on_granted(world, grant.id, reply.ttl, operation.called_at, at);
        }
        (ClientRequest::Write(Command::Revoke(revoke)), Outcome::Wrote(_)) => {
            crate::leases::on_revoked(world, revoke.id);
        }
        (ClientRequest::Write(command), Outcome::Dropped) => {
            // The checker recognises a dropped command by its bytes, so track only puts with a unique value.
            // Another client could commit any other command with the same bytes.
            if let Command::Put(put) = command
                && !put.ignore_value
                && let Ok(entry) = command.encode()
            {
                world.service.clients.dropped.insert(entry);
            }
        }
        _ => {}
    }
    world
        .service
        .clients
        .record(client, operation, at, outcome, log_index);
    world.schedule(at + pause_us, Event::Client { client });
}

/// Counts the outcome by kind, so that the simulator can check that a run exercises every kind.
fn count_outcome(world: &mut World<'_, Chainfire>, request: &ClientRequest, outcome: &Outcome) {
    let kind = match (request, outcome) {
        (ClientRequest::Write(_), Outcome::Unknown) => return world.faults.add(Fault::OutcomeUnknown, 1),
        (ClientRequest::Range(range), Outcome::Range(_)) if range.serializable => "SerializableRead",
        (ClientRequest::Range(range), Outcome::Range(_)) if range.revision > 0 => "PastRead",
        (ClientRequest::Range(_), Outcome::Range(_)) => "LinearizableRead",
        (ClientRequest::Range(_), Outcome::Refused(OpError::Compacted)) => "CompactedRead",
        (ClientRequest::Range(_), Outcome::Refused(OpError::FutureRevision)) => "FutureRead",
        (ClientRequest::ReadTxn(_), Outcome::ReadTxn(_)) => "ReadingTxn",
        (ClientRequest::Write(Command::Txn(_)), Outcome::Wrote(_)) => "WritingTxn",
        (ClientRequest::Write(Command::Compact(_)), Outcome::Wrote(_)) => "Compaction",
        (ClientRequest::Write(Command::Revoke(_)), Outcome::Wrote(_)) => "LeaseRevoked",
        (ClientRequest::Write(_), Outcome::Refused(_)) => "WriteRefused",
        _ => return,
    };
    world.faults.add_service_event(kind, 1);
}

/// Handles the Raft host's reply to a client's request.
pub(crate) fn on_reply(
    world: &mut World<'_, Chainfire>,
    client: u32,
    op_id: u64,
    node: u64,
    reply: Reply,
    at: u64,
) {
    match reply {
        Reply::Read(_, Ok(_)) => read(world, client, op_id, node, at),
        Reply::Proposed(_, Ok(applied)) => {
            let result = CommandResponse::decode(&applied.response).map(Outcome::Wrote);
            let outcome = result.unwrap_or_else(Outcome::Refused);
            complete(world, client, op_id, at, outcome, applied.index);
        }
        Reply::Proposed(_, Err(ProposeError::Unknown | ProposeError::Stopped)) => {
            on_no_reply(world, client, op_id)
        }
        // Every other error guarantees that nothing was applied.
        _ => complete(world, client, op_id, at, Outcome::Dropped, NOT_APPLIED),
    }
}

/// Completes an operation with an unknown outcome, because it timed out or its reply was lost.
pub(crate) fn on_no_reply(world: &mut World<'_, Chainfire>, client: u32, op_id: u64) {
    complete(world, client, op_id, world.now, Outcome::Unknown, NOT_APPLIED);
}
