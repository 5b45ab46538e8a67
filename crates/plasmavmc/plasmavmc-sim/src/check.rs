//! The simulation's safety and liveness checks. They inspect the true state, not what any component believes.
//!
//! Checks that depend on timing skip guests whose agent was stopped in the middle of starting them, because
//! the guard cannot bound that delay.

use crate::nemesis::{Kind, Scenario};
use crate::node::Start;
use crate::store::MEMBERS;
use crate::world::{Guest, NODES, VMS, World};

/// A guard must have run this long without interruption before pausing or killing a guest counts against it.
const SOUND_MS: u64 = 7_000;
/// If a node and Chainfire have been healthy and connected for this long, no guest may be paused or killed.
const WELL_MS: u64 = 7_000;
/// If the members have reported a loss of quorum for this long, the guard must have recognised it.
const QUORUMLESS_MS: u64 = 5_500;
/// That check applies only if the last renewal was at most this old when the quorum was lost.
const FRESH_MS: u64 = 2_500;
/// After this long without a renewal while Chainfire is serving, all movable guests must be dead.
const DEAD_BY_MS: u64 = 13_000;
/// A guard that has run for this long has had time to enforce its level.
const ACTED_MS: u64 = 2_500;
/// Maximum time from the last renewal to an uninterrupted start of a guest.
const START_BY_MS: u64 = 9_000;
/// Maximum time from the expiry of a lease until the node's guests run elsewhere.
const BACK_BY_MS: u64 = 30_000;

/// The history that the checks need in addition to the current state.
#[derive(Debug, Default)]
pub(crate) struct Judge {
    /// Since when each node has been connected to a fully healthy Chainfire.
    well: [Option<u64>; NODES],
    /// Since when each node has had working links to all members, with no slow messages.
    linked: [Option<u64>; NODES],
    /// Since when Chainfire has had no leader while a majority of members could report that to the node.
    quorumless: [Option<u64>; NODES],
    serving: Option<u64>,
    /// Which members were running in the last step. A change restarts the quorum loss timer.
    acted: [bool; MEMBERS],
    /// For each disk, the highest epoch in which it was opened and the node that opened it.
    opened: [Option<(u64, usize)>; VMS],
}

/// Keeps `slot` at the time since which `condition` has been continuously true.
fn since(slot: &mut Option<u64>, holds: bool, now: u64) {
    if holds {
        slot.get_or_insert(now);
    } else {
        *slot = None;
    }
}

/// Updates the history, and runs the checks that apply after every step.
pub(crate) fn each_step(world: &mut World) -> Result<(), String> {
    let now = world.now;
    let serves = world.store.serves();
    let slow = now < world.slow_until + 1_000;
    since(&mut world.judge.serving, serves, now);
    let leaderless: Vec<bool> = (0..MEMBERS).map(|m| !world.store.has_leader(m, now)).collect();
    let acted = std::array::from_fn(|m| world.store.members[m].acts(now));
    let same = std::mem::replace(&mut world.judge.acted, acted) == acted;
    for node in 0..NODES {
        let links = world.nodes[node].links;
        let linked = links.iter().all(|link| *link) && !slow;
        let acting = (0..MEMBERS).filter(|m| world.store.members[*m].acts(now));
        let all = acting.clone().count() == MEMBERS && leaderless.iter().all(|without| !without);
        // A running member reports that it has no leader, and a member that is down refuses connections. A
        // stopped member stays silent, so it does not count.
        let telling = (0..MEMBERS)
            .filter(|m| leaderless[*m] && (world.store.members[*m].acts(now) || !world.store.members[*m].up));
        let told = acting.count() > 0 && telling.count() * 2 > MEMBERS;
        let judge = &mut world.judge;
        since(&mut judge.linked[node], linked, now);
        since(&mut judge.well[node], linked && serves && all, now);
        since(
            &mut judge.quorumless[node],
            linked && same && !serves && told,
            now,
        );
        deadline(world, node)?;
    }
    partition(world)
}

/// Converts a duration on a clock that is 5 % slow to true time.
const fn on_slowest_clock(ms: u64) -> u64 {
    ms * 1000 / 950
}

/// Checks that a running guard has killed its movable guests by the deadline.
fn deadline(world: &World, node: usize) -> Result<(), String> {
    let now = world.now;
    let long = |since: Option<u64>, ms| since.is_some_and(|since| now - since >= ms);
    let dead_by_ms = DEAD_BY_MS + on_slowest_clock(world.nodes[node].times.grace_ms);
    let silent = now.saturating_sub(world.store.renewed_ms[node]) >= dead_by_ms;
    if silent && long(world.judge.serving, DEAD_BY_MS) && long(world.nodes[node].sound_since, ACTED_MS) {
        let lives = movable(world, node).find(|guest| !guest.blind);
        if let Some(guest) = lives {
            return Err(format!(
                "node {node} has not renewed for {dead_by_ms} ms, and its guard has run, but {guest:?} lives"
            ));
        }
    }
    Ok(())
}

fn movable(world: &World, node: usize) -> impl Iterator<Item = &Guest> {
    world
        .guests
        .iter()
        .filter(move |guest| guest.node == node && world.store.vms[guest.vm].shared)
}

/// Checks that the guard was right to pause or kill a guest. `action` is `"paused"` or `"killed"`.
pub(crate) fn touched(world: &World, at: usize, what: &str) -> Result<(), String> {
    let guest = &world.guests[at];
    let node = guest.node;
    let now = world.now;
    if !world.store.vms[guest.vm].shared {
        return Err(format!("{guest:?} on a local disk was {what}"));
    }
    let sound = world.nodes[node]
        .sound_since
        .is_some_and(|since| now - since >= SOUND_MS);
    if !sound || !world.store.lease(node) || world.store.record(node).is_some_and(|r| r.fenced) {
        return Ok(());
    }
    let renewed = world.store.renewed_ms[node];
    let judge = &world.judge;
    if judge.well[node].is_some_and(|since| now - since >= WELL_MS) {
        return Err(format!(
            "{guest:?} was {what} although its node and the store were healthy and connected"
        ));
    }
    if let Some(begin) = judge.quorumless[node]
        && now - begin >= QUORUMLESS_MS
        && judge.linked[node].is_some_and(|linked| linked + SOUND_MS <= begin)
        && renewed + FRESH_MS >= begin
    {
        return Err(format!("{guest:?} was {what} because the store had no quorum"));
    }
    if world.scenario.kind == Kind::QuorumLoss && what == "killed" {
        return Err(format!("{guest:?} was killed although only the store had failed"));
    }
    Ok(())
}

/// Checks that no movable guest is alive when a fence is committed. This is required if the guard has been
/// running for long enough, and always if the storage has no locks.
pub(crate) fn fenced(world: &World, node: usize) -> Result<(), String> {
    let now = world.now;
    let bare = world.scenario.kind == Kind::Bare;
    let sound = world.nodes[node]
        .sound_since
        .is_some_and(|since| now - since >= 14_000);
    match movable(world, node).find(|guest| !guest.blind) {
        Some(guest) if bare || sound => Err(format!("node {node} was fenced while {guest:?} lived")),
        _ => Ok(()),
    }
}

/// Checks that no movable guest is alive when a guard clears its fence.
pub(crate) fn unfenced(world: &World, node: usize) -> Result<(), String> {
    match movable(world, node).find(|guest| !guest.blind) {
        Some(guest) => Err(format!("node {node} took its fence away while {guest:?} lived")),
        None => Ok(()),
    }
}

/// Checks that a VM that was moved has a shared disk and a higher epoch, and that its old node is fenced.
pub(crate) fn moved(world: &World, vm: usize, from: usize, epoch_before: u64) -> Result<(), String> {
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
pub(crate) fn started(world: &mut World, node: usize, vm: usize, start: Start) -> Result<(), String> {
    let guest = Guest {
        vm,
        node,
        epoch: start.epoch,
        still: false,
        dies_at: None,
        blind: start.interrupted,
    };
    if let Some(other) = world.guests.iter().find(|other| other.vm == vm) {
        return Err(format!("two have one disk open: {other:?} and {guest:?}"));
    }
    if let Some((epoch, by)) = world.judge.opened[vm]
        && (epoch > guest.epoch || (epoch == guest.epoch && by != node))
    {
        return Err(format!(
            "{guest:?} opened a disk that node {by} had opened in epoch {epoch}"
        ));
    }
    if world.store.vms[vm].shared && !guest.blind {
        let renewed = world.store.renewed_ms[node];
        if renewed + START_BY_MS < world.now {
            return Err(format!(
                "{guest:?} was started {} ms after the last renewal",
                world.now - renewed
            ));
        }
        if world.scenario.kind == Kind::Bare && guest.epoch < world.store.vms[vm].epoch {
            return Err(format!("{guest:?} was started after it had been moved"));
        }
    }
    world.judge.opened[vm] = Some((guest.epoch, node));
    world.guests.push(guest);
    Ok(())
}

/// In the partition scenario, checks that movable guests fail over in time and that guests on local disks
/// keep running.
fn partition(world: &World) -> Result<(), String> {
    let now = world.now;
    let victim = world.scenario.victim;
    if world.scenario.kind != Kind::Partition || now >= Scenario::partition_ends_ms() {
        return Ok(());
    }
    let Some(expired) = world.store.expired_ms[victim] else {
        return Ok(());
    };
    let runs = |vm: usize, node: usize| {
        world
            .guests
            .iter()
            .any(|g| g.vm == vm && g.node == node && !g.still)
    };
    if now >= expired + BACK_BY_MS {
        for (vm, record) in world.store.vms.iter().enumerate() {
            if record.shared && (record.node == victim || !runs(vm, record.node)) {
                return Err(format!(
                    "VM {vm} is not back {BACK_BY_MS} ms after the end of the lease"
                ));
            }
            if !record.shared && !runs(vm, record.node) {
                return Err(format!("VM {vm} on a local disk does not run"));
            }
        }
    }
    Ok(())
}

/// Checks, long after all faults have healed, that each VM runs exactly once, on its assigned node.
pub(crate) fn at_the_end(world: &World) -> Result<(), String> {
    for (vm, record) in world.store.vms.iter().enumerate() {
        let copies: Vec<_> = world.guests.iter().filter(|guest| guest.vm == vm).collect();
        let right = |guest: &&&Guest| {
            guest.node == record.node
                && guest.epoch == record.epoch
                && !guest.still
                && guest.dies_at.is_none()
        };
        if copies.len() != 1 || copies.iter().filter(right).count() != 1 {
            return Err(format!(
                "VM {vm} should run once, as {record:?}; there are {copies:?}"
            ));
        }
    }
    Ok(())
}
