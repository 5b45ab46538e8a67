//! `cargo xtask-release bench summary`: produces the first table of docs/benchmarks.md. Each service and the
//! product it is compared with (its peer) run in alternation, under the peer's own load generator if it has
//! one.

mod agent;
mod chainfire;
mod cloud;
mod decisions;
pub(super) mod table;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{dns, flaredb};
use crate::bench::args::{BenchArgs, SummaryPart};
use crate::bench::procfs::load_average;
use crate::bench::programs::{etcd_version, resolve_programs};
use crate::bench::summary::table::Table;

/// Default duration of a FlareDB round. Shorter rounds would inflate FlareDB's ratios.
const FLAREDB_SECONDS: u64 = 10;

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    let mut programs = resolve_programs(args)?;
    let etcd_dir = args.dir.canonicalize()?.join("etcd");
    // The cloud part has no peer, so a run of only that part does not need etcd.
    if args.part != [SummaryPart::Cloud] {
        build_etcd(&etcd_dir)?;
        programs.etcd = etcd_dir.join("server");
    }

    let rounds = args.rounds();
    let duration = Duration::from_secs(args.seconds());
    let flaredb_duration = Duration::from_secs(args.seconds.unwrap_or(FLAREDB_SECONDS));
    let mut table = Table::default();
    for part in <SummaryPart as clap::ValueEnum>::value_variants() {
        if !args.part.is_empty() && !args.part.contains(part) {
            continue;
        }
        eprintln!("{part:?}, load average {:.2}", load_average());
        let measure = || match part {
            SummaryPart::Chainfire => chainfire::measure(
                &mut table,
                &programs,
                &etcd_dir.join("benchmark"),
                rounds,
                duration,
            ),
            SummaryPart::Flaredb => flaredb::summarize(&mut table, &programs, rounds, flaredb_duration),
            SummaryPart::Dns => dns::summarize(&mut table, &programs, rounds, duration),
            SummaryPart::Aegis => decisions::measure(&mut table, rounds),
            SummaryPart::Cloud => cloud::measure(&mut table, &programs, rounds, duration),
        };
        // Each part runs on its own thread, because it may pin the thread to a core or move it into new
        // namespaces.
        let thread_result = std::thread::scope(|scope| scope.spawn(measure).join());
        let part_result = thread_result.ok().context("the benchmark panicked")?;
        part_result.with_context(|| format!("{part:?}"))?;
    }
    println!(
        "medians of {rounds} rounds of {duration:?}, for FlareDB {flaredb_duration:?}; {}\n\n{table}",
        etcd_version(&programs)
    );
    if args.check {
        let documented = std::fs::read_to_string(hearth_tests::root().join("docs/benchmarks.md"))?;
        let regressions = table.regressions(&documented);
        ensure!(regressions.is_empty(), "{}", regressions.join("\n"));
    }
    Ok(())
}

/// Builds etcd (`server`) and its load generator (`benchmark`) into `dir`.
fn build_etcd(dir: &Path) -> Result<()> {
    let status = Command::new("go")
        // Empty `gcflags` override those in `GOFLAGS`, with which `./test` turns optimisation off.
        .args(["build", "-gcflags=all=", "-o"])
        // Joining "" adds a trailing slash, which tells Go that the output is a directory.
        .arg(dir.join(""))
        // This pattern selects the programs that `go.mod` lists as tools.
        .arg("tool")
        .current_dir(hearth_tests::root().join("tests/compat/etcd"))
        .status();
    let status = status.context("cannot run Go, which builds etcd; `./test` installs it")?;
    ensure!(status.success(), "building etcd ended with {status}");
    Ok(())
}
