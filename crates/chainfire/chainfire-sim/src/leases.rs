//! Simulates lease owners, which renew their leases through any member, and the leader's task that expires
//! leases.
//!
//! All times are microseconds of true time: the simulator's clock, from which the members' clocks drift. A
//! parameter `at` is the time at which the member produced a reply or changed its role. `rng.chance(n)` is
//! true n times in 1000.
//!
//! A *read barrier* is a Raft read-index request, which confirms the member's leadership. A *checkpoint*
//! stores a lease's remaining TTL in the log for the next leader.

use chainfire_member::simulation::{Command, LeaseStep};
use raft_host::{Input, LeaderInfo, Reply, Role};
use testkit::sim::{GROUP, MS, SimRng, World};

use crate::records::{Lease, Renewal};
use crate::{Bug, Chainfire, Event, PendingRequest};

/// Maximum time between two checks of the leader's lease timers.
const MAX_TIMER_CHECK_INTERVAL_US: u64 = 150 * MS;

const RENEWAL_RETRY_DELAY_US: u64 = 100 * MS;
const MAX_RENEWAL_RETRIES: u64 = 20;
const BARRIER_RETRY_DELAY_US: u64 = 100 * MS;
/// How long the leader waits after a failed proposal before it checks its timers again.
const PROPOSAL_RETRY_DELAY_US: u64 = 500 * MS;

/// The lease task of one process, during one term in which its member is the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaderTask {
    node: u64,
    /// Identifies the node's process. It changes when the node restarts.
    generation: u64,
    term: u64,
}

impl LeaderTask {
    /// Whether the task's process still runs, and the task believes that its member leads the term.
    fn still_leads(self, world: &World<'_, Chainfire>) -> bool {
        world.generation(self.node) == self.generation
            && world
                .view(self.node)
                .is_some_and(|view| view.leads_term(self.term))
    }
}

/// A lease expiry or checkpoint that a leader has decided on.
#[derive(Debug)]
pub(crate) struct LeaseProposal {
    task: LeaderTask,
    command: Command,
    /// Empty for a checkpoint.
    expiring_ids: Vec<i64>,
}

/// A renewal in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RenewalAttempt {
    /// Index into `Leases::all`.
    lease_index: usize,
    /// Index into the lease's `renewals`.
    renewal_index: usize,
    /// The member that forwarded the renewal to the leader, if any.
    forwarded_by: Option<u64>,
    retries_left: u64,
}

#[derive(Debug)]
pub(crate) struct Leases {
    rng: SimRng,
    pub(crate) all: Vec<Lease>,
    /// The time and node of every change of leader.
    pub(crate) leaders: Vec<(u64, u64)>,
    /// The times at which new leaders passed their read barrier and started their lease timers. This can be
    /// long after the election, if the leader first had to bring other members up to date.
    pub(crate) timer_starts: Vec<u64>,
}

impl Leases {
    pub(crate) fn new(rng: SimRng) -> Leases {
        Leases {
            rng,
            all: Vec::new(),
            leaders: Vec::new(),
            timer_starts: Vec::new(),
        }
    }

    fn latest_grant(&mut self, id: i64) -> Option<&mut Lease> {
        self.all.iter_mut().rev().find(|lease| lease.id == id)
    }
}

fn is_running(world: &World<'_, Chainfire>, node: u64) -> bool {
    world.view(node).is_some()
}

/// If the node's process is busy or paused, returns the time at which it can run again.
fn busy_until(world: &World<'_, Chainfire>, node: u64) -> Option<u64> {
    let free_at = world.free_at(node);
    if free_at > world.now { Some(free_at) } else { None }
}

/// Records a successful grant. Clients may now attach keys to the lease, and its owner starts renewing it.
pub(crate) fn on_granted(world: &mut World<'_, Chainfire>, id: i64, ttl_s: i64, called_at: u64, at: u64) {
    let leases = &mut world.service.leases;
    let ttl_us = ttl_s.cast_unsigned() * 1_000 * MS;
    // Half of the owners renew after a third of the TTL, as etcd's client does. The others wait longer.
    let renewal_interval = if leases.rng.chance(500) {
        ttl_us / 3
    } else {
        leases.rng.between(ttl_us / 3, ttl_us * 9 / 10)
    };
    leases.all.push(Lease {
        id,
        ttl_s,
        grant_called_at: called_at,
        grant_acknowledged_at: at,
        renewals: Vec::new(),
        renewal_interval,
        is_abandoned: false,
        revoked: false,
    });
    let lease_index = leases.all.len() - 1;
    let first_renewal_at = at + leases.rng.below(renewal_interval);
    world.service.clients.generator.leases.push(id);
    world.faults.add_service_event("LeaseGranted", 1);
    world.schedule(first_renewal_at, Event::KeepAlive { lease_index });
}

/// Records that a client has revoked a lease.
pub(crate) fn on_revoked(world: &mut World<'_, Chainfire>, id: i64) {
    world.service.clients.generator.stop_using_lease(id);
    world.service.clients.generator.revoked_leases.push(id);
    if let Some(lease) = world.service.leases.latest_grant(id) {
        lease.is_abandoned = true;
        lease.revoked = true;
    }
}

/// Sends the owner's next renewal. Occasionally the owner abandons the lease instead.
pub(crate) fn keep_alive(world: &mut World<'_, Chainfire>, lease_index: usize) {
    // At the end of a run, all owners stop renewing, so that every lease must expire.
    let is_draining = world.service.clients.is_draining;
    let now = world.now;
    let should_abandon = world.service.leases.rng.chance(40);
    let node = choose_renewal_target(world);
    let leases = &mut world.service.leases;
    let Some(lease) = leases.all.get_mut(lease_index) else {
        return;
    };
    if lease.is_abandoned {
        return;
    }
    if is_draining || should_abandon {
        lease.is_abandoned = true;
        let id = lease.id;
        world.service.clients.generator.stop_using_lease(id);
        return;
    }
    lease.renewals.push(Renewal {
        called_at: now,
        acknowledged_at: None,
    });
    let attempt = RenewalAttempt {
        lease_index,
        renewal_index: lease.renewals.len() - 1,
        forwarded_by: None,
        retries_left: MAX_RENEWAL_RETRIES,
    };
    let renewal_interval = lease.renewal_interval;
    world.schedule(now + renewal_interval, Event::KeepAlive { lease_index });
    if let Some(node) = node {
        send_renewal(world, node, attempt);
    }
}

/// Picks a running member, or returns `None` if there is none.
fn choose_renewal_target(world: &mut World<'_, Chainfire>) -> Option<u64> {
    let running_nodes = world.running_nodes();
    let rng = &mut world.service.leases.rng;
    let random_node = rng.pick(&running_nodes).copied();
    let prefer_leader = rng.chance(400);
    if !prefer_leader {
        return random_node;
    }
    // Pick a member that considers itself the leader. It may be deposed, which is the interesting case.
    let claims_leadership = |node: &u64| {
        world
            .leader_of(*node)
            .is_some_and(|info| info.leader == Some(*node))
    };
    let claimed_leaders: Vec<u64> = running_nodes.iter().copied().filter(claims_leadership).collect();
    let claimed_leader = world.service.leases.rng.pick(&claimed_leaders).copied();
    claimed_leader.or(random_node)
}

/// Sends a renewal to `node`, which forwards it unless it considers itself the leader.
fn send_renewal(world: &mut World<'_, Chainfire>, node: u64, mut attempt: RenewalAttempt) {
    let now = world.now;
    let Some(leader) = world.leader_of(node).and_then(|info| info.leader) else {
        return;
    };
    if leader == node {
        return start_renewal(world, node, attempt);
    }
    attempt.forwarded_by = Some(node);
    if let Some(arrives_at) = world.simulate_delivery(node, leader, now) {
        world.schedule(
            arrives_at,
            Event::PeerRenew {
                from: node,
                to: leader,
                attempt,
            },
        );
    }
}

/// Handles a renewal that another member has forwarded to this one.
pub(crate) fn on_forwarded_renewal(
    world: &mut World<'_, Chainfire>,
    from: u64,
    to: u64,
    attempt: RenewalAttempt,
) {
    if let Some(at) = busy_until(world, to) {
        world.schedule(at, Event::PeerRenew { from, to, attempt });
    } else if is_running(world, to) && world.connected(from, to) {
        start_renewal(world, to, attempt);
    }
}

/// Retries a renewal on the member that is serving it.
pub(crate) fn retry_renewal(world: &mut World<'_, Chainfire>, node: u64, attempt: RenewalAttempt) {
    if is_running(world, node) {
        start_renewal(world, node, attempt);
    }
}

/// Starts a renewal on `node` with a read barrier, which confirms that the member is still the leader.
fn start_renewal(world: &mut World<'_, Chainfire>, node: u64, attempt: RenewalAttempt) {
    // The injected bug skips the barrier.
    if world.service.bug == Some(Bug::RenewalByDeposed) {
        return renew(world, node, attempt, world.free_at(node));
    }
    let pending = PendingRequest::Renew { attempt };
    world.send_request(node, pending, |id| Input::PartialRead {
        group: GROUP,
        id,
        is_affected_by: chainfire_member::state::record::affects_renewals,
    });
}

/// Renews the lease if the read barrier succeeded.
pub(crate) fn on_renewal_barrier(
    world: &mut World<'_, Chainfire>,
    node: u64,
    attempt: RenewalAttempt,
    reply: &Reply,
    at: u64,
) {
    if matches!(reply, Reply::Read(_, Ok(_))) {
        renew(world, node, attempt, at);
    }
}

/// Renews the lease on `node`, and sends the result back the way that the request came.
fn renew(world: &mut World<'_, Chainfire>, node: u64, attempt: RenewalAttempt, at: u64) {
    crate::set_clock(world, node);
    let Some(lease) = world.service.leases.all.get(attempt.lease_index) else {
        return;
    };
    let (Some(info), Some(view)) = (world.leader_of(node), world.view(node)) else {
        // The member is down.
        return;
    };
    let ttl_s = match view.member.renew(lease.id, info) {
        Ok(ttl_s) => ttl_s,
        // A leader refuses a renewal until its lease task has taken another step, for example to clear the
        // lease's stored checkpoint. It therefore retries after a delay.
        Err(_) if attempt.retries_left > 0 && info.role == Role::Leader => {
            let attempt = RenewalAttempt {
                retries_left: attempt.retries_left - 1,
                ..attempt
            };
            return world.schedule(at + RENEWAL_RETRY_DELAY_US, Event::RetryRenewal { node, attempt });
        }
        Err(_) => return,
    };
    match attempt.forwarded_by {
        None => on_renewed(world, attempt, ttl_s),
        Some(forwarder) => {
            if let Some(arrives_at) = world.simulate_delivery(node, forwarder, at) {
                world.schedule(arrives_at, Event::Renewed { attempt, ttl_s });
            }
        }
    }
}

/// Delivers the result of a renewal to the owner. A TTL of 0 means that the lease no longer exists.
pub(crate) fn on_renewed(world: &mut World<'_, Chainfire>, attempt: RenewalAttempt, ttl_s: i64) {
    // The trace is a checksum of the run, which detects nondeterminism.
    world.record_trace(&[
        attempt.lease_index as u64,
        attempt.renewal_index as u64,
        ttl_s.cast_unsigned(),
    ]);
    let lease_is_gone = ttl_s == 0;
    let now = world.now;
    let leases = &mut world.service.leases;
    // Simulate owners that crash right after a renewal.
    let owner_crashes = leases.rng.chance(150);
    if let Some(lease) = leases.all.get_mut(attempt.lease_index) {
        if !lease_is_gone && let Some(renewal) = lease.renewals.get_mut(attempt.renewal_index) {
            renewal.acknowledged_at = Some(now);
        }
        if lease_is_gone || owner_crashes {
            lease.is_abandoned = true;
            let id = lease.id;
            world.service.clients.generator.stop_using_lease(id);
        }
    }
    world
        .faults
        .add_service_event("LeaseRenewed", u64::from(ttl_s > 0));
    world
        .faults
        .add_service_event("LeaseFoundGone", u64::from(lease_is_gone));
}

/// Handles a change of leader or term on a member. Its lease task notices the change after a delay.
pub(crate) fn leader_changed(world: &mut World<'_, Chainfire>, node: u64, info: LeaderInfo, at: u64) {
    let rng = &mut world.service.leases.rng;
    let mut observed_at = at + rng.below(2 * MS);
    // In a busy process, the task may run much later.
    if rng.chance(150) {
        observed_at += rng.below(1_500) * MS;
    }
    if info.role == Role::Leader {
        world.service.leases.leaders.push((at, node));
    }
    let generation = world.generation(node);
    world.schedule(observed_at, Event::LeaderChangeObserved { node, generation });
}

/// Runs a member's lease task after a change of leader or term.
pub(crate) fn observe_leader_change(world: &mut World<'_, Chainfire>, node: u64, generation: u64) {
    let has_restarted = world.generation(node) != generation;
    if has_restarted {
        return;
    }
    if let Some(at) = busy_until(world, node) {
        return world.schedule(at, Event::LeaderChangeObserved { node, generation });
    }
    // The task sees only the latest state, not the intermediate ones.
    let Some(info) = world.leader_of(node) else { return };
    let Some((view, _)) = world.view_mut(node) else {
        return;
    };
    if (info.term, info.role) == view.observed_role {
        return;
    }
    view.observed_role = (info.term, info.role);
    view.member.end_leading();
    if info.role == Role::Leader {
        let task = LeaderTask {
            node,
            generation,
            term: info.term,
        };
        start_leader_barrier(world, task);
    }
}

/// Starts the read barrier that a new leader must pass before it runs lease timers.
pub(crate) fn start_leader_barrier(world: &mut World<'_, Chainfire>, task: LeaderTask) {
    if task.still_leads(world) {
        let pending = PendingRequest::LeaderBarrier { task };
        world.send_request(task.node, pending, |id| Input::ReadIndex { group: GROUP, id });
    }
}

/// Starts the lease timers if the new leader's read barrier succeeded, and retries the barrier otherwise.
pub(crate) fn on_leader_barrier(world: &mut World<'_, Chainfire>, task: LeaderTask, reply: &Reply, at: u64) {
    if !matches!(reply, Reply::Read(_, Ok(_))) {
        return world.schedule(at + BARRIER_RETRY_DELAY_US, Event::RetryLeaderBarrier { task });
    }
    crate::set_clock(world, task.node);
    if let Some(view) = world.view(task.node)
        && view.leads_term(task.term)
    {
        view.member.begin_leading(task.term);
        world.service.leases.timer_starts.push(at);
        world.schedule(at, Event::CheckLeaseTimers { task });
    }
}

/// Checks the leader's lease timers, and schedules an expiry, a checkpoint or the next check.
pub(crate) fn check_timers(world: &mut World<'_, Chainfire>, task: LeaderTask) {
    let has_restarted = world.generation(task.node) != task.generation;
    if has_restarted {
        return;
    }
    if let Some(at) = busy_until(world, task.node) {
        return world.schedule(at, Event::CheckLeaseTimers { task });
    }
    crate::set_clock(world, task.node);
    let Some(view) = world.view(task.node).filter(|view| view.leads_term(task.term)) else {
        return;
    };
    match view.member.next_lease_step() {
        LeaseStep::Wait(ms) => {
            let wait_us = (ms * MS).clamp(MS, MAX_TIMER_CHECK_INTERVAL_US);
            world.schedule(world.now + wait_us, Event::CheckLeaseTimers { task });
        }
        LeaseStep::Expire(command, expiring_ids) => {
            // Between the decision and the proposal, the task may be descheduled or its process paused.
            // The member may lose its leadership in that time.
            let propose_at = world.now + random_expiry_delay_us(&mut world.service.leases.rng);
            maybe_pause_process(world, task.node);
            let proposal = LeaseProposal {
                task,
                command,
                expiring_ids,
            };
            world.schedule(propose_at, Event::ProposeLeaseCommand { proposal });
        }
        LeaseStep::Checkpoint(command) => {
            world.faults.add_service_event("LeaseCheckpoint", 1);
            let proposal = LeaseProposal {
                task,
                command,
                expiring_ids: Vec::new(),
            };
            world.schedule(world.now, Event::ProposeLeaseCommand { proposal });
        }
    }
}

fn random_expiry_delay_us(rng: &mut SimRng) -> u64 {
    let mut delay_us = rng.below(MS);
    if rng.chance(300) {
        delay_us += rng.below(1_500) * MS;
    }
    delay_us
}

fn maybe_pause_process(world: &mut World<'_, Chainfire>, node: u64) {
    let rng = &mut world.service.leases.rng;
    if !rng.chance(120) {
        return;
    }
    let pause_us = rng.between(1_000, 4_000) * MS;
    // A pause is a fault, so it is allowed only until the simulator ends the faults.
    if !world.healed {
        world.pause(node, pause_us);
    }
}

/// Proposes a lease expiry or checkpoint.
pub(crate) fn propose_lease_command(world: &mut World<'_, Chainfire>, proposal: LeaseProposal) {
    let task = proposal.task;
    // Once the task has noticed that it is no longer the leader, it drops its pending work.
    if !task.still_leads(world) {
        return;
    }
    if let Some(at) = busy_until(world, task.node) {
        return world.schedule(at, Event::ProposeLeaseCommand { proposal });
    }
    let Ok(data) = proposal.command.encode() else {
        return;
    };
    let pending = PendingRequest::LeaseCommand { proposal };
    world.send_request(task.node, pending, |id| Input::Propose {
        group: GROUP,
        id,
        data,
    });
}

/// Handles the result of a proposed expiry or checkpoint, and schedules the next timer check.
pub(crate) fn on_lease_command_reply(
    world: &mut World<'_, Chainfire>,
    proposal: &LeaseProposal,
    reply: &Reply,
    at: u64,
) {
    let task = proposal.task;
    // A task that has noticed a loss of leadership or a new term no longer waits for this reply.
    if !task.still_leads(world) {
        return;
    }
    let failed = !matches!(reply, Reply::Proposed(_, Ok(_)));
    crate::set_clock(world, task.node);
    if let Some(view) = world.view(task.node) {
        if failed {
            // This does nothing for a checkpoint, which has no expiring leases.
            view.member.on_expiry_failed(&proposal.expiring_ids);
        } else {
            // This does nothing for an expiry.
            view.member.on_checkpoint_applied(&proposal.command);
        }
    }
    let delay_us = if failed { PROPOSAL_RETRY_DELAY_US } else { 0 };
    world.schedule(at + delay_us, Event::CheckLeaseTimers { task });
}
