//! A simulated node with its clock, guard and agent.
//!
//! The *guard* is the fencing agent. It holds a lease in Chainfire, the cluster's store, whose servers are
//! the *members*. It pauses and then kills the *movable* guests, those on shared disks, unless it has a
//! recent *proof* that they cannot have been moved. A proof is a lease renewal, or a *round* of polls which
//! shows that Chainfire has no quorum. The *agent* starts the guests that are assigned to the node.
//!
//! `now` and the names that end in `_at` are true time. `clock` and the names that end in `_clock` are times
//! on the node's drifting clock. A *stopped* process is suspended, whereas a *killed* one restarts without
//! its memory. A [`Bug`] is a deliberate defect that a run injects, to show that the checks detect it.

use std::collections::BTreeMap;

use plasmavmc_core::fence::{
    DEFAULT_TIMINGS, FenceTimings, Guard, GuardInput, Level, MemberResponse, OpenRefused, Owner, may_open,
};
use testkit::sim::SimRng;

use crate::bug::Bug;
use crate::topology::{CONTROLS, MEMBERS};
use crate::world::{MessageBody, Requester, STEP_MS, World};
use crate::{check, nemesis};

/// How long the guard waits for a response before it tries another member.
const REQUEST_TIMEOUT_MS: u64 = 2_000;
/// Time without a proof after which the guard polls the members for their leaders.
const POLL_AFTER_MS: u64 = 2_500;
const ROUND_TIMEOUT_MS: u64 = 500;
/// How long the guard waits before it repeats a refused request for a new lease.
const ACQUIRE_RETRY_MS: u64 = 300;
/// How often the agent fetches its assignments.
const SYNC_INTERVAL_MS: u64 = 1_000;
/// Bounds of the time from the beginning of a start until the disk is opened.
const MIN_START_MS: u64 = 100;
const MAX_START_MS: u64 = 2_500;
/// Time in which the agent stops a guest whose assignment is outdated.
const OUTDATED_GUEST_STOP_MS: u64 = 100;
/// Maximum time from killing a guest until its process exits.
const MAX_KILL_MS: u64 = 900;
/// Minimum time between two attempts to start the same VM.
const RESTART_DELAY_MS: u64 = 1_500;
/// The fence timeouts, in seconds, from which a guard picks in a scenario that varies them.
const FENCE_TIMEOUTS_S: [u64; 4] = [20, 25, 35, 50];
/// How far in the future the fake renewal of [`Bug::StopsCounting`] is dated.
const FAKE_RENEWAL_LEAD_MS: u64 = 600_000;
/// Bounds of a clock's speed, in thousandths of true time.
const SLOWEST_CLOCK_PERMILLE: u64 = 950;
const FASTEST_CLOCK_PERMILLE: u64 = 1_050;

/// One round of polling all members for their leaders.
#[derive(Debug)]
struct PollRound {
    /// When the round began, on the guard's clock.
    began_clock: u64,
    /// When the poll reaches each member, in true time.
    arrives_at: [u64; MEMBERS],
    responses: [MemberResponse; MEMBERS],
    /// When the round times out, in true time.
    ends_at: u64,
}

/// The guard's state file, which the agent reads too. It survives a restart of the guard, but not a reboot of
/// the node. Its times are on the guard's clock.
#[derive(Debug, Default)]
struct GuardStateFile {
    last_proof: Option<u64>,
    /// Until when the agent may start movable guests.
    start_until: Option<u64>,
    /// Since when the lease has been held without a break.
    held_since: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Node {
    /// The time from which the node is up. It is in the future during a reboot.
    up_at: u64,
    /// All processes of the node are suspended until this time.
    pub(crate) frozen_until: u64,
    /// The guard's lease requests are lost, but its leader polls still arrive.
    pub(crate) drops_lease_requests: bool,
    /// Whether the node can reach each Chainfire member.
    pub(crate) links: [bool; MEMBERS],
    /// Whether the node can reach each control plane.
    pub(crate) control_links: [bool; CONTROLS],
    /// The speed of the node's clock, in thousandths of true time.
    clock_permille: u64,
    booted_at: u64,

    // The guard.
    state_file: GuardStateFile,
    /// The guard's state machine, or `None` while the guard's process is dead.
    guard: Option<Guard>,
    pub(crate) timings: FenceTimings,
    guard_restart_at: u64,
    guard_stopped_until: u64,
    /// Since when the guard has run without being stopped.
    pub(crate) guard_running_since: Option<u64>,
    /// The time that the guard's clock has missed under [`Bug::ClockStands`].
    clock_lag_ms: u64,
    /// Incremented when the guard is killed, so that responses to the old process are ignored.
    incarnation: u64,
    /// The revision of the node's fencing record, as the guard last saw it.
    record_revision: Option<i64>,
    has_lease: bool,
    /// When the request for the current lease was sent.
    lease_requested_clock: u64,
    /// Whether the guard has learned that a control plane has fenced the node.
    fence_seen: bool,
    /// When the outstanding lease request was sent.
    pending_request_clock: Option<u64>,
    next_request_clock: u64,
    round: Option<PollRound>,
    /// Whether the guard is polling the members. Once begun, polling continues until a renewal succeeds.
    is_polling: bool,

    // The agent.
    pub(crate) agent_up: bool,
    pub(crate) agent_restart_at: u64,
    pub(crate) agent_stopped_until: u64,
    /// If set, fault injection stops the agent during its next start of a movable guest.
    pub(crate) stop_during_start: bool,
    next_sync: u64,
    /// The VMs assigned to this node, each with its epoch, which rises whenever the VM moves. This map is on
    /// disk and survives a reboot.
    assigned_epochs: BTreeMap<usize, u64>,
    /// When a control plane last confirmed each VM's assignment, on the node's clock.
    confirmed_clock: BTreeMap<usize, u64>,
    pending_starts: BTreeMap<usize, PendingStart>,
    /// When the agent last tried to start each VM.
    start_tried_at: BTreeMap<usize, u64>,
}

/// A guest start that is in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingStart {
    pub(crate) epoch: u64,
    /// When the start finishes by opening the disk.
    pub(crate) opens_at: u64,
    /// The agent was stopped during the start, so any amount of time may have passed since its lease check.
    pub(crate) interrupted: bool,
}

impl Node {
    pub(crate) fn new(rng: &mut SimRng) -> Self {
        Self {
            up_at: 0,
            frozen_until: 0,
            drops_lease_requests: false,
            links: [true; MEMBERS],
            control_links: [true; CONTROLS],
            clock_permille: rng.between(SLOWEST_CLOCK_PERMILLE, FASTEST_CLOCK_PERMILLE),
            booted_at: 0,
            state_file: GuardStateFile::default(),
            guard: None,
            timings: DEFAULT_TIMINGS,
            guard_restart_at: 0,
            guard_stopped_until: 0,
            guard_running_since: None,
            clock_lag_ms: 0,
            incarnation: 0,
            record_revision: None,
            has_lease: false,
            lease_requested_clock: 0,
            fence_seen: false,
            pending_request_clock: None,
            next_request_clock: 0,
            round: None,
            is_polling: false,
            agent_up: true,
            agent_restart_at: 0,
            agent_stopped_until: 0,
            stop_during_start: false,
            next_sync: 0,
            assigned_epochs: BTreeMap::new(),
            confirmed_clock: BTreeMap::new(),
            pending_starts: BTreeMap::new(),
            start_tried_at: BTreeMap::new(),
        }
    }

    pub(crate) const fn is_up(&self, now: u64) -> bool {
        now >= self.up_at
    }

    /// Returns whether the node is up and not frozen.
    const fn is_unfrozen(&self, now: u64) -> bool {
        self.is_up(now) && now >= self.frozen_until
    }

    /// Returns the time since boot on the node's clock, which is between 5 % slow and 5 % fast.
    pub(crate) const fn clock(&self, now: u64) -> u64 {
        now.saturating_sub(self.booted_at) * self.clock_permille / 1000
    }

    pub(crate) fn is_guard_running(&self, now: u64) -> bool {
        self.guard.is_some() && self.is_unfrozen(now) && now >= self.guard_stopped_until
    }

    pub(crate) fn is_agent_running(&self, now: u64) -> bool {
        self.agent_up && self.is_unfrozen(now) && now >= self.agent_stopped_until
    }

    /// Returns until when the guard is suspended, either alone or with the whole node.
    pub(crate) fn guard_stopped_until(&self) -> u64 {
        self.guard_stopped_until.max(self.frozen_until)
    }

    pub(crate) fn kill_guard(&mut self, restart_at: u64) {
        self.guard = None;
        self.guard_restart_at = restart_at;
        self.guard_stopped_until = 0;
        self.incarnation += 1;
        self.record_revision = None;
        self.has_lease = false;
        self.fence_seen = false;
        self.pending_request_clock = None;
        self.round = None;
    }

    pub(crate) fn stop_guard(&mut self, until: u64) {
        self.guard_stopped_until = until;
    }

    pub(crate) fn kill_agent(&mut self, restart_at: u64) {
        self.agent_up = false;
        self.agent_restart_at = restart_at;
        self.agent_stopped_until = 0;
        self.pending_starts.clear();
        self.confirmed_clock.clear();
    }

    /// Powers the node off, and on again at `up_at`. Assignments survive, but the guard's state file
    /// does not.
    pub(crate) fn reboot(&mut self, up_at: u64) {
        self.kill_guard(up_at);
        self.kill_agent(up_at);
        self.up_at = up_at;
        self.booted_at = up_at;
        self.frozen_until = 0;
        self.state_file = GuardStateFile::default();
        self.clock_lag_ms = 0;
        self.start_tried_at.clear();
    }

    /// Ends all faults on this node.
    pub(crate) fn heal(&mut self, now: u64) {
        self.frozen_until = 0;
        self.guard_stopped_until = 0;
        self.agent_stopped_until = 0;
        self.stop_during_start = false;
        self.drops_lease_requests = false;
        self.guard_restart_at = self.guard_restart_at.min(now);
        self.agent_restart_at = self.agent_restart_at.min(now);
        if self.up_at > now {
            self.up_at = now;
            self.booted_at = now;
        }
    }

    fn write_guard_state_file(&mut self) {
        let guard = self.guard.as_ref();
        self.state_file = GuardStateFile {
            last_proof: guard.and_then(Guard::last_proof_ms),
            start_until: guard.and_then(Guard::may_start_until_ms),
            held_since: guard.and_then(Guard::held_since_ms),
        };
    }

    /// Returns whether the guard wants the movable guests to run, be paused or be killed.
    fn fencing_level(&self, clock: u64) -> Level {
        self.guard
            .as_ref()
            .map_or(Level::Kill, |guard| guard.level(clock))
    }
}

/// Runs one simulation step of a node's guard and agent.
pub(crate) fn step(world: &mut World, node_index: usize) -> Result<(), String> {
    start_guard_if_due(world, node_index);
    step_guard(world, node_index)?;
    step_agent(world, node_index)
}

fn step_guard(world: &mut World, node_index: usize) -> Result<(), String> {
    let now = world.now;
    let clock_stops_with_guard = world.has_bug(Bug::ClockStands);
    let node = &mut world.nodes[node_index];
    if !node.is_guard_running(now) {
        node.guard_running_since = None;
        let is_suspended = node.guard.is_some();
        if is_suspended && clock_stops_with_guard {
            node.clock_lag_ms += STEP_MS;
        }
        return Ok(());
    }
    node.guard_running_since.get_or_insert(now);

    enforce_fencing_level(world, node_index)?;
    poll_members(world, node_index);
    send_lease_request(world, node_index);
    world.nodes[node_index].write_guard_state_file();
    Ok(())
}

/// Starts a new guard process, which resumes from the state file.
fn start_guard_if_due(world: &mut World, node_index: usize) {
    let now = world.now;
    let node = &mut world.nodes[node_index];
    if node.is_unfrozen(now) && node.guard.is_none() && now >= node.guard_restart_at {
        let last_proof = if world.bug == Some(Bug::ForgetsAtRestart) {
            Some(node.clock(now))
        } else {
            node.state_file.last_proof
        };
        if world.scenario.varies_timeouts {
            let timeout_s = world.rng.pick(&FENCE_TIMEOUTS_S).copied();
            node.timings = timeout_s
                .and_then(FenceTimings::with_timeout)
                .unwrap_or(DEFAULT_TIMINGS);
        }
        node.guard = Some(Guard::new(node.timings, last_proof, node.state_file.held_since));
        node.next_request_clock = 0;
    }
}

/// Returns the guard's time, which differs from the node's clock only under [`Bug::ClockStands`].
fn guard_clock(world: &World, node_index: usize) -> u64 {
    let node = &world.nodes[node_index];
    node.clock(world.now).saturating_sub(node.clock_lag_ms)
}

/// Pauses, resumes or kills the node's movable guests to match the fencing level.
fn enforce_fencing_level(world: &mut World, node_index: usize) -> Result<(), String> {
    let clock = guard_clock(world, node_index);
    let mut level = world.nodes[node_index].fencing_level(clock);
    if level == Level::Kill && world.has_bug(Bug::NeverKills) {
        level = Level::Pause;
    }
    for guest_index in 0..world.guests.len() {
        let guest = &world.guests[guest_index];
        let movable = world.store.vms[guest.vm].shared || world.has_bug(Bug::KillsLocal);
        if guest.node != node_index || !movable {
            continue;
        }
        let is_paused = guest.paused;
        let is_dying = guest.dies_at.is_some();
        match level {
            Level::Run if is_paused && !is_dying => {
                world.guests[guest_index].paused = false;
                world.record_event("GuestResumed");
            }
            Level::Pause if !is_paused => {
                check::check_pause_or_kill(world, guest_index, "paused")?;
                world.guests[guest_index].paused = true;
                world.record_event("GuestPaused");
            }
            Level::Kill if !is_dying => {
                check::check_pause_or_kill(world, guest_index, "killed")?;
                let kill_delay_ms = world.rng.below(MAX_KILL_MS);
                world.guests[guest_index].paused = true;
                world.guests[guest_index].dies_at = Some(world.now + kill_delay_ms);
                world.record_event("GuestKilled");
            }
            _ => {}
        }
    }
    Ok(())
}

/// Advances the current round of leader polls, or begins a new one if that is due.
fn poll_members(world: &mut World, node_index: usize) {
    let now = world.now;
    let clock = guard_clock(world, node_index);
    if world.has_bug(Bug::StopsCounting) && !world.store.can_commit() {
        // The bug stops the guard's countdown. A renewal that is dated far in the future has that effect.
        let sent_ms = clock + FAKE_RENEWAL_LEAD_MS;
        deliver_to_guard(world, node_index, GuardInput::Held { sent_ms });
    }
    let Some(mut round) = world.nodes[node_index].round.take() else {
        begin_round_if_due(world, node_index);
        return;
    };
    for member in 0..MEMBERS {
        // A member responds immediately, in the step in which the poll arrives.
        let arrives_at = round.arrives_at[member];
        let arrives_in_this_step = arrives_at <= now && arrives_at + STEP_MS > now;
        if arrives_in_this_step && world.nodes[node_index].links[member] {
            round.responses[member] = member_response(world, member);
        }
    }
    let awaits_responses = round.responses.contains(&MemberResponse::Nothing);
    if now < round.ends_at && awaits_responses {
        world.nodes[node_index].round = Some(round);
        return;
    }
    finish_round(world, node_index, round);
}

/// Passes the responses of a complete round to the guard, falsified if a bug is injected.
fn finish_round(world: &mut World, node_index: usize, mut round: PollRound) {
    let clock = guard_clock(world, node_index);
    let leaderless_count = round
        .responses
        .iter()
        .filter(|response| matches!(response, MemberResponse::NoLeader { .. }))
        .count();
    let has_leader = round.responses.contains(&MemberResponse::Leader);
    if leaderless_count > 0 && !has_leader {
        world.record_event("RoundWithoutLeader");
    }
    if round.responses.contains(&MemberResponse::Refused) {
        world.record_event("RoundWithRefusal");
    }

    let long_without_leader = MemberResponse::NoLeader { for_ms: 60_000 };
    for response in &mut round.responses {
        let is_leaderless = matches!(response, MemberResponse::NoLeader { .. });
        let copies_another_member = world.has_bug(Bug::OneMemberIsEnough) && leaderless_count > 0;
        let exaggerates_duration = world.has_bug(Bug::AnyAbsenceIsEnough) && is_leaderless;
        if copies_another_member || exaggerates_duration {
            *response = long_without_leader;
        } else if world.has_bug(Bug::SilenceIsRefusal) && *response == MemberResponse::Nothing {
            *response = MemberResponse::Refused;
        }
    }
    if let Some(guard) = &mut world.nodes[node_index].guard {
        guard.record_round(round.began_clock, clock, &round.responses);
    }
}

/// Begins a round of leader polls if the guard has been without a renewal for too long.
fn begin_round_if_due(world: &mut World, node_index: usize) {
    let now = world.now;
    let clock = guard_clock(world, node_index);
    let guard = world.nodes[node_index].guard.as_ref();
    let without_proof_ms = guard.and_then(|guard| guard.without_proof_ms(clock));
    let is_proof_overdue = without_proof_ms.is_some_and(|ms| ms > POLL_AFTER_MS);
    let has_renewed_recently = guard
        .and_then(Guard::renewed_ms)
        .is_some_and(|renewed_ms| clock < renewed_ms + POLL_AFTER_MS);
    // Polling continues until the lease is renewed, even after a round has yielded a proof. The guard counts
    // a member as down only once it has refused connections in several consecutive rounds.
    let was_polling = world.nodes[node_index].is_polling;
    world.nodes[node_index].is_polling = (is_proof_overdue || was_polling) && !has_renewed_recently;
    if !world.nodes[node_index].is_polling || world.has_bug(Bug::QuorumLossIsPartition) {
        return;
    }

    let mut arrives_at = [0; MEMBERS];
    for arrival in &mut arrives_at {
        *arrival = now + world.random_delay();
    }
    world.nodes[node_index].round = Some(PollRound {
        began_clock: clock,
        arrives_at,
        responses: [MemberResponse::Nothing; MEMBERS],
        ends_at: now + ROUND_TIMEOUT_MS,
    });
}

fn member_response(world: &World, member: usize) -> MemberResponse {
    let state = &world.store.members[member];
    if !state.up {
        return MemberResponse::Refused;
    }
    if !state.is_running(world.now) {
        return MemberResponse::Nothing;
    }
    match world.store.leaderless_ms(member, world.now) {
        Some(for_ms) => MemberResponse::NoLeader { for_ms },
        None => MemberResponse::Leader,
    }
}

fn deliver_to_guard(world: &mut World, node_index: usize, input: GuardInput) {
    let mut clock = guard_clock(world, node_index);
    if let GuardInput::Held { sent_ms } = input
        && world.has_bug(Bug::StopsCounting)
    {
        // The bug's renewal is dated in the future, so advance the guard's clock to match.
        clock = clock.max(sent_ms);
    }
    if let Some(guard) = &mut world.nodes[node_index].guard {
        guard.handle_input(input, clock);
    }
}

/// Sends a request to renew the lease or to acquire a new one, if one is due.
fn send_lease_request(world: &mut World, node_index: usize) {
    let clock = guard_clock(world, node_index);
    let live_movable_guests = count_live_movable_guests(world, node_index);
    let node = &mut world.nodes[node_index];
    let request_has_timed_out = node
        .pending_request_clock
        .is_some_and(|sent_clock| clock >= sent_clock + REQUEST_TIMEOUT_MS);
    if request_has_timed_out {
        node.pending_request_clock = None;
        node.next_request_clock = clock;
    }
    if node.pending_request_clock.is_some() || clock < node.next_request_clock {
        return;
    }

    let may_acquire_lease = node
        .guard
        .as_ref()
        .is_some_and(|guard| guard.may_acquire(node.fence_seen, live_movable_guests));
    let body = if node.has_lease {
        MessageBody::Renew
    } else if may_acquire_lease {
        let timings = if world.bug == Some(Bug::KeepsDefaultLease) {
            DEFAULT_TIMINGS
        } else {
            node.timings
        };
        MessageBody::Acquire {
            expected_revision: node.record_revision,
            lease_ms: timings.lease_ms,
        }
    } else {
        // A fenced guard must wait until its movable guests have died.
        return;
    };

    node.pending_request_clock = Some(clock);
    node.next_request_clock = clock + DEFAULT_TIMINGS.renew_ms;
    let requester = Requester::Guard {
        node: node_index,
        incarnation: node.incarnation,
    };
    let member = world.random_member();
    world.send(requester, member, clock, body);
}

fn count_live_movable_guests(world: &World, node_index: usize) -> usize {
    let guests_on_node = world.guests.iter().filter(|guest| guest.node == node_index);
    guests_on_node
        .filter(|guest| world.store.vms[guest.vm].shared)
        .count()
}

/// Handles a response from Chainfire to the guard. `incarnation` and `sent_clock` are those of the request.
pub(crate) fn handle_response(
    world: &mut World,
    node_index: usize,
    incarnation: u64,
    sent_clock: u64,
    body: &MessageBody,
) {
    let clock = guard_clock(world, node_index);
    // The guard must count its deadlines from the request, because the lease may have been renewed that
    // early.
    let counted_from = if world.has_bug(Bug::CountsFromAnswer) {
        clock
    } else {
        sent_clock
    };
    let node = &mut world.nodes[node_index];
    if node.incarnation != incarnation || node.guard.is_none() {
        return;
    }
    if node.pending_request_clock == Some(sent_clock) {
        node.pending_request_clock = None;
    }
    let input = match body {
        MessageBody::Renewed(lease_exists) if *lease_exists => Some(GuardInput::Held {
            sent_ms: counted_from,
        }),
        // Chainfire has no such lease.
        MessageBody::Renewed(_) => {
            let is_about_current_lease = node.has_lease && sent_clock > node.lease_requested_clock;
            if !is_about_current_lease {
                return;
            }
            node.has_lease = false;
            node.next_request_clock = clock;
            Some(GuardInput::Gone)
        }
        MessageBody::Acquired(Ok(revision)) => {
            node.record_revision = Some(*revision);
            node.has_lease = true;
            node.lease_requested_clock = sent_clock;
            node.fence_seen = false;
            Some(GuardInput::Held {
                sent_ms: counted_from,
            })
        }
        // The fencing record had changed. Retry soon with its current revision.
        MessageBody::Acquired(Err(record)) if !node.has_lease => {
            node.record_revision = record.map(|record| record.revision);
            node.fence_seen = record.is_some_and(|record| record.fenced);
            node.next_request_clock = clock + ACQUIRE_RETRY_MS;
            node.fence_seen.then_some(GuardInput::Fenced)
        }
        _ => None,
    };
    if let Some(input) = input {
        deliver_to_guard(world, node_index, input);
    }
}

/// Runs one simulation step of the agent: fetches assignments, begins starts, and finishes those that are
/// due.
fn step_agent(world: &mut World, node_index: usize) -> Result<(), String> {
    let now = world.now;
    let node = &mut world.nodes[node_index];
    if !node.agent_up && now >= node.agent_restart_at && node.is_up(now) {
        node.agent_up = true;
    }
    if !node.is_agent_running(now) {
        for start in node.pending_starts.values_mut() {
            start.interrupted = true;
        }
        return Ok(());
    }
    if now >= node.next_sync {
        node.next_sync = now + SYNC_INTERVAL_MS;
        sync_assignments(world, node_index);
    }
    begin_starts(world, node_index);
    finish_due_starts(world, node_index)
}

fn finish_due_starts(world: &mut World, node_index: usize) -> Result<(), String> {
    let now = world.now;
    let pending_starts = std::mem::take(&mut world.nodes[node_index].pending_starts);
    let (due, later): (BTreeMap<_, _>, BTreeMap<_, _>) = pending_starts
        .into_iter()
        .partition(|(_, start)| start.opens_at <= now);
    world.nodes[node_index].pending_starts = later;
    for (vm, start) in due {
        finish_start(world, node_index, vm, start)?;
    }
    Ok(())
}

/// Returns whether the node can reach a running control plane that can reach Chainfire.
fn can_fetch_assignments(world: &World, node_index: usize) -> bool {
    let now = world.now;
    (0..CONTROLS).any(|control| {
        let control_plane = &world.controls[control];
        let reaches_store = (0..MEMBERS).any(|member| {
            control_plane.links[member]
                && world.store.members[member].is_running(now)
                && world.store.can_serve_through(member, now)
        });
        world.nodes[node_index].control_links[control] && control_plane.is_running(now) && reaches_store
    })
}

/// Fetches the node's VM assignments if possible, and stops the guests whose assignment is outdated.
fn sync_assignments(world: &mut World, node_index: usize) {
    let now = world.now;
    if !can_fetch_assignments(world, node_index) {
        return;
    }

    for vm in 0..world.store.vms.len() {
        let assigned_node = world.store.vms[vm].node;
        let epoch = world.store.vms[vm].epoch;
        let node = &mut world.nodes[node_index];
        if assigned_node == node_index {
            let stored_epoch = node.assigned_epochs.entry(vm).or_insert(epoch);
            *stored_epoch = epoch.max(*stored_epoch);
            let clock = node.clock(now);
            node.confirmed_clock.insert(vm, clock);
        } else if node.assigned_epochs.remove(&vm).is_some() {
            node.pending_starts.remove(&vm);
        }
        for guest in &mut world.guests {
            let is_outdated = assigned_node != node_index || guest.epoch < epoch;
            if guest.vm == vm && guest.node == node_index && is_outdated {
                guest.dies_at.get_or_insert(now + OUTDATED_GUEST_STOP_MS);
            }
        }
    }
}

/// Begins to start each assigned VM that has no guest on this node.
fn begin_starts(world: &mut World, node_index: usize) {
    let now = world.now;
    let assignments: Vec<(usize, u64)> = world.nodes[node_index]
        .assigned_epochs
        .iter()
        .map(|(vm, epoch)| (*vm, *epoch))
        .collect();
    for (vm, epoch) in assignments {
        let has_guest = world
            .guests
            .iter()
            .any(|guest| guest.vm == vm && guest.node == node_index);
        let node = &world.nodes[node_index];
        let is_backing_off = node
            .start_tried_at
            .get(&vm)
            .is_some_and(|at| now < at + RESTART_DELAY_MS);
        if has_guest || is_backing_off || node.pending_starts.contains_key(&vm) {
            continue;
        }
        world.nodes[node_index].start_tried_at.insert(vm, now);
        if world.store.vms[vm].shared && !may_start(world, node_index, vm) {
            world.record_event("StartRefusedByGate");
            continue;
        }
        let start = PendingStart {
            epoch,
            opens_at: now + world.rng.between(MIN_START_MS, MAX_START_MS),
            interrupted: false,
        };
        world.nodes[node_index].pending_starts.insert(vm, start);
        if world.store.vms[vm].shared && world.nodes[node_index].stop_during_start {
            nemesis::stop_agent_during_start(world, node_index);
        }
    }
}

/// Returns whether the guard's state file allows a movable guest to start. The lease must be fresh, and the
/// assignment must be newer than the last loss of the lease.
fn may_start(world: &World, node_index: usize, vm: usize) -> bool {
    let node = &world.nodes[node_index];
    let clock = node.clock(world.now);
    let lease_is_fresh = node.state_file.start_until.is_some_and(|until| clock < until);
    let assignment_is_current = match (node.confirmed_clock.get(&vm), node.state_file.held_since) {
        (Some(&confirmed_clock), Some(lease_held_since)) => confirmed_clock >= lease_held_since,
        _ => false,
    };
    (lease_is_fresh || world.has_bug(Bug::StartsWithoutLease))
        && (assignment_is_current || world.has_bug(Bug::StartsUntold))
}

/// Finishes a start. A shared disk opens only if its lock is free and its owner record, which names the last
/// node and epoch that opened it, allows that.
fn finish_start(world: &mut World, node_index: usize, vm: usize, start: PendingStart) -> Result<(), String> {
    let shared = world.store.vms[vm].shared;
    if shared {
        let opener = Owner {
            epoch: start.epoch,
            node: node_index.to_string(),
        };
        // On storage without locks, taking the lock always appears to succeed.
        let has_lock = !world.is_disk_open(vm) || !world.has_locks();
        let last_owner = world.disk_owners[vm].clone();
        if let Err(refusal) = may_open(last_owner.as_ref(), &opener, has_lock) {
            let is_locked = matches!(refusal, OpenRefused::Locked(_) | OpenRefused::LockedByUnknown);
            // "Note" stands for the owner record.
            let event = if is_locked {
                "OpenRefusedByLock"
            } else {
                "OpenRefusedByNote"
            };
            world.record_event(event);
            return Ok(());
        }
        world.disk_owners[vm] = Some(opener);
    }
    world.record_event("GuestStarted");
    check::check_and_record_start(world, node_index, vm, start)
}
