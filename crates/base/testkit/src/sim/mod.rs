//! A deterministic, seeded simulator for services built on `raft-host`.
//!
//! A seed determines the [`Options`] of a run, which has three phases:
//!
//! 1. Clients send requests, a simulated administrator changes the membership, and the nemesis (the fault
//!    injector) causes network, disk and process faults. Members run the real `Host` code, and no term may
//!    have two leaders.
//! 2. The faults are healed, and the cluster must make progress.
//! 3. In [`Mode::Safety`], all members must converge to the same state. In both modes, the service then
//!    checks its clients' history, for example for linearizability.

mod block_cache;
mod disk;
mod faults;
mod jobs;
mod journal;
mod nemesis;
mod node;
mod options;
pub mod registers;
mod rng;
mod service;
mod world;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

pub use faults::{Fault, Faults};
pub use jobs::{ENGINE_BUFFER_BYTES, quick_entries};
pub use journal::{Journal, SharedJournal};
pub use node::{GROUP, show_panics};
pub use options::{HostBug, Mode, Options};
pub use rng::SimRng;
pub use service::{BootContext, Service, Totals};
pub use world::{MS, World};

use node::State;

/// Seeds that are a multiple of this number run twice, to check that runs are deterministic.
const DETERMINISM_CHECK_INTERVAL: u64 = 100;
/// Number of operations that must succeed after healing.
const REQUIRED_SUCCESSES: u64 = 30;

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Report {
    pub options: Options,
    /// The first violation that was detected, if any.
    pub violation: Option<String>,
    /// The faults that were injected.
    pub faults: Faults,
    /// Number of operations in the history.
    pub operations: u64,
    /// Number of operations whose outcome is unknown.
    pub unknown_outcomes: u64,
    pub simulated_ms: u64,
    /// Number of log entries that the group applied.
    pub entries: u64,
    /// Checksum of the run's events. Two runs of the same seed must produce the same value.
    pub trace: u64,
}

/// The combined results of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of seeds that were run.
    pub seeds: u64,
    /// The faults injected in all runs.
    pub faults: Faults,
    /// Number of operations in all histories.
    pub operations: u64,
    /// Number of operations whose outcome is unknown.
    pub unknown_outcomes: u64,
    pub simulated_ms: u64,
    /// Number of log entries applied.
    pub entries: u64,
    /// Number of seeds that were run twice and produced the same trace.
    pub repeated: u64,
}

/// Runs one seed. `service` creates the service under test. Violations are returned in the report. An error
/// means that the simulation could not be set up, for example because its directory could not be created.
pub fn run<S: Service>(
    options: &Options,
    service: impl FnOnce(&Options, SimRng) -> S,
) -> std::io::Result<Report> {
    node::install_panic_hook();
    let dir = tempfile::Builder::new()
        .prefix("hearth-sim-")
        .tempdir_in(disk::scratch_dir())?;
    let mut world = World::new(options, dir.path(), service);

    // Phase 1: inject faults until the time is up.
    world.run(options.chaos_ms * MS, |_| false);

    // Phase 2: heal the faults and require progress.
    world.heal();
    check_progress(&mut world, options);

    // Phase 3: check the members' states and the clients' history.
    if options.mode == Mode::Safety && world.violation().is_none() {
        check_convergence(&mut world, options);
    }
    let history_check = S::finish(&mut world);

    let violation = world.violation().or_else(|| history_check.err());
    let totals = world.service.totals();
    let entries = world.journal.lock().last_index();
    Ok(Report {
        options: options.clone(),
        violation,
        faults: world.faults.clone(),
        operations: totals.operations,
        unknown_outcomes: totals.unknown_outcomes,
        simulated_ms: world.now / MS,
        entries,
        trace: world.trace,
    })
}

/// Records a violation unless enough operations succeed after healing.
fn check_progress<S: Service>(world: &mut World<'_, S>, options: &Options) {
    let successes_before = world.service.successes();
    let target = successes_before + REQUIRED_SUCCESSES;
    let deadline = world.now + options.heal_ms * MS;
    world.run(deadline, |w| w.service.successes() >= target);
    if world.violation().is_none() && world.service.successes() < target {
        let successes = world.service.successes() - successes_before;
        world.fail(format!(
            "no progress: {successes} of {REQUIRED_SUCCESSES} operations in {} ms after healing, leader {:?}\n{}",
            options.heal_ms,
            world.leader(),
            world.describe_nodes()
        ));
    }
}

/// Stops the clients, and records a violation unless all members then reach the same state.
fn check_convergence<S: Service>(world: &mut World<'_, S>, options: &Options) {
    let deadline = world.now + options.agree_ms * MS;
    world.service.quiesce_clients();
    world.run(deadline, |w| S::difference(w).is_none());
    if let Some(difference) = S::difference(world) {
        world.fail(format!(
            "members do not agree after everything was healed: {difference}"
        ));
    }
}

impl Summary {
    /// Adds the results of other runs.
    pub fn merge(&mut self, other: &Summary) {
        self.seeds += other.seeds;
        self.faults.merge(&other.faults);
        self.operations += other.operations;
        self.unknown_outcomes += other.unknown_outcomes;
        self.simulated_ms += other.simulated_ms;
        self.entries += other.entries;
        self.repeated += other.repeated;
    }

    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.faults.merge(&report.faults);
        self.operations += report.operations;
        self.unknown_outcomes += report.unknown_outcomes;
        self.simulated_ms += report.simulated_ms;
        self.entries += report.entries;
    }
}

struct PassedSeed {
    report: Report,
    /// Whether the seed ran a second time, with the same trace.
    is_repeated: bool,
}

/// Runs one seed, twice if it is due for a determinism check. The error includes the seed's options and the
/// command that reproduces it.
fn run_checked(
    seed: u64,
    run: &dyn Fn(u64) -> std::io::Result<Report>,
    repro_command: &dyn Fn(u64) -> String,
) -> Result<PassedSeed, String> {
    let run_once = || run(seed).map_err(|e| format!("seed {seed} could not run: {e}"));
    let report = run_once()?;
    if let Some(violation) = &report.violation {
        return Err(failure_message(&report, violation, &repro_command(seed)));
    }
    let is_repeated = seed.is_multiple_of(DETERMINISM_CHECK_INTERVAL);
    if is_repeated && run_once()?.trace != report.trace {
        return Err(failure_message(
            &report,
            "two runs of this seed differ",
            &repro_command(seed),
        ));
    }
    Ok(PassedSeed { report, is_repeated })
}

/// Runs `seeds` consecutive seeds starting at `first`, on `jobs` threads, and stops at the first failure.
/// `repro_command` returns the command that reproduces a seed. `progress` is called for each run that passes.
pub fn run_many(
    first: u64,
    seeds: u64,
    jobs: usize,
    run: &(dyn Fn(u64) -> std::io::Result<Report> + Sync),
    repro_command: &(dyn Fn(u64) -> String + Sync),
    progress: impl Fn(&Report) + Sync,
) -> Result<Summary, String> {
    let next_seed = AtomicU64::new(first);
    let end = first + seeds;
    // The summary so far, until the first failure replaces it.
    let outcome = Mutex::new(Ok(Summary::default()));
    let worker = || {
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                return;
            }
            let result = run_checked(seed, run, repro_command);
            let mut outcome = outcome.lock().unwrap_or_else(PoisonError::into_inner);
            let Ok(summary) = &mut *outcome else {
                // Another worker has failed, and only the first failure is reported.
                continue;
            };
            match result {
                Ok(PassedSeed { report, is_repeated }) => {
                    summary.add(&report);
                    if is_repeated {
                        summary.repeated += 1;
                    }
                    progress(&report);
                }
                Err(failure) => {
                    *outcome = Err(failure);
                    // Leave no seeds for the other workers.
                    next_seed.store(end, Ordering::Relaxed);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(worker);
        }
    });
    outcome.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Runs up to `seeds` consecutive seeds starting at `first`, and returns the first report with a violation.
pub fn find_violation(
    first: u64,
    seeds: u64,
    run: impl Fn(u64) -> std::io::Result<Report>,
) -> std::io::Result<Option<Report>> {
    for seed in first..first + seeds {
        let report = run(seed)?;
        if report.violation.is_some() {
            return Ok(Some(report));
        }
    }
    Ok(None)
}

fn failure_message(report: &Report, violation: &str, repro_command: &str) -> String {
    format!(
        "{violation}\noptions: {:#?}\nrepeat it: {repro_command}",
        report.options
    )
}

impl<S: Service> World<'_, S> {
    /// Returns each member's id and applied index.
    pub(crate) fn applied_indexes(&self) -> Vec<(u64, u64)> {
        let members = self.nodes.values().filter(|n| self.is_member(n.id));
        members.map(|n| (n.id, n.applied)).collect()
    }

    /// Returns whether all running members of the group have the same applied index and the same state.
    pub(crate) fn members_agree(&self) -> bool {
        if S::pending_work(self).is_some() {
            return false;
        }
        let mut running_members = self
            .nodes
            .values()
            .filter(|n| n.state == State::Up && self.is_member(n.id));
        let Some(first) = running_members.next() else {
            return false;
        };
        if running_members.clone().any(|n| n.applied != first.applied) {
            return false;
        }
        // A node's `view` is the service's handle on its state.
        let digest = |n: &node::Node<S>| n.view.as_ref().and_then(|view| S::digest(view).ok());
        let expected = digest(first);
        running_members.all(|n| digest(n) == expected)
    }
}
