//! Deterministic simulation of whole Chainfire clusters. It is a development tool, and no shipped program
//! links it.
//!
//! # What it is
//! A service for `testkit`'s simulator. It runs the real `raft-host`, the server's real state machine on an
//! in-memory `kv-engine`, and the real watch streams and lease logic, in one thread with a virtual clock.
//! Simulated clients, lease owners and watchers use the cluster as etcd's users do, while members are killed,
//! partitioned, paused, replaced and restored from snapshots.
//!
//! *True time* is the simulator's clock, in microseconds; each member's own clock drifts from it. A *round*
//! is one pass of a member over its inbox. A *read barrier* is a Raft read-index request.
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
mod records;
mod replay;
mod watchers;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use chainfire_core::watch::Response;
use chainfire_member::simulation::Member;
use kv_engine::Engine;
use raft_host::{GroupConfig, LeaderInfo, Reply, Role};
use testkit::sim::{self, BootContext, Fault, MS, Options, Report, Service, SimRng, Summary, Totals, World};

use crate::records::{Outcome, Record, RunHistory};
use audit::{AuditedMachine, SharedAudit};
use clients::Clients;
use leases::{LeaderTask, LeaseProposal, Leases, RenewalAttempt};
use watchers::Watchers;

pub use bug::Bug;

/// Simulated time allowed at the end of a run for leases to expire, watch events to arrive, and members to
/// converge.
const CONVERGENCE_TIMEOUT_MS: u64 = 40_000;

/// Clients to add to the simulator's default, which is sized for its simpler register workload.
const EXTRA_CLIENTS: u32 = 3;

/// Length of a tick on a member's own clock.
const LOCAL_TICK_US: u64 = 100_000;

/// The simulated service: the state of its clients, and the record of what the members applied.
#[derive(Debug)]
pub struct Chainfire {
    bug: Option<Bug>,
    audit: SharedAudit,
    clients: Clients,
    leases: Leases,
    watchers: Watchers,
    /// When the simulator ended the faults, in microseconds of true time.
    healed_at: u64,
}

/// The state of a running member that the simulated clients and tasks can access.
#[derive(Debug)]
pub struct MemberView {
    member: Member,
    /// The member's local clock in milliseconds, which drifts from true time.
    clock: Arc<AtomicU64>,
    /// The term and role that the member's lease task last observed.
    observed_role: (u64, Role),
}

impl MemberView {
    /// Whether the member's lease task believes that the member is the leader of `term`.
    fn leads_term(&self, term: u64) -> bool {
        self.observed_role == (term, Role::Leader)
    }
}

/// An event on the simulator's timeline.
///
/// Events of a member's lease task carry the generation of its process, which changes with each restart.
/// Watch events carry the number of their connection, `session`. An event with an outdated number is ignored.
#[derive(Debug)]
#[expect(private_interfaces, reason = "only this crate constructs events")]
pub enum Event {
    /// A client starts its next operation.
    Client { client: u32 },
    /// A client's operation times out.
    ClientTimeout { client: u32, op_id: u64 },
    /// A lease's owner sends a renewal.
    KeepAlive { lease_index: usize },
    /// A forwarded renewal reaches the leader.
    PeerRenew {
        from: u64,
        to: u64,
        attempt: RenewalAttempt,
    },
    /// The leader retries a renewal.
    RetryRenewal { node: u64, attempt: RenewalAttempt },
    /// The result of a forwarded renewal reaches the lease's owner.
    Renewed { attempt: RenewalAttempt, ttl_s: i64 },
    /// A member's lease task notices a change of term or role.
    LeaderChangeObserved { node: u64, generation: u64 },
    /// A new leader retries its read barrier.
    RetryLeaderBarrier { task: LeaderTask },
    /// The leader checks its lease timers.
    CheckLeaseTimers { task: LeaderTask },
    /// The leader proposes a lease expiry, or a checkpoint, which stores remaining TTLs for the next leader.
    ProposeLeaseCommand { proposal: LeaseProposal },
    /// A watch client takes its next action.
    Watch { client: usize },
    /// A member finishes registering a watcher.
    WatcherRegistered {
        client: usize,
        session: u64,
        watch_id: i64,
    },
    /// A watch stream's task runs.
    Pump { client: usize, session: u64 },
    /// A watch stream's read from storage completes.
    StorageReadDone { client: usize, session: u64 },
    /// A watch response reaches its client.
    WatchResponseArrived {
        client: usize,
        session: u64,
        response: Box<Response>,
    },
}

/// Identifies a request that is waiting for a reply from a member's Raft host.
#[derive(Debug)]
#[expect(private_interfaces, reason = "only this crate constructs requests")]
pub enum PendingRequest {
    /// A client's proposal or linearizable read.
    Operation {
        client: u32,
        op_id: u64,
        to_follower: bool,
    },
    /// The read barrier before a lease renewal.
    Renew { attempt: RenewalAttempt },
    /// The read barrier after which a new leader starts its lease timers.
    LeaderBarrier { task: LeaderTask },
    /// The proposal of a lease expiry or checkpoint.
    LeaseCommand { proposal: LeaseProposal },
}

/// Updates the shared true time, and the local clock of `node`.
fn set_clock(world: &World<'_, Chainfire>, node: u64) {
    world.service.audit.now.store(world.now, Ordering::Relaxed);
    if let Some(view) = world.view(node) {
        // A member counts each of its ticks as 100 ms, however long the tick is in true time.
        let true_tick_us = world.tick_us(node).max(1);
        let local_us = world.now * LOCAL_TICK_US / true_tick_us;
        let local_ms = local_us / MS;
        view.clock.store(local_ms, Ordering::Relaxed);
    }
}

impl Service for Chainfire {
    type View = MemberView;
    type Event = Event;
    type RequestContext = PendingRequest;
    // The counters that the clients increase. Each must be nonzero for the runs to count as complete.
    const REQUIRED_EVENTS: &'static [&'static str] = &[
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

    fn open(&mut self, boot: &BootContext<'_>) -> Result<(Vec<GroupConfig>, MemberView), String> {
        let clock = Arc::new(AtomicU64::new(0));
        let injected_bug = self.bug.and_then(Bug::state_machine_bug);
        let (inner, member) = Member::open(
            Engine::memory_buffered(boot.disk, sim::ENGINE_BUFFER_BYTES),
            clock.clone(),
            injected_bug,
        )?;
        let machine = AuditedMachine {
            node: boot.node,
            applied: inner.applied_index(),
            inner,
            member: member.clone(),
            journal: boot.journal.clone(),
            audit: self.audit.clone(),
        };
        let observed_role = (0, Role::Follower);
        Ok((
            boot.one_group(Box::new(machine)),
            MemberView {
                member,
                clock,
                observed_role,
            },
        ))
    }

    fn on_start(world: &mut World<'_, Chainfire>) {
        // Stagger the first actions of the clients.
        for client in 0..world.service.clients.count() {
            world.schedule(u64::from(client) * MS, Event::Client { client });
        }
        for client in 0..world.service.watchers.count() {
            world.schedule((client as u64 + 1) * 300 * MS, Event::Watch { client });
        }
    }

    fn on_event(world: &mut World<'_, Chainfire>, event: Event) {
        match event {
            Event::Client { client } => clients::start_operation(world, client),
            Event::ClientTimeout { client, op_id } => clients::on_no_reply(world, client, op_id),
            Event::KeepAlive { lease_index } => leases::keep_alive(world, lease_index),
            Event::PeerRenew { from, to, attempt } => leases::on_forwarded_renewal(world, from, to, attempt),
            Event::RetryRenewal { node, attempt } => leases::retry_renewal(world, node, attempt),
            Event::Renewed { attempt, ttl_s } => leases::on_renewed(world, attempt, ttl_s),
            Event::LeaderChangeObserved { node, generation } => {
                leases::observe_leader_change(world, node, generation)
            }
            Event::RetryLeaderBarrier { task } => leases::start_leader_barrier(world, task),
            Event::CheckLeaseTimers { task } => leases::check_timers(world, task),
            Event::ProposeLeaseCommand { proposal } => leases::propose_lease_command(world, proposal),
            Event::Watch { client } => watchers::step_client(world, client),
            Event::WatcherRegistered {
                client,
                session,
                watch_id,
            } => watchers::on_registered(world, client, session, watch_id),
            Event::Pump { client, session } => watchers::pump(world, client, session),
            Event::StorageReadDone { client, session } => watchers::on_storage_read(world, client, session),
            Event::WatchResponseArrived {
                client,
                session,
                response,
            } => watchers::on_response(world, client, session, *response),
        }
    }

    fn on_reply(world: &mut World<'_, Chainfire>, pending: PendingRequest, node: u64, reply: Reply, at: u64) {
        match pending {
            PendingRequest::Operation {
                client,
                op_id,
                to_follower,
            } => {
                if to_follower && matches!(reply, Reply::Proposed(_, Ok(_))) {
                    world.faults.add(Fault::ProposalForwarded, 1);
                }
                clients::on_reply(world, client, op_id, node, reply, at);
            }
            PendingRequest::Renew { attempt } => leases::on_renewal_barrier(world, node, attempt, &reply, at),
            PendingRequest::LeaderBarrier { task } => leases::on_leader_barrier(world, task, &reply, at),
            PendingRequest::LeaseCommand { proposal } => {
                leases::on_lease_command_reply(world, &proposal, &reply, at)
            }
        }
    }

    fn on_request_lost(world: &mut World<'_, Chainfire>, pending: PendingRequest) {
        if let PendingRequest::Operation { client, op_id, .. } = pending {
            clients::on_no_reply(world, client, op_id);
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

    fn on_healed(world: &mut World<'_, Chainfire>) {
        world.service.healed_at = world.now;
    }

    fn successes(&self) -> u64 {
        self.clients.successes
    }

    fn quiesce_clients(&mut self) {
        self.clients.is_draining = true;
    }

    fn pending_work(world: &World<'_, Chainfire>) -> Option<&'static str> {
        let service = &world.service;
        let has_leases = |node: u64| {
            world
                .view(node)
                .is_some_and(|view| !view.member.leases().is_empty())
        };
        let published_revision = |node: u64| world.view(node).map(|view| view.member.published());
        if service.clients.is_busy() {
            Some("a client operation is in flight")
        } else if world.leader().is_none_or(has_leases) {
            // Without a leader, no lease can expire, so that counts as pending too.
            Some("a lease has not expired")
        } else if service.watchers.is_busy(published_revision) {
            Some("a watcher has undelivered events")
        } else {
            None
        }
    }

    fn digest(view: &MemberView) -> Result<u64, String> {
        view.member.digest()
    }

    fn finish(world: &mut World<'_, Chainfire>) -> Result<(), String> {
        let now = world.now;
        world.service.clients.finish(now);
        world.service.watchers.finish();

        let log = world.service.audit.log.lock().clone();
        let replay = replay::replay(log)?;
        world
            .faults
            .add_service_event("LeaseExpired", replay.expired_lease_count());

        let service = &world.service;
        let history = RunHistory {
            operations: &service.clients.records,
            dropped: &service.clients.dropped,
            watchers: &service.watchers.all,
            leases: &service.leases.all,
            leaders: &service.leases.leaders,
            timer_starts: &service.leases.timer_starts,
            healed_at: service.healed_at,
        };
        check::check_run(world, &history, &replay)
    }

    fn totals(&self) -> Totals {
        let unknown = |record: &&Record| matches!(record.outcome, Outcome::Unknown);
        Totals {
            operations: self.clients.records.len() as u64,
            unknown_outcomes: self.clients.records.iter().filter(unknown).count() as u64,
        }
    }
}

/// Runs one seed.
pub fn run(seed: u64, members: u64, bug: Option<Bug>) -> std::io::Result<Report> {
    let mut options = Options {
        planted_bug: bug.and_then(Bug::host_bug),
        agree_ms: CONVERGENCE_TIMEOUT_MS,
        ..Options::from_seed(seed, members)
    };
    options.clients += EXTRA_CLIENTS;
    sim::run(&options, |options, mut rng: SimRng| Chainfire {
        bug,
        audit: SharedAudit::default(),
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
    let run_seed = |seed| run(seed, members, None);
    let replay_command = |seed| format!("cargo xtask sim chainfire --seed {seed} --members {members}");
    sim::run_many(first, seeds, jobs, &run_seed, &replay_command, progress)
}

/// Runs at most `seeds` seeds with `bug` injected, and returns the report of the first run that detects it.
pub fn find_bug(bug: Bug, first: u64, seeds: u64, members: u64) -> std::io::Result<Option<Report>> {
    sim::find_violation(first, seeds, |seed| run(seed, members, Some(bug)))
}

/// The Chainfire-specific kinds of event that a complete run must exercise.
pub fn kinds() -> &'static [&'static str] {
    Chainfire::REQUIRED_EVENTS
}
