//! Deterministic simulation of whole Chainfire clusters. It is a development tool, and no shipped program
//! links it.
//!
//! # What it is
//! A service for `testkit`'s simulator. It runs the real `raft-host`, the server's real state machine on an
//! in-memory `kv-engine`, and the real watch streams and lease logic, in one thread with a virtual clock.
//! Simulated clients, lease owners and watchers use the cluster as etcd's users do, while members are killed,
//! partitioned, paused, replaced and restored from snapshots.
//!
//! # What it does not cover
//! Sockets, gRPC and async tasks. The server's async code does not run here; `chainfire-server` tests it with
//! real processes.
//!
//! # Entry points
//! [`run`], [`run_many`], [`find_bug`]; `cargo xtask sim chainfire`.
//!
//! # Invariants
//! 1. A seed fully determines a run.
//! 2. The reference model shares no code with the implementation that it checks.
//! 3. Every checker is validated by an injected bug ([`Bug`]).
//!
//! ```text
//!   clients, lease owners, watchers ──> members: raft-host, state machine, watches, leases ──> applied log and results
//!                 │ observed history                                                                │
//!                 '───────────────> check/: kv, registers, watch, lease <── Model <── replay ───────'
//! ```

mod audit;
mod bug;
mod check;
mod clients;
mod leases;
mod model;
mod ops;
mod watchers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use chainfire_core::watch::Response;
use chainfire_member::simulation::{Command, Member};
use kv_engine::Engine;
use raft_host::{GroupConfig, LeaderInfo, Reply, Role};
use testkit::sim::{self, Boot, Fault, MS, Options, Report, Service, SimRng, Summary, Totals, World};

use audit::{Audited, Notes};
use clients::{Clients, Outcome};
use leases::{Attempt, Leases};
use watchers::Watchers;

pub use bug::Bug;

/// Simulated time allowed at the end of a run for leases to expire, watch events to arrive, and members to
/// converge.
const AGREE_MS: u64 = 40_000;

/// Clients to add to the simulator's default, which is sized for its simpler register workload.
const MORE_CLIENTS: u32 = 3;

/// The simulated service: the state of its clients, and the record of what the members applied.
#[derive(Debug)]
pub struct Chainfire {
    bug: Option<Bug>,
    notes: Notes,
    clients: Clients,
    leases: Leases,
    watchers: Watchers,
    /// When the simulator ended the faults, in microseconds of true time.
    healed_at: u64,
}

/// The state of a running member that the simulated clients and tasks can access.
#[derive(Debug)]
pub struct View {
    member: Member,
    /// The member's local clock in milliseconds, which drifts from true time.
    clock: Arc<AtomicU64>,
    /// The term and role that the member's lease task last observed.
    seen: (u64, Role),
}

/// An event on the simulator's timeline.
///
/// Events of a member's lease task carry the incarnation of its process, so that they are ignored after a
/// restart.
#[derive(Debug)]
#[expect(missing_docs, reason = "the handlers document the fields")]
#[expect(private_interfaces, reason = "only this crate constructs events")]
pub enum Event {
    /// A client starts its next operation.
    Client { client: u32 },
    /// A client's operation times out.
    GiveUp { client: u32, op: u64 },
    /// A lease's owner sends a renewal.
    KeepAlive { lease: usize },
    /// A forwarded renewal reaches the leader.
    PeerRenew { from: u64, at: u64, attempt: Attempt },
    /// The leader retries a renewal.
    RenewAgain { node: u64, attempt: Attempt },
    /// The result of a forwarded renewal reaches the lease's owner.
    Renewed { attempt: Attempt, ttl_s: i64 },
    /// A member's lease task notices a change of term or role.
    LeaderSeen { node: u64, life: u64 },
    /// A new leader retries its read barrier.
    LeadAgain { node: u64, life: u64, term: u64 },
    /// The leader checks its lease timers.
    LookAtLeases { node: u64, life: u64, term: u64 },
    /// The leader proposes a lease expiry or checkpoint.
    Expire {
        node: u64,
        life: u64,
        term: u64,
        command: Command,
        ids: Vec<i64>,
    },
    /// A watch client takes its next action.
    Watch { client: usize },
    /// A member finishes registering a watcher.
    Enrolled {
        client: usize,
        session: u64,
        watch_id: i64,
    },
    /// A watch stream's task runs.
    Pump { client: usize, session: u64 },
    /// A watch stream's read from storage completes.
    Stored { client: usize, session: u64 },
    /// A watch response reaches its client.
    Told {
        client: usize,
        session: u64,
        response: Box<Response>,
    },
}

/// Identifies a request that is waiting for a reply from a member's Raft host.
#[derive(Debug)]
#[expect(missing_docs, reason = "the handlers document the fields")]
#[expect(private_interfaces, reason = "only this crate constructs requests")]
pub enum Ask {
    /// A client's proposal or linearizable read.
    Operation { client: u32, op: u64, to_follower: bool },
    /// The read barrier before a lease renewal.
    Renew { attempt: Attempt },
    /// The read barrier after which a new leader starts its lease timers.
    Lead { life: u64, term: u64 },
    /// The proposal of a lease expiry or checkpoint.
    Expire {
        life: u64,
        term: u64,
        command: Command,
        ids: Vec<i64>,
    },
}

/// Updates the shared true time, and the local clock of `node`.
fn set_clock(world: &World<'_, Chainfire>, node: u64) {
    world.service.notes.now.store(world.now, Ordering::Relaxed);
    if let Some(view) = world.view(node) {
        let own = world.now * 100_000 / world.tick_us(node).max(1) / MS;
        view.clock.store(own, Ordering::Relaxed);
    }
}

impl Service for Chainfire {
    type View = View;
    type Event = Event;
    type Ask = Ask;
    const KINDS: &'static [&'static str] = &[
        "LinearizableRead",
        "SerializableRead",
        "PastRead",
        "CompactedRead",
        "FutureRead",
        "ReadingTxn",
        "WritingTxn",
        "WriteRefused",
        "Compaction",
        "LeaseGranted",
        "LeaseRenewed",
        "LeaseFoundGone",
        "LeaseCheckpoint",
        "LeaseRevoked",
        "LeaseExpired",
        "WatchCreated",
        "WatchEvents",
        "WatchFragment",
        "WatchProgress",
        "WatchFromStorage",
        "WatchClientSlow",
        "WatchBroken",
        "WatchResumed",
        "WatchCancelled",
        "WatchCompacted",
    ];

    fn open(&mut self, boot: &Boot<'_>) -> Result<(Vec<GroupConfig>, View), String> {
        let clock = Arc::new(AtomicU64::new(0));
        let plant = self.bug.and_then(Bug::machine);
        let (inner, member) = Member::open(Engine::memory(boot.disk), clock.clone(), plant)?;
        let machine = Audited {
            node: boot.node,
            applied: inner.applied_index(),
            inner,
            member: member.clone(),
            journal: boot.journal.clone(),
            notes: self.notes.clone(),
        };
        let seen = (0, Role::Follower);
        Ok((boot.one_group(Box::new(machine)), View { member, clock, seen }))
    }

    fn begin(world: &mut World<'_, Chainfire>) {
        for client in 0..world.service.clients.count() {
            world.schedule(u64::from(client) * MS, Event::Client { client });
        }
        for client in 0..world.service.watchers.count() {
            world.schedule((client as u64 + 1) * 300 * MS, Event::Watch { client });
        }
    }

    fn act(world: &mut World<'_, Chainfire>, event: Event) {
        match event {
            Event::Client { client } => clients::act(world, client),
            Event::GiveUp { client, op } => clients::lost(world, client, op),
            Event::KeepAlive { lease } => leases::keep_alive(world, lease),
            Event::PeerRenew { from, at, attempt } => leases::peer_renew(world, from, at, attempt),
            Event::RenewAgain { node, attempt } => leases::renew_again(world, node, attempt),
            Event::Renewed { attempt, ttl_s } => leases::renewed(world, attempt, ttl_s),
            Event::LeaderSeen { node, life } => leases::leader_seen(world, node, life),
            Event::LeadAgain { node, life, term } => leases::lead_barrier(world, node, life, term),
            Event::LookAtLeases { node, life, term } => leases::look(world, node, life, term),
            Event::Expire {
                node,
                life,
                term,
                command,
                ids,
            } => leases::expire(world, node, life, term, command, ids),
            Event::Watch { client } => watchers::act(world, client),
            Event::Enrolled {
                client,
                session,
                watch_id,
            } => watchers::enrolled(world, client, session, watch_id),
            Event::Pump { client, session } => watchers::pump(world, client, session),
            Event::Stored { client, session } => watchers::stored(world, client, session),
            Event::Told {
                client,
                session,
                response,
            } => watchers::told(world, client, session, *response),
        }
    }

    fn answered(world: &mut World<'_, Chainfire>, ask: Ask, node: u64, reply: Reply, at: u64) {
        match ask {
            Ask::Operation {
                client,
                op,
                to_follower,
            } => {
                if to_follower && matches!(reply, Reply::Proposed(_, Ok(_))) {
                    world.faults.add(Fault::ProposalForwarded, 1);
                }
                clients::answered(world, client, op, node, reply, at);
            }
            Ask::Renew { attempt } => leases::barrier_passed(world, node, attempt, &reply, at),
            Ask::Lead { life, term } => leases::lead(world, node, life, term, &reply, at),
            Ask::Expire {
                life,
                term,
                command,
                ids,
            } => leases::expired(world, node, (life, term), (&command, &ids), &reply, at),
        }
    }

    fn lost(world: &mut World<'_, Chainfire>, ask: Ask) {
        if let Ask::Operation { client, op, .. } = ask {
            clients::lost(world, client, op);
        }
    }

    fn before_round(world: &mut World<'_, Chainfire>, node: u64) {
        set_clock(world, node);
    }

    fn after_round(world: &mut World<'_, Chainfire>, node: u64, leader: Option<LeaderInfo>, at: u64) {
        if let Some(info) = leader {
            leases::leader_changed(world, node, info, at);
        }
        watchers::after_round(world, node, at);
    }

    fn healed(world: &mut World<'_, Chainfire>) {
        world.service.healed_at = world.now;
    }

    fn successes(&self) -> u64 {
        self.clients.successes
    }

    fn rest(&mut self) {
        self.clients.resting = true;
    }

    fn busy(world: &World<'_, Chainfire>) -> Option<&'static str> {
        let service = &world.service;
        let leases = |node: u64| {
            world
                .view(node)
                .is_some_and(|view| !view.member.leases().is_empty())
        };
        let published = |node: u64| Some(world.view(node)?.member.published());
        if service.clients.busy() {
            Some("a client operation is in flight")
        } else if world.leader().is_none_or(leases) {
            Some("a lease has not expired")
        } else if service.watchers.busy(published) {
            Some("a watcher has undelivered events")
        } else {
            None
        }
    }

    fn digest(view: &View) -> Result<u64, String> {
        view.member.digest()
    }

    fn finish(world: &mut World<'_, Chainfire>) -> Result<(), String> {
        let now = world.now;
        world.service.clients.finish(now);
        world.service.watchers.finish();
        check::all(world)
    }

    fn totals(&self) -> Totals {
        let unknown = |record: &&clients::Record| matches!(record.outcome, Outcome::Unknown);
        Totals {
            operations: self.clients.records.len() as u64,
            unknown: self.clients.records.iter().filter(unknown).count() as u64,
        }
    }
}

/// Runs one seed.
pub fn run(seed: u64, members: u64, bug: Option<Bug>) -> std::io::Result<Report> {
    let mut options = Options {
        plant: bug.and_then(Bug::host),
        ..Options::of(seed, members)
    };
    options.agree_ms = AGREE_MS;
    options.clients += MORE_CLIENTS;
    sim::run(&options, |options, mut rng: SimRng| Chainfire {
        bug,
        notes: Notes::default(),
        clients: Clients::new(options.clients, rng.fork()),
        leases: Leases::new(rng.fork()),
        watchers: Watchers::new(rng.fork()),
        healed_at: 0,
    })
}

/// Runs `seeds` consecutive seeds, starting at `first`. See [`sim::run_many`].
pub fn run_many(
    first: u64,
    seeds: u64,
    members: u64,
    jobs: usize,
    progress: impl Fn(&Report) + Sync,
) -> Result<Summary, String> {
    let run = |seed| run(seed, members, None);
    let repeat = |seed| format!("cargo xtask sim chainfire --seed {seed} --members {members}");
    sim::run_many(first, seeds, jobs, &run, &repeat, progress)
}

/// Runs at most `seeds` seeds with `bug` injected, and returns the report of the first run that detects it.
pub fn find_bug(bug: Bug, first: u64, seeds: u64, members: u64) -> std::io::Result<Option<Report>> {
    sim::find(first, seeds, |seed| run(seed, members, Some(bug)))
}

/// The Chainfire-specific kinds of event that a complete run must exercise.
pub fn kinds() -> &'static [&'static str] {
    Chainfire::KINDS
}
