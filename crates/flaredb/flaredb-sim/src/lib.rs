//! Deterministic simulation of FlareDB. It runs raft-host and the store's real state machines and snapshots
//! on a simulated disk that loses unsynced writes. Clients put, compare-and-swap and read raw keys, and the
//! history of each key is checked for linearizability.
//!
//! There are two simulations:
//! - This module simulates the replicas of one region, with membership changes.
//! - [`stores`] simulates whole stores with many regions, which a placement driver continually splits, merges
//!   and moves. Its workload is either raw clients or the transactions of [`bank`].
//!
//! The crate does not simulate garbage collection of old versions, gRPC or async tasks. Those are tested with
//! real processes in flaredb-server/tests.
//!
//! Entry points: [`run`], [`run_many`] and [`find_bug`], or `cargo xtask sim flaredb` and `cargo xtask sim
//! stores`.
//!
//! Invariants: a seed always produces the same run, and every planted bug is found within its seed budget.

pub mod bank;
pub mod stores;

use bytes::Bytes;
use flaredb_server::simulation::{self, Planted, View};
use raft_host::{Committed, MachineError, Payload, SnapshotSink, SnapshotSource, StateMachine};
use testkit::sim::registers::{self, Backend, Command, Opened, Peek};
use testkit::sim::{Boot, Report, SharedJournal, Summary};

/// Bugs that are planted to prove that the simulator finds bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A bug in the store's state machine.
    Machine(Planted),
    /// A bug in the layers below the state machine, or in the clients' reads.
    Below(registers::Bug),
}

impl Bug {
    /// Every bug, with the number of seeds within which it must be found.
    pub const ALL: [(Bug, u64); 10] = [
        (Bug::Machine(Planted::SwapUnseen), 30),
        (Bug::Machine(Planted::AppliedFirst), 60),
        (Bug::Machine(Planted::HalfSnapshot), 40),
        (Bug::Machine(Planted::UnsyncedRestore), 60),
        (Bug::Below(registers::Bug::SkippedFsync), 40),
        (Bug::Below(registers::Bug::StaleRead), 20),
        (Bug::Below(registers::Bug::DoubleVote), 60),
        (Bug::Below(registers::Bug::ReusedReadContext), 300),
        (Bug::Below(registers::Bug::AckBeforeCommit), 40),
        (Bug::Below(registers::Bug::EndlessLease), 300),
    ];

    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::Machine(Planted::SwapUnseen) => "swap-unseen",
            Bug::Machine(Planted::AppliedFirst) => "applied-first",
            Bug::Machine(Planted::HalfSnapshot) => "half-snapshot",
            Bug::Machine(Planted::UnsyncedRestore) => "unsynced-restore",
            Bug::Machine(Planted::ForgottenMerge) => "forgotten-merge",
            Bug::Machine(Planted::ReadPastLocks) => stores::Bug::ReadPastLocks.name(),
            Bug::Machine(Planted::CommitInThePast) => stores::Bug::CommitInThePast.name(),
            Bug::Machine(Planted::LateSealFallsBack) => stores::Bug::LateSealFallsBack.name(),
            Bug::Below(bug) => bug.name(),
        }
    }
}

/// Opens replicas of the region.
#[derive(Debug)]
struct Region {
    planted: Option<Planted>,
}

/// Length of a leader's read lease. Simulated clocks run at different rates, so the lease is short enough to
/// end on a slow leader before the election timeout of a fast follower.
pub(crate) const LEASE_TICKS: u64 = 3;

impl Backend for Region {
    fn lease_ticks(&self) -> u64 {
        LEASE_TICKS
    }

    fn open(&self, boot: &Boot<'_>) -> Result<Opened, String> {
        let (machine, view) = simulation::open(boot.disk, self.planted)?;
        let machine = Journaled {
            inner: machine,
            node: boot.node,
            journal: boot.journal.clone(),
        };
        Ok((Box::new(machine), Box::new(Registers(view))))
    }
}

/// Reads a replica's raw keys as the simulator's integer registers.
#[derive(Debug)]
struct Registers(View);

impl Peek for Registers {
    fn get(&self, key: u64) -> Result<Option<u64>, String> {
        let value = self.0.get(&key.to_be_bytes())?;
        let number = |bytes: Bytes| bytes.as_ref().try_into().map(u64::from_be_bytes);
        value
            .map(number)
            .transpose()
            .map_err(|_| "a value of a wrong length".to_owned())
    }

    fn digest(&self) -> Result<u64, String> {
        let mut sum = 0;
        self.0.each(|key, value| {
            sum = mix(sum, u64::from(crc32fast::hash(key)));
            sum = mix(sum, u64::from(crc32fast::hash(value)));
        })?;
        Ok(sum)
    }
}

/// Folds `number` into a running hash.
fn mix(state: u64, number: u64) -> u64 {
    (state ^ number).wrapping_mul(0x0100_0000_01B3).rotate_left(23) ^ 0x9E37
}

/// Wraps the store's state machine. Translates the simulator's commands into the store's, and records each
/// applied entry in the journal.
struct Journaled {
    inner: Box<dyn StateMachine>,
    node: u64,
    journal: SharedJournal,
}

fn own(command: Command) -> Vec<u8> {
    match command {
        Command::Put { key, value, .. } => simulation::put(&key.to_be_bytes(), &value.to_be_bytes()),
        Command::Cas { key, old, new, .. } => {
            simulation::swap(&key.to_be_bytes(), &old.to_be_bytes(), &new.to_be_bytes())
        }
    }
}

impl StateMachine for Journaled {
    fn applied_index(&self) -> u64 {
        self.inner.applied_index()
    }

    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        let mut commands = Vec::new();
        for entry in entries {
            commands.push(match entry.payload {
                Payload::Command(bytes) => Some(Command::decode(bytes)?),
                Payload::Noop | Payload::Membership(_) => None,
            });
        }
        let texts: Vec<Vec<u8>> = commands
            .iter()
            .map(|command| command.map(own).unwrap_or_default())
            .collect();
        let turned: Vec<Committed<'_>> = entries
            .iter()
            .zip(&texts)
            .map(|(entry, text)| Committed {
                payload: match entry.payload {
                    Payload::Command(_) => Payload::Command(text),
                    other => other,
                },
                ..*entry
            })
            .collect();
        let answers = self.inner.apply(&turned)?;
        let shared = self.journal.clone();
        let mut journal = shared.lock();
        let mut responses = Vec::new();
        for ((entry, command), answer) in entries.iter().zip(commands).zip(answers) {
            let content = match entry.payload {
                Payload::Command(bytes) => crc32fast::hash(bytes),
                Payload::Noop => 1,
                Payload::Membership(_) => 2,
            };
            journal.entry(self.node, entry.index, entry.term, content);
            let mut done = false;
            if let Some(command) = command {
                journal.op(self.node, command.op(), entry.index);
                done = simulation::done(&answer, matches!(command, Command::Cas { .. }))?;
            }
            journal.state(self.node, entry.index, mix(entry.index, u64::from(done)));
            responses.push(Bytes::copy_from_slice(&[u8::from(done)]));
        }
        Ok(responses)
    }

    fn persist(&mut self) -> Result<u64, MachineError> {
        self.inner.persist()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        self.inner.snapshot()
    }

    fn receive(&mut self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        self.inner.receive()
    }

    fn restore(&mut self, index: u64, sink: Box<dyn SnapshotSink>) -> Result<(), MachineError> {
        self.inner.restore(index, sink)
    }
}

/// Runs one seed.
pub fn run(seed: u64, members: u64, bug: Option<Bug>) -> std::io::Result<Report> {
    let (planted, below) = match bug {
        None => (None, None),
        Some(Bug::Machine(planted)) => (Some(planted), None),
        Some(Bug::Below(below)) => (None, Some(below)),
    };
    registers::run_on(seed, members, below, Box::new(Region { planted }))
}

/// Runs `seeds` consecutive seeds, starting at `first`. See [`testkit::sim::run_many`].
pub fn run_many(
    first: u64,
    seeds: u64,
    members: u64,
    jobs: usize,
    progress: impl Fn(&Report) + Sync,
) -> Result<Summary, String> {
    let run = |seed| run(seed, members, None);
    let repeat = |seed| format!("cargo xtask sim flaredb --seed {seed} --members {members}");
    testkit::sim::run_many(first, seeds, jobs, &run, &repeat, progress)
}

/// Looks for a planted bug in at most `seeds` seeds.
pub fn find_bug(bug: Bug, first: u64, seeds: u64, members: u64) -> std::io::Result<Option<Report>> {
    testkit::sim::find(first, seeds, |seed| run(seed, members, Some(bug)))
}
