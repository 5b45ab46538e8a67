//! A simulated control plane. It campaigns for leadership, observes the guards' leases, fences nodes and
//! moves their VMs.
//!
//! A *guard* is a node's fencing agent, which holds a lease in Chainfire, the cluster's store. The control
//! plane sends each request to a random Chainfire server, or *member*.

use plasmavmc_core::Desired;
use plasmavmc_core::fence::{
    Candidate, DEFAULT_TIMINGS, FenceTimings, FencingState, FencingTracker, LeaseObservation,
    ObservedGuardRecord, Restart, Storage, may_restart_elsewhere,
};
use testkit::sim::SimRng;

use crate::bug::Bug;
use crate::check;
use crate::topology::{MEMBERS, NODES};
use crate::world::{MessageBody, Requester, StoreObservation, World};

const OBSERVE_INTERVAL_MS: u64 = 700;
const CAMPAIGN_INTERVAL_MS: u64 = 2_000;

#[derive(Debug)]
pub(crate) struct Control {
    /// False from a kill until `restart_at`.
    pub(crate) up: bool,
    pub(crate) restart_at: u64,
    /// The process is suspended until this time.
    pub(crate) stopped_until: u64,
    /// Whether this control plane can reach each member.
    pub(crate) links: [bool; MEMBERS],
    /// Incremented when the process is killed, so that responses to the old process are ignored.
    incarnation: u64,
    /// The election token, while this control plane believes that it is the leader.
    token: Option<i64>,
    /// One tracker for each node, which decides when that node may be fenced.
    trackers: Vec<FencingTracker>,
    next_observation: u64,
    next_campaign: u64,
    /// A number from 0 to 100. The clock runs at `(950 + drift) / 1000` of true time.
    drift: u64,
}

impl Control {
    pub(crate) fn new(rng: &mut SimRng) -> Self {
        Self {
            up: true,
            restart_at: 0,
            stopped_until: 0,
            links: [true; MEMBERS],
            incarnation: 0,
            token: None,
            trackers: Vec::new(),
            next_observation: 0,
            next_campaign: rng.below(CAMPAIGN_INTERVAL_MS),
            drift: rng.below(101),
        }
    }

    pub(crate) fn is_running(&self, now: u64) -> bool {
        self.up && now >= self.stopped_until
    }

    /// Returns the time on this control plane's clock, which is between 5 % slow and 5 % fast.
    const fn clock(&self, now: u64) -> u64 {
        now * (950 + self.drift) / 1000
    }

    pub(crate) fn kill(&mut self, restart_at: u64) {
        self.up = false;
        self.restart_at = restart_at;
        self.incarnation += 1;
        self.token = None;
        self.trackers.clear();
    }
}

fn fence_timings(world: &World) -> FenceTimings {
    let mut timings = DEFAULT_TIMINGS;
    if world.has_bug(Bug::Unsteady) {
        // The injected bug: fence without first having observed Chainfire for a while without a gap.
        timings.steady_ms = 0;
        timings.gap_ms = 10_000;
    }
    timings
}

/// Runs one simulation step of a control plane.
pub(crate) fn step(world: &mut World, index: usize) {
    let now = world.now;
    let timings = fence_timings(world);
    let member = world.random_member();
    let control = &mut world.controls[index];
    if !control.up && now >= control.restart_at {
        control.up = true;
    }
    if !control.is_running(now) {
        return;
    }
    if control.trackers.is_empty() {
        control.trackers = vec![FencingTracker::new(timings); NODES];
    }

    let requester = Requester::Control {
        control: index,
        incarnation: control.incarnation,
    };
    let clock = control.clock(now);
    let should_campaign = now >= control.next_campaign;
    let should_observe = now >= control.next_observation && control.token.is_some();
    if should_campaign {
        control.next_campaign = now + CAMPAIGN_INTERVAL_MS;
    }
    if should_observe {
        control.next_observation = now + OBSERVE_INTERVAL_MS;
    }

    if should_campaign {
        world.send(requester, member, clock, MessageBody::Campaign);
    }
    if should_observe {
        world.send(requester, member, clock, MessageBody::Observe);
    }
}

/// Handles a response from Chainfire. `incarnation` and `sent_ms` are those of the request.
pub(crate) fn handle_response(
    world: &mut World,
    index: usize,
    incarnation: u64,
    sent_ms: u64,
    body: MessageBody,
) {
    let timings = fence_timings(world);
    let control = &mut world.controls[index];
    if !control.up || control.incarnation != incarnation {
        return;
    }
    match body {
        // Observations from another election term must not count, so start afresh.
        MessageBody::Elected(token) if control.token != token => {
            control.trackers = vec![FencingTracker::new(timings); NODES];
            control.token = token;
        }
        MessageBody::Observed(snapshot) => handle_observation(world, index, sent_ms, &snapshot),
        _ => {}
    }
}

/// Updates each node's fencing state, then requests the fences and moves that have become possible.
fn handle_observation(world: &mut World, index: usize, sent_at_ms: u64, snapshot: &StoreObservation) {
    let control = &mut world.controls[index];
    let now_ms = control.clock(world.now);
    let Some(token) = control.token else { return };
    let requester = Requester::Control {
        control: index,
        incarnation: control.incarnation,
    };
    let mut states: Vec<FencingState> = Vec::new();
    for (node, tracker) in control.trackers.iter_mut().enumerate() {
        let record = snapshot.records[node].map(|record| ObservedGuardRecord {
            revision: record.revision,
            fenced: record.fenced,
        });
        states.push(tracker.observe(&LeaseObservation {
            sent_at_ms,
            received_at_ms: now_ms,
            lease_exists: snapshot.leases[node],
            record,
        }));
    }

    // Fence the nodes whose trackers allow it.
    for (node, state) in states.iter().enumerate() {
        if let FencingState::MayFence { revision } = state {
            let member = world.random_member();
            let body = MessageBody::Fence {
                node,
                expected_revision: Some(*revision),
                token,
            };
            world.send(requester, member, now_ms, body);
        }
    }

    // Move the VMs of fenced nodes to nodes that hold a lease.
    for (vm, record) in snapshot.vms.iter().enumerate() {
        let is_shared = record.shared || world.has_bug(Bug::MovesLocal);
        let candidate = failover_candidate(is_shared);
        let targets: Vec<usize> = (0..NODES)
            .filter(|node| *node != record.node && snapshot.leases[*node])
            .collect();
        let target = world.rng.pick(&targets).copied();
        if let Ok(fence_revision) = may_restart_elsewhere(&candidate, states[record.node])
            && let Some(to) = target
        {
            let member = world.random_member();
            let body = MessageBody::Move {
                vm,
                to,
                revision: record.revision,
                fence: Some(fence_revision),
                token,
            };
            world.send(requester, member, now_ms, body);
        }
    }
}

/// Every simulated VM is meant to run and to fail over, so only its storage varies.
fn failover_candidate(is_shared: bool) -> Candidate {
    Candidate {
        desired: Desired::Running,
        restart: Restart::Elsewhere,
        storage: if is_shared {
            Storage::Shared("pool".to_owned())
        } else {
            Storage::Local
        },
    }
}

/// Applies the transaction that moves a VM to another node. It commits only if the VM's record is unchanged,
/// the old node's fence is still in place, and the sender is still the leader.
pub(crate) fn apply_move(
    world: &mut World,
    vm: usize,
    to: usize,
    vm_revision: i64,
    fence_revision: Option<i64>,
    token: i64,
) -> Result<(), String> {
    let record = &world.store.vms[vm];
    let from = record.node;
    let has_same_fence = world
        .store
        .record(from)
        .is_some_and(|guard| guard.fenced && Some(guard.revision) == fence_revision);
    let fence_is_current = has_same_fence && !world.store.has_lease(from);
    if record.revision != vm_revision || !fence_is_current || !world.store.is_elected(token) {
        world.record_event("MoveRefused");
        return Ok(());
    }

    let epoch_increment = if world.has_bug(Bug::SameEpoch) { 0 } else { 1 };
    world.store.revision += 1;
    let new_revision = world.store.revision;
    let record = &mut world.store.vms[vm];
    let old_epoch = record.epoch;
    record.epoch += epoch_increment;
    record.node = to;
    record.revision = new_revision;
    world.record_event("MovedElsewhere");
    check::check_move(world, vm, from, old_epoch)
}
