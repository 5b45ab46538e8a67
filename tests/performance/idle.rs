//! Measures the wake-ups, CPU time and memory of an idle cluster against a budget.
//!
//! Covers: hearth-allocator, hearth-service, flaredb-metrics, plasmavmc-store::idle

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, root};

/// Services count as busy for this long after their last request.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Covers one period of the slowest recurring work: sweeps and the metrics collector.
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(30);

/// Resource limits for an idle cluster with all services and no guests (docs/benchmarks.md).
struct Budget {
    /// Counts only voluntary context switches, because preemptions depend on the host's load.
    wakeups_per_s: f64,
    /// Applies only to release builds. All processes run the same executable, whose shared pages count once
    /// (`Pss`).
    memory_mib: u64,
}

#[test]
fn an_idle_node_sleeps() -> Result<()> {
    let nodes = 1;
    let budget = Budget {
        wakeups_per_s: 130.0,
        memory_mib: 200,
    };
    check_budget(nodes, &budget)
}

#[test]
fn three_idle_nodes_are_small() -> Result<()> {
    let nodes = 3;
    let budget = Budget {
        wakeups_per_s: 1200.0,
        memory_mib: 300,
    };
    check_budget(nodes, &budget)
}

fn check_budget(nodes: u32, budget: &Budget) -> Result<()> {
    Platform::scenario(&[], |platform| {
        platform.up(&format!("--no-first-vm --nodes {nodes}"))?;
        std::thread::sleep(SETTLE_TIME);
        let started_at = Instant::now();
        let before = sample_processes(platform)?;
        std::thread::sleep(MEASUREMENT_WINDOW);
        let seconds = started_at.elapsed().as_secs_f64();
        let after = sample_processes(platform)?;

        let mut total_wakeups = 0.0;
        let mut total_cpu = 0.0;
        let mut total_kib = 0;
        for (pid, process) in &after {
            let role = &process.role;
            let previous = before
                .get(pid)
                .with_context(|| format!("process {pid} ({role}) is new"))?;
            let wakeups = process.wakeups_since(previous) as f64 / seconds;
            // A tick is a hundredth of a second, so ticks per second are a percentage of one core.
            let cpu = (process.cpu_ticks - previous.cpu_ticks) as f64 / seconds;
            println!(
                "{role}: {wakeups:.1} wake-ups/s, {cpu:.2} % of a core, {} MiB",
                process.pss_kib >> 10
            );
            total_wakeups += wakeups;
            total_cpu += cpu;
            total_kib += process.pss_kib;
        }

        let mib = total_kib >> 10;
        // CPU time depends on the host, so it is only printed.
        println!(
            "idle with --nodes {nodes}: {total_wakeups:.0} wake-ups/s, {total_cpu:.2} % of a core, {mib} MiB"
        );
        ensure!(
            total_wakeups < budget.wakeups_per_s,
            "{total_wakeups:.0} wake-ups/s exceed the budget of {}; look for a new poll in the processes above",
            budget.wakeups_per_s
        );
        ensure!(
            !runs_release_programs() || mib < budget.memory_mib,
            "{mib} MiB exceed the promised {}",
            budget.memory_mib
        );
        Ok(())
    })
}

/// Returns whether the test runs release builds. Unoptimised builds are several times larger and have no
/// memory budget.
fn runs_release_programs() -> bool {
    let directory = |variable| std::env::var_os(variable).map(|path| root().join(path));
    let release_programs = directory("HEARTH_RELEASE_PROGRAMS");
    let tested_programs = directory("HEARTH_TEST_PROGRAMS");
    release_programs.is_some() && release_programs == tested_programs
}

/// A sample of one platform process's resource counters.
struct ProcessSample {
    role: String,
    /// Proportional set size: shared pages are divided among the processes that map them.
    pss_kib: u64,
    /// Voluntary context switches by thread.
    voluntary_switches: BTreeMap<PathBuf, u64>,
    /// User and system CPU time, in hundredths of a second.
    cpu_ticks: u64,
}

impl ProcessSample {
    /// Counts the voluntary context switches since `previous`. A thread that is new counts from zero.
    fn wakeups_since(&self, previous: &Self) -> u64 {
        let mut wakeups = 0;
        for (thread, count) in &self.voluntary_switches {
            let previous_count = previous.voluntary_switches.get(thread).copied().unwrap_or(0);
            wakeups += count.saturating_sub(previous_count);
        }
        wakeups
    }
}

/// Samples every `hearthd` process, by pid.
fn sample_processes(platform: &Platform) -> Result<BTreeMap<u32, ProcessSample>> {
    let mut samples = BTreeMap::new();
    for (pid, command_line) in platform.sandbox().processes() {
        // Skip the agent's short-lived helpers, such as `nft`.
        let program = command_line.split_whitespace().next().unwrap_or_default();
        if !program.ends_with("hearthd") {
            continue;
        }
        let process = ProcessSample {
            role: role_name(&command_line).to_owned(),
            pss_kib: read_pss_kib(pid)?,
            cpu_ticks: read_cpu_ticks(pid)?,
            voluntary_switches: read_voluntary_switches(pid)?,
        };
        samples.insert(pid, process);
    }
    ensure!(!samples.is_empty(), "no hearthd process runs");
    Ok(samples)
}

/// Names a process after its configuration file, or else after its subcommand.
fn role_name(command_line: &str) -> &str {
    let config_file = command_line
        .split_whitespace()
        .find(|word| word.ends_with(".toml"));
    match config_file {
        Some(path) => path.rsplit('/').next().unwrap_or(path).trim_end_matches(".toml"),
        None => command_line.split_whitespace().nth(1).unwrap_or("?"),
    }
}

fn read_pss_kib(pid: u32) -> Result<u64> {
    let memory = fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    // The line has the form `Pss: 1234 kB`.
    let value = memory.lines().find_map(|line| line.strip_prefix("Pss:"));
    let kib = value.and_then(|value| value.split_whitespace().next());
    Ok(kib.context("no Pss:")?.parse()?)
}

fn read_cpu_ticks(pid: u32) -> Result<u64> {
    // The indexes count the fields after the command name, which is in parentheses and may contain spaces.
    const UTIME_INDEX: usize = 11;
    const STIME_INDEX: usize = 12;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("no stat")?;
    let fields: Vec<&str> = fields.split_whitespace().collect();
    let user_ticks: u64 = fields.get(UTIME_INDEX).context("a short stat")?.parse()?;
    let system_ticks: u64 = fields.get(STIME_INDEX).context("a short stat")?.parse()?;
    Ok(user_ticks + system_ticks)
}

fn read_voluntary_switches(pid: u32) -> Result<BTreeMap<PathBuf, u64>> {
    let mut threads = BTreeMap::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?.path();
        // The thread may have just exited.
        let Ok(status) = fs::read_to_string(thread.join("status")) else {
            continue;
        };
        let count = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        let count = count.context("no count of context switches")?;
        threads.insert(thread, count.trim().parse()?);
    }
    Ok(threads)
}
