//! The simulation's safety and liveness checks. They inspect the true state, not what any component believes.
//!
//! Checks that depend on timing skip guests whose agent was stopped in the middle of starting them, because
//! the guard cannot bound that delay.
//!
//! The *guard* is a node's fencing agent. It renews a lease in Chainfire, the cluster's store, whose servers
//! are the *members*. A guest is *movable* if its disk is shared, so that it can fail over. A control plane
//! *fences* a node whose lease has expired, and then moves its movable VMs, which raises their *epoch*.
//!
//! A *stopped* process is suspended, not dead. Each check returns a violation as its error.

use crate::nemesis::{Scenario, ScenarioKind};
use crate::node::PendingStart;
use crate::topology::{MEMBERS, NODES, VMS};
use crate::world::{Guest, World};

/// A guard must have run this long without interruption before pausing or killing a guest counts against it.
const GUARD_SETTLE_MS: u64 = 7_000;
/// If a node and Chainfire have been healthy and connected for this long, no guest may be paused or killed.
const HEALTHY_MS: u64 = 7_000;
/// If the members have reported a loss of quorum for this long, the guard must have recognised it.
const QUORUM_LOSS_DETECTION_MS: u64 = 5_500;
/// A guard must recognise a loss of quorum only if its last renewal was at most this old when the loss began.
const MAX_RENEWAL_AGE_MS: u64 = 2_500;
/// After this long without a renewal while Chainfire is serving, all movable guests must be dead.
const KILL_DEADLINE_MS: u64 = 13_000;
/// A guard that has run for this long has had time to pause or kill its guests.
const ENFORCEMENT_DELAY_MS: u64 = 2_500;
/// Maximum time from the last renewal to an uninterrupted start of a guest.
const START_DEADLINE_MS: u64 = 9_000;
/// Maximum time from the expiry of a lease until the node's guests run elsewhere.
const FAILOVER_DEADLINE_MS: u64 = 30_000;
/// A guard that has run for this long when its node is fenced must have killed all movable guests.
const GUARD_UPTIME_BEFORE_FENCE_MS: u64 = 14_000;
/// The network still counts as slow for this long after that fault has ended.
const SLOW_NETWORK_MARGIN_MS: u64 = 1_000;

/// The history that the checks need in addition to the current state.
#[derive(Debug, Default)]
pub(crate) struct CheckerState {
    /// Since when each node has been connected to a fully healthy Chainfire.
    healthy_since: [Option<u64>; NODES],
    /// Since when each node has had working links to all members, with no slow messages.
    connected_since: [Option<u64>; NODES],
    /// Since when Chainfire has had no leader while a majority of members could report that to the node.
    quorum_lost_since: [Option<u64>; NODES],
    /// Since when Chainfire has been able to commit.
    serving_since: Option<u64>,
    /// Which members were running in the last step. A change restarts the quorum loss timer.
    members_running: [bool; MEMBERS],
    /// For each VM, the latest opening of its disk.
    last_opened: [Option<DiskOpening>; VMS],
}

#[derive(Clone, Copy, Debug)]
struct DiskOpening {
    epoch: u64,
    node: usize,
}

/// Keeps `slot` at the time since which `condition` has been continuously true.
fn track_since(slot: &mut Option<u64>, condition: bool, now: u64) {
    if condition {
        slot.get_or_insert(now);
    } else {
        *slot = None;
    }
}

/// Returns whether a condition that [`track_since`] tracks has been true for at least `duration_ms`.
fn has_lasted(since: Option<u64>, duration_ms: u64, now: u64) -> bool {
    since.is_some_and(|since| now - since >= duration_ms)
}

/// Updates the history, and runs the checks that apply after every step.
pub(crate) fn check_step(world: &mut World) -> Result<(), String> {
    update_history(world);
    for node in 0..NODES {
        check_kill_deadline(world, node)?;
    }
    check_partition_scenario(world)
}

fn update_history(world: &mut World) {
    let now = world.now;
    let is_serving = world.store.can_commit();
    let is_network_slow = now < world.slow_until + SLOW_NETWORK_MARGIN_MS;
    let members_running: [bool; MEMBERS] =
        std::array::from_fn(|member| world.store.members[member].is_running(now));
    let members_unchanged = world.checker.members_running == members_running;
    let all_members_healthy =
        (0..MEMBERS).all(|member| members_running[member] && world.store.has_leader(member, now));
    let is_quorum_loss_visible = !is_serving && majority_reports_no_leader(world);

    let checker = &mut world.checker;
    checker.members_running = members_running;
    track_since(&mut checker.serving_since, is_serving, now);
    for node in 0..NODES {
        let is_connected = world.nodes[node].links.iter().all(|is_up| *is_up) && !is_network_slow;
        let is_healthy = is_connected && is_serving && all_members_healthy;
        let sees_quorum_loss = is_connected && members_unchanged && is_quorum_loss_visible;
        track_since(&mut checker.connected_since[node], is_connected, now);
        track_since(&mut checker.healthy_since[node], is_healthy, now);
        track_since(&mut checker.quorum_lost_since[node], sees_quorum_loss, now);
    }
}

/// Returns whether a guard that polls all members learns that a majority has no leader.
///
/// A running member reports that it has no leader, and a member that is down refuses connections. A stopped
/// member stays silent, so it does not count. At least one member must be running.
fn majority_reports_no_leader(world: &World) -> bool {
    let now = world.now;
    let members = &world.store.members;
    let mut reports = 0;
    for (index, member) in members.iter().enumerate() {
        let responds_or_refuses = member.is_running(now) || !member.up;
        if responds_or_refuses && !world.store.has_leader(index, now) {
            reports += 1;
        }
    }
    members.iter().any(|member| member.is_running(now)) && reports * 2 > MEMBERS
}

/// Converts a duration on a clock that is 5 % slow to true time.
const fn on_slowest_clock(ms: u64) -> u64 {
    ms * 1000 / 950
}

/// Checks that a running guard has killed its movable guests by the deadline.
fn check_kill_deadline(world: &World, node: usize) -> Result<(), String> {
    let now = world.now;
    // A guard with a longer lease than the default gets extra time, which it measures on its own clock.
    let dead_by_ms = KILL_DEADLINE_MS + on_slowest_clock(world.nodes[node].timings.grace_ms);
    let is_overdue = now.saturating_sub(world.store.renewed_ms[node]) >= dead_by_ms;
    let store_was_serving = has_lasted(world.checker.serving_since, KILL_DEADLINE_MS, now);
    let guard_had_time = has_lasted(world.nodes[node].guard_running_since, ENFORCEMENT_DELAY_MS, now);
    if is_overdue
        && store_was_serving
        && guard_had_time
        && let Some(guest) = surviving_movable_guest(world, node)
    {
        return Err(format!(
            "node {node} has not renewed for {dead_by_ms} ms, and its guard has run, but {guest:?} lives"
        ));
    }
    Ok(())
}

/// Returns a movable guest that is alive on `node`. Guests whose start was interrupted are skipped.
fn surviving_movable_guest(world: &World, node: usize) -> Option<&Guest> {
    world.guests.iter().find(|guest| {
        let is_movable = world.store.vms[guest.vm].shared;
        guest.node == node && is_movable && !guest.start_interrupted
    })
}

/// Checks that the guard was right to pause or kill a guest. `action` is `"paused"` or `"killed"`.
pub(crate) fn check_pause_or_kill(world: &World, guest_index: usize, action: &str) -> Result<(), String> {
    let guest = &world.guests[guest_index];
    let node = guest.node;
    let now = world.now;
    if !world.store.vms[guest.vm].shared {
        return Err(format!("{guest:?} on a local disk was {action}"));
    }

    // The action is allowed if the guard has only just started or resumed, or if the node has lost its lease.
    let guard_has_settled = has_lasted(world.nodes[node].guard_running_since, GUARD_SETTLE_MS, now);
    let is_fenced = world.store.record(node).is_some_and(|record| record.fenced);
    if !guard_has_settled || !world.store.has_lease(node) || is_fenced {
        return Ok(());
    }

    // The node has its lease, so neither a healthy cluster nor a reported loss of quorum justifies the action.
    let renewed_at = world.store.renewed_ms[node];
    let checker = &world.checker;
    if has_lasted(checker.healthy_since[node], HEALTHY_MS, now) {
        return Err(format!(
            "{guest:?} was {action} although its node and the store were healthy and connected"
        ));
    }
    if let Some(lost_at) = checker.quorum_lost_since[node] {
        // The guard must have recognised the loss of quorum if all three conditions hold.
        let had_time_to_detect = now - lost_at >= QUORUM_LOSS_DETECTION_MS;
        let was_connected_before =
            checker.connected_since[node].is_some_and(|since| since + GUARD_SETTLE_MS <= lost_at);
        let had_fresh_lease = renewed_at + MAX_RENEWAL_AGE_MS >= lost_at;
        if had_time_to_detect && was_connected_before && had_fresh_lease {
            return Err(format!("{guest:?} was {action} because the store had no quorum"));
        }
    }
    if world.scenario.kind == ScenarioKind::QuorumLoss && action == "killed" {
        return Err(format!("{guest:?} was killed although only the store had failed"));
    }
    Ok(())
}

/// Checks that no movable guest is alive when a fence is committed. This is required if the guard has been
/// running for long enough, and always if the storage has no locks.
pub(crate) fn check_fence(world: &World, node: usize) -> Result<(), String> {
    let now = world.now;
    let has_no_locks = world.scenario.kind == ScenarioKind::NoLocks;
    let guard_was_running = has_lasted(
        world.nodes[node].guard_running_since,
        GUARD_UPTIME_BEFORE_FENCE_MS,
        now,
    );
    match surviving_movable_guest(world, node) {
        Some(guest) if has_no_locks || guard_was_running => {
            Err(format!("node {node} was fenced while {guest:?} lived"))
        }
        _ => Ok(()),
    }
}

/// Checks that no movable guest is alive when a guard clears its fence.
pub(crate) fn check_fence_cleared(world: &World, node: usize) -> Result<(), String> {
    match surviving_movable_guest(world, node) {
        Some(guest) => Err(format!("node {node} took its fence away while {guest:?} lived")),
        None => Ok(()),
    }
}

/// Checks that a VM that was moved has a shared disk and a higher epoch, and that its old node is fenced.
pub(crate) fn check_move(world: &World, vm: usize, from: usize, epoch_before: u64) -> Result<(), String> {
    let record = &world.store.vms[vm];
    if !record.shared {
        return Err(format!("VM {vm} on a local disk was moved"));
    }
    if record.epoch <= epoch_before {
        return Err(format!("VM {vm} was moved without a higher epoch"));
    }
    if !world.store.record(from).is_some_and(|guard| guard.fenced) {
        return Err(format!(
            "VM {vm} was moved from node {from}, which was not fenced"
        ));
    }
    Ok(())
}

/// Checks that starting a guest is safe, and adds the guest to the simulation.
pub(crate) fn check_and_record_start(
    world: &mut World,
    node: usize,
    vm: usize,
    start: PendingStart,
) -> Result<(), String> {
    let guest = Guest {
        vm,
        node,
        epoch: start.epoch,
        paused: false,
        dies_at: None,
        start_interrupted: start.interrupted,
    };
    if let Some(other) = world.guests.iter().find(|other| other.vm == vm) {
        return Err(format!("two have one disk open: {other:?} and {guest:?}"));
    }

    // Each move raises the VM's epoch. So the epochs of a disk never fall, and each belongs to one node.
    if let Some(DiskOpening {
        epoch,
        node: last_node,
    }) = world.checker.last_opened[vm]
        && (epoch > guest.epoch || (epoch == guest.epoch && last_node != node))
    {
        return Err(format!(
            "{guest:?} opened a disk that node {last_node} had opened in epoch {epoch}"
        ));
    }

    // A movable guest may start only shortly after a renewal. Without disk locks, nothing else prevents the
    // start of a VM that has already been moved.
    if world.store.vms[vm].shared && !guest.start_interrupted {
        let renewed = world.store.renewed_ms[node];
        if renewed + START_DEADLINE_MS < world.now {
            return Err(format!(
                "{guest:?} was started {} ms after the last renewal",
                world.now - renewed
            ));
        }
        if world.scenario.kind == ScenarioKind::NoLocks && guest.epoch < world.store.vms[vm].epoch {
            return Err(format!("{guest:?} was started after it had been moved"));
        }
    }

    world.checker.last_opened[vm] = Some(DiskOpening {
        epoch: guest.epoch,
        node,
    });
    world.guests.push(guest);
    Ok(())
}

/// In the partition scenario, checks that movable guests fail over in time and that guests on local disks
/// keep running.
fn check_partition_scenario(world: &World) -> Result<(), String> {
    let now = world.now;
    let isolated_node = world.scenario.victim;
    if world.scenario.kind != ScenarioKind::Partition || now >= Scenario::partition_ends_ms() {
        return Ok(());
    }
    let Some(lease_expired_at) = world.store.expired_ms[isolated_node] else {
        return Ok(());
    };
    let is_running = |vm: usize, node: usize| {
        world
            .guests
            .iter()
            .any(|guest| guest.vm == vm && guest.node == node && !guest.paused)
    };
    if now >= lease_expired_at + FAILOVER_DEADLINE_MS {
        for (vm, record) in world.store.vms.iter().enumerate() {
            if record.shared && (record.node == isolated_node || !is_running(vm, record.node)) {
                return Err(format!(
                    "VM {vm} is not back {FAILOVER_DEADLINE_MS} ms after the end of the lease"
                ));
            }
            if !record.shared && !is_running(vm, record.node) {
                return Err(format!("VM {vm} on a local disk does not run"));
            }
        }
    }
    Ok(())
}

/// Checks, long after all faults have healed, that each VM runs exactly once, on its assigned node.
pub(crate) fn check_final_state(world: &World) -> Result<(), String> {
    for (vm, record) in world.store.vms.iter().enumerate() {
        let copies: Vec<_> = world.guests.iter().filter(|guest| guest.vm == vm).collect();
        let is_expected = |guest: &Guest| {
            guest.node == record.node
                && guest.epoch == record.epoch
                && !guest.paused
                && guest.dies_at.is_none()
        };
        if copies.len() != 1 || !is_expected(copies[0]) {
            return Err(format!(
                "VM {vm} should run once, as {record:?}; there are {copies:?}"
            ));
        }
    }
    Ok(())
}
