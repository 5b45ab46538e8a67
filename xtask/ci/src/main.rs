//! The driver behind `./test`: runs the steps of one test level, and prints their durations and result
//! counts.
//!
//! It is a separate crate with few dependencies, so that it starts in seconds and the workspace is compiled
//! only once. It does not depend on the product: it only runs programs and counts the results that they
//! report.
//!
//! A step is one shell command, such as the build or `clippy`. The level `--full` takes hours, so it is split
//! into parts that run separately. A part is stale if its input files have changed since it last passed.
//!
//! Invariants:
//! - No step is omitted silently.
//! - No step leaves a process behind.
//! - The last line of output is `N passed, N failed, N skipped`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::changed::{Selection, Workspace};
use crate::options::{Options, USAGE};
use crate::parts::Part;
use crate::report::Counts;
use crate::runner::{Runner, StepResult};
use crate::skips::{ExpectedSkips, Skip};

mod changed;
mod gate;
mod git;
mod options;
mod parts;
mod passes;
mod process;
mod report;
mod runner;
mod skips;
mod steps;
mod supervise;
mod test_build;

fn main() -> Result<ExitCode> {
    let arguments = Vec::from_iter(std::env::args_os().skip(1));
    // The driver starts each step through a second instance of this program, which supervises the step.
    if arguments.first().is_some_and(|first| first == supervise::FLAG) {
        return supervise::run(&arguments[1..]);
    }
    let usage = format!("{USAGE}\n\nParts: {}", parts::names());
    let options = match Options::parse(std::env::args().skip(1)) {
        Ok(Some(options)) => options,
        // Help was requested.
        Ok(None) => {
            println!("{usage}");
            return Ok(ExitCode::SUCCESS);
        }
        Err(error) => {
            eprintln!("error: {error}\n\n{usage}");
            return Ok(ExitCode::from(2));
        }
    };
    let started = Instant::now();
    enter_workspace()?;
    let driver = Driver {
        expected_skips: ExpectedSkips::load(options.level)?,
        target: std::path::absolute(std::env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))?,
    };
    let results = if options.runs_whole_parts() {
        driver.run_parts(&options)?
    } else {
        driver.run_steps(&options, driver.log_dir())?
    };
    driver.print_summary(&results, started.elapsed())?;
    Ok(if total(&results).failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn enter_workspace() -> Result<()> {
    // This crate is in `xtask/ci`, two levels below the root.
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    let root = root.context("the workspace has no root directory")?;
    Ok(std::env::set_current_dir(root)?)
}

struct Driver {
    expected_skips: ExpectedSkips,
    /// Cargo's target directory.
    target: PathBuf,
}

impl Driver {
    fn log_dir(&self) -> PathBuf {
        self.target.join("ci")
    }

    /// Runs parts of `--full` in sequence. Each result is recorded immediately, so that `--stale` can resume
    /// an interrupted run.
    fn run_parts(&self, options: &Options) -> Result<Vec<StepResult>> {
        let is_requested = |part: &&Part| options.part.is_none_or(|requested| requested == *part);
        let mut parts = Vec::from_iter(parts::PARTS.iter().filter(is_requested));
        if options.stale {
            parts = passes::stale(&parts)?;
            let names = Vec::from_iter(parts.iter().map(|part| part.name));
            println!("{} stale parts: {}", names.len(), names.join(" "));
        }
        let mut all_results = vec![];
        for part in parts {
            println!("==== part {}", part.name);
            // Compute the digest before the run, so that a file edited during the run leaves the part stale.
            let digest = passes::input_digest(part)?;
            let options = Options {
                part: Some(part),
                ..options.clone()
            };
            let mut results = self.run_steps(&options, self.log_dir().join(part.name))?;
            let counts = total(&results);
            if counts.failed == 0 {
                let pass = passes::Pass {
                    input_digest: digest,
                    skipped: counts.skipped,
                };
                passes::record_pass(part, pass)?;
            } else {
                passes::record_failure(part)?;
            }
            for result in &mut results {
                result.name = format!("{}: {}", part.name, result.name);
            }
            all_results.extend(results);
        }
        Ok(all_results)
    }

    fn run_steps(&self, options: &Options, logs: PathBuf) -> Result<Vec<StepResult>> {
        // Without a selection, all checks run.
        let selection = if options.changed {
            select_changed(options)?
        } else {
            None
        };
        let steps = steps::all(options, selection.as_ref(), &self.target);
        let (steps, left_out) = steps::select(steps, &options.only)?;
        let runner = Runner {
            level: options.level,
            expected_skips: &self.expected_skips,
            logs,
        };
        let mut results = runner.run_all(&steps)?;
        results.extend(
            left_out
                .iter()
                .map(|name| StepResult::skipped(name, "left out by --only")),
        );
        Ok(results)
    }

    fn print_summary(&self, results: &[StepResult], elapsed: Duration) -> Result<()> {
        let skips: Vec<&Skip> = results.iter().flat_map(|result| &result.skips).collect();
        let times = format_times(results, elapsed);
        let logs = self.log_dir();
        std::fs::create_dir_all(&logs)?;
        std::fs::write(logs.join("times.txt"), &times)?;
        std::fs::write(
            logs.join("skips.txt"),
            String::from_iter(skips.iter().map(|skip| format!("{skip}\n"))),
        )?;
        print!("{times}{}", skips::sum_by_reason(&skips));
        for result in results {
            print!("{}", result.brief_failures);
        }
        println!("logs, every skip and the time of every test: {}", logs.display());
        if let Some(line) = self.expected_skips.missing_tools_line(&skips) {
            println!("{line}");
        }
        println!("{}", total(results));
        Ok(())
    }
}

/// Selects the checks that the changed files affect. Returns `None` if all checks must run.
fn select_changed(options: &Options) -> Result<Option<Selection>> {
    let files = git::changed_files(options.base.as_deref())?;
    let workspace = Workspace::load(&git::files()?)?;
    match workspace.select(&files) {
        Ok(selection) => {
            println!("{selection}");
            Ok(Some(selection))
        }
        Err(file) => {
            println!("{file} can affect every check, so all are run");
            Ok(None)
        }
    }
}

fn total(results: &[StepResult]) -> Counts {
    results.iter().map(|result| result.counts).sum()
}

fn format_times(results: &[StepResult], elapsed: Duration) -> String {
    let cpu_time: Duration = results.iter().map(|result| result.cpu_time).sum();
    let mut text = format!(
        "== all steps in {} s and {} CPU-seconds\n",
        elapsed.as_secs(),
        cpu_time.as_secs()
    );
    for result in results {
        let verdict = if result.counts.failed > 0 { "  FAILED" } else { "" };
        text += &format!(
            "   {:>7.1} s  {:>7.1} CPU-s  {}{verdict}\n",
            result.elapsed.as_secs_f64(),
            result.cpu_time.as_secs_f64(),
            result.name
        );
    }
    text
}
