//! Simulation of whole stores, whose regions are split, merged and moved while faults are injected.
//!
//! ```text
//!   clients --route by the driver's map or a store's own view--> region leader: put, compare-and-swap, read
//!   driver:  heartbeats --> RegionMap --> flaredb_core::schedule --> operators;  plus random splits, transfers, moves
//!   leaders of frozen regions --flaredb_core::merge::next--> absorb, fence, thaw;  delayed, and possibly repeated
//! ```
//! Odd seeds run transactions ([`crate::bank`]) instead of raw operations. In every other pair of seeds, idle
//! regions sleep.
//!
//! A run checks that:
//! - each raw key is linearizable, whichever region holds it, and transactions have snapshot isolation;
//! - no two regions on a store overlap;
//! - at the end, the regions cover the key space exactly once, all replicas of a region are equal, and no
//!   stale replica remains.

mod clients;
mod driver;
mod tellers;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use flaredb_core::keys::{DEFAULT, Mode, bounds};
use flaredb_core::region::{Epoch, Region, Replica};
use flaredb_server::simulation::{Planted, Stand};
use raft_host::{GroupConfig, GroupId, Input, LeaderInfo, NodeId, Peer, Reply, Role};
use testkit::sim::registers::history;
use testkit::sim::{
    self, Boot, MS, Mode as Ending, Options, Report, Service, SimRng, Summary, Totals, World,
};

use clients::Clients;
use driver::{Carry, Driver};
use tellers::Tellers;

/// Replicas of each region.
const REPLICAS: usize = 3;
/// Idle ticks before a region sleeps. It is low enough that any pause of the clients triggers it.
const SLEEP_TICKS: u64 = 2;
/// Simulated time allowed at the end of a run for moves to finish and replicas to converge.
const AGREE_MS: u64 = 60_000;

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
    /// See [`Planted::ReadPastLocks`].
    ReadPastLocks,
    /// See [`Planted::CommitInThePast`].
    CommitInThePast,
    /// See [`Planted::LateSealFallsBack`].
    LateSealFallsBack,
}

impl Bug {
    /// Every bug, with the number of seeds within which it must be found.
    pub const ALL: [(Bug, u64); 9] = [
        (Bug::AbsorbUnfrozen, 40),
        (Bug::HastyThaw, 100),
        (Bug::ForgottenMerge, 400),
        (Bug::StaleBorders, 1000),
        (Bug::UnsyncedAnswer, 1000),
        (Bug::ForgottenWindow, 40),
        (Bug::ReadPastLocks, 40),
        (Bug::CommitInThePast, 40),
        (Bug::LateSealFallsBack, 100),
    ];

    /// Returns the workload that exposes this bug.
    fn mode(self) -> Mode {
        match self {
            Bug::ForgottenWindow | Bug::ReadPastLocks | Bug::CommitInThePast | Bug::LateSealFallsBack => {
                Mode::Txn
            }
            _ => Mode::Raw,
        }
    }

    /// Returns the corresponding [`Planted`] bug, if this bug is in the store's own code.
    fn planted(self) -> Option<Planted> {
        match self {
            Bug::ForgottenMerge => Some(Planted::ForgottenMerge),
            Bug::ReadPastLocks => Some(Planted::ReadPastLocks),
            Bug::CommitInThePast => Some(Planted::CommitInThePast),
            Bug::LateSealFallsBack => Some(Planted::LateSealFallsBack),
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
        }
    }
}

/// The simulated service: the clients of the stores, and the placement driver.
#[derive(Debug)]
pub struct Stores {
    bug: Option<Bug>,
    rng: SimRng,
    /// Selects the workload and its half of the keyspace: `clients` for raw mode, or `tellers` for
    /// transactions.
    mode: Mode,
    sleeps: bool,
    clients: Clients,
    tellers: Tellers,
    driver: Driver,
    first: Region,
    /// Set at the end of a run, when no new operations or merges may start.
    resting: bool,
    /// The time of the next convergence check, and the result of the last one.
    compared: RefCell<(u64, Option<String>)>,
}

/// The state of a store while its process is running.
#[derive(Debug)]
pub struct Seen {
    stand: Stand,
    running: BTreeSet<GroupId>,
    /// When this store, as leader, first saw each region frozen.
    frozen: BTreeMap<GroupId, u64>,
    /// Whether the Raft logs of regions that were removed before the last restart have been deleted.
    clean: bool,
}

/// An event that is scheduled in simulated time.
#[derive(Debug)]
pub enum Event {
    /// A raw client starts its next operation.
    Client(u32),
    /// A raw client's operation times out.
    GiveUp(u32, u64),
    /// A bank client's pending request completes or times out.
    Teller(u32, u64),
    /// A store sends a heartbeat to the driver.
    Beat(NodeId),
    /// A store chooses the next merge step for each frozen region that it leads.
    Decide(NodeId),
    /// A store proposes a merge step that it chose earlier.
    Carry(Box<Carry>),
    /// The driver starts a random split, leader transfer or replica move.
    Stir,
}

/// The sender of a request that is waiting for a store's reply.
#[derive(Debug)]
pub enum Ask {
    /// A raw client and the ID of its operation.
    Client(u32, u64),
    /// A bank client and the ID of its request.
    Teller(u32, u64),
    /// The driver, with the kind of event to count if the request succeeds.
    Order(&'static str),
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
fn leads(world: &World<'_, Stores>, node: NodeId, region: GroupId) -> Option<LeaderInfo> {
    let info = world.leader_in(node, region)?;
    (info.role == Role::Leader).then_some(info)
}

/// Starts and stops Raft groups so that they match the regions on a store.
fn follow_regions(world: &mut World<'_, Stores>, node: NodeId) {
    let Some(seen) = world.view(node) else { return };
    let stand = seen.stand.clone();
    let new = stand.regions().into_iter();
    let new: Vec<Region> = new.filter(|region| !seen.running.contains(&region.id)).collect();
    let mut gone = stand.ended();
    if !seen.clean {
        match stand.gone() {
            Ok(all) => gone.extend(all.into_iter().filter(|id| !seen.running.contains(id))),
            Err(why) => return world.fail(why),
        }
    }
    for region in new {
        let machine = match stand.machine(region.id) {
            Ok(machine) => machine,
            Err(why) => return world.fail(format!("region {} cannot be opened: {why}", region.id)),
        };
        let group = GroupConfig {
            id: region.id,
            initial: peers(&region),
            machine,
        };
        if !world.add_group(node, group) {
            return;
        }
        note_running(world, node, region.id, true);
        // After a split, the leader of the parent region campaigns for the new region at once.
        let mother = stand.regions().into_iter().find(|r| r.end == region.start);
        if mother.is_some_and(|mother| leads(world, node, mother.id).is_some()) {
            world.tell(node, Input::Campaign { group: region.id });
        }
    }
    for id in gone {
        if world.remove_group(node, id) {
            note_running(world, node, id, false);
        }
    }
    if let Some((seen, _)) = world.view_mut(node) {
        seen.clean = true;
    }
}

fn note_running(world: &mut World<'_, Stores>, node: NodeId, region: GroupId, runs: bool) {
    if let Some((seen, _)) = world.view_mut(node) {
        if runs {
            seen.running.insert(region);
        } else {
            seen.running.remove(&region);
        }
    }
}

/// Returns a checksum of a region's data on a store.
fn digest(stand: &Stand, region: &Region) -> Result<u64, String> {
    let mut sum = 0;
    stand.each(region, |key, value| {
        sum = crate::mix(sum, u64::from(crc32fast::hash(key)));
        sum = crate::mix(sum, u64::from(crc32fast::hash(value)));
    })?;
    Ok(sum)
}

/// Returns the reason why the stores have not converged yet, or `None` if they have.
fn unrest(world: &World<'_, Stores>) -> Option<String> {
    let driver = &world.service.driver;
    if let Some(flaw) = driver.flaw(&world.service.first) {
        return Some(flaw);
    }
    for entry in driver.map.iter() {
        let region = &entry.region;
        if region.merging.is_some() || region.replicas.len() != REPLICAS {
            return Some(format!("region {region:?} is not at rest"));
        }
        let mut first = None;
        for replica in &region.replicas {
            let store = replica.store;
            let Some(seen) = world.view(store) else {
                return Some(format!("store {store} does not run"));
            };
            let here = seen.stand.region(region.id);
            if here.as_ref() != Some(region) {
                return Some(format!("store {store} has {here:?} instead of {region:?}"));
            }
            let applied = world.status(store, region.id).map(|status| status.applied);
            let found = (applied, digest(&seen.stand, region));
            if *first.get_or_insert_with(|| found.clone()) != found {
                return Some(format!("region {} is not the same on its stores", region.id));
            }
        }
    }
    world.up().into_iter().find_map(|store| {
        let seen = world.view(store)?;
        let left = seen.running.iter().copied().filter(|id| {
            let entry = driver.map.get(*id);
            entry.is_none_or(|entry| entry.region.replica(store).is_none())
        });
        let left: Vec<GroupId> = left.collect();
        let shown = |id: &GroupId| {
            let leader = world.leader_in(store, *id);
            format!("{id} ({:?}, {leader:?})", seen.stand.region(*id))
        };
        let left: Vec<String> = left.iter().map(shown).collect();
        (!left.is_empty()).then(|| format!("store {store} still has regions {left:?}"))
    })
}

impl Service for Stores {
    type View = Seen;
    type Event = Event;
    type Ask = Ask;
    const KINDS: &'static [&'static str] = KINDS;
    const ADMINISTERED: bool = false;

    fn open(&mut self, boot: &Boot<'_>) -> Result<(Vec<GroupConfig>, Seen), String> {
        let planted = self.bug.and_then(Bug::planted);
        let first = self.first.replica(boot.node).map(|_| self.first.clone());
        let stand = Stand::open(boot.node, boot.disk, first.as_slice(), planted)?;
        let mut groups = Vec::new();
        for region in stand.regions() {
            groups.push(GroupConfig {
                id: region.id,
                initial: peers(&region),
                machine: stand.machine(region.id)?,
            });
        }
        let seen = Seen {
            stand,
            running: groups.iter().map(|group| group.id).collect(),
            frozen: BTreeMap::new(),
            clean: false,
        };
        Ok((groups, seen))
    }

    fn lease_ticks(&self) -> u64 {
        crate::LEASE_TICKS
    }

    fn sleep_ticks(&self) -> Option<u64> {
        self.sleeps.then_some(SLEEP_TICKS)
    }

    fn begin(world: &mut World<'_, Stores>) {
        for client in 0..world.options().clients {
            let first = match world.service.mode {
                Mode::Raw => Event::Client(client),
                Mode::Txn => Event::Teller(client, 0),
            };
            world.schedule(u64::from(client) * MS, first);
        }
        for node in 1..=world.options().members {
            world.schedule(node * 100 * MS, Event::Beat(node));
            world.schedule(node * 30 * MS, Event::Decide(node));
        }
        world.schedule(2_000 * MS, Event::Stir);
    }

    fn act(world: &mut World<'_, Stores>, event: Event) {
        match event {
            Event::Client(client) => clients::act(world, client),
            Event::GiveUp(client, op) => clients::lost(world, client, op),
            Event::Teller(client, wish) => tellers::resume(world, client, wish),
            Event::Beat(node) => driver::beat(world, node),
            Event::Decide(node) => driver::decide(world, node),
            Event::Carry(carry) => driver::carry(world, *carry),
            Event::Stir => driver::stir(world),
        }
    }

    fn answered(world: &mut World<'_, Stores>, ask: Ask, node: NodeId, reply: Reply, at: u64) {
        match ask {
            Ask::Client(client, op) => clients::reply(world, client, op, node, reply, at),
            Ask::Teller(client, wish) => tellers::reply(world, client, wish, node, reply, at),
            Ask::Order(what) => driver::reply(world, what, &reply),
        }
    }

    fn lost(world: &mut World<'_, Stores>, ask: Ask) {
        if let Ask::Client(client, op) = ask {
            clients::lost(world, client, op);
        }
    }

    fn after_round(world: &mut World<'_, Stores>, node: NodeId, _leader: Option<LeaderInfo>, _at: u64) {
        follow_regions(world, node);
    }

    fn unknown_group(world: &mut World<'_, Stores>, node: NodeId, group: GroupId, _from: NodeId) {
        driver::join(world, node, group);
    }

    fn successes(&self) -> u64 {
        self.clients.successes + self.tellers.history.borrow().ended()
    }

    fn rest(&mut self) {
        self.resting = true;
        self.tellers.close();
    }

    fn busy(world: &World<'_, Stores>) -> Option<&'static str> {
        (world.service.clients.busy() || world.service.tellers.busy()).then_some("a client waits")
    }

    fn difference(world: &World<'_, Stores>) -> Option<String> {
        if let Some(busy) = Stores::busy(world) {
            return Some(busy.to_owned());
        }
        let mut compared = world.service.compared.borrow_mut();
        if world.now >= compared.0 {
            *compared = (world.now + 200 * MS, unrest(world));
        }
        compared.1.clone()
    }

    fn digest(_view: &Seen) -> Result<u64, String> {
        Err("regions are compared one by one".to_owned())
    }

    fn finish(world: &mut World<'_, Stores>) -> Result<(), String> {
        if world.service.mode == Mode::Txn {
            let history = world.service.tellers.history.borrow();
            for (kind, count) in history.kinds() {
                world.faults.note(kind, *count);
            }
            return history.check();
        }
        world.service.clients.finish();
        history::check(&world.service.clients.records)
    }

    fn totals(&self) -> Totals {
        let records = &self.clients.records;
        let unknown = records.iter().filter(|r| r.returned.is_none()).count() as u64;
        let bank = self.tellers.history.borrow();
        Totals {
            operations: records.len() as u64 + bank.transactions(),
            unknown: unknown + bank.transactions() - bank.ended(),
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
        mode: Ending::Safety,
        agree_ms: AGREE_MS,
        ..Options::of(seed, stores)
    };
    let mode = bug.map_or(if seed % 2 == 1 { Mode::Txn } else { Mode::Raw }, Bug::mode);
    let tellers = if mode == Mode::Txn { options.clients } else { 0 };
    sim::run(&options, |options, mut rng| Stores {
        bug,
        mode,
        sleeps: seed % 4 >= 2,
        tellers: Tellers::new(tellers, bug.and_then(Bug::planted), rng.fork()),
        clients: Clients::new(options, rng.fork()),
        driver: Driver::new(first_region(mode)),
        first: first_region(mode),
        rng,
        resting: false,
        compared: RefCell::default(),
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
    let repeat = |seed| format!("cargo xtask sim stores --seed {seed} --members {stores}");
    sim::run_many(first, seeds, jobs, &run, &repeat, progress)
}

/// Looks for a planted bug in at most `seeds` seeds.
pub fn find_bug(bug: Bug, first: u64, seeds: u64, stores: u64) -> std::io::Result<Option<Report>> {
    sim::find(first, seeds, |seed| run(seed, stores, Some(bug)))
}
