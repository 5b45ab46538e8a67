//! `cargo xtask sim`: runs the deterministic simulations, with one seed or thousands. They cover consensus
//! alone, Chainfire's members, the replicas of a FlareDB region, FlareDB's stores with many regions, and the
//! fencing rule that no disk is open twice.
//!
//! A planted bug is a deliberate defect that can be switched on, to show that the simulation detects it.
//!
//! Without `--seed`, it does what CI does: it runs seeds with three and with five members, and then searches
//! for every planted bug. It fails if a seed fails, if some kind of fault never occurred, or if a planted bug
//! is not found within its seed budget.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail};
use testkit::sim::{self, Fault, Faults, Report, Summary, registers};

/// Minimum number of seeds for which every kind of fault is required to occur.
const SEEDS_FOR_ALL_FAULTS: u64 = 100;
/// Tenths of the seeds that run with three members. The rest run with five.
const THREE_MEMBER_TENTHS: u64 = 6;
/// Cluster size for a single seed and for the search for a planted bug.
const DEFAULT_MEMBERS: u64 = 3;
/// Number of seeds in a nightly run.
const NIGHTLY_SEEDS: u64 = 10_000;

/// What is simulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum System {
    /// Consensus: raft-host with registers.
    Registers,
    /// Chainfire: members with their clients, leases and watchers.
    Chainfire,
    /// FlareDB: the replicas of a region.
    #[value(name = "flaredb")]
    FlareDb,
    /// FlareDB: whole stores, whose regions are split, merged and moved.
    Stores,
    /// PlasmaVMC's fencing: guards, take-over, openers of disks.
    Fence,
}

/// What to simulate.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The system.
    #[arg(value_enum, default_value = "registers")]
    system: System,
    /// Run from this seed on (with --seeds: so many; else only this one, with details).
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds.
    #[arg(long)]
    seeds: Option<u64>,
    /// The nightly number of seeds, 10 000.
    #[arg(long, conflicts_with_all = ["seeds", "plant"])]
    nightly: bool,
    /// Members: 3 or 5. Both in turn when left out (a single seed: 3).
    #[arg(long, value_parser = clap::value_parser!(u64).range(3..=5))]
    members: Option<u64>,
    /// Plant a bug and look for it; an unknown name lists them.
    #[arg(long, value_name = "BUG")]
    plant: Option<String>,
    /// Seeds at a time.
    #[arg(long)]
    jobs: Option<usize>,
}

/// A bug that can be planted in one of the simulated systems.
#[derive(Debug, Clone, Copy)]
enum Bug {
    Registers(registers::Bug),
    Chainfire(chainfire_sim::Bug),
    FlareDb(flaredb_sim::Bug),
    Stores(flaredb_sim::stores::Bug),
    Fence(plasmavmc_sim::Bug),
}

impl Bug {
    fn name(self) -> &'static str {
        match self {
            Bug::Registers(bug) => bug.name(),
            Bug::Chainfire(bug) => bug.name(),
            Bug::FlareDb(bug) => bug.name(),
            Bug::Stores(bug) => bug.name(),
            Bug::Fence(bug) => bug.name(),
        }
    }
}

impl System {
    /// Returns the system's planted bugs, each with the number of seeds within which it must be found.
    fn bugs(self) -> Vec<(Bug, u64)> {
        match self {
            System::Registers => registers::Bug::ALL
                .map(|(bug, n)| (Bug::Registers(bug), n))
                .to_vec(),
            System::Chainfire => chainfire_sim::Bug::ALL
                .map(|(bug, n)| (Bug::Chainfire(bug), n))
                .to_vec(),
            System::FlareDb => flaredb_sim::Bug::ALL
                .map(|(bug, n)| (Bug::FlareDb(bug), n))
                .to_vec(),
            System::Stores => flaredb_sim::stores::Bug::ALL
                .map(|(bug, n)| (Bug::Stores(bug), n))
                .to_vec(),
            System::Fence => plasmavmc_sim::Bug::ALL
                .map(|(bug, n)| (Bug::Fence(bug), n))
                .to_vec(),
        }
    }

    fn bug(self, name: &str) -> Result<Bug> {
        let bugs = self.bugs();
        let entry = bugs.iter().find(|(bug, _)| bug.name() == name);
        entry.map(|(bug, _)| *bug).ok_or_else(|| {
            let names: Vec<_> = bugs.iter().map(|(bug, _)| bug.name()).collect();
            anyhow!("no bug is called `{name}`; there are {}", names.join(", "))
        })
    }

    fn run(self, seed: u64, members: u64, planted_bug: Option<Bug>) -> Result<Report> {
        let report = match (self, planted_bug) {
            (_, Some(Bug::Registers(bug))) => registers::run(seed, members, Some(bug)),
            (_, Some(Bug::Chainfire(bug))) => chainfire_sim::run(seed, members, Some(bug)),
            (_, Some(Bug::FlareDb(bug))) => flaredb_sim::run(seed, members, Some(bug)),
            (_, Some(Bug::Stores(bug))) => flaredb_sim::stores::run(seed, members, Some(bug)),
            (_, Some(Bug::Fence(bug))) => Ok(plasmavmc_sim::run(seed, Some(bug))),
            (System::Registers, None) => registers::run(seed, members, None),
            (System::Chainfire, None) => chainfire_sim::run(seed, members, None),
            (System::FlareDb, None) => flaredb_sim::run(seed, members, None),
            (System::Stores, None) => flaredb_sim::stores::run(seed, members, None),
            (System::Fence, None) => Ok(plasmavmc_sim::run(seed, None)),
        };
        report.context("the simulation could not run")
    }

    fn run_many(
        self,
        first_seed: u64,
        seeds: u64,
        members: u64,
        jobs: usize,
        progress: impl Fn(&Report) + Sync,
    ) -> Result<Summary> {
        let summary = match self {
            System::Registers => registers::run_many(first_seed, seeds, members, jobs, progress),
            System::Chainfire => chainfire_sim::run_many(first_seed, seeds, members, jobs, progress),
            System::FlareDb => flaredb_sim::run_many(first_seed, seeds, members, jobs, progress),
            System::Stores => flaredb_sim::stores::run_many(first_seed, seeds, members, jobs, progress),
            System::Fence => plasmavmc_sim::run_many(first_seed, seeds, jobs, progress),
        };
        summary.map_err(|failure| anyhow!(failure))
    }

    /// Returns the system-specific kinds of event that a run must contain.
    fn required_event_kinds(self) -> &'static [&'static str] {
        match self {
            System::Registers | System::FlareDb => &[],
            System::Chainfire => chainfire_sim::kinds(),
            System::Stores => flaredb_sim::stores::KINDS,
            System::Fence => plasmavmc_sim::KINDS,
        }
    }

    /// Whether the simulation runs on testkit's simulated members.
    fn has_members(self) -> bool {
        self != System::Fence
    }

    /// Returns the kinds of fault that are injected into the system's members.
    fn faults(self) -> Vec<Fault> {
        let all = Fault::ALL.into_iter();
        match self {
            System::Fence => Vec::new(),
            // This system has many Raft groups, so its group-level faults are counted as events instead.
            System::Stores => all.filter(|fault| fault.is_host_level()).collect(),
            System::Registers | System::Chainfire | System::FlareDb => all.collect(),
        }
    }

    fn default_seeds(self) -> u64 {
        match self {
            System::Registers => 500,
            System::Chainfire => 120,
            System::FlareDb => 200,
            System::Stores => 100,
            System::Fence => 2_000,
        }
    }
}

/// Runs the simulation. An error describes the violation and how to reproduce it.
pub(crate) fn run(args: &Args) -> Result<()> {
    let system = args.system;
    let planted_bug = args.plant.as_deref().map(|name| system.bug(name)).transpose()?;
    if let Some(seed) = args.seed
        && args.seeds.is_none()
        && !args.nightly
    {
        return run_single_seed(system, seed, args.members.unwrap_or(DEFAULT_MEMBERS), planted_bug);
    }
    let seeds = if args.nightly {
        NIGHTLY_SEEDS
    } else {
        args.seeds.unwrap_or(system.default_seeds())
    };
    let first_seed = args.seed.unwrap_or(0);
    let jobs = args.jobs.unwrap_or_else(core_count);
    if let Some(bug) = planted_bug {
        println!(
            "{}",
            find_planted_bug(bug, first_seed, seeds, args.members.unwrap_or(DEFAULT_MEMBERS))?
        );
        return Ok(());
    }
    run_seed_range(system, first_seed, seeds, args.members, jobs)
}

fn core_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn run_single_seed(system: System, seed: u64, members: u64, planted_bug: Option<Bug>) -> Result<()> {
    sim::show_panics(true);
    let report = system.run(seed, members, planted_bug)?;
    if system.has_members() {
        println!("{:#?}", report.options);
    }
    print_faults(&report.faults, system);
    println!(
        "{} operations ({} of unknown outcome), {} entries, {} simulated ms, trace {:016x}",
        report.operations, report.unknown_outcomes, report.entries, report.simulated_ms, report.trace
    );
    match report.violation {
        None => {
            println!("nothing wrong");
            Ok(())
        }
        Some(violation_text) => bail!("{violation_text}"),
    }
}

/// Searches the seeds for a planted bug, and returns a line that reports which seed exposed it.
fn find_planted_bug(bug: Bug, first_seed: u64, seeds: u64, members: u64) -> Result<String> {
    let result = match bug {
        Bug::Registers(bug) => registers::find_bug(bug, first_seed, seeds, members),
        Bug::Chainfire(bug) => chainfire_sim::find_bug(bug, first_seed, seeds, members),
        Bug::FlareDb(bug) => flaredb_sim::find_bug(bug, first_seed, seeds, members),
        Bug::Stores(bug) => flaredb_sim::stores::find_bug(bug, first_seed, seeds, members),
        Bug::Fence(bug) => plasmavmc_sim::find_bug(bug, first_seed, seeds),
    };
    let Some(Report {
        options,
        violation: Some(violation_text),
        ..
    }) = result.context("the simulation could not run")?
    else {
        bail!(
            "the planted bug {} was not found in {seeds} seeds from {first_seed} on",
            bug.name()
        );
    };
    Ok(format!(
        "planted {}: found at seed {}: {}",
        bug.name(),
        options.seed,
        first_line(&violation_text)
    ))
}

/// Maximum number of characters printed of a violation.
const MAX_LINE_CHARS: usize = 200;

fn first_line(text: &str) -> String {
    hearth_text::format::truncate(text.lines().next().unwrap_or(text), MAX_LINE_CHARS)
}

/// Runs the seeds, checks that every kind of fault occurred, and then searches for all planted bugs.
fn run_seed_range(
    system: System,
    first_seed: u64,
    seeds: u64,
    members: Option<u64>,
    jobs: usize,
) -> Result<()> {
    let started_at = Instant::now();
    let summary = run_on_cluster_sizes(system, first_seed, seeds, members, jobs)?;
    print_faults(&summary.faults, system);
    println!(
        "{} seeds, {} of them twice with equal traces; {:.1} simulated hours; {} entries; {} operations, {} of \
         unknown outcome; 0 anomalies, 0 checker time-outs; {:.1} s",
        summary.seeds,
        summary.repeated,
        summary.simulated_ms as f64 / 3_600_000.0,
        summary.entries,
        summary.operations,
        summary.unknown_outcomes,
        started_at.elapsed().as_secs_f64()
    );
    let missing = missing_faults(&summary.faults, system);
    if seeds >= SEEDS_FOR_ALL_FAULTS && !missing.is_empty() {
        bail!(
            "these kinds of fault never happened, so nothing is known about them: {}",
            missing.join(", ")
        );
    }
    let bugs = system.bugs();
    for line in find_all_planted_bugs(&bugs, jobs)? {
        println!("{line}");
    }
    println!("planted bugs found: {n} of {n}", n = bugs.len());
    Ok(())
}

/// Runs the seeds on `members` members, or else divides them between clusters of three and of five.
fn run_on_cluster_sizes(
    system: System,
    first_seed: u64,
    seeds: u64,
    members: Option<u64>,
    jobs: usize,
) -> Result<Summary> {
    // The fencing simulation always has three members.
    let members = if system.has_members() { members } else { Some(3) };
    let three_member_seeds = match members {
        None => seeds * THREE_MEMBER_TENTHS / 10,
        Some(3) => seeds,
        Some(_) => 0,
    };
    let mut summary = Summary::default();
    for (from, count, members) in [
        (first_seed, three_member_seeds, 3),
        (
            first_seed + three_member_seeds,
            seeds - three_member_seeds,
            members.unwrap_or(5),
        ),
    ] {
        if count == 0 {
            continue;
        }
        let done = AtomicU64::new(0);
        let progress = |_: &Report| {
            let done = done.fetch_add(1, Ordering::Relaxed) + 1;
            if done.is_multiple_of(100) {
                println!("{done} of {count} seeds with {members} members");
            }
        };
        summary.merge(&system.run_many(from, count, members, jobs, progress)?);
    }
    Ok(summary)
}

/// Returns the names of the required faults and events that never occurred.
fn missing_faults(faults: &Faults, system: System) -> Vec<String> {
    let mut missing = Vec::new();
    for fault in system.faults() {
        if faults.count(fault) == 0 {
            missing.push(format!("{fault:?}"));
        }
    }
    for kind in system.required_event_kinds() {
        if faults.service_event_count(kind) == 0 {
            missing.push((*kind).to_owned());
        }
    }
    missing
}

/// Searches for every planted bug, with up to `jobs` searches in parallel.
fn find_all_planted_bugs(bugs: &[(Bug, u64)], jobs: usize) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for group in bugs.chunks(jobs.max(1)) {
        let results: Vec<Result<String>> = std::thread::scope(|scope| {
            // Each search starts at seed 0.
            let searches: Vec<_> = group
                .iter()
                .map(|(bug, budget)| scope.spawn(|| find_planted_bug(*bug, 0, *budget, DEFAULT_MEMBERS)))
                .collect();
            searches
                .into_iter()
                .map(|search| {
                    search
                        .join()
                        .unwrap_or_else(|_| Err(anyhow!("a search panicked")))
                })
                .collect()
        });
        for line in results {
            lines.push(line?);
        }
    }
    Ok(lines)
}

fn print_faults(faults: &Faults, system: System) {
    for fault in system.faults() {
        println!("{:>9}  {fault:?}", faults.count(fault));
    }
    for kind in system.required_event_kinds() {
        println!("{:>9}  {kind}", faults.service_event_count(kind));
    }
}
