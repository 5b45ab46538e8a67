//! `cargo xtask bench`: benchmarks Hearth's services against comparable products on this host.

mod args;
mod chainfire;
mod cluster;
mod dns;
mod flaredb;
mod fleet;
mod measurement;
mod procfs;
mod programs;
mod realm;
mod scheduler;
mod summary;
mod tokens;
mod vm;

use std::process::Command;

use anyhow::{Result, ensure};

pub(crate) use self::args::BenchArgs;
use self::args::Benchmark;
use self::programs::programs_with_etcd;

/// Runs a benchmark and prints its table.
pub(crate) fn run(args: &BenchArgs) -> Result<()> {
    match args.what {
        Benchmark::Summary => summary::run(args),
        Benchmark::Aegis => bench_aegis(),
        Benchmark::Chainfire => chainfire::run(args),
        Benchmark::Dns => dns::run(args),
        Benchmark::Firewall => bench_firewall(),
        Benchmark::Flaredb => flaredb::run(args, &programs_with_etcd(args)?),
        Benchmark::Fleet => fleet::run(args),
        Benchmark::Realm => realm::run(args),
        Benchmark::Scheduler => scheduler::run(args.seconds()),
        Benchmark::Tokens => tokens::run(args),
        Benchmark::Vm => vm::run(args),
    }
}

/// Runs the Aegis benchmark. It is a bench target of `iam-server`, because it uses that crate's test harness.
fn bench_aegis() -> Result<()> {
    let bench = "bench -p iam-server --bench aegis";
    let status = Command::new("cargo").args(bench.split(' ')).status()?;
    ensure!(status.success(), "the benchmark ended with {status}");
    Ok(())
}

/// Runs the firewall benchmark. It is an ignored test of the agent, which has the fixture for sending real
/// packets.
fn bench_firewall() -> Result<()> {
    let bench = "test -p plasmavmc-agent --lib -- --ignored --exact net::tests::bench::run --nocapture";
    let status = Command::new("cargo").args(bench.split(' ')).status()?;
    ensure!(status.success(), "the benchmark ended with {status}");
    Ok(())
}
