//! The simulation's event loop, with its nodes, network and virtual clock.
//!
//! Times are in microseconds, and the argument of `chance` is per mille. A node's *generation* changes
//! whenever its process starts or stops, so that events for an earlier process are ignored. A *round* is one
//! run of a node's Raft host over its queued inputs.
//!
//! The *nemesis* injects faults until the world is *healed*, and the *administrator* changes the membership
//! and transfers leadership. A *violation* is a broken invariant, which fails the run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::path::Path;

use raft_host::{
    ConfChange, GroupConfig, GroupId, Input, LeaderInfo, Output, Peer, PeerMessage, Reply, Role, Status,
};

use super::faults::{Fault, Faults};
use super::journal::SharedJournal;
use super::nemesis::Nemesis;
use super::node::{GROUP, NOMINAL_TICK_US, Node, State, Waiter};
use super::options::Options;
use super::rng::SimRng;
use super::service::Service;

/// Ticks between two trims of a node's log.
const TRIM_TICKS: u64 = 20;
/// The time that a round takes in addition to its syncs.
const ROUND_CPU_US: u64 = 30;
/// The shortest time that a message spends on the network.
const MIN_DELAY_US: u64 = 100;
/// The probability that a node's clock runs too fast or too slow.
const CLOCK_SKEW_PER_MILLE: u64 = 300;
/// The multiplier of the trace checksum.
const FNV_PRIME: u64 = 0x0100_0000_01B3;

/// Microseconds in a millisecond.
pub const MS: u64 = 1_000;

#[derive(Debug)]
pub(crate) enum Event<E> {
    Tick {
        node: u64,
        generation: u64,
    },
    Wake {
        node: u64,
        generation: u64,
    },
    Job {
        node: u64,
        generation: u64,
        kind: raft_host::JobKind,
    },
    Deliver(Box<PeerMessage>),
    Restart {
        node: u64,
        generation: u64,
    },
    Service(E),
    Nemesis,
    Admin,
    EndPartition {
        number: u64,
    },
    EndDiskFull {
        node: u64,
    },
    CrashDuringSlowSync {
        node: u64,
    },
    EndSlowSync {
        node: u64,
    },
}

/// A scheduled event. Events are ordered by time and then by insertion order, which keeps runs deterministic.
struct QueuedEvent<E> {
    at: u64,
    seq: u64,
    event: Event<E>,
}

impl<E> PartialEq for QueuedEvent<E> {
    fn eq(&self, other: &QueuedEvent<E>) -> bool {
        (self.at, self.seq) == (other.at, other.seq)
    }
}
impl<E> Eq for QueuedEvent<E> {}
impl<E> PartialOrd for QueuedEvent<E> {
    fn partial_cmp(&self, other: &QueuedEvent<E>) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<E> Ord for QueuedEvent<E> {
    fn cmp(&self, other: &QueuedEvent<E>) -> std::cmp::Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}

/// The state of a simulation: nodes, network, clock and event queue, and the service under test.
pub struct World<'a, S: Service> {
    pub(crate) options: &'a Options,
    /// Simulated time since the start of the run, in microseconds.
    pub now: u64,
    /// The service and its clients.
    pub service: S,
    pub(crate) rng: SimRng,
    queue: BinaryHeap<Reverse<QueuedEvent<S::Event>>>,
    /// The sequence number of the most recently queued event.
    last_seq: u64,
    pub(crate) nodes: BTreeMap<u64, Node<S>>,
    dir: &'a Path,
    pub(crate) next_node_id: u64,
    /// The blocked links `(from, to)` of each active partition, by partition number.
    pub(crate) partitions: BTreeMap<u64, BTreeSet<(u64, u64)>>,
    /// The latest scheduled arrival time on each link, used to count reordered messages.
    last_arrivals: BTreeMap<(u64, u64), u64>,
    pub(crate) nemesis: Nemesis,
    /// The record of what the nodes have applied.
    pub journal: SharedJournal,
    /// Counts of injected faults, and of other notable events such as log compactions.
    pub faults: Faults,
    /// The leader that was observed for each group and term.
    leaders: BTreeMap<(GroupId, u64), u64>,
    /// Checksum of what has happened in the run; see [`World::record_trace`].
    pub(crate) trace: u64,
    /// Whether the fault-injection phase has ended.
    pub healed: bool,
    pub(crate) next_request_id: u64,
}

impl<S: Service> std::fmt::Debug for World<'_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World")
            .field("now", &self.now)
            .field("faults", &self.faults)
            .finish_non_exhaustive()
    }
}

impl<'a, S: Service> World<'a, S> {
    pub(crate) fn new(
        options: &'a Options,
        dir: &'a Path,
        service: impl FnOnce(&Options, SimRng) -> S,
    ) -> World<'a, S> {
        let mut rng = SimRng::new(options.seed);
        let service = service(options, rng.fork());
        let nemesis = Nemesis::new(rng.fork());
        let mut world = World {
            options,
            now: 0,
            service,
            rng,
            queue: BinaryHeap::new(),
            last_seq: 0,
            nodes: BTreeMap::new(),
            dir,
            next_node_id: 1,
            partitions: BTreeMap::new(),
            last_arrivals: BTreeMap::new(),
            nemesis,
            journal: SharedJournal::default(),
            faults: Faults::default(),
            leaders: BTreeMap::new(),
            trace: 0,
            healed: false,
            next_request_id: 1,
        };

        let initial: Vec<Peer> = (1..=options.members)
            .map(|id| Peer {
                id,
                address: format!("sim:{id}"),
            })
            .collect();
        for _ in 0..options.members {
            world.add_node(initial.clone());
        }
        S::on_start(&mut world);
        world.enqueue(500 * MS, Event::Nemesis);
        if S::USES_SIMULATED_ADMIN {
            world.enqueue(2_000 * MS, Event::Admin);
        }
        world
    }

    /// Creates and starts a node with empty disks, and returns its id.
    pub(crate) fn add_node(&mut self, initial: Vec<Peer>) -> u64 {
        let id = self.next_node_id;
        self.next_node_id += 1;
        let dir = self.dir.join(format!("node-{id}"));
        let mut node = Node::new(id, dir, initial, self.options.planted_bug);
        if self.rng.chance(CLOCK_SKEW_PER_MILLE) {
            node.tick_us = self.rng.between(70_000, 150_000);
            self.faults.add(Fault::ClockSkewed, 1);
        }
        self.nodes.insert(id, node);
        self.start(id);
        id
    }

    pub(crate) fn enqueue(&mut self, at: u64, event: Event<S::Event>) {
        self.last_seq += 1;
        self.queue.push(Reverse(QueuedEvent {
            at: at.max(self.now),
            seq: self.last_seq,
            event,
        }));
    }

    pub(crate) fn violation(&self) -> Option<String> {
        self.journal.lock().violation.clone()
    }

    /// Records a violation, which ends the run. Only the first one is reported.
    pub fn fail(&self, message: String) {
        self.journal.lock().fail(message);
    }

    /// Mixes `numbers` into the trace checksum, which detects nondeterministic runs.
    pub fn record_trace(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.trace = (self.trace ^ number).wrapping_mul(FNV_PRIME).rotate_left(5);
        }
    }

    /// Processes events until the time `until` (in microseconds), a violation, or `done` returns true.
    pub(crate) fn run(&mut self, until: u64, done: impl Fn(&World<'_, S>) -> bool) {
        loop {
            if self.violation().is_some() || done(self) {
                return;
            }
            match self.queue.pop() {
                Some(Reverse(next)) if next.at <= until => {
                    self.now = next.at;
                    self.step(next.event);
                }
                Some(later) => {
                    self.queue.push(later);
                    break;
                }
                None => break,
            }
        }
        self.now = self.now.max(until);
    }

    fn step(&mut self, event: Event<S::Event>) {
        match event {
            Event::Tick { node, generation } => self.tick_node(node, generation),
            Event::Wake { node, generation } => self.run_round(node, generation),
            Event::Job {
                node,
                generation,
                kind,
            } => self.run_job(node, generation, kind),
            Event::Deliver(message) => self.deliver(message),
            Event::Restart { node, generation } => self.restart_if_down(node, generation),
            Event::Service(event) => S::on_event(self, event),
            Event::Nemesis => self.inject_fault(),
            Event::Admin => self.run_admin_step(),
            Event::EndPartition { number } => {
                self.partitions.remove(&number);
            }
            Event::EndDiskFull { node: id } => self.with_node(id, |node| node.disk.set_full(false)),
            Event::CrashDuringSlowSync { node } => self.crash_during_slow_sync(node),
            Event::EndSlowSync { node: id } => {
                self.with_node(id, |node| node.disk.set_sync_delay(std::time::Duration::ZERO))
            }
        }
    }

    fn restart_if_down(&mut self, id: u64, generation: u64) {
        let is_still_down = self
            .nodes
            .get(&id)
            .is_some_and(|node| node.generation == generation && node.state == State::Down);
        if is_still_down {
            self.start(id);
        }
    }

    fn tick_node(&mut self, id: u64, generation: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if node.generation != generation {
            return;
        }
        let tick_interval_us = node.tick_us;
        // A paused process gets no ticks, and the missed ones are not delivered later.
        if self.now >= node.paused_until {
            node.inbox.push(Input::Tick);
            if (self.now / tick_interval_us).is_multiple_of(TRIM_TICKS) {
                node.inbox.push(Input::TrimLog);
            }
            self.wake(id);
        }
        self.enqueue(self.now + tick_interval_us, Event::Tick { node: id, generation });
    }

    pub(crate) fn with_node(&mut self, id: u64, action: impl FnOnce(&mut Node<S>)) {
        if let Some(node) = self.nodes.get_mut(&id) {
            action(node);
        }
    }

    fn running_node(&self, id: u64) -> Option<&Node<S>> {
        self.nodes.get(&id).filter(|node| node.state == State::Up)
    }

    /// Schedules a round for the node as soon as it is neither busy nor paused.
    pub(crate) fn wake(&mut self, id: u64) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let at = now.max(node.busy_until).max(node.paused_until);
        let is_already_scheduled = node.wake_at.is_some_and(|wake_at| wake_at <= at);
        if node.state != State::Up || is_already_scheduled {
            return;
        }
        node.wake_at = Some(at);
        let generation = node.generation;
        self.enqueue(at, Event::Wake { node: id, generation });
    }

    /// Starts a node's process from what is on its disks.
    pub(crate) fn start(&mut self, id: u64) {
        // A random number by which the Raft host tells this process from the node's earlier ones.
        let incarnation = self.rng.next();
        let seed = self.options.seed;
        let planted_bug = self.options.planted_bug;
        let journal = self.journal.clone();
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.disk.set_full(false);
        match node.start(incarnation, seed, journal, planted_bug, &mut self.service) {
            Ok(()) => {
                let generation = node.generation;
                let tick_interval_us = node.tick_us;
                let first_tick = self.now + self.rng.below(tick_interval_us);
                self.enqueue(first_tick, Event::Tick { node: id, generation });
            }
            // The log was corrupted on purpose, so refusing to start is correct.
            Err(reason) if node.has_flipped_bit => {
                node.stop(State::Dead);
                self.faults.add(Fault::DamageDetected, 1);
                self.record_trace(&[id, reason.len() as u64]);
            }
            Err(reason) => self.fail(format!(
                "node {id} did not start although nothing was damaged: {reason}"
            )),
        }
    }

    fn run_round(&mut self, id: u64, generation: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if node.generation != generation {
            return;
        }
        node.wake_at = None;
        if node.state != State::Up || (node.inbox.is_empty() && !node.needs_round) {
            return;
        }
        if node.paused_until > self.now || node.busy_until > self.now {
            self.wake(id);
            return;
        }

        // The callback borrows the whole world, so the node must be looked up again after it.
        S::before_round(self, id);
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        match node.round(self.now) {
            Ok((output, sync_time)) => {
                let ends_at = self.now + ROUND_CPU_US + u64::try_from(sync_time.as_micros()).unwrap_or(0);
                node.busy_until = ends_at;
                if output.is_unfinished {
                    self.wake(id);
                }
                self.handle_output(id, output, ends_at);
            }
            Err(reason) => self.on_host_failure(id, &reason),
        }
    }

    /// Handles a host that stopped on its own. This is a violation unless an injected fault explains it.
    pub(super) fn on_host_failure(&mut self, id: u64, reason: &str) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let sync_failed = node.disk.take_sync_failed();
        let is_disk_full = reason.contains("no space left");
        let has_disk_fault = sync_failed || is_disk_full;
        let new_state = if has_disk_fault {
            State::Down
        } else if node.has_flipped_bit {
            self.faults.add(Fault::DamageDetected, 1);
            State::Dead
        } else {
            self.fail(format!("node {id} stopped without a reason: {reason}"));
            return;
        };
        self.kill(id, new_state);
        // After a failed sync, any unsynced write may or may not have reached the disk. Model that as a power
        // cut.
        self.cut_power(id);

        // The restart has no effect on a dead node, which must be replaced.
        let generation = self.generation(id);
        let restart_delay = self.rng.between(300, 2_000) * MS;
        self.enqueue(self.now + restart_delay, Event::Restart { node: id, generation });
    }

    /// Stops a node's process. Its pending requests never get a reply.
    pub(crate) fn kill(&mut self, id: u64, state: State) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let waiters = node.stop(state);
        node.first_index = 0;
        S::on_node_stopped(self, id);
        for waiter in waiters {
            match waiter {
                Waiter::Service(context) => S::on_request_lost(self, context),
                Waiter::Admin => self.nemesis.abandon_admin_action(),
            }
        }
    }

    /// Drops a random suffix of the unsynced writes on a stopped node's disks.
    pub(crate) fn cut_power(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        // `disk` holds the Raft log, and `state_disk` the state machine's data.
        let damage = node.disk.power_cut(&mut self.rng);
        let unsynced = node.state_disk.unsynced() as u64;
        let surviving_count = self.rng.below(unsynced + 1);
        node.state_disk
            .crash(usize::try_from(surviving_count).unwrap_or(0));
        self.faults.add(Fault::WritesLost, damage.lost_writes);
        self.faults.add(Fault::WriteTorn, damage.torn_writes);
        self.faults.add(Fault::StateLost, unsynced - surviving_count);
    }

    /// Dispatches the output of a round, and checks that no term has two leaders.
    fn handle_output(&mut self, id: u64, output: Output, at: u64) {
        self.record_trace(&[
            id,
            self.now,
            output.messages.len() as u64,
            output.replies.len() as u64,
        ]);
        let leader_changes = output.leaders.iter().filter(|(group, _)| *group == GROUP);
        let last_leader_change = leader_changes.map(|(_, info)| *info).next_back();
        for (group, info) in &output.leaders {
            self.record_trace(&[info.term, info.leader.unwrap_or(0)]);
            if info.role == Role::Leader {
                self.check_sole_leader(id, *group, info.term);
            }
        }
        for message in output.messages {
            self.send(message, at);
        }
        for job in output.jobs {
            self.submit_job(id, job, at);
        }
        for reply in output.replies {
            self.dispatch_reply(id, reply, at);
        }
        for (group, from) in output.unknown_groups {
            S::on_unknown_group(self, id, group, from);
        }
        self.track_log_changes(id);
        S::after_round(self, id, last_leader_change, at);
    }

    /// Records that node `id` leads `term`. It is a violation if another node has led the same term.
    fn check_sole_leader(&mut self, id: u64, group: GroupId, term: u64) {
        let known_leader = *self.leaders.entry((group, term)).or_insert(id);
        if known_leader != id {
            self.fail(format!(
                "nodes {known_leader} and {id} both lead term {term} of group {group}"
            ));
        }
    }

    fn dispatch_reply(&mut self, id: u64, reply: Reply, at: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        match node.waiting.remove(&reply.id()) {
            Some(Waiter::Service(context)) => S::on_reply(self, context, id, reply, at),
            Some(Waiter::Admin) => self.on_admin_reply(&reply),
            None => {}
        }
    }

    /// Counts the log compactions and snapshot installs since the node's previous round.
    fn track_log_changes(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let Some(status) = node.host.as_ref().and_then(|h| h.status(GROUP)) else {
            return;
        };
        // In the first round after a start, there is no earlier index to compare with.
        let is_first_round = node.first_index == 0;
        if !is_first_round && status.first_index > node.first_index {
            // Compaction keeps the newest applied entries. If those are gone too, or if the log skips entries
            // that the node had not applied by its previous round, a snapshot replaced the log.
            let has_no_applied_entries = status.first_index == status.applied + 1;
            let skips_unapplied_entries = status.first_index > node.applied + 1;
            let kind = if has_no_applied_entries || skips_unapplied_entries {
                Fault::SnapshotInstalled
            } else {
                Fault::LogCompacted
            };
            self.faults.add(kind, 1);
        }
        node.first_index = status.first_index;
        node.applied = status.applied;
    }

    /// Schedules the delivery of a message that leaves at time `at`. Until healing, it may be lost, duplicated
    /// or late.
    fn send(&mut self, message: PeerMessage, at: u64) {
        let link = (message.from, message.to);
        let injects_faults = !self.healed;
        if injects_faults && self.rng.chance(self.options.loss_per_mille) {
            self.faults.add(Fault::MessageLost, 1);
            return;
        }
        let is_duplicated = injects_faults && self.rng.chance(self.options.duplicate_per_mille);
        if is_duplicated {
            self.faults.add(Fault::MessageDoubled, 1);
        }
        let copies = if is_duplicated { 2 } else { 1 };
        for _ in 0..copies {
            let mut delay = MIN_DELAY_US + self.rng.below(self.options.delay_us);
            if injects_faults && self.rng.chance(self.options.late_per_mille) {
                delay += self.rng.between(300, 3_000) * MS;
                self.faults.add(Fault::MessageLate, 1);
            }
            let arrival_time = at + delay;
            let last_arrival = self.last_arrivals.entry(link).or_default();
            let reordered = arrival_time < *last_arrival;
            *last_arrival = arrival_time.max(*last_arrival);
            if reordered {
                self.faults.add(Fault::MessageReordered, 1);
            }
            self.enqueue(arrival_time, Event::Deliver(Box::new(message.clone())));
        }
    }

    fn deliver(&mut self, message: Box<PeerMessage>) {
        if !self.connected(message.from, message.to) {
            return;
        }
        let Some(node) = self.nodes.get_mut(&message.to) else {
            return;
        };
        if node.state == State::Up {
            let to = message.to;
            node.inbox.push(Input::Peer(message));
            self.wake(to);
        }
    }

    /// Queues a request in a node's inbox and registers `waiter` for its reply. `build_input` is given the
    /// request's id.
    pub(crate) fn submit_request(
        &mut self,
        id: u64,
        waiter: Waiter<S::RequestContext>,
        build_input: impl FnOnce(u64) -> Input,
    ) {
        let request_id = self.next_request_id;
        self.next_request_id += 1;
        self.with_node(id, |node| {
            node.waiting.insert(request_id, waiter);
            node.inbox.push(build_input(request_id));
        });
        self.wake(id);
    }

    pub(crate) fn propose_conf_change(&mut self, leader: u64, change: ConfChange) {
        self.submit_request(leader, Waiter::Admin, |id| Input::ConfChange {
            group: GROUP,
            id,
            change,
        });
    }

    /// Returns the ids of the nodes whose process is running.
    pub fn running_nodes(&self) -> Vec<u64> {
        self.nodes
            .values()
            .filter(|node| node.state == State::Up)
            .map(|node| node.id)
            .collect()
    }

    /// Returns the node that is leader in the highest term.
    pub fn leader(&self) -> Option<u64> {
        let leading = self
            .nodes
            .values()
            .filter_map(|node| node.leader_term().map(|term| (term, node.id)));
        leading.max().map(|(_, id)| id)
    }

    /// Describes the state of every node and partition, for a violation report.
    pub(crate) fn describe_nodes(&self) -> String {
        let mut lines = Vec::new();
        for node in self.nodes.values() {
            let status = node.host.as_ref().and_then(|host| host.status(GROUP));
            let details = status.as_ref().map(describe_status).unwrap_or_default();
            lines.push(format!("node {} is {:?}{details}", node.id, node.state));
        }
        lines.push(format!("cut: {:?}", self.partitions));
        lines.join("\n")
    }

    pub fn options(&self) -> &Options {
        self.options
    }

    /// Schedules a service event for the time `at`.
    pub fn schedule(&mut self, at: u64, event: S::Event) {
        self.enqueue(at, Event::Service(event));
    }

    /// Sends a request to a node's host. `context` is handed back to the service with the reply.
    pub fn send_request(&mut self, id: u64, context: S::RequestContext, input: impl FnOnce(u64) -> Input) {
        self.submit_request(id, Waiter::Service(context), input);
    }

    /// Sends a node's host an input that has no reply.
    pub fn send_input(&mut self, id: u64, input: Input) {
        self.with_node(id, |node| node.inbox.push(input));
        self.wake(id);
    }

    /// Opens another group on a node. Returns false if the node is not running or its host stopped as a
    /// result.
    pub fn add_group(&mut self, id: u64, group: GroupConfig) -> bool {
        let added = self.with_host(id, |host| host.add_group(group).map_err(|e| e.to_string()));
        added.is_some()
    }

    /// Removes a group from a node. Returns false if the group has a leader and therefore stays, or if the
    /// host has stopped.
    pub fn remove_group(&mut self, id: u64, group: GroupId) -> bool {
        let Some(removal) = self.with_host(id, |host| host.remove_group(group).map_err(|e| e.reason)) else {
            return false;
        };
        let Some(replies) = removal else {
            // The host has kept the group, because the group has a leader.
            return false;
        };
        let now = self.now;
        for reply in replies {
            self.dispatch_reply(id, reply, now);
        }
        true
    }

    /// Calls `action` on a node's host. Returns `None` if the node is not running or the host fails.
    fn with_host<T>(
        &mut self,
        id: u64,
        action: impl FnOnce(&mut raft_host::Host<super::disk::SimFileSystem>) -> Result<T, String>,
    ) -> Option<T> {
        let node = self.nodes.get_mut(&id).filter(|node| node.state == State::Up)?;
        match node.with_host(action) {
            Ok(value) => Some(value),
            Err(reason) => {
                self.on_host_failure(id, &reason);
                None
            }
        }
    }

    /// Returns the status of `group` on a running node.
    pub fn status(&self, id: u64, group: GroupId) -> Option<Status> {
        self.running_node(id)?.host.as_ref()?.status(group)
    }

    /// Returns the service's handle for inspecting a node's state, if the node's process is running.
    pub fn view(&self, id: u64) -> Option<&S::View> {
        self.running_node(id)?.view.as_ref()
    }

    /// Like [`World::view`], but mutable and together with the service.
    pub fn view_mut(&mut self, id: u64) -> Option<(&mut S::View, &mut S)> {
        let node = self.nodes.get_mut(&id).filter(|node| node.state == State::Up)?;
        Some((node.view.as_mut()?, &mut self.service))
    }

    /// Returns the generation of a node's process, which changes on every start and stop.
    pub fn generation(&self, id: u64) -> u64 {
        self.nodes.get(&id).map_or(0, |node| node.generation)
    }

    /// Returns the earliest time at which a node can run again. It may be paused or waiting for its disk.
    pub fn free_at(&self, id: u64) -> u64 {
        let busy = self
            .nodes
            .get(&id)
            .map(|node| node.busy_until.max(node.paused_until));
        busy.unwrap_or(0).max(self.now)
    }

    /// Returns the simulation time, in microseconds, that passes while a node's clock advances by 100 ms.
    pub fn tick_us(&self, id: u64) -> u64 {
        self.nodes.get(&id).map_or(NOMINAL_TICK_US, |node| node.tick_us)
    }

    /// Pauses a node's process for `duration_us` microseconds.
    pub fn pause(&mut self, id: u64, duration_us: u64) {
        self.faults.add(Fault::Paused, 1);
        let until = self.now + duration_us;
        self.with_node(id, |node| node.paused_until = until.max(node.paused_until));
        self.wake(id);
    }

    /// Returns the leader of [`GROUP`] according to a node.
    pub fn leader_of(&self, id: u64) -> Option<LeaderInfo> {
        self.leader_in(id, GROUP)
    }

    /// Returns the leader of `group` according to a node.
    pub fn leader_in(&self, id: u64, group: GroupId) -> Option<LeaderInfo> {
        self.running_node(id)?.host.as_ref()?.leader(group)
    }

    /// Returns the node that was observed as leader in `term`, if any.
    pub fn leader_of_term(&self, term: u64) -> Option<u64> {
        self.leaders.get(&(GROUP, term)).copied()
    }

    /// Returns whether the link from `from` to `to` is currently not blocked by a partition.
    pub fn connected(&self, from: u64, to: u64) -> bool {
        !self
            .partitions
            .values()
            .any(|blocked_links| blocked_links.contains(&(from, to)))
    }

    /// Simulates a service-level message between two nodes that is sent at time `at`. Returns its arrival
    /// time, or `None` if it is lost.
    pub fn simulate_delivery(&mut self, from: u64, to: u64, at: u64) -> Option<u64> {
        if !self.connected(from, to) {
            return None;
        }
        let is_lost = !self.healed && self.rng.chance(self.options.loss_per_mille);
        if is_lost {
            return None;
        }
        Some(at + MIN_DELAY_US + self.rng.below(self.options.delay_us))
    }

    /// Returns whether a node belongs to the group, according to the membership that the administrator last
    /// read.
    pub fn is_member(&self, id: u64) -> bool {
        // A membership holds an empty address for a node whose address it was never given.
        self.membership().get(id).is_some_and(|m| !m.address.is_empty())
    }

    /// Returns whether a node is a learner, according to the membership that the administrator last read.
    pub fn is_learner(&self, id: u64) -> bool {
        self.membership().get(id).is_some_and(|m| m.learner)
    }
}

/// Formats a Raft status as the continuation of a node's line in a violation report.
fn describe_status(status: &Status) -> String {
    let voters: Vec<u64> = status.membership.voters().collect();
    format!(
        ", {:?} of term {} behind {:?}, log {}..={} committed {} applied {}, voters {voters:?} and {:?}",
        status.leader.role,
        status.leader.term,
        status.leader.leader,
        status.first_index,
        status.last_index,
        status.commit,
        status.applied,
        status.membership.outgoing,
    )
}
