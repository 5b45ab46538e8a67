//! Runs the steps of each lane and counts their results.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::options::Level;
use crate::process;
use crate::report::{self, Counts, Results};
use crate::skips::{ExpectedSkips, Skip};
use crate::steps::{self, Kind, Lane, Step};

/// Number of trailing output lines printed for a step that reports figures, such as a simulation.
const FIGURE_LINES: usize = 72;

/// A finished step.
pub(crate) struct StepResult {
    pub(crate) name: String,
    pub(crate) took: Duration,
    pub(crate) cpu_time: Duration,
    pub(crate) counts: Counts,
    pub(crate) skips: Vec<Skip>,
}

impl StepResult {
    pub(crate) fn skipped(name: &str, reason: &str) -> StepResult {
        let skip = Skip {
            check: name.to_owned(),
            reason: reason.to_owned(),
        };
        StepResult {
            name: name.to_owned(),
            took: Duration::ZERO,
            cpu_time: Duration::ZERO,
            counts: Counts::SKIPPED,
            skips: vec![skip],
        }
    }
}

pub(crate) struct Runner<'a> {
    pub(crate) level: Level,
    pub(crate) expected_skips: &'a ExpectedSkips,
    pub(crate) logs: PathBuf,
}

impl Runner<'_> {
    /// Runs the `First` lane, then the other two concurrently. Tests spend much of their time waiting, so the
    /// other checks and the simulations run alongside them at idle priority.
    pub(crate) fn run_all(&self, steps: &[Step]) -> Result<Vec<StepResult>> {
        let mut done = self.run_lane(steps, Lane::First)?;
        if done
            .iter()
            .any(|step| step.name == steps::BUILD && step.counts.failed > 0)
        {
            let rest = steps.iter().filter(|step| step.lane != Lane::First);
            done.extend(rest.map(|step| StepResult::skipped(step.name, "the build failed")));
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

    fn run_lane(&self, steps: &[Step], lane: Lane) -> Result<Vec<StepResult>> {
        let steps = steps.iter().filter(|step| step.lane == lane);
        steps.map(|step| self.run(step)).collect()
    }

    fn run(&self, step: &Step) -> Result<StepResult> {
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
                let shown = results.details(self.expected_skips);
                (results, shown)
            }
            _ => {
                let results = Results::of_step(step.name, outcome.ok, &outcome.output);
                let shown = match step.kind {
                    Kind::Figures if outcome.ok => report::tail(&outcome.output, FIGURE_LINES),
                    _ => String::new(),
                };
                let shown = shown + &results.problems(self.expected_skips);
                (results, shown)
            }
        };
        if !outcome.ok && results.counts(self.expected_skips).failed == 0 {
            // No test failed, so the test runner itself failed or was stopped.
            results = Results::of_step(step.name, false, &outcome.output);
            shown += &results.problems(self.expected_skips);
        }
        let counts = results.counts(self.expected_skips);
        let seconds = outcome.took.as_secs_f64();
        println!("{shown}   {} in {seconds:.1} s: {counts}", step.name);
        Ok(StepResult {
            name: step.name.to_owned(),
            took: outcome.took,
            cpu_time: outcome.cpu_time,
            counts,
            skips: results.skips(),
        })
    }

    fn command(&self, step: &Step) -> Command {
        let mut command = process::supervised();
        if step.lane == Lane::Background {
            command.args(["chrt", "--idle", "0"]);
        }
        command
            .args(["sh", "-ec", &step.script])
            .env("HEARTH_TEST_LEVEL", self.level.name())
            // Errors already describe their context, and a backtrace would push that out of the printed
            // lines.
            .env("RUST_LIB_BACKTRACE", "0")
            .env_remove("RUST_LOG");
        // `cargo run` sets these variables for this program. If inherited, they would make cargo rerun the
        // build scripts that watch them.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
                command.env_remove(&name);
            }
        }
        command
    }
}
