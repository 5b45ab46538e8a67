//! Developer tools: `cargo xtask ci|release|tidy|sim|soak|bench|mutants|attacks`.
//!
//! This crate holds the checks and measurements that need more than `cargo test`. `./test` runs most of them.
//! It does not know which of them make up a test level; `hearth-ci` (`xtask/ci`) decides that.
//!
//! Entry points: `tidy::run`, `sim::run`, `bench::run`.
//!
//! Invariants: a check that fails exits with a non-zero status.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

mod attacks;
mod bench;
mod mutants;
mod sim;
mod soak;
mod tidy;
mod workspace;

#[derive(Parser)]
#[command(about = "Checks and tools of the Hearth project")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// The same as `./test`, with the same arguments.
    #[command(disable_help_flag = true)]
    Ci {
        #[arg(allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Builds the packages, archives, apt repository and image of a release.
    #[command(disable_help_flag = true)]
    Release {
        #[arg(allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Runs a deterministic simulation with many seeds, and checks that it detects every deliberately planted
    /// bug. With only `--seed N`, runs that one seed.
    Sim(sim::Args),
    /// Runs pairs of VM operations, or random operations and faults, on a real cluster, and checks the
    /// results against a model.
    Soak(hearth_tests::soak::Args),
    /// Runs a benchmark. Most compare a Hearth service with similar products.
    Bench(Box<bench::BenchArgs>),
    /// Plants bugs in FlashDNS's answer code, and checks that the differential test against NSD, Knot and
    /// BIND detects each one.
    Mutants,
    /// Disables Aegis's defences one at a time, and checks that the matching attack test then fails.
    Attacks,
    /// Checks the project's structural rules, such as crate layers, no I/O in core crates, manifests and
    /// crate headers.
    Tidy,
}

fn main() -> Result<ExitCode> {
    match Cli::parse().command {
        Command::Ci { args } => return Err(exec("test", &args)),
        Command::Release { args } => return Err(exec("packaging/release/build.sh", &args)),
        Command::Tidy => return tidy::run(),
        Command::Sim(args) => sim::run(&args)?,
        Command::Soak(args) => soak::run(&args)?,
        Command::Bench(args) => bench::run(&args)?,
        Command::Mutants => mutants::run()?,
        Command::Attacks => attacks::run()?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Replaces this process with a script from the workspace. Returns only if `exec` fails.
fn exec(script: &str, args: &[OsString]) -> anyhow::Error {
    std::process::Command::new(workspace::root().join(script))
        .args(args)
        .exec()
        .into()
}
