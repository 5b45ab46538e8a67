//! The driver behind `./test`: runs the steps of one level, and prints their times and counts.
//!
//! It is a crate of its own, with few dependencies, so that it starts in seconds and the workspace is compiled only
//! once. It knows nothing of the product: it runs programs and counts what they report.
//!
//! Invariants: no step is left out silently; the last line is `N passed, N failed, N skipped`.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::changed::Selection;
use crate::options::{Level, Options, USAGE};
use crate::report::{Counts, Results};
use crate::skips::ExpectedSkips;
use crate::steps::{Kind, Lane, Step};

mod changed;
mod gate;
mod options;
mod parts;
mod process;
mod report;
mod skips;
mod steps;

/// Lines of a simulation's figures that are shown.
const FIGURE_LINES: usize = 72;

fn main() -> Result<ExitCode> {
    let usage = format!("{USAGE}\n\nParts: {}", parts::names());
    let options = match Options::parse(std::env::args().skip(1)) {
        Ok(Some(options)) => options,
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
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    std::env::set_current_dir(root.context("the workspace has no root directory")?)?;
    let target = std::path::absolute(std::env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()))?;
    let runner = Runner {
        level: options.level,
        expected_skips: ExpectedSkips::load(options.level)?,
        logs: target.join("ci"),
    };
    let mut changed = None;
    if options.changed {
        changed = Selection::of(&changed::files(options.base.as_deref())?, Path::new("."));
        if changed.is_none() {
            println!("one of them can affect every check, so all are run");
        }
    }
    let (steps, left_out) = steps::select(steps::all(&options, changed.as_ref(), &target), &options.only)?;
    let mut done = runner.run_all(&steps)?;
    done.extend(
        left_out
            .iter()
            .map(|name| Done::skipped(name, "left out by --only")),
    );
    let summary = summary(&done, started.elapsed());
    std::fs::write(runner.logs.join("times.txt"), &summary)?;
    print!("{summary}");
    let total: Counts = done.iter().map(|step| step.counts).sum();
    println!(
        "logs and the time of every test: {}\n{total}",
        runner.logs.display()
    );
    Ok(ExitCode::from(u8::from(total.failed > 0)))
}

/// A finished step.
struct Done {
    name: &'static str,
    took: Duration,
    counts: Counts,
}

impl Done {
    fn skipped(name: &'static str, reason: &str) -> Done {
        println!("SKIPPED: step `{name}`: {reason}");
        Done {
            name,
            took: Duration::ZERO,
            counts: Counts::SKIPPED,
        }
    }
}

struct Runner {
    level: Level,
    expected_skips: ExpectedSkips,
    logs: PathBuf,
}

impl Runner {
    /// Tests spend much of their time waiting, so other checks and the simulations run beside them at idle priority.
    fn run_all(&self, steps: &[Step]) -> Result<Vec<Done>> {
        let mut done = self.run_lane(steps, Lane::First)?;
        if done
            .iter()
            .any(|step| step.name == steps::BUILD && step.counts.failed > 0)
        {
            let rest = steps.iter().filter(|step| step.lane != Lane::First);
            done.extend(rest.map(|step| Done::skipped(step.name, "the build failed")));
            return Ok(done);
        }
        let (tests, background) = std::thread::scope(|scope| {
            let background = scope.spawn(|| self.run_lane(steps, Lane::Background));
            (self.run_lane(steps, Lane::Tests), background.join())
        });
        done.extend(tests?);
        done.extend(background.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        Ok(done)
    }

    fn run_lane(&self, steps: &[Step], lane: Lane) -> Result<Vec<Done>> {
        let steps = steps.iter().filter(|step| step.lane == lane);
        steps.map(|step| self.run(step)).collect()
    }

    fn run(&self, step: &Step) -> Result<Done> {
        if let Kind::Tests(junit) = &step.kind {
            // The report of an earlier run must not be counted.
            let _ = std::fs::remove_file(junit);
        }
        println!("== {}: {}", step.name, step.script);
        let outcome = process::run(step.name, &mut self.command(step), step.limit, &self.logs)?;
        let (mut results, mut shown) = match &step.kind {
            Kind::Tests(junit) if junit.exists() => {
                let mut results = Results::from_junit(&std::fs::read_to_string(junit)?)?;
                step.required.iter().for_each(|name| results.require(name));
                std::fs::write(
                    self.logs.join(format!("{}-times.txt", step.name)),
                    results.times(usize::MAX),
                )?;
                let shown = results.details(&self.expected_skips);
                (results, shown)
            }
            _ => {
                let results = Results::of_step(step.name, outcome.ok, &outcome.output);
                let shown = match step.kind {
                    Kind::Figures if outcome.ok => report::tail(&outcome.output, FIGURE_LINES),
                    _ => String::new(),
                };
                let shown = shown + &results.problems(&self.expected_skips);
                (results, shown)
            }
        };
        if !outcome.ok && results.counts(&self.expected_skips).failed == 0 {
            // The runner itself failed, or was stopped.
            results = Results::of_step(step.name, false, &outcome.output);
            shown += &results.problems(&self.expected_skips);
        }
        let counts = results.counts(&self.expected_skips);
        let seconds = outcome.took.as_secs_f64();
        println!("{shown}   {} in {seconds:.1} s: {counts}", step.name);
        Ok(Done {
            name: step.name,
            took: outcome.took,
            counts,
        })
    }

    fn command(&self, step: &Step) -> Command {
        let mut command = Command::new(if step.lane == Lane::Background {
            "chrt"
        } else {
            "sh"
        });
        if step.lane == Lane::Background {
            command.args(["--idle", "0", "sh"]);
        }
        command
            .args(["-ec", &step.script])
            .env("HEARTH_TEST_LEVEL", self.level.name())
            // An error says what was being done; its frames would push that out of the lines that are shown.
            .env("RUST_LIB_BACKTRACE", "0")
            .env_remove("RUST_LOG");
        // `cargo run` sets these for this program. Build scripts that watch them would be run again.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
                command.env_remove(&name);
            }
        }
        command
    }
}

fn summary(done: &[Done], took: Duration) -> String {
    let mut text = format!("== all steps in {:.0} s\n", took.as_secs_f64());
    for step in done {
        let verdict = if step.counts.failed > 0 { "  FAILED" } else { "" };
        text += &format!("   {:>7.1} s  {}{verdict}\n", step.took.as_secs_f64(), step.name);
    }
    text
}
