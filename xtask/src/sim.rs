//! `cargo xtask sim`: runs the deterministic simulations, with one seed or thousands. They cover Raft
//! consensus alone, the members of Chainfire (the metadata store), the replicas of a region of FlareDB (the
//! key-value database), FlareDB's stores with many regions, and the fencing rule that no VM's disk is open
//! twice.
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
    /// Raft consensus alone: raft-host replicating a set of registers.
    Registers,
    /// Chainfire: members with their clients, leases and watchers.
    Chainfire,
    /// FlareDB: the replicas of a region.
    #[value(name = "flaredb")]
    FlareDb,
    /// FlareDB: whole stores, whose regions are split, merged and moved.
    Stores,
    /// PlasmaVMC's fencing, which must keep a VM's disk from being open twice when another node takes over.
    Fence,
}

/// What to simulate.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The system to simulate.
    #[arg(value_enum, default_value = "registers")]
    system: System,
    /// Run only this seed, and print its details. With --seeds or --nightly, start at this seed instead.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of seeds to run (the default depends on the system).
    #[arg(long)]
    seeds: Option<u64>,
    /// Run 10 000 seeds, as the nightly run does.
    #[arg(long, conflicts_with_all = ["seeds", "plant"])]
    nightly: bool,
    /// Number of cluster members, from 3 to 5. By default, the seeds are divided between clusters of 3 and 5;
    /// a single seed and --plant use 3. Ignored for `fence`.
    #[arg(long, value_parser = clap::value_parser!(u64).range(3..=5))]
    members: Option<u64>,
    /// Enable this deliberate bug, and search for a seed that exposes it. An unknown name lists the valid
    /// names.
    #[arg(long, value_name = "BUG")]
    plant: Option<String>,
    /// Number of seeds to run in parallel (default: the number of CPU cores).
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
                .map(|(bug, budget)| (Bug::Registers(bug), budget))
                .to_vec(),
            System::Chainfire => chainfire_sim::Bug::ALL
                .map(|(bug, budget)| (Bug::Chainfire(bug), budget))
                .to_vec(),
            System::FlareDb => flaredb_sim::Bug::ALL
                .map(|(bug, budget)| (Bug::FlareDb(bug), budget))
                .to_vec(),
            System::Stores => flaredb_sim::stores::Bug::ALL
                .map(|(bug, budget)| (Bug::Stores(bug), budget))
                .to_vec(),
            System::Fence => plasmavmc_sim::Bug::ALL
                .map(|(bug, budget)| (Bug::Fence(bug), budget))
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

    /// Runs one seed. A planted bug belongs to exactly one system, and `Self::bug` has taken it from this
    /// one.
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

    /// Whether the simulation runs on testkit's simulated members. The fencing simulation does not, so it
    /// takes neither a member count nor testkit's faults.
    fn has_members(self) -> bool {
        self != System::Fence
    }

    /// Returns the kinds of fault that are injected into the system's members.
    fn faults(self) -> Vec<Fault> {
        let all = Fault::ALL.into_iter();
        match self {
            System::Fence => Vec::new(),
            // This system has many Raft groups. Faults that target one group are counted among its events
            // (`required_event_kinds`), so only the faults of whole hosts remain here.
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
    let planted_bug = match &args.plant {
        Some(name) => Some(system.bug(name)?),
        None => None,
    };
    let members = args.members.unwrap_or(DEFAULT_MEMBERS);
    let has_seed_count = args.seeds.is_some() || args.nightly;
    if let Some(seed) = args.seed
        && !has_seed_count
    {
        return run_single_seed(system, seed, members, planted_bug);
    }
    let seeds = if args.nightly {
        NIGHTLY_SEEDS
    } else {
        args.seeds.unwrap_or(system.default_seeds())
    };
    let first_seed = args.seed.unwrap_or(0);
    let jobs = args.jobs.unwrap_or_else(core_count);
    if let Some(bug) = planted_bug {
        println!("{}", find_planted_bug(bug, first_seed, seeds, members)?);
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
    let report = result.context("the simulation could not run")?;
    let Some(Report {
        options,
        violation: Some(violation_text),
        ..
    }) = report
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
    // The fencing simulation has a fixed size of three.
    let fixed_members = if system.has_members() { members } else { Some(3) };
    // Each batch is a first seed, a number of seeds and a number of members.
    let batches = match fixed_members {
        Some(members) => vec![(first_seed, seeds, members)],
        None => {
            let seeds_with_three = seeds * THREE_MEMBER_TENTHS / 10;
            let seeds_with_five = seeds - seeds_with_three;
            vec![
                (first_seed, seeds_with_three, 3),
                (first_seed + seeds_with_three, seeds_with_five, 5),
            ]
        }
    };

    let mut summary = Summary::default();
    for (from, count, members) in batches {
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
            let mut results = Vec::new();
            for search in searches {
                let result = search
                    .join()
                    .unwrap_or_else(|_| Err(anyhow!("a search panicked")));
                results.push(result);
            }
            results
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
