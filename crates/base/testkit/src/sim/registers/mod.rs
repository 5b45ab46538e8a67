//! The simulator's built-in service: registers with put, compare-and-set and linearizable reads. It exercises
//! the consensus layer, which is raft-host with its log, snapshots and membership changes.

mod clients;
pub mod history;
mod machine;

use raft_host::{GroupConfig, Reply, StateMachine};

use self::clients::Clients;
pub use self::machine::Command;
use self::machine::RegisterMachine;
use super::faults::Fault;
use super::options::{HostBug, Options};
use super::service::{BootContext, Service, Totals};
use super::world::{MS, World};
use super::{Report, Summary};

/// The member on which [`Bug::LostApply`] is planted.
const LOSSY_NODE: u64 = 2;
/// That member loses each command whose log index is a multiple of this number.
const LOST_APPLY_INTERVAL: u64 = 23;

/// A bug that is planted to prove that the simulator detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// See [`HostBug::SkippedFsync`].
    SkippedFsync,
    /// A read uses the local state without consulting the leader.
    StaleRead,
    /// One member applies some commands without effect.
    LostApply,
    /// See [`HostBug::DoubleVote`].
    DoubleVote,
    /// See [`HostBug::ReusedReadContext`].
    ReusedReadContext,
    /// See [`HostBug::AckBeforeCommit`].
    AckBeforeCommit,
    /// See [`HostBug::EndlessLease`]. Applies only to backends that use leases.
    EndlessLease,
    /// See [`HostBug::StateAheadOfLog`].
    StateAheadOfLog,
}

impl Bug {
    /// The bugs that the built-in backend can exhibit, each with the number of seeds within which the
    /// simulator must find it.
    pub const ALL: [(Bug, u64); 7] = [
        (Bug::SkippedFsync, 40),
        (Bug::StaleRead, 20),
        (Bug::LostApply, 10),
        (Bug::DoubleVote, 60),
        (Bug::ReusedReadContext, 60),
        (Bug::AckBeforeCommit, 40),
        (Bug::StateAheadOfLog, 60),
    ];

    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::SkippedFsync => "skipped-fsync",
            Bug::StaleRead => "stale-read",
            Bug::LostApply => "lost-apply",
            Bug::DoubleVote => "double-vote",
            Bug::ReusedReadContext => "reused-read-context",
            Bug::AckBeforeCommit => "ack-before-commit",
            Bug::EndlessLease => "endless-lease",
            Bug::StateAheadOfLog => "state-ahead-of-log",
        }
    }

    /// Looks up a bug by its command-line name.
    pub fn from_name(name: &str) -> Option<Bug> {
        Bug::ALL
            .into_iter()
            .map(|(bug, _)| bug)
            .find(|bug| bug.name() == name)
    }

    /// Returns the corresponding [`HostBug`] if this bug is planted below the service.
    fn host_bug(self) -> Option<HostBug> {
        match self {
            Bug::SkippedFsync => Some(HostBug::SkippedFsync),
            Bug::DoubleVote => Some(HostBug::DoubleVote),
            Bug::ReusedReadContext => Some(HostBug::ReusedReadContext),
            Bug::AckBeforeCommit => Some(HostBug::AckBeforeCommit),
            Bug::EndlessLease => Some(HostBug::EndlessLease),
            Bug::StateAheadOfLog => Some(HostBug::StateAheadOfLog),
            Bug::StaleRead | Bug::LostApply => None,
        }
    }
}

/// A member's state machine and a reader for its registers.
pub type OpenedMachine = (Box<dyn StateMachine>, Box<dyn RegisterReader>);

/// The state machine that stores a member's registers: either the built-in one or that of a real service.
pub trait Backend: std::fmt::Debug {
    /// Opens a member's state machine.
    ///
    /// Its commands are encoded [`Command`]s. Its response is one byte: 1 if the command took effect, and 0
    /// for a compare-and-set that did not. It must record what it applies in the journal.
    fn open(&self, boot: &BootContext<'_>) -> Result<OpenedMachine, String>;

    /// Number of idle ticks after which the group goes to sleep, or `None` if it never sleeps.
    fn sleep_ticks(&self) -> Option<u64> {
        None
    }

    /// Duration of a leader's read lease in ticks. With 0, the leader confirms every read with a quorum.
    fn lease_ticks(&self) -> u64 {
        0
    }
}

/// Reads a member's registers directly, bypassing its Raft host.
pub trait RegisterReader: std::fmt::Debug {
    /// Returns the value of a register.
    fn get(&self, key: u64) -> Result<Option<u64>, String>;

    /// Returns a checksum of the whole state.
    fn digest(&self) -> Result<u64, String>;
}

/// The simulator's built-in backend.
#[derive(Debug)]
struct BuiltinBackend {
    has_lost_apply_bug: bool,
}

impl Backend for BuiltinBackend {
    fn open(&self, boot: &BootContext<'_>) -> Result<OpenedMachine, String> {
        let lose_every = if self.has_lost_apply_bug && boot.node == LOSSY_NODE {
            Some(LOST_APPLY_INTERVAL)
        } else {
            None
        };
        let (machine, view) = RegisterMachine::open(boot.node, boot.disk, boot.journal.clone(), lose_every)
            .map_err(|e| e.to_string())?;
        Ok((Box::new(machine), Box::new(view)))
    }
}

/// The registers and their clients.
#[derive(Debug)]
pub struct Registers {
    clients: Clients,
    backend: Box<dyn Backend>,
    has_stale_read_bug: bool,
}

/// A scheduled client event.
#[derive(Debug)]
pub enum Event {
    /// A client starts its next operation.
    StartOperation { client: u32 },
    /// A client's operation times out.
    Timeout { client: u32, op: u64 },
}

/// An operation that is waiting for a member's reply.
#[derive(Debug)]
pub struct PendingRequest {
    client: u32,
    op: u64,
    /// Whether the request went to a member that was not the leader and must forward a proposal.
    to_follower: bool,
}

impl Service for Registers {
    type View = Box<dyn RegisterReader>;
    type Event = Event;
    type RequestContext = PendingRequest;
    const REQUIRED_EVENTS: &'static [&'static str] = &[];

    fn open(&mut self, boot: &BootContext<'_>) -> Result<(Vec<GroupConfig>, Self::View), String> {
        let (machine, view) = self.backend.open(boot)?;
        Ok((boot.one_group(machine), view))
    }

    fn sleep_ticks(&self) -> Option<u64> {
        self.backend.sleep_ticks()
    }

    fn lease_ticks(&self) -> u64 {
        self.backend.lease_ticks()
    }

    fn on_start(world: &mut World<'_, Registers>) {
        for client in 0..world.options.clients {
            world.schedule(
                world.now + u64::from(client) * MS,
                Event::StartOperation { client },
            );
        }
    }

    fn on_event(world: &mut World<'_, Registers>, event: Event) {
        match event {
            Event::StartOperation { client } => world.start_operation(client),
            Event::Timeout { client, op } => world.on_client_timeout(client, op),
        }
    }

    fn on_reply(world: &mut World<'_, Registers>, request: PendingRequest, node: u64, reply: Reply, at: u64) {
        if request.to_follower && matches!(reply, Reply::Proposed(_, Ok(_))) {
            world.faults.add(Fault::ProposalForwarded, 1);
        }
        world.on_client_reply(request.client, request.op, node, reply, at);
    }

    fn on_request_lost(world: &mut World<'_, Registers>, request: PendingRequest) {
        world.on_unknown_outcome(request.client, request.op);
    }

    fn successes(&self) -> u64 {
        self.clients.successes
    }

    fn quiesce_clients(&mut self) {
        self.clients.quiesce();
    }

    fn pending_work(world: &World<'_, Registers>) -> Option<&'static str> {
        world.service.clients.is_busy().then_some("a client waits")
    }

    fn digest(view: &Box<dyn RegisterReader>) -> Result<u64, String> {
        view.digest()
    }

    fn finish(world: &mut World<'_, Registers>) -> Result<(), String> {
        world.service.clients.finish();
        world.check_rejected_not_applied();
        if let Some(violation) = world.violation() {
            return Err(violation);
        }
        history::check(&world.service.clients.records)
    }

    fn totals(&self) -> Totals {
        let records = &self.clients.records;
        Totals {
            operations: records.len() as u64,
            unknown_outcomes: records.iter().filter(|r| r.returned_at.is_none()).count() as u64,
        }
    }
}

/// Runs one seed.
pub fn run(seed: u64, members: u64, bug: Option<Bug>) -> std::io::Result<Report> {
    let has_lost_apply_bug = bug == Some(Bug::LostApply);
    run_on(
        seed,
        members,
        bug,
        Box::new(BuiltinBackend { has_lost_apply_bug }),
    )
}

/// Runs one seed on the given backend. [`Bug::LostApply`] is implemented only by the built-in backend.
pub fn run_on(
    seed: u64,
    members: u64,
    bug: Option<Bug>,
    backend: Box<dyn Backend>,
) -> std::io::Result<Report> {
    let options = Options {
        planted_bug: bug.and_then(Bug::host_bug),
        ..Options::from_seed(seed, members)
    };
    super::run(&options, |options, rng| Registers {
        clients: Clients::new(options, rng),
        backend,
        has_stale_read_bug: bug == Some(Bug::StaleRead),
    })
}

/// Runs `seeds` consecutive seeds starting at `first_seed`; see [`super::run_many`].
pub fn run_many(
    first_seed: u64,
    seeds: u64,
    members: u64,
    jobs: usize,
    progress: impl Fn(&Report) + Sync,
) -> Result<Summary, String> {
    let run_seed = |seed| run(seed, members, None);
    let repro_command = |seed| format!("cargo xtask sim --seed {seed} --members {members}");
    super::run_many(first_seed, seeds, jobs, &run_seed, &repro_command, progress)
}

/// Plants `bug` and returns the first report with a violation among at most `seeds` seeds.
pub fn find_bug(bug: Bug, first_seed: u64, seeds: u64, members: u64) -> std::io::Result<Option<Report>> {
    super::find_violation(first_seed, seeds, |seed| run(seed, members, Some(bug)))
}
