//! `cargo xtask-release bench summary`: produces the first table of docs/benchmarks.md. Each service and the
//! product it is compared with (its peer) run in alternation, under the peer's own load generator if it has
//! one.

mod agent;
mod chainfire;
mod chainfire_scale;
mod cloud;
mod decisions;
mod kubernetes;
pub(super) mod table;

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::{dns, flaredb};
use crate::bench::args::{BenchArgs, SummaryPart};
use crate::bench::procfs::load_average;
use crate::bench::programs::{build_go, etcd_version, resolve_programs};
use crate::bench::summary::table::Table;

/// Default duration of a FlareDB round. Shorter rounds would inflate FlareDB's ratios.
const FLAREDB_SECONDS: u64 = 10;
const PARTS_WITH_ETCD: [SummaryPart; 4] = [
    SummaryPart::Chainfire,
    SummaryPart::ChainfireScale,
    SummaryPart::Kubernetes,
    SummaryPart::Flaredb,
];

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    let mut programs = resolve_programs(args)?;
    let etcd_dir = args.dir.canonicalize()?.join("etcd");
    let is_selected = |part: &SummaryPart| args.part.is_empty() || args.part.contains(part);
    if PARTS_WITH_ETCD.iter().any(is_selected) {
        // The pattern `tool` selects what `go.mod` lists as tools: etcd (`server`) and its load generator
        // (`benchmark`).
        build_go("tests/compat/etcd", "tool", &etcd_dir)?;
        programs.etcd = etcd_dir.join("server");
    }

    let rounds = args.rounds();
    let duration = Duration::from_secs(args.seconds());
    let flaredb_duration = Duration::from_secs(args.seconds.unwrap_or(FLAREDB_SECONDS));
    let mut table = Table::default();
    for part in <SummaryPart as clap::ValueEnum>::value_variants() {
        if !is_selected(part) {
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
            SummaryPart::ChainfireScale => chainfire_scale::measure(&mut table, &programs, rounds, duration),
            SummaryPart::Kubernetes => {
                kubernetes::measure(&mut table, &programs, &args.kube_apiserver, rounds)
            }
            SummaryPart::Flaredb => flaredb::summarize(&mut table, &programs, rounds, flaredb_duration),
            SummaryPart::FlaredbScale => flaredb::scale::measure(&mut table, &programs, args.keys, duration),
            SummaryPart::FlaredbYcsb => flaredb::go_ycsb::measure(
                &mut table,
                &programs,
                args.previous_hearthd.as_deref(),
                rounds,
                flaredb_duration,
            ),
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
