//! Simulation of whole stores, whose regions are split, merged and moved while faults are injected.
//!
//! ```text
//!   clients --route by the driver's map or a store's own view--> region leader: put, compare-and-swap, read
//!   driver:  heartbeats --> RegionMap --> flaredb_core::schedule --> operators;  plus random splits, transfers, moves
//!   leaders of frozen regions --merge::next_action--> absorb, fence, thaw;  delayed, and possibly repeated
//! ```
//! The driver is the simulated placement driver. A merge *freezes* its source region until the target
//! *absorbs* it. To abort the merge, the target is *fenced*, and the source is *thawed*.
//!
//! Odd seeds run transactions ([`crate::bank`]) instead of raw operations. In half of the seeds, idle regions
//! sleep: their Raft groups stop sending heartbeats.
//!
//! A run checks that:
//! - each raw key is linearizable, whichever region holds it, and transactions have snapshot isolation;
//! - no two regions on a store overlap;
//! - at the end, the regions cover the key space exactly once, all replicas of a region are equal, and no
//!   stale replica remains.

mod bank_clients;
mod clients;
mod driver;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use flaredb_core::keys::{DEFAULT, Mode, bounds};
use flaredb_core::region::{Epoch, Region, Replica};
use flaredb_server::simulation::{PlantedBug, SimulatedStore};
use raft_host::{GroupConfig, GroupId, Input, LeaderInfo, NodeId, Peer, Reply, Role};
use testkit::sim::registers::history;
use testkit::sim::{
    self, BootContext, MS, Mode as Ending, Options, Report, Service, SimRng, Summary, Totals, World,
};

use bank_clients::BankClients;
use clients::Clients;
use driver::{DelayedMergeStep, Driver};

/// Replicas of each region.
const REPLICAS: usize = 3;
/// Idle ticks before a region sleeps. It is low enough that any pause of the clients triggers it.
const SLEEP_TICKS: u64 = 2;
/// Simulated time allowed at the end of a run for moves to finish and replicas to converge.
const CONVERGENCE_TIMEOUT_MS: u64 = 60_000;
const CONVERGENCE_CHECK_INTERVAL_US: u64 = 200 * MS;

/// Kinds of events that a run of many seeds must contain.
pub const KINDS: &[&str] = &[
    "Split",
    "Frozen",
    "Absorbed",
    "Fenced",
    "Thawed",
    "ReplicaBegun",
    "ReplicaRemoved",
    "LeftoverRemoved",
    "LeaderMoved",
    "WrongBordersRefused",
    "OracleReplaced",
    "TwoPhases",
    "Pessimistic",
    "Asynchronous",
    "OnePhase",
    "Audited",
    "LockCommitted",
    "LockRolledBack",
    "LockPushed",
];

/// Bugs that are planted to prove that the simulator finds bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The target absorbs the source before all stores have its last entries.
    AbsorbUnfrozen,
    /// A frozen region thaws after a timeout without fencing its merge target first.
    HastyThaw,
    /// A region does not record which regions it has absorbed.
    ForgottenMerge,
    /// Reads do not check that the region's boundaries are unchanged.
    StaleBorders,
    /// A store reports a region as frozen before that state is synced to disk.
    UnsyncedAnswer,
    /// A new placement driver ignores the persisted timestamp window and uses only its clock.
    ForgottenWindow,
    /// See [`PlantedBug::ReadPastLocks`].
    ReadPastLocks,
    /// See [`PlantedBug::CommitInThePast`].
    CommitInThePast,
    /// See [`PlantedBug::LateSealFallsBack`].
    LateSealFallsBack,
    /// See [`PlantedBug::OutdatedDecision`].
    OutdatedDecision,
    /// See [`PlantedBug::UntrackedRead`].
    UntrackedRead,
    /// See [`PlantedBug::UntrackedFollowerRead`].
    UntrackedFollowerRead,
}

impl Bug {
    /// Every bug, with the number of seeds within which it must be found.
    pub const ALL: [(Bug, u64); 12] = [
        (Bug::AbsorbUnfrozen, 40),
        (Bug::HastyThaw, 100),
        (Bug::ForgottenMerge, 400),
        (Bug::StaleBorders, 1000),
        (Bug::UnsyncedAnswer, 1000),
        (Bug::ForgottenWindow, 40),
        (Bug::ReadPastLocks, 40),
        (Bug::CommitInThePast, 40),
        (Bug::LateSealFallsBack, 100),
        (Bug::OutdatedDecision, 100),
        (Bug::UntrackedRead, 40),
        (Bug::UntrackedFollowerRead, 600),
    ];

    /// Returns the workload that exposes this bug.
    fn mode(self) -> Mode {
        match self {
            Bug::ForgottenWindow
            | Bug::ReadPastLocks
            | Bug::CommitInThePast
            | Bug::LateSealFallsBack
            | Bug::OutdatedDecision
            | Bug::UntrackedRead
            | Bug::UntrackedFollowerRead => Mode::Txn,
            _ => Mode::Raw,
        }
    }

    /// Returns the corresponding [`PlantedBug`], if this bug is in the store's own code.
    fn planted(self) -> Option<PlantedBug> {
        match self {
            Bug::ForgottenMerge => Some(PlantedBug::ForgottenMerge),
            Bug::ReadPastLocks => Some(PlantedBug::ReadPastLocks),
            Bug::CommitInThePast => Some(PlantedBug::CommitInThePast),
            Bug::LateSealFallsBack => Some(PlantedBug::LateSealFallsBack),
            Bug::OutdatedDecision => Some(PlantedBug::OutdatedDecision),
            Bug::UntrackedRead => Some(PlantedBug::UntrackedRead),
            Bug::UntrackedFollowerRead => Some(PlantedBug::UntrackedFollowerRead),
            _ => None,
        }
    }

    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::AbsorbUnfrozen => "absorb-unfrozen",
            Bug::HastyThaw => "hasty-thaw",
            Bug::ForgottenMerge => "forgotten-merge",
            Bug::StaleBorders => "stale-borders",
            Bug::UnsyncedAnswer => "unsynced-answer",
            Bug::ForgottenWindow => "forgotten-window",
            Bug::ReadPastLocks => "read-past-locks",
            Bug::CommitInThePast => "commit-in-the-past",
            Bug::LateSealFallsBack => "late-seal-falls-back",
            Bug::OutdatedDecision => "outdated-decision",
            Bug::UntrackedRead => "untracked-read",
            Bug::UntrackedFollowerRead => "untracked-follower-read",
        }
    }
}

/// The simulated service: the clients of the stores, and the placement driver.
#[derive(Debug)]
pub struct Stores {
    bug: Option<Bug>,
    rng: SimRng,
    /// Selects the workload and its half of the keyspace: `clients` for raw mode, or `bank_clients` for
    /// transactions.
    mode: Mode,
    idle_regions_sleep: bool,
    clients: Clients,
    bank_clients: BankClients,
    driver: Driver,
    initial_region: Region,
    /// Set at the end of a run, when no new operations or merges may start.
    is_quiescing: bool,
    convergence_check: RefCell<ConvergenceCheck>,
}

/// Caches the result of [`find_divergence`], which reads all data of all stores.
#[derive(Debug, Default)]
struct ConvergenceCheck {
    next_check_at: u64,
    divergence: Option<String>,
}

/// The state of a store while its process is running. `world.view(node)` returns it, or `None` while the
/// store is down.
#[derive(Debug)]
pub struct RunningStore {
    store: SimulatedStore,
    running_groups: BTreeSet<GroupId>,
    /// When this store, as leader, first saw each region frozen.
    frozen_since: BTreeMap<GroupId, u64>,
    /// Whether the Raft logs of regions that were removed before the last restart have been deleted.
    stale_logs_removed: bool,
}

/// An event that is scheduled in simulated time.
#[derive(Debug)]
pub enum Event {
    /// A raw client starts its next operation.
    Client(u32),
    /// A raw client's operation times out.
    ClientTimeout(u32, u64),
    /// A bank client's pending request completes or times out.
    BankClient(u32, u64),
    /// A store sends a heartbeat to the driver.
    Heartbeat(NodeId),
    /// A store chooses the next merge step for each frozen region that it leads.
    PlanMergeSteps(NodeId),
    /// A store proposes a merge step that it chose earlier.
    ProposeMergeStep(Box<DelayedMergeStep>),
    /// The driver starts a random split, leader transfer or replica move.
    RandomOperation,
}

/// The sender of a request that is waiting for a store's reply.
#[derive(Debug)]
pub enum Requester {
    /// A raw client and the ID of its operation.
    Client(u32, u64),
    /// A bank client and the ID of its request.
    BankClient(u32, u64),
    /// The driver, with the kind of event to count if the request succeeds.
    Driver(&'static str),
}

fn peers(region: &Region) -> Vec<Peer> {
    let replicas = region.replicas.iter();
    replicas.map(|replica| peer(replica.store)).collect()
}

fn peer(id: NodeId) -> Peer {
    Peer {
        id,
        address: format!("sim:{id}"),
    }
}

/// Returns the region's leader information if `node` considers itself the leader.
fn leadership(world: &World<'_, Stores>, node: NodeId, region: GroupId) -> Option<LeaderInfo> {
    let info = world.leader_in(node, region)?;
    if info.role == Role::Leader {
        Some(info)
    } else {
        None
    }
}

/// Starts and stops Raft groups so that they match the regions on a store.
fn sync_raft_groups(world: &mut World<'_, Stores>, node: NodeId) {
    let Some(view) = world.view(node) else { return };
    let store = view.store.clone();

    // Find the groups to start and to stop.
    let has_no_group = |id: &GroupId| !view.running_groups.contains(id);
    let mut new_regions = store.regions();
    new_regions.retain(|region| has_no_group(&region.id));
    let mut removed_regions = store.absorbed_regions();
    if !view.stale_logs_removed {
        // A region that was removed before the last restart may have left its Raft log behind.
        match store.tombstoned_regions() {
            Ok(earlier_removed) => removed_regions.extend(earlier_removed.into_iter().filter(has_no_group)),
            Err(error) => return world.fail(error),
        }
    }

    for region in new_regions {
        let machine = match store.machine(region.id) {
            Ok(machine) => machine,
            Err(error) => return world.fail(format!("region {} cannot be opened: {error}", region.id)),
        };
        let group = GroupConfig {
            id: region.id,
            initial: peers(&region),
            machine,
        };
        let is_store_still_running = world.add_group(node, group);
        if !is_store_still_running {
            return;
        }
        mark_group_running(world, node, region.id);
        // After a split, the leader of the parent region campaigns for the new region at once. The parent
        // is the region that ends where the new one starts.
        let parent = store.regions().into_iter().find(|r| r.end == region.start);
        if parent.is_some_and(|parent| leadership(world, node, parent.id).is_some()) {
            world.send_input(node, Input::Campaign { group: region.id });
        }
    }

    for id in removed_regions {
        if world.remove_group(node, id) {
            mark_group_stopped(world, node, id);
        }
    }
    if let Some((view, _)) = world.view_mut(node) {
        view.stale_logs_removed = true;
    }
}

fn mark_group_running(world: &mut World<'_, Stores>, node: NodeId, region: GroupId) {
    if let Some((view, _)) = world.view_mut(node) {
        view.running_groups.insert(region);
    }
}

fn mark_group_stopped(world: &mut World<'_, Stores>, node: NodeId, region: GroupId) {
    if let Some((view, _)) = world.view_mut(node) {
        view.running_groups.remove(&region);
    }
}

/// Returns a checksum of a region's data on a store.
fn digest(store: &SimulatedStore, region: &Region) -> Result<u64, String> {
    let mut sum = 0;
    store.for_each_pair(region, |key, value| {
        sum = crate::mix(sum, u64::from(crc32fast::hash(key)));
        sum = crate::mix(sum, u64::from(crc32fast::hash(value)));
    })?;
    Ok(sum)
}

/// Returns the reason why the stores have not converged yet, or `None` if they have.
fn find_divergence(world: &World<'_, Stores>) -> Option<String> {
    let driver = &world.service.driver;
    if let Some(gap) = driver.find_coverage_gap(&world.service.initial_region) {
        return Some(gap);
    }
    for entry in driver.map.iter() {
        let region = &entry.region;
        if region.merging.is_some() || region.replicas.len() != REPLICAS {
            return Some(format!("region {region:?} is not at rest"));
        }

        // Each replica must have the same applied index and data as the first.
        let mut first_state = None;
        for replica in &region.replicas {
            let store = replica.store;
            let Some(view) = world.view(store) else {
                return Some(format!("store {store} does not run"));
            };
            let local_region = view.store.region(region.id);
            if local_region.as_ref() != Some(region) {
                return Some(format!(
                    "store {store} has {local_region:?} instead of {region:?}"
                ));
            }
            let applied = world.status(store, region.id).map(|status| status.applied);
            let state = (applied, digest(&view.store, region));
            let expected_state = first_state.get_or_insert_with(|| state.clone());
            if *expected_state != state {
                return Some(format!("region {} is not the same on its stores", region.id));
            }
        }
    }

    find_leftover_replicas(world)
}

/// Describes the first store that still runs regions that it does not belong to.
fn find_leftover_replicas(world: &World<'_, Stores>) -> Option<String> {
    let driver = &world.service.driver;
    for store in world.running_nodes() {
        let Some(view) = world.view(store) else { continue };
        let mut leftovers: Vec<String> = Vec::new();
        for &id in &view.running_groups {
            let entry = driver.map.get(id);
            let belongs_here = entry.is_some_and(|entry| entry.region.replica(store).is_some());
            if !belongs_here {
                let leader = world.leader_in(store, id);
                leftovers.push(format!("{id} ({:?}, {leader:?})", view.store.region(id)));
            }
        }
        if !leftovers.is_empty() {
            return Some(format!("store {store} still has regions {leftovers:?}"));
        }
    }
    None
}

impl Service for Stores {
    type View = RunningStore;
    type Event = Event;
    type RequestContext = Requester;
    const REQUIRED_EVENTS: &'static [&'static str] = KINDS;
    const USES_SIMULATED_ADMIN: bool = false;

    fn open(&mut self, boot: &BootContext<'_>) -> Result<(Vec<GroupConfig>, RunningStore), String> {
        let planted = self.bug.and_then(Bug::planted);
        let has_initial_replica = self.initial_region.replica(boot.node).is_some();
        let initial_region = has_initial_replica.then(|| self.initial_region.clone());
        let store = SimulatedStore::open(boot.node, boot.disk, initial_region.as_slice(), planted)?;
        let mut groups = Vec::new();
        for region in store.regions() {
            groups.push(GroupConfig {
                id: region.id,
                initial: peers(&region),
                machine: store.machine(region.id)?,
            });
        }
        let view = RunningStore {
            store,
            running_groups: groups.iter().map(|group| group.id).collect(),
            frozen_since: BTreeMap::new(),
            stale_logs_removed: false,
        };
        Ok((groups, view))
    }

    fn lease_ticks(&self) -> u64 {
        crate::LEASE_TICKS
    }

    fn sleep_ticks(&self) -> Option<u64> {
        self.idle_regions_sleep.then_some(SLEEP_TICKS)
    }

    fn on_start(world: &mut World<'_, Stores>) {
        for client in 0..world.options().clients {
            let first_event = match world.service.mode {
                Mode::Raw => Event::Client(client),
                Mode::Txn => {
                    let first_request_id = 0;
                    Event::BankClient(client, first_request_id)
                }
            };
            world.schedule(u64::from(client) * MS, first_event);
        }
        for node in 1..=world.options().members {
            world.schedule(node * 100 * MS, Event::Heartbeat(node));
            world.schedule(node * 30 * MS, Event::PlanMergeSteps(node));
        }
        world.schedule(2_000 * MS, Event::RandomOperation);
    }

    fn on_event(world: &mut World<'_, Stores>, event: Event) {
        match event {
            Event::Client(client) => clients::start_operation(world, client),
            Event::ClientTimeout(client, op) => clients::abandon_operation(world, client, op),
            Event::BankClient(client, request_id) => bank_clients::resume(world, client, request_id),
            Event::Heartbeat(node) => driver::send_heartbeat(world, node),
            Event::PlanMergeSteps(node) => driver::plan_merge_steps(world, node),
            Event::ProposeMergeStep(step) => driver::propose_merge_step(world, *step),
            Event::RandomOperation => driver::start_random_operation(world),
        }
    }

    fn on_reply(world: &mut World<'_, Stores>, requester: Requester, node: NodeId, reply: Reply, at: u64) {
        match requester {
            Requester::Client(client, op) => clients::handle_reply(world, client, op, node, reply, at),
            Requester::BankClient(client, request_id) => {
                bank_clients::handle_reply(world, client, request_id, reply, at)
            }
            Requester::Driver(event_kind) => driver::handle_reply(world, event_kind, &reply),
        }
    }

    fn on_request_lost(world: &mut World<'_, Stores>, requester: Requester) {
        // A bank client relies on its own timeout, and the driver does not wait for replies.
        if let Requester::Client(client, op) = requester {
            clients::abandon_operation(world, client, op);
        }
    }

    fn after_round(world: &mut World<'_, Stores>, node: NodeId, _leader: Option<LeaderInfo>, _at: u64) {
        sync_raft_groups(world, node);
    }

    fn on_unknown_group(world: &mut World<'_, Stores>, node: NodeId, group: GroupId, _from: NodeId) {
        driver::join_region(world, node, group);
    }

    fn successes(&self) -> u64 {
        self.clients.successes + self.bank_clients.history.borrow().ended_count()
    }

    fn quiesce_clients(&mut self) {
        self.is_quiescing = true;
        self.bank_clients.close();
    }

    fn pending_work(world: &World<'_, Stores>) -> Option<&'static str> {
        let is_busy = world.service.clients.is_busy() || world.service.bank_clients.is_busy();
        if is_busy { Some("a client waits") } else { None }
    }

    fn difference(world: &World<'_, Stores>) -> Option<String> {
        if let Some(busy) = Stores::pending_work(world) {
            return Some(busy.to_owned());
        }
        let mut check = world.service.convergence_check.borrow_mut();
        if world.now >= check.next_check_at {
            check.next_check_at = world.now + CONVERGENCE_CHECK_INTERVAL_US;
            check.divergence = find_divergence(world);
        }
        check.divergence.clone()
    }

    /// Always fails: stores hold different regions, so digests of whole stores cannot be compared.
    /// `difference` compares the stores region by region instead.
    fn digest(_view: &RunningStore) -> Result<u64, String> {
        Err("regions are compared one by one".to_owned())
    }

    fn finish(world: &mut World<'_, Stores>) -> Result<(), String> {
        if world.service.mode == Mode::Txn {
            let history = world.service.bank_clients.history.borrow();
            for (kind, count) in history.event_counts() {
                world.faults.add_service_event(kind, *count);
            }
            return history.check();
        }
        world.service.clients.finish();
        history::check(&world.service.clients.records)
    }

    fn totals(&self) -> Totals {
        let records = &self.clients.records;
        let unknown = records.iter().filter(|r| r.returned_at.is_none()).count() as u64;
        let bank = self.bank_clients.history.borrow();
        Totals {
            operations: records.len() as u64 + bank.transaction_count(),
            unknown_outcomes: unknown + bank.transaction_count() - bank.ended_count(),
        }
    }
}

/// Returns the initial region, which covers the raw or the transactional half of the `DEFAULT` keyspace.
fn first_region(mode: Mode) -> Region {
    let (start, end) = bounds(mode, DEFAULT);
    let replicas = (1..=REPLICAS as u64).map(|store| Replica {
        store,
        learner: false,
    });
    Region {
        id: 1,
        start,
        end,
        epoch: Epoch {
            conf_ver: 1,
            version: 1,
        },
        replicas: replicas.collect(),
        ..Region::default()
    }
}

/// Runs one seed with the given number of stores.
pub fn run(seed: u64, stores: u64, bug: Option<Bug>) -> std::io::Result<Report> {
    let options = Options {
        // At the end, all faults are healed and all stores must converge.
        mode: Ending::Safety,
        agree_ms: CONVERGENCE_TIMEOUT_MS,
        ..Options::from_seed(seed, stores)
    };
    let mode = match bug {
        Some(bug) => bug.mode(),
        None if seed % 2 == 1 => Mode::Txn,
        None => Mode::Raw,
    };
    let bank_client_count = if mode == Mode::Txn { options.clients } else { 0 };
    let decide_per_mille = match seed % 5 {
        // The upgrade is not finalized.
        0 => 0,
        // Commands and decisions are in flight together, as they are just after a finalization.
        1 => 700,
        _ => 1_000,
    };
    sim::run(&options, |options, mut rng| Stores {
        bug,
        mode,
        idle_regions_sleep: seed % 4 >= 2,
        bank_clients: BankClients::new(bank_client_count, decide_per_mille, rng.fork()),
        clients: Clients::new(options, rng.fork()),
        driver: Driver::new(first_region(mode)),
        initial_region: first_region(mode),
        rng,
        is_quiescing: false,
        convergence_check: RefCell::default(),
    })
}

/// Runs `seeds` consecutive seeds, starting at `first`. See [`testkit::sim::run_many`].
pub fn run_many(
    first: u64,
    seeds: u64,
    stores: u64,
    jobs: usize,
    progress: impl Fn(&Report) + Sync,
) -> Result<Summary, String> {
    let run = |seed| run(seed, stores, None);
    let repro_command = |seed| format!("cargo xtask sim stores --seed {seed} --members {stores}");
    sim::run_many(first, seeds, jobs, &run, &repro_command, progress)
}

/// Looks for a planted bug in at most `seeds` seeds.
pub fn find_bug(bug: Bug, first: u64, seeds: u64, stores: u64) -> std::io::Result<Option<Report>> {
    sim::find_violation(first, seeds, |seed| run(seed, stores, Some(bug)))
}
