//! Fault injection: chooses which faults occur and when, and heals them again.
//!
//! A *member* is a server of Chainfire, the cluster's store. A *control* is a control plane. On each node,
//! the *guard* fences guests and the *agent* starts them. A guest is *movable* if its disk is shared.
//!
//! To *stop* a process is to suspend it for a while. A *killed* process restarts without its memory.

use testkit::sim::SimRng;

use crate::topology::{CONTROLS, MEMBERS, NODES};
use crate::world::World;

/// How long faults are injected.
const FAULT_PHASE_MS: u64 = 150_000;
/// How long the run continues after all faults are healed. This covers the longest lease, the wait for a
/// stable Chainfire, and a guest's start.
const RECOVERY_PHASE_MS: u64 = 80_000;
const PARTITION_START_MS: u64 = 30_000;
const PARTITION_DURATION_MS: u64 = 70_000;
const FIRST_QUORUM_LOSS_MS: u64 = 20_000;
/// In [`ScenarioKind::QuorumLoss`], the time from the end of one loss of quorum to the next.
const BETWEEN_QUORUM_LOSSES_MS: u64 = 25_000;
/// Time before the first fault, in which all guests start.
const WARM_UP_MS: u64 = 8_000;
/// Extra time by which these faults outlast the duration that was drawn for them.
const FREEZE_EXTRA_MS: u64 = 15_000;
const MINORITY_PARTITION_EXTRA_MS: u64 = 10_000;
const FLAP_EXTRA_MS: u64 = 60_000;
/// Consecutive seeds form cycles of this length, each of which covers all scenario kinds.
const SEEDS_PER_CYCLE: u64 = 6;

/// Inclusive bounds of a random duration.
#[derive(Clone, Copy, Debug)]
struct DurationRange {
    min_ms: u64,
    max_ms: u64,
}

fn percent_chance(rng: &mut SimRng, percent: u64) -> bool {
    rng.chance(percent * 10)
}

/// The class of faults that a run injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScenarioKind {
    /// All faults.
    Chaos,
    /// All faults except killing a guard and stopping a guard, an agent or a whole node. The storage has no
    /// locks, so safety depends on the guards alone.
    NoLocks,
    /// One node is fully isolated, once.
    Partition,
    /// Chainfire repeatedly loses its quorum, while the nodes stay healthy.
    QuorumLoss,
}

/// The fault schedule of one run.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) kind: ScenarioKind,
    /// The node that [`ScenarioKind::Partition`] isolates.
    pub(crate) victim: usize,
    /// Whether a guard picks a random fence timeout each time it starts.
    pub(crate) varies_timeouts: bool,
    next_fault_ms: u64,
    /// Pending repairs, each with the time at which it is due.
    repairs: Vec<(u64, Repair)>,
    flap: Option<Flap>,
}

/// A repair that ends a fault, by restoring links or restarting a member.
#[derive(Clone, Copy, Debug)]
enum Repair {
    /// Reconnects this node to the members, and schedules [`Repair::NodeToControls`].
    NodeToMembers(usize),
    /// Reconnects this node to the control planes.
    NodeToControls(usize),
    /// Reconnects the members to each other.
    BetweenMembers,
    RestartMember(usize),
    /// Reconnects this control plane to the members.
    ControlToMembers(usize),
}

/// A fault in which the members repeatedly lose contact with each other. One node can reach them only while
/// they cannot serve requests, so its guard sees every loss of quorum but can never renew its lease.
#[derive(Clone, Copy, Debug)]
struct Flap {
    node: usize,
    until_ms: u64,
    next_toggle_ms: u64,
    is_partitioned: bool,
    partition_duration: DurationRange,
}

/// A partition that is too short for the leader to step down, or for the control plane to notice a gap.
const SHORT_FLAP: DurationRange = DurationRange {
    min_ms: 1_100,
    max_ms: 1_250,
};
/// A partition that is long enough for the members to report that they have no leader.
const LONG_FLAP: DurationRange = DurationRange {
    min_ms: 3_600,
    max_ms: 5_000,
};

/// How long the members stay connected between two partitions.
const BETWEEN_FLAPS: DurationRange = DurationRange {
    min_ms: 2_000,
    max_ms: 4_000,
};

impl Scenario {
    pub(crate) fn from_seed(seed: u64, rng: &mut SimRng) -> Self {
        let cycle = seed / SEEDS_PER_CYCLE;
        let kind = match seed % SEEDS_PER_CYCLE {
            0 | 1 => ScenarioKind::Chaos,
            2 | 3 => ScenarioKind::NoLocks,
            4 => ScenarioKind::Partition,
            _ => ScenarioKind::QuorumLoss,
        };
        Self {
            kind,
            // Timeouts vary in every third cycle, so each kind runs with both fixed and varying timeouts.
            varies_timeouts: cycle % 3 == 2,
            victim: random_index(rng, NODES),
            next_fault_ms: match kind {
                ScenarioKind::Partition => PARTITION_START_MS,
                ScenarioKind::QuorumLoss => FIRST_QUORUM_LOSS_MS,
                ScenarioKind::Chaos | ScenarioKind::NoLocks => WARM_UP_MS,
            },
            repairs: Vec::new(),
            flap: None,
        }
    }

    fn schedule_repair(&mut self, due_ms: u64, repair: Repair) {
        self.repairs.push((due_ms, repair));
    }

    pub(crate) const fn end_ms(&self) -> u64 {
        FAULT_PHASE_MS + RECOVERY_PHASE_MS
    }

    /// Returns when the isolation of [`ScenarioKind::Partition`] ends.
    pub(crate) const fn partition_ends_ms() -> u64 {
        PARTITION_START_MS + PARTITION_DURATION_MS
    }
}

fn random_index(rng: &mut SimRng, n: usize) -> usize {
    usize::try_from(rng.below(n as u64)).unwrap_or(0)
}

/// Runs one simulation step: applies due repairs, and injects the next fault if it is due.
pub(crate) fn step(world: &mut World) {
    let now = world.now;
    apply_due_repairs(world);
    if now >= FAULT_PHASE_MS {
        let is_first_recovery_step = now < FAULT_PHASE_MS + crate::world::STEP_MS;
        if is_first_recovery_step {
            heal(world);
        }
        return;
    }
    advance_flap(world);
    if now < world.scenario.next_fault_ms {
        return;
    }
    match world.scenario.kind {
        ScenarioKind::Partition => {
            world.scenario.next_fault_ms = u64::MAX; // no further fault
            let victim = world.scenario.victim;
            isolate(world, victim, PARTITION_DURATION_MS);
        }
        ScenarioKind::QuorumLoss => {
            let duration_ms = world.rng.between(15_000, 60_000);
            world.scenario.next_fault_ms = now + duration_ms + BETWEEN_QUORUM_LOSSES_MS;
            lose_quorum(world, duration_ms);
        }
        ScenarioKind::Chaos | ScenarioKind::NoLocks => {
            world.scenario.next_fault_ms = now + world.rng.between(500, 9_000);
            inject_random_fault(world);
        }
    }
}

/// Cuts all links of a node for `duration_ms`.
fn isolate(world: &mut World, node: usize, duration_ms: u64) {
    world.record_event("NodeIsolated");
    world.nodes[node].links = [false; MEMBERS];
    world.nodes[node].control_links = [false; CONTROLS];
    let until = world.now + duration_ms;
    world.scenario.schedule_repair(until, Repair::NodeToMembers(node));
}

fn lose_quorum(world: &mut World, duration_ms: u64) {
    world.record_event("QuorumLost");
    let until = world.now + duration_ms;
    let is_partition = world.rng.below(3) == 0;
    if is_partition {
        // Cut all links between the members.
        world.store.links = [[false; MEMBERS]; MEMBERS];
        world.scenario.schedule_repair(until, Repair::BetweenMembers);
    } else {
        // Kill all members but one.
        let survivor = random_index(&mut world.rng, MEMBERS);
        for member in (0..MEMBERS).filter(|member| *member != survivor) {
            world.store.kill(member);
            let restart_at = until + world.rng.below(3_000);
            world
                .scenario
                .schedule_repair(restart_at, Repair::RestartMember(member));
        }
    }
}

enum Fault {
    IsolateNode,
    CutSomeNodeLinks,
    KillMember,
    StopMember,
    LoseQuorum,
    Flap,
    KillControl,
    StopControl,
    CutControlLink,
    SlowMessages,
    KillAgent,
    RebootNode,
    CrashGuest,
    KillGuard,
    StopGuardOrAgent,
    FreezeNode,
    StopAgentDuringStart,
    MinorityPartition,
}

impl Fault {
    /// A fault with two numbers is twice as likely. Renumbering the faults would change the run of every
    /// seed.
    fn random(rng: &mut SimRng) -> Self {
        match rng.below(20) {
            0 | 1 => Self::IsolateNode,
            2 => Self::CutSomeNodeLinks,
            3 => Self::KillMember,
            4 => Self::StopMember,
            5 => Self::LoseQuorum,
            6 | 18 => Self::Flap,
            7 => Self::KillControl,
            8 => Self::StopControl,
            9 => Self::CutControlLink,
            10 => Self::SlowMessages,
            11 => Self::KillAgent,
            12 => Self::RebootNode,
            13 => Self::CrashGuest,
            14 => Self::KillGuard,
            15 => Self::StopGuardOrAgent,
            16 => Self::FreezeNode,
            17 => Self::StopAgentDuringStart,
            19.. => Self::MinorityPartition,
        }
    }
}

fn inject_random_fault(world: &mut World) {
    let now = world.now;
    // Draw every possible target first. Each fault uses only those that it needs.
    let node = random_index(&mut world.rng, NODES);
    let member = random_index(&mut world.rng, MEMBERS);
    let control = random_index(&mut world.rng, CONTROLS);
    let duration_ms = world.rng.between(1_000, 45_000);
    let may_disturb_guards_and_agents = world.scenario.kind == ScenarioKind::Chaos;
    match Fault::random(&mut world.rng) {
        Fault::IsolateNode => isolate(world, node, duration_ms),
        Fault::CutSomeNodeLinks => {
            world.record_event("NodeHalfIsolated");
            for link_is_up in &mut world.nodes[node].links {
                *link_is_up = percent_chance(&mut world.rng, 40);
            }
            world
                .scenario
                .schedule_repair(now + duration_ms, Repair::NodeToMembers(node));
        }
        Fault::KillMember => {
            world.record_event("MemberKilled");
            world.store.kill(member);
            let restart_at = now + world.rng.between(1_000, 8_000);
            world
                .scenario
                .schedule_repair(restart_at, Repair::RestartMember(member));
        }
        Fault::StopMember => {
            world.record_event("MemberStopped");
            let targets_leader = percent_chance(&mut world.rng, 50);
            let member = if targets_leader {
                world.store.leader().unwrap_or(member)
            } else {
                member
            };
            world.store.members[member].stopped_until = now + duration_ms;
        }
        Fault::LoseQuorum => lose_quorum(world, duration_ms),
        Fault::Flap => begin_flap(world, node, duration_ms),
        Fault::MinorityPartition => partition_with_minority(world, node, member, duration_ms),
        Fault::KillControl => {
            world.record_event("ControlKilled");
            let restart_at = now + world.rng.between(500, 20_000);
            world.controls[control].kill(restart_at);
        }
        Fault::StopControl => {
            world.record_event("ControlStopped");
            world.controls[control].stopped_until = now + duration_ms;
        }
        Fault::CutControlLink => {
            world.controls[control].links[member] = false;
            world
                .scenario
                .schedule_repair(now + duration_ms, Repair::ControlToMembers(control));
        }
        Fault::SlowMessages => {
            world.record_event("SlowMessages");
            world.slow_until = now + duration_ms;
        }
        Fault::KillAgent => {
            world.record_event("AgentKilled");
            let restart_at = now + world.rng.between(300, 15_000);
            world.nodes[node].kill_agent(restart_at);
        }
        Fault::RebootNode => reboot(world, node),
        Fault::CrashGuest if !world.guests.is_empty() => {
            world.record_event("GuestCrashed");
            let guest = random_index(&mut world.rng, world.guests.len());
            world.guests[guest].dies_at = Some(now);
        }
        Fault::KillGuard if may_disturb_guards_and_agents => {
            world.record_event("GuardKilled");
            let restart_at = now + world.rng.between(300, 20_000);
            world.nodes[node].kill_guard(restart_at);
        }
        Fault::StopGuardOrAgent if may_disturb_guards_and_agents => {
            stop_guard_or_agent(world, node, duration_ms);
        }
        Fault::StopAgentDuringStart if may_disturb_guards_and_agents => {
            schedule_stop_during_start(world, node);
        }
        Fault::FreezeNode if may_disturb_guards_and_agents => {
            world.record_event("NodeFrozen");
            world.nodes[node].frozen_until = now + duration_ms + FREEZE_EXTRA_MS;
        }
        // The scenario excludes this fault, or there is no guest to crash.
        _ => {}
    }
}

/// Stops either the guard or the agent of a node, and sometimes isolates the node as well.
fn stop_guard_or_agent(world: &mut World, node: usize, duration_ms: u64) {
    let until = world.now + duration_ms;
    if percent_chance(&mut world.rng, 50) {
        world.record_event("GuardStopped");
        world.nodes[node].stop_guard(until);
    } else {
        world.record_event("AgentStopped");
        world.nodes[node].agent_stopped_until = until;
    }
    if percent_chance(&mut world.rng, 50) {
        isolate(world, node, duration_ms);
    }
}

fn reboot(world: &mut World, node: usize) {
    world.record_event("NodeRebooted");
    let restart_at = world.now + world.rng.between(3_000, 40_000);
    world.nodes[node].reboot(restart_at);
    world.guests.retain(|guest| guest.node != node);
}

/// Puts a node on the minority side of a partition: it reaches only one member, which reaches no other.
fn partition_with_minority(world: &mut World, node: usize, member: usize, duration_ms: u64) {
    world.record_event("NodeHalfIsolated");
    for other in 0..MEMBERS {
        world.nodes[node].links[other] = other == member;
        world.store.links[member][other] = false;
        world.store.links[other][member] = false;
    }
    let until = world.now + duration_ms + MINORITY_PARTITION_EXTRA_MS;
    world.scenario.schedule_repair(until, Repair::NodeToMembers(node));
    world.scenario.schedule_repair(until, Repair::BetweenMembers);
}

/// Crashes the node's movable guests, and arranges for the agent to be stopped during the restart, between
/// its lease check and opening the disk. See [`stop_agent_during_start`].
fn schedule_stop_during_start(world: &mut World, node: usize) {
    world.nodes[node].stop_during_start = true;
    for guest in &mut world.guests {
        if guest.node == node && world.store.vms[guest.vm].shared {
            guest.dies_at = Some(world.now);
        }
    }
}

/// Stops the agent in the middle of a start and isolates its node, as [`schedule_stop_during_start`] has
/// arranged.
pub(crate) fn stop_agent_during_start(world: &mut World, node: usize) {
    world.record_event("AgentStopped");
    world.nodes[node].stop_during_start = false;
    world.nodes[node].agent_stopped_until = world.now + world.rng.between(20_000, 60_000);
    let isolation_ms = world.rng.between(15_000, 40_000);
    isolate(world, node, isolation_ms);
}

/// Begins a [`Flap`], unless one is in progress.
fn begin_flap(world: &mut World, node: usize, duration_ms: u64) {
    let partition_duration = if percent_chance(&mut world.rng, 50) {
        SHORT_FLAP
    } else {
        LONG_FLAP
    };
    if world.scenario.flap.is_none() {
        world.record_event("QuorumLost");
        world.scenario.flap = Some(Flap {
            node,
            until_ms: world.now + duration_ms + FLAP_EXTRA_MS,
            next_toggle_ms: world.now,
            is_partitioned: false,
            partition_duration,
        });
    }
}

/// Ends the current [`Flap`], or toggles the links between the members if that is due.
fn advance_flap(world: &mut World) {
    let now = world.now;
    let Some(mut flap) = world.scenario.flap else {
        return;
    };
    if now >= flap.until_ms {
        world.scenario.flap = None;
        world.store.links = [[true; MEMBERS]; MEMBERS];
        world.nodes[flap.node].links = [true; MEMBERS];
        world.nodes[flap.node].drops_lease_requests = false;
        return;
    }
    if now >= flap.next_toggle_ms {
        flap.is_partitioned = !flap.is_partitioned;
        let phase = if flap.is_partitioned {
            flap.partition_duration
        } else {
            BETWEEN_FLAPS
        };
        flap.next_toggle_ms = now + world.rng.between(phase.min_ms, phase.max_ms);
        let members_are_linked = !flap.is_partitioned;
        world.store.links = [[members_are_linked; MEMBERS]; MEMBERS];
        world.scenario.flap = Some(flap);
    }

    // The node reaches the members only while they cannot commit. Its lease requests are dropped throughout,
    // because a member would otherwise hold them and execute them once it can commit again.
    let reaches_members = !world.store.can_commit();
    world.nodes[flap.node].links = [reaches_members; MEMBERS];
    world.nodes[flap.node].drops_lease_requests = true;
}

fn apply_due_repairs(world: &mut World) {
    let now = world.now;
    let (due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut world.scenario.repairs)
        .into_iter()
        .partition(|(due_ms, _)| *due_ms <= now);
    world.scenario.repairs = later;
    for (_, repair) in due {
        match repair {
            Repair::NodeToMembers(node) => {
                world.nodes[node].links = [true; MEMBERS];
                // Sometimes restore the links to the control planes later, so that the guard reconnects long
                // before the agent.
                let delay_ms = if percent_chance(&mut world.rng, 40) {
                    world.rng.between(2_000, 15_000)
                } else {
                    0
                };
                world
                    .scenario
                    .schedule_repair(now + delay_ms, Repair::NodeToControls(node));
            }
            Repair::NodeToControls(node) => world.nodes[node].control_links = [true; CONTROLS],
            Repair::BetweenMembers => world.store.links = [[true; MEMBERS]; MEMBERS],
            Repair::RestartMember(member) => world.store.start(member, now),
            Repair::ControlToMembers(control) => world.controls[control].links = [true; MEMBERS],
        }
    }
}

/// Ends all faults at once, at the start of the recovery phase.
fn heal(world: &mut World) {
    let now = world.now;
    world.scenario.flap = None;
    for (due_ms, _) in &mut world.scenario.repairs {
        *due_ms = now;
    }
    apply_due_repairs(world);
    world.store.links = [[true; MEMBERS]; MEMBERS];
    for member in 0..MEMBERS {
        world.store.members[member].stopped_until = 0;
        if !world.store.members[member].up {
            world.store.start(member, now);
        }
    }
    for control in &mut world.controls {
        control.stopped_until = 0;
        control.restart_at = control.restart_at.min(now);
    }
    world.slow_until = 0;
    for node in &mut world.nodes {
        node.links = [true; MEMBERS];
        node.control_links = [true; CONTROLS];
        node.heal(now);
    }
}
