//! Builds and runs the programs of `tests/compat/go-ycsb`, which use TiKV's Go client.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::bench::procfs::usage;
use crate::bench::programs::{Programs, build_go};

/// Builds the programs, and returns the path of the one called `name`.
pub(super) fn build(name: &str, programs: &Programs) -> Result<PathBuf> {
    let dir = programs.dir.canonicalize()?.join("go-ycsb");
    build_go("tests/compat/go-ycsb", "./...", &dir)?;
    Ok(dir.join(name))
}

/// Runs a program to its end, and returns its output.
pub(super) fn run(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} ended with {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a program, and returns the CPU time that the processes `pids` spent on each of its operations.
pub(super) fn cpu_us_per_operation(command: &mut Command, pids: &[u32]) -> Result<f64> {
    let cpu_before = usage(pids)?.cpu;
    let report = run(command)?;
    let cpu = usage(pids)?.cpu.saturating_sub(cpu_before);
    let count = report.lines().find_map(|line| line.strip_prefix("operations: "));
    let operations: u32 = count.with_context(|| format!("no count in {report}"))?.parse()?;
    ensure!(operations > 0, "no operation of {command:?} succeeded");
    Ok(cpu.as_secs_f64() * 1e6 / f64::from(operations))
}
