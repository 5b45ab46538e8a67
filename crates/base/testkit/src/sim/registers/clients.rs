//! Simulated clients. Each runs one operation at a time against a random node, and the results are recorded
//! as a history, which is later checked for linearizability.
//!
//! Every operation has a unique number, which events and commands carry in their field `op`. Times are in
//! simulated microseconds, and an argument `at` is the time at which the client gets its reply.

use std::collections::BTreeSet;

use raft_host::{Input, ProposeError, Reply};

use super::history::{Op, Record};
use super::machine::Command;
use super::{Event, PendingRequest, Registers};
use crate::sim::faults::Fault;
use crate::sim::node::GROUP;
use crate::sim::options::Options;
use crate::sim::rng::SimRng;
use crate::sim::world::{MS, World};

/// How long a client waits for a reply. After that, the operation's outcome is unknown and the client moves
/// on.
const REQUEST_TIMEOUT_US: u64 = 3_500 * MS;
/// Number of registers in use at a time.
const ACTIVE_KEYS: u64 = 3;
/// How long one set of registers stays in use. An operation with an unknown outcome may take effect at any
/// later time, which slows down the linearizability search for its register. Moving on to new registers
/// limits that cost.
const KEY_EPOCH_US: u64 = 4_000 * MS;
/// The extra time that a client waits after an operation that did not succeed.
const FAILURE_PAUSE_US: u64 = 50 * MS;
/// The time that a client waits before it tries again when no node is running.
const NO_NODE_PAUSE_US: u64 = 100 * MS;
/// The time that a read takes when it does not consult the leader.
const STALE_READ_US: u64 = 50;

/// What a client has asked for. Together with its result, it becomes an [`Op`] of the history.
#[derive(Clone, Copy, Debug)]
enum OpRequest {
    Put(u64),
    Get,
    Cas { old: u64, new: u64 },
}

#[derive(Clone, Copy, Debug)]
struct InFlightOp {
    number: u64,
    key: u64,
    request: OpRequest,
    called_at: u64,
}

#[derive(Debug)]
pub(crate) struct Clients {
    rng: SimRng,
    /// The operation in flight of each client.
    in_flight: Vec<Option<InFlightOp>>,
    next_op_number: u64,
    /// The last value that any client tried to write to each active key. It is used as the expected value, so
    /// that compare-and-sets often succeed.
    last_written: Vec<u64>,
    /// The history.
    pub(crate) records: Vec<Record>,
    /// The numbers of the operations that were rejected with a guarantee that they will never be applied.
    rejected: BTreeSet<u64>,
    pub(crate) successes: u64,
    is_quiescing: bool,
}

impl Clients {
    pub(crate) fn new(options: &Options, rng: SimRng) -> Clients {
        Clients {
            rng,
            in_flight: vec![None; options.clients as usize],
            next_op_number: 1,
            last_written: vec![0; ACTIVE_KEYS as usize],
            records: Vec::new(),
            rejected: BTreeSet::new(),
            successes: 0,
            is_quiescing: false,
        }
    }

    /// Removes the client's operation. Returns `None` if it has already completed or timed out.
    fn take_in_flight(&mut self, client: u32, op_number: u64) -> Option<InFlightOp> {
        let slot = self.in_flight.get_mut(client as usize)?;
        let is_same_op = slot.is_some_and(|in_flight| in_flight.number == op_number);
        if is_same_op { slot.take() } else { None }
    }

    fn is_idle(&self, client: u32) -> bool {
        matches!(self.in_flight.get(client as usize), Some(None))
    }

    /// Chooses a random register and a random request. A write stores the operation's unique number.
    fn choose_operation(&mut self, now: u64) -> InFlightOp {
        // Each epoch uses the next `ACTIVE_KEYS` keys.
        let epoch = now / KEY_EPOCH_US;
        let key_offset = self.rng.below(ACTIVE_KEYS);
        let key = epoch * ACTIVE_KEYS + key_offset;

        let number = self.next_op_number;
        self.next_op_number += 1;

        // 40 % are puts, 40 % reads and 20 % compare-and-sets.
        let request = match self.rng.below(10) {
            0..=3 => OpRequest::Put(number),
            4..=7 => OpRequest::Get,
            _ => OpRequest::Cas {
                old: self.last_written.get(key_offset as usize).copied().unwrap_or(0),
                new: number,
            },
        };
        let is_write = !matches!(request, OpRequest::Get);
        if is_write && let Some(last_written) = self.last_written.get_mut(key_offset as usize) {
            *last_written = number;
        }

        InFlightOp {
            number,
            key,
            request,
            called_at: now,
        }
    }

    /// Stops the clients from starting new operations.
    pub(crate) fn quiesce(&mut self) {
        self.is_quiescing = true;
    }

    /// Returns whether any operation is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight.iter().any(Option::is_some)
    }

    /// Records the operations that are still in flight at the end of the run as having an unknown outcome.
    pub(crate) fn finish(&mut self) {
        for client in 0..self.in_flight.len() {
            if let Some(in_flight) = self.in_flight.get_mut(client).and_then(Option::take) {
                self.record_unknown_outcome(u32::try_from(client).unwrap_or(0), in_flight);
            }
        }
    }

    /// Records an operation that may or may not have taken effect, and returns whether it was recorded. A
    /// read without a reply is left out, because it constrains nothing.
    fn record_unknown_outcome(&mut self, client: u32, in_flight: InFlightOp) -> bool {
        let op = match in_flight.request {
            OpRequest::Put(value) => Op::Put(value),
            OpRequest::Cas { old, new } => {
                let unknown_result = None;
                Op::Cas(old, new, unknown_result)
            }
            OpRequest::Get => return false,
        };
        self.records.push(Record {
            client,
            key: in_flight.key,
            op,
            called_at: in_flight.called_at,
            returned_at: None,
        });
        true
    }
}

impl World<'_, Registers> {
    pub(crate) fn start_operation(&mut self, client: u32) {
        if !self.service.clients.is_idle(client) || self.service.clients.is_quiescing {
            return;
        }

        let leader = self.leader();
        let Some(node) = self.choose_node(leader) else {
            self.schedule(self.now + NO_NODE_PAUSE_US, Event::StartOperation { client });
            return;
        };

        let operation = self.service.clients.choose_operation(self.now);
        let op = operation.number;
        let key = operation.key;
        let request = operation.request;
        if let Some(slot) = self.service.clients.in_flight.get_mut(client as usize) {
            *slot = Some(operation);
        }
        self.schedule(self.now + REQUEST_TIMEOUT_US, Event::Timeout { client, op });

        // With this deliberate bug, which the checker must detect, a read does not consult the leader.
        if matches!(request, OpRequest::Get) && self.service.has_stale_read_bug {
            self.finish_read(client, op, node, self.now + STALE_READ_US);
            return;
        }

        let request_context = PendingRequest {
            client,
            op,
            to_follower: leader != Some(node),
        };
        let propose = |id, command: Command| Input::Propose {
            group: GROUP,
            id,
            data: command.encode(),
        };
        self.send_request(node, request_context, |id| match request {
            OpRequest::Get => Input::ReadIndex { group: GROUP, id },
            OpRequest::Put(value) => propose(id, Command::Put { op, key, value }),
            OpRequest::Cas { old, new } => propose(id, Command::Cas { op, key, old, new }),
        });
    }

    /// Chooses the leader in half of the cases, and otherwise any running node.
    fn choose_node(&mut self, leader: Option<u64>) -> Option<u64> {
        let running_nodes = self.running_nodes();
        let rng = &mut self.service.clients.rng;
        let leader_per_mille = 500;
        if leader.is_some() && rng.chance(leader_per_mille) {
            leader
        } else {
            rng.pick(&running_nodes).copied()
        }
    }

    /// Completes a read with the register's current value on `node`. If the node cannot be read, the
    /// operation is left out of the history.
    fn finish_read(&mut self, client: u32, op_number: u64, node: u64, at: u64) {
        let Some(in_flight) = self.service.clients.take_in_flight(client, op_number) else {
            return;
        };
        if let Some(view) = self.view(node)
            && let Ok(value) = view.get(in_flight.key)
        {
            self.record_success(client, in_flight, Op::Get(value), at);
        }
        self.schedule_next_operation(client, at);
    }

    fn record_success(&mut self, client: u32, in_flight: InFlightOp, op: Op, at: u64) {
        self.service.clients.successes += 1;
        self.record_trace(&[u64::from(client), in_flight.number, at]);
        self.service.clients.records.push(Record {
            client,
            key: in_flight.key,
            op,
            called_at: in_flight.called_at,
            returned_at: Some(at),
        });
    }

    /// Schedules the client's next operation after a short random pause.
    fn schedule_next_operation(&mut self, client: u32, at: u64) {
        let pause = self.service.clients.rng.below(60) * MS;
        self.schedule(at + pause, Event::StartOperation { client });
    }

    pub(crate) fn on_client_reply(&mut self, client: u32, op_number: u64, node: u64, reply: Reply, at: u64) {
        match reply {
            // The read index has been confirmed, so the member's local state may be read.
            Reply::Read(_, Ok(_)) => self.finish_read(client, op_number, node, at),
            Reply::Proposed(_, Ok(applied)) => {
                let Some(in_flight) = self.service.clients.take_in_flight(client, op_number) else {
                    return;
                };
                // The response is one byte, which is 1 if the command took effect.
                let took_effect = applied.response.first().map(|byte| *byte == 1);
                let observed = match in_flight.request {
                    OpRequest::Put(value) => Op::Put(value),
                    OpRequest::Cas { old, new } => Op::Cas(old, new, took_effect),
                    // A read is never proposed.
                    OpRequest::Get => return,
                };
                self.record_success(client, in_flight, observed, at);
                self.schedule_next_operation(client, at);
            }
            // The proposal may or may not be applied.
            Reply::Proposed(_, Err(ProposeError::Unknown | ProposeError::Stopped)) => {
                self.on_unknown_outcome(client, op_number);
            }
            // Every other error promises that the proposal is never applied.
            Reply::Proposed(_, Err(_)) => {
                self.service.clients.rejected.insert(op_number);
                self.abandon_operation(client, op_number, at);
            }
            // A failed read has no effect, so it is not recorded.
            _ => self.abandon_operation(client, op_number, at),
        }
    }

    /// Ends an operation that has certainly had no effect, without recording it in the history.
    fn abandon_operation(&mut self, client: u32, op_number: u64, at: u64) {
        self.service.clients.take_in_flight(client, op_number);
        self.schedule_next_operation(client, at + FAILURE_PAUSE_US);
    }

    /// Handles an operation whose outcome is unknown, because the member stopped or could not determine it.
    pub(crate) fn on_unknown_outcome(&mut self, client: u32, op_number: u64) {
        let Some(in_flight) = self.service.clients.take_in_flight(client, op_number) else {
            return;
        };
        let is_recorded = self.service.clients.record_unknown_outcome(client, in_flight);
        if is_recorded {
            self.faults.add(Fault::OutcomeUnknown, 1);
        }
        self.schedule_next_operation(client, self.now + FAILURE_PAUSE_US);
    }

    pub(crate) fn on_client_timeout(&mut self, client: u32, op_number: u64) {
        self.on_unknown_outcome(client, op_number);
    }

    /// Checks that no member applied an operation that was definitively rejected.
    pub(crate) fn check_rejected_not_applied(&self) {
        let mut journal = self.journal.lock();
        let rejected = &self.service.clients.rejected;
        if let Some(op) = rejected.iter().find(|op| journal.is_applied(**op)) {
            let message =
                format!("operation {op} was applied although its client was told that it never would be");
            journal.fail(message);
        }
    }
}
