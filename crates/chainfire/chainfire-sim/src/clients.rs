//! Simulated key-value clients. Each runs one operation at a time against a random member, and records the
//! outcome for the checkers.

use std::collections::BTreeSet;

use chainfire_core::OpError;
use chainfire_member::simulation::{Command, CommandResponse};
use raft_host::{Input, ProposeError, Reply};
use testkit::sim::{Fault, GROUP, MS, SimRng, World};

use crate::ops::{ClientRequest, OpGenerator};
use crate::records::{Outcome, Record, revision_of};
use crate::{Bug, Chainfire, Event, PendingRequest};

/// A client abandons an operation after this time, and records its outcome as unknown.
const OPERATION_TIMEOUT_US: u64 = 3_500 * MS;
/// The log index recorded for an operation that is not known to have a log entry.
const NOT_APPLIED: u64 = 0;

#[derive(Debug)]
struct InFlightOp {
    /// A unique number, so that a late reply is not taken for that of the client's next operation.
    op: u64,
    node: u64,
    incarnation: u64,
    request: ClientRequest,
    called_at: u64,
}

#[derive(Debug)]
pub(crate) struct Clients {
    pub(crate) generator: OpGenerator,
    /// Each client's current operation, indexed by client.
    running: Vec<Option<InFlightOp>>,
    next_op: u64,
    pub(crate) records: Vec<Record>,
    /// Encoded commands that were reported to a client as dropped. They must never appear in the log.
    pub(crate) dropped: BTreeSet<bytes::Bytes>,
    pub(crate) successes: u64,
    /// Set at the end of a run, when clients start no new operations.
    pub(crate) is_draining: bool,
}

impl Clients {
    pub(crate) fn new(clients: u32, rng: SimRng) -> Clients {
        Clients {
            generator: OpGenerator::new(rng),
            running: (0..clients).map(|_| None).collect(),
            next_op: 1,
            records: Vec::new(),
            dropped: BTreeSet::new(),
            successes: 0,
            is_draining: false,
        }
    }

    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.running.len()).unwrap_or(0)
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.running.iter().any(Option::is_some)
    }

    fn take_in_flight(&mut self, client: u32, op: u64) -> Option<InFlightOp> {
        self.running
            .get_mut(client as usize)?
            .take_if(|running| running.op == op)
    }

    fn record(&mut self, client: u32, running: InFlightOp, returned_at: u64, outcome: Outcome, index: u64) {
        if let Some(revision) = revision_of(&outcome) {
            self.generator.revision = self.generator.revision.max(revision);
        }
        self.records.push(Record {
            client,
            node: running.node,
            incarnation: running.incarnation,
            request: running.request,
            called_at: running.called_at,
            returned_at,
            outcome,
            index,
        });
    }

    /// Records the operations that are still in flight at the end of the run, with an unknown outcome.
    pub(crate) fn finish(&mut self, now: u64) {
        for client in 0..self.count() {
            if let Some(running) = self.running.get_mut(client as usize).and_then(Option::take) {
                self.record(client, running, now, Outcome::Unknown, NOT_APPLIED);
            }
        }
    }
}

/// Starts a client's next operation, unless the client is busy or the run is ending.
pub(crate) fn start_operation(world: &mut World<'_, Chainfire>, client: u32) {
    let clients = &world.service.clients;
    let busy = clients.running.get(client as usize).is_none_or(Option::is_some);
    if busy || clients.is_draining {
        return;
    }
    let up = world.running_nodes();
    let leader = world.leader();
    let now = world.now;
    let clients = &mut world.service.clients;
    // 40 % of the operations go straight to the leader, and the rest to any running member.
    let preferred_node = match leader {
        Some(leader) if clients.generator.rng().chance(400) => Some(leader),
        _ => None,
    };
    let Some(node) = preferred_node.or_else(|| clients.generator.rng().pick(&up).copied()) else {
        world.schedule(now + 100 * MS, Event::Client { client });
        return;
    };
    let request = clients.generator.next(now);
    let op = clients.next_op;
    clients.next_op += 1;
    let incarnation = world.generation(node);
    let running = InFlightOp {
        op,
        node,
        incarnation,
        request: request.clone(),
        called_at: now,
    };
    if let Some(slot) = world.service.clients.running.get_mut(client as usize) {
        *slot = Some(running);
    }
    world.schedule(now + OPERATION_TIMEOUT_US, Event::ClientTimeout { client, op });
    submit(world, client, op, node, &request);
}

/// Sends a request to a member. A linearizable read is served only once Raft has confirmed it.
fn submit(world: &mut World<'_, Chainfire>, client: u32, op: u64, node: u64, request: &ClientRequest) {
    let to_follower = world.leader() != Some(node);
    let pending = PendingRequest::Operation {
        client,
        op,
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
            Err(error) => complete(world, client, op, world.now, Outcome::Refused(error), NOT_APPLIED),
        },
        ClientRequest::Range(range) if range.serializable || has_stale_read_bug => {
            read(world, client, op, node, world.now)
        }
        ClientRequest::Range(_) | ClientRequest::Read(_) => {
            world.send_request(node, pending, |id| Input::ReadIndex { group: GROUP, id });
        }
    }
}

/// Serves a client's read from the member's current state.
fn read(world: &mut World<'_, Chainfire>, client: u32, op: u64, node: u64, at: u64) {
    let running = world
        .service
        .clients
        .running
        .get(client as usize)
        .and_then(Option::as_ref);
    let Some(request) = running
        .filter(|running| running.op == op)
        .map(|running| running.request.clone())
    else {
        return;
    };
    let Some(view) = world.view(node) else {
        return on_no_reply(world, client, op);
    };
    let outcome = match request {
        ClientRequest::Range(range) => view.member.range(range).map(Outcome::Range),
        ClientRequest::Read(txn) => view.member.read_txn(txn).map(Outcome::Read),
        ClientRequest::Write(_) => return,
    };
    complete(
        world,
        client,
        op,
        at,
        outcome.unwrap_or_else(Outcome::Refused),
        NOT_APPLIED,
    );
}

/// Records an operation's outcome, and schedules the client's next one. Does nothing if the operation has
/// already finished.
fn complete(world: &mut World<'_, Chainfire>, client: u32, op: u64, at: u64, outcome: Outcome, index: u64) {
    let Some(running) = world.service.clients.take_in_flight(client, op) else {
        return;
    };
    let pause = match &outcome {
        Outcome::Unknown | Outcome::Dropped => 50 * MS,
        _ => world.service.clients.generator.rng().below(40) * MS,
    };
    let has_result = !matches!(outcome, Outcome::Unknown | Outcome::Dropped);
    if has_result {
        world.service.clients.successes += 1;
    }
    world.record_trace(&[
        u64::from(client),
        op,
        at,
        revision_of(&outcome).unwrap_or(0).cast_unsigned(),
    ]);
    count_outcome(world, &running.request, &outcome);
    match (&running.request, &outcome) {
        (ClientRequest::Write(Command::Grant(grant)), Outcome::Wrote(CommandResponse::Granted(reply))) => {
            crate::leases::on_granted(world, grant.id, reply.ttl, running.called_at, at);
        }
        (ClientRequest::Write(Command::Revoke(revoke)), Outcome::Wrote(_)) => {
            crate::leases::on_revoked(world, revoke.id);
        }
        (ClientRequest::Write(command), Outcome::Dropped) => {
            // Track only puts with a unique value. Any other command could be identical to one that another
            // operation commits.
            if let (Command::Put(put), Ok(entry)) = (command, command.encode())
                && !put.ignore_value
            {
                world.service.clients.dropped.insert(entry);
            }
        }
        _ => {}
    }
    world.service.clients.record(client, running, at, outcome, index);
    world.schedule(at + pause, Event::Client { client });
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
        (ClientRequest::Read(_), Outcome::Read(_)) => "ReadingTxn",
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
    op: u64,
    node: u64,
    reply: Reply,
    at: u64,
) {
    match reply {
        Reply::Read(_, Ok(_)) => read(world, client, op, node, at),
        Reply::Proposed(_, Ok(applied)) => {
            let outcome = CommandResponse::decode(&applied.response).map(Outcome::Wrote);
            complete(
                world,
                client,
                op,
                at,
                outcome.unwrap_or_else(Outcome::Refused),
                applied.index,
            );
        }
        Reply::Proposed(_, Err(ProposeError::Unknown | ProposeError::Stopped)) => {
            on_no_reply(world, client, op)
        }
        // Every other error guarantees that nothing was applied.
        _ => complete(world, client, op, at, Outcome::Dropped, NOT_APPLIED),
    }
}

/// Completes an operation with an unknown outcome, because it timed out or its reply was lost.
pub(crate) fn on_no_reply(world: &mut World<'_, Chainfire>, client: u32, op: u64) {
    complete(world, client, op, world.now, Outcome::Unknown, NOT_APPLIED);
}
