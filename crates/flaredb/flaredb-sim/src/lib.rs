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
use flaredb_server::simulation::{self, PlantedBug, RawDataView};
use raft_host::{
    Checkpoint, Committed, LogSync, MachineError, Payload, SnapshotSink, SnapshotSource, StateMachine,
};
use testkit::sim::registers::{self, Backend, Command, OpenedMachine, RegisterReader};
use testkit::sim::{BootContext, Report, SharedJournal, Summary};

/// Bugs that are planted to prove that the simulator finds bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A bug in the store's state machine.
    Machine(PlantedBug),
    /// A bug in the layers below the state machine, or in the clients' reads.
    LowerLayer(registers::Bug),
}

impl Bug {
    /// Every bug, with the number of seeds within which it must be found.
    pub const ALL: [(Bug, u64); 10] = [
        (Bug::Machine(PlantedBug::SwapUnseen), 30),
        (Bug::Machine(PlantedBug::AppliedFirst), 60),
        (Bug::Machine(PlantedBug::HalfSnapshot), 40),
        (Bug::Machine(PlantedBug::UnsyncedRestore), 60),
        (Bug::LowerLayer(registers::Bug::SkippedFsync), 40),
        (Bug::LowerLayer(registers::Bug::StaleRead), 20),
        (Bug::LowerLayer(registers::Bug::DoubleVote), 60),
        (Bug::LowerLayer(registers::Bug::ReusedReadContext), 300),
        (Bug::LowerLayer(registers::Bug::AckBeforeCommit), 40),
        (Bug::LowerLayer(registers::Bug::EndlessLease), 300),
    ];

    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Bug::Machine(PlantedBug::SwapUnseen) => "swap-unseen",
            Bug::Machine(PlantedBug::AppliedFirst) => "applied-first",
            Bug::Machine(PlantedBug::HalfSnapshot) => "half-snapshot",
            Bug::Machine(PlantedBug::UnsyncedRestore) => "unsynced-restore",
            // The remaining bugs of the state machine need merges or transactions, so `ALL` leaves them to
            // the simulation in `stores`.
            Bug::Machine(PlantedBug::ForgottenMerge) => "forgotten-merge",
            Bug::Machine(PlantedBug::ReadPastLocks) => stores::Bug::ReadPastLocks.name(),
            Bug::Machine(PlantedBug::CommitInThePast) => stores::Bug::CommitInThePast.name(),
            Bug::Machine(PlantedBug::LateSealFallsBack) => stores::Bug::LateSealFallsBack.name(),
            Bug::Machine(PlantedBug::OutdatedDecision) => stores::Bug::OutdatedDecision.name(),
            Bug::Machine(PlantedBug::UntrackedRead) => stores::Bug::UntrackedRead.name(),
            Bug::Machine(PlantedBug::UntrackedFollowerRead) => stores::Bug::UntrackedFollowerRead.name(),
            Bug::LowerLayer(bug) => bug.name(),
        }
    }
}

/// Opens replicas of the region.
#[derive(Debug)]
struct RegionBackend {
    planted: Option<PlantedBug>,
}

/// Length of a leader's read lease. Simulated clocks run at different rates, so the lease is short enough to
/// end on a slow leader before the election timeout of a fast follower.
pub(crate) const LEASE_TICKS: u64 = 3;

impl Backend for RegionBackend {
    fn lease_ticks(&self) -> u64 {
        LEASE_TICKS
    }

    fn open(&self, boot: &BootContext<'_>) -> Result<OpenedMachine, String> {
        let (machine, view) = simulation::open(boot.disk, self.planted)?;
        let machine = JournaledMachine {
            inner: machine,
            node: boot.node,
            journal: boot.journal.clone(),
        };
        Ok((Box::new(machine), Box::new(Registers(view))))
    }
}

/// Reads a replica's raw keys as the simulator's integer registers.
#[derive(Debug)]
struct Registers(RawDataView);

impl RegisterReader for Registers {
    fn get(&self, key: u64) -> Result<Option<u64>, String> {
        let value = self.0.get(&key.to_be_bytes())?;
        let decode_u64 = |bytes: Bytes| bytes.as_ref().try_into().map(u64::from_be_bytes);
        value
            .map(decode_u64)
            .transpose()
            .map_err(|_| "a value of a wrong length".to_owned())
    }

    fn digest(&self) -> Result<u64, String> {
        let mut sum = 0;
        self.0.for_each_pair(|key, value| {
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
struct JournaledMachine {
    inner: Box<dyn StateMachine>,
    node: u64,
    journal: SharedJournal,
}

fn encode_store_command(command: Command) -> Vec<u8> {
    match command {
        Command::Put { key, value, .. } => simulation::put(&key.to_be_bytes(), &value.to_be_bytes()),
        Command::Cas { key, old, new, .. } => {
            simulation::swap(&key.to_be_bytes(), &old.to_be_bytes(), &new.to_be_bytes())
        }
    }
}

impl JournaledMachine {
    /// Applies `entries` in the store's own format. `commands` has each entry's decoded command, if it has one.
    fn apply_translated(
        &mut self,
        entries: &[Committed<'_>],
        commands: &[Option<Command>],
    ) -> Result<Vec<Bytes>, MachineError> {
        // An entry borrows its payload, so the encoded commands need a list of their own.
        let encoded_commands: Vec<Vec<u8>> = commands
            .iter()
            .map(|command| command.map(encode_store_command).unwrap_or_default())
            .collect();
        let translated: Vec<Committed<'_>> = entries
            .iter()
            .zip(&encoded_commands)
            .map(|(entry, encoded)| Committed {
                payload: match entry.payload {
                    Payload::Command(_) => Payload::Command(encoded),
                    other => other,
                },
                ..*entry
            })
            .collect();
        self.inner.apply(&translated)
    }
}

impl StateMachine for JournaledMachine {
    fn applied_index(&self) -> u64 {
        self.inner.applied_index()
    }

    /// Responds to each entry with one byte: 1 if it holds a command that took effect, and otherwise 0.
    fn apply(&mut self, entries: &[Committed<'_>]) -> Result<Vec<Bytes>, MachineError> {
        let mut commands = Vec::new();
        for entry in entries {
            commands.push(match entry.payload {
                Payload::Command(bytes) => Some(Command::decode(bytes)?),
                Payload::Noop | Payload::Membership(_) => None,
            });
        }
        let store_responses = self.apply_translated(entries, &commands)?;

        // Record what this replica applied, so that the simulator can compare the replicas.
        let shared_journal = self.journal.clone();
        let mut journal = shared_journal.lock();
        let mut responses = Vec::new();
        for ((entry, command), store_response) in entries.iter().zip(commands).zip(store_responses) {
            // Entries without a command get an arbitrary fixed hash for each kind.
            let content_hash = match entry.payload {
                Payload::Command(bytes) => crc32fast::hash(bytes),
                Payload::Noop => 1,
                Payload::Membership(_) => 2,
            };
            journal.record_entry(self.node, entry.index, entry.term, content_hash);
            let mut succeeded = false;
            if let Some(command) = command {
                journal.record_op(self.node, command.op(), entry.index);
                let is_swap = matches!(command, Command::Cas { .. });
                succeeded = simulation::took_effect(&store_response, is_swap)?;
            }
            journal.record_state(self.node, entry.index, mix(entry.index, u64::from(succeeded)));
            responses.push(Bytes::copy_from_slice(&[u8::from(succeeded)]));
        }
        Ok(responses)
    }

    fn set_log_sync(&mut self, sync_log: LogSync) {
        self.inner.set_log_sync(sync_log);
    }

    fn quick_entries(&self, entries: &[Committed<'_>]) -> usize {
        testkit::sim::quick_entries(self.node, entries)
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.inner.checkpoint()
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
    let (planted, lower_layer_bug) = match bug {
        None => (None, None),
        Some(Bug::Machine(planted)) => (Some(planted), None),
        Some(Bug::LowerLayer(lower_layer_bug)) => (None, Some(lower_layer_bug)),
    };
    registers::run_on(
        seed,
        members,
        lower_layer_bug,
        Box::new(RegionBackend { planted }),
    )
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
    let repro_command = |seed| format!("cargo xtask sim flaredb --seed {seed} --members {members}");
    testkit::sim::run_many(first, seeds, jobs, &run, &repro_command, progress)
}

/// Looks for a planted bug in at most `seeds` seeds.
pub fn find_bug(bug: Bug, first: u64, seeds: u64, members: u64) -> std::io::Result<Option<Report>> {
    testkit::sim::find_violation(first, seeds, |seed| run(seed, members, Some(bug)))
}
