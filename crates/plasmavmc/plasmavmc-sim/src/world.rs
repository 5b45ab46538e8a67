//! The state of one simulation run: nodes, guests, messages in flight, and a clock that advances in fixed
//! steps.
//!
//! A *member* is a server of Chainfire, the cluster's store. Its clients are the *guards* (the nodes' fencing
//! agents) and the control planes. A check that fails returns its violation as an error, which ends the run.

use plasmavmc_core::fence::Owner;
use testkit::sim::{Faults, SimRng};

use crate::bug::Bug;
use crate::check::{self, CheckerState};
use crate::control::{self, Control};
use crate::nemesis::{self, Scenario, ScenarioKind};
use crate::node::{self, Node};
use crate::store::{FencingRecord, Store};
use crate::topology::{CONTROLS, MEMBERS, NODES, VMS};

/// Simulated time per step.
pub(crate) const STEP_MS: u64 = 50;
/// Maximum time for which a member holds a request while it cannot reach a leader.
const MAX_HOLD_MS: u64 = 5_000;
/// How often a member retries the requests that it holds.
const HELD_RETRY_INTERVAL_MS: u64 = 100;
/// Maximum message delay on a healthy network.
const MAX_DELAY_MS: u64 = 40;
/// Maximum message delay while the network is slow.
const MAX_SLOW_DELAY_MS: u64 = 9_000;
/// Maximum number of messages in flight. Only a sender in an endless loop would reach it.
const MAX_MESSAGES: usize = 10_000;
/// Parameters of the FNV-1a hash, on which the run's checksum is modelled.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x100_0000_01b3;

/// A running VM process, which has the VM's disk open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Guest {
    pub(crate) vm: usize,
    pub(crate) node: usize,
    pub(crate) epoch: u64,
    /// Whether the guard has paused the process.
    pub(crate) paused: bool,
    /// When the process exits, once it has been killed.
    pub(crate) dies_at: Option<u64>,
    /// Whether the agent was suspended between checking the guard's lease and starting the process, so that the
    /// check may have been stale.
    pub(crate) start_interrupted: bool,
}

/// The sender of a request. `incarnation` counts its restarts: a restarted process does not receive responses to
/// requests from before the restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    Guard { node: usize, incarnation: u64 },
    Control { control: usize, incarnation: u64 },
}

/// A request to Chainfire (`Renew` to `Move`) or a response from it (`Renewed` to `Attempted`).
#[derive(Clone, Debug)]
pub(crate) enum MessageBody {
    /// A guard renews its lease.
    Renew,
    /// A guard requests a new lease, which also clears its node's fence.
    Acquire {
        lease_ms: u64,
        expected_revision: Option<i64>,
    },
    /// A control plane reads all leases and records.
    Observe,
    /// A control plane takes or renews the leadership, whose token its `Fence` and `Move` requests carry.
    Campaign,
    Fence {
        node: usize,
        expected_revision: Option<i64>,
        token: i64,
    },
    Move {
        vm: usize,
        to: usize,
        /// The revision at which the VM's record was observed.
        revision: i64,
        /// The revision at which the VM's old node was fenced.
        fence: Option<i64>,
        token: i64,
    },
    /// Whether the lease still existed.
    Renewed(bool),
    /// The record's new revision, or the current record if it had changed.
    Acquired(Result<i64, Option<FencingRecord>>),
    Observed(Box<StoreObservation>),
    /// The election token, or `None` if another control plane leads.
    Elected(Option<i64>),
    /// Response to `Fence` or `Move`. It does not say whether the transaction succeeded.
    Attempted,
}

/// The result of one linearizable read by a control plane.
#[derive(Clone, Debug)]
pub(crate) struct StoreObservation {
    pub(crate) leases: [bool; NODES],
    pub(crate) records: [Option<FencingRecord>; NODES],
    pub(crate) vms: Vec<crate::store::Vm>,
}

#[derive(Clone, Debug)]
pub(crate) struct Message {
    deliver_at: u64,
    requester: Requester,
    member: usize,
    /// When the request was sent, on the sender's clock.
    sent_at: u64,
    /// When a member without a leader stops holding the request and drops it.
    give_up_at: u64,
    body: MessageBody,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Number of requests sent.
    pub(crate) operations: u64,
    /// Number of messages that were lost on a broken link or sent to a dead member.
    pub(crate) unanswered: u64,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) rng: SimRng,
    pub(crate) bug: Option<Bug>,
    pub(crate) scenario: Scenario,
    pub(crate) store: Store,
    pub(crate) nodes: Vec<Node>,
    pub(crate) controls: Vec<Control>,
    pub(crate) guests: Vec<Guest>,
    /// For each VM, the owner record stored beside its shared disk.
    pub(crate) disk_owners: Vec<Option<Owner>>,
    /// Messages may be delayed by up to `MAX_SLOW_DELAY_MS` until this time.
    pub(crate) slow_until: u64,
    pub(crate) checker: CheckerState,
    /// Counts of the run's events, by kind.
    pub(crate) faults: Faults,
    pub(crate) counts: Counts,
    /// Checksum of the run's events, used to check that a seed is deterministic.
    pub(crate) trace: u64,
    messages: Vec<Message>,
}

impl World {
    pub(crate) fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut rng = SimRng::new(seed);
        let scenario = Scenario::from_seed(seed, &mut rng);
        let store = Store::new(&mut rng);
        let nodes = (0..NODES).map(|_| Node::new(&mut rng)).collect();
        let controls = (0..CONTROLS).map(|_| Control::new(&mut rng)).collect();
        Self {
            now: 0,
            rng,
            bug,
            scenario,
            store,
            nodes,
            controls,
            guests: Vec::new(),
            disk_owners: vec![None; VMS],
            slow_until: 0,
            checker: CheckerState::default(),
            faults: Faults::default(),
            counts: Counts::default(),
            trace: FNV_OFFSET_BASIS,
            messages: Vec::new(),
        }
    }

    pub(crate) fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Mixes an event into the run's checksum.
    pub(crate) fn mix_into_trace(&mut self, event: u64) {
        self.trace = (self.trace ^ event ^ self.now).wrapping_mul(FNV_PRIME);
    }

    /// Counts an event and mixes it into the run's checksum.
    pub(crate) fn record_event(&mut self, kind: &'static str) {
        self.faults.add_service_event(kind, 1);
        let kind_hash = kind.bytes().fold(0_u64, |sum, byte| {
            sum.wrapping_mul(31).wrapping_add(u64::from(byte))
        });
        self.mix_into_trace(kind_hash);
    }

    /// Runs to the end of the scenario.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        let end = self.scenario.end_ms();
        while self.now < end {
            self.step()
                .map_err(|violation| format!("at {} ms: {violation}", self.now))?;
        }
        check::check_final_state(self).map_err(|violation| format!("at the end: {violation}"))
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += STEP_MS;
        nemesis::step(self);
        self.store
            .tick(self.now, STEP_MS, &mut self.rng, &mut self.faults);
        let now = self.now;
        self.guests
            .retain(|guest| guest.dies_at.is_none_or(|at| now < at));
        self.deliver()?;
        for control in 0..CONTROLS {
            control::step(self, control);
        }
        for node in 0..NODES {
            node::step(self, node)?;
        }
        check::check_step(self)
    }

    /// Sends a request to a member.
    pub(crate) fn send(&mut self, requester: Requester, member: usize, sent_at: u64, body: MessageBody) {
        self.counts.operations += 1;
        let message = Message {
            deliver_at: self.now + self.random_delay(),
            requester,
            member,
            sent_at,
            give_up_at: self.now + MAX_HOLD_MS,
            body,
        };
        if self.messages.len() < MAX_MESSAGES {
            self.messages.push(message);
        }
    }

    /// Draws a message delay. While the network is slow, 30 % of the messages may take much longer.
    pub(crate) fn random_delay(&mut self) -> u64 {
        if self.now < self.slow_until && self.rng.chance(300) {
            self.rng.between(1, MAX_SLOW_DELAY_MS)
        } else {
            self.rng.between(1, MAX_DELAY_MS)
        }
    }

    fn linked(&self, requester: Requester, member: usize) -> bool {
        match requester {
            Requester::Guard { node, .. } => self.nodes[node].links[member],
            Requester::Control { control, .. } => self.controls[control].links[member],
        }
    }

    fn drops_requests_of(&self, requester: Requester) -> bool {
        matches!(requester, Requester::Guard { node, .. } if self.nodes[node].drops_lease_requests)
    }

    /// Delivers the messages that are due. A request that reaches a serving member is executed and requeued
    /// as its response.
    fn deliver(&mut self) -> Result<(), String> {
        let now = self.now;
        let (mut due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut self.messages)
            .into_iter()
            .partition(|message| message.deliver_at <= now);
        self.messages = later;
        due.sort_by_key(|message| message.deliver_at);
        for message in due {
            if !self.linked(message.requester, message.member) || self.drops_requests_of(message.requester) {
                self.counts.unanswered += 1;
                continue;
            }
            match message.body {
                MessageBody::Renewed(_)
                | MessageBody::Acquired(_)
                | MessageBody::Observed(_)
                | MessageBody::Elected(_)
                | MessageBody::Attempted => {
                    self.deliver_response(message)?;
                }
                MessageBody::Renew
                | MessageBody::Acquire { .. }
                | MessageBody::Observe
                | MessageBody::Campaign
                | MessageBody::Fence { .. }
                | MessageBody::Move { .. } => {
                    self.deliver_request(message)?;
                }
            }
        }
        Ok(())
    }

    fn deliver_request(&mut self, mut message: Message) -> Result<(), String> {
        let now = self.now;
        let member = &self.store.members[message.member];
        if !member.up {
            self.counts.unanswered += 1;
        } else if !member.is_running(now) {
            // A suspended member reads the request when it resumes.
            message.deliver_at = member.stopped_until;
            self.messages.push(message);
        } else if !self.store.can_serve_through(message.member, now) {
            // Without a leader, the member holds the request for a while, and then drops it.
            if now < message.give_up_at {
                message.deliver_at = now + HELD_RETRY_INTERVAL_MS;
                self.messages.push(message);
            }
        } else {
            message.body = self.execute(message.requester, message.body)?;
            message.deliver_at = now + self.random_delay();
            self.messages.push(message);
        }
        Ok(())
    }

    fn deliver_response(&mut self, mut message: Message) -> Result<(), String> {
        let now = self.now;
        let suspended_until = match message.requester {
            Requester::Guard { node, .. } => self.nodes[node].guard_stopped_until(),
            Requester::Control { control, .. } => self.controls[control].stopped_until,
        };
        if now < suspended_until {
            message.deliver_at = suspended_until;
            self.messages.push(message);
            return Ok(());
        }
        match message.requester {
            Requester::Guard { node, incarnation } => {
                node::handle_response(self, node, incarnation, message.sent_at, &message.body)
            }
            Requester::Control { control, incarnation } => {
                control::handle_response(self, control, incarnation, message.sent_at, message.body);
            }
        }
        Ok(())
    }

    /// Executes a request at the leader and returns the response.
    fn execute(&mut self, requester: Requester, body: MessageBody) -> Result<MessageBody, String> {
        let now = self.now;
        // Only guards send `Renew` and `Acquire`, and only control planes send `Campaign`.
        let sender_index = match requester {
            Requester::Guard { node, .. } => node,
            Requester::Control { control, .. } => control,
        };
        Ok(match body {
            MessageBody::Renew => {
                let renewed = self.store.renew(sender_index, now);
                if renewed {
                    self.faults.add_service_event("LeaseRenewed", 1);
                }
                MessageBody::Renewed(renewed)
            }
            MessageBody::Acquire {
                expected_revision,
                lease_ms,
            } => {
                let was_fenced = self
                    .store
                    .record(sender_index)
                    .is_some_and(|record| record.fenced);
                let outcome = self.store.acquire(sender_index, expected_revision, lease_ms, now);
                if outcome.is_err() {
                    self.record_event("AcquireRefused");
                } else if was_fenced {
                    self.record_event("FenceTakenAway");
                    check::check_fence_cleared(self, sender_index)?;
                } else {
                    self.record_event("LeaseAcquired");
                }
                MessageBody::Acquired(outcome)
            }
            MessageBody::Observe => MessageBody::Observed(Box::new(StoreObservation {
                leases: std::array::from_fn(|node| self.store.has_lease(node)),
                records: self.store.records,
                vms: self.store.vms.clone(),
            })),
            MessageBody::Campaign => MessageBody::Elected(self.store.campaign(sender_index)),
            MessageBody::Fence {
                node,
                expected_revision,
                token,
            } => {
                let fenced = self.store.fence(node, expected_revision, token);
                self.record_event(if fenced { "Fenced" } else { "FenceRefused" });
                if fenced {
                    check::check_fence(self, node)?;
                }
                MessageBody::Attempted
            }
            MessageBody::Move {
                vm,
                to,
                revision,
                fence,
                token,
            } => {
                control::apply_move(self, vm, to, revision, fence, token)?;
                MessageBody::Attempted
            }
            // A response, which `deliver` never passes here.
            other => other,
        })
    }

    /// Whether any guest has the disk of `vm` open.
    pub(crate) fn is_disk_open(&self, vm: usize) -> bool {
        self.guests.iter().any(|guest| guest.vm == vm)
    }

    /// Whether disk locks protect the shared disks. Without them, safety depends on the guards alone.
    pub(crate) fn has_locks(&self) -> bool {
        self.scenario.kind != ScenarioKind::NoLocks && !self.has_bug(Bug::OpensWithoutLock)
    }

    /// Picks a random member to send a request to.
    pub(crate) fn random_member(&mut self) -> usize {
        usize::try_from(self.rng.below(MEMBERS as u64)).unwrap_or(0)
    }
}
