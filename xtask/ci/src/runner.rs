//! Runs the steps of each lane and counts their results. A lane is a group of steps that run in sequence.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::options::Level;
use crate::process::{self, Outcome};
use crate::report::{self, Counts, Results};
use crate::skips::{ExpectedSkips, Skip};
use crate::steps::{self, Lane, Step, StepKind};

/// Number of trailing output lines printed for a step that reports figures, such as a simulation.
const SUMMARY_LINES: usize = 72;

/// A finished step.
pub(crate) struct StepResult {
    pub(crate) name: String,
    pub(crate) elapsed: Duration,
    pub(crate) cpu_time: Duration,
    pub(crate) counts: Counts,
    pub(crate) skips: Vec<Skip>,
    pub(crate) brief_failures: String,
}

impl StepResult {
    pub(crate) fn skipped(name: &str, reason: &str) -> StepResult {
        let skip = Skip {
            check: name.to_owned(),
            reason: reason.to_owned(),
        };
        StepResult {
            name: name.to_owned(),
            elapsed: Duration::ZERO,
            cpu_time: Duration::ZERO,
            counts: Counts::SKIPPED,
            skips: vec![skip],
            brief_failures: String::new(),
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
        let mut results = self.run_lane(steps, Lane::First)?;
        let has_build_failed = results
            .iter()
            .any(|step| step.name == steps::BUILD && step.counts.failed > 0);
        if has_build_failed {
            let rest = steps.iter().filter(|step| step.lane != Lane::First);
            results.extend(rest.map(|step| StepResult::skipped(step.name, "the build failed")));
            return Ok(results);
        }

        let (test_results, background_join) = std::thread::scope(|scope| {
            let background_thread = scope.spawn(|| self.run_lane(steps, Lane::Background));
            let test_results = self.run_lane(steps, Lane::Tests);
            (test_results, background_thread.join())
        });
        results.extend(test_results?);
        let background_results = background_join.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        results.extend(background_results?);
        Ok(results)
    }

    fn run_lane(&self, steps: &[Step], lane: Lane) -> Result<Vec<StepResult>> {
        let steps = steps.iter().filter(|step| step.lane == lane);
        steps.map(|step| self.run(step)).collect()
    }

    fn run(&self, step: &Step) -> Result<StepResult> {
        if let StepKind::Tests(junit) = &step.kind {
            // The report of an earlier run must not be counted.
            let _ = std::fs::remove_file(junit);
        }
        println!("== {}: {}", step.name, step.script);
        let outcome = process::run(step.name, &mut self.command(step), step.timeout, &self.logs)?;

        let (mut results, mut summary) = match &step.kind {
            StepKind::Tests(junit) if junit.exists() => self.evaluate_tests(step, junit)?,
            // This includes a test step that ended before it wrote a report.
            _ => self.evaluate_single_check(step, &outcome),
        };
        if !outcome.succeeded && results.counts(self.expected_skips).failed == 0 {
            // No test failed, so the test runner itself failed or was stopped.
            results = Results::from_step(step.name, outcome.succeeded, &outcome.output);
            summary += &results.problems(self.expected_skips);
        }

        let counts = results.counts(self.expected_skips);
        let seconds = outcome.elapsed.as_secs_f64();
        println!("{summary}   {} in {seconds:.1} s: {counts}", step.name);
        Ok(StepResult {
            name: step.name.to_owned(),
            elapsed: outcome.elapsed,
            cpu_time: outcome.cpu_time,
            counts,
            skips: results.skips(),
            brief_failures: results.brief_failures(self.expected_skips),
        })
    }

    /// Returns the results in a JUnit report and the summary to print, and saves the tests' durations.
    fn evaluate_tests(&self, step: &Step, junit: &Path) -> Result<(Results, String)> {
        let mut results = Results::from_junit(&std::fs::read_to_string(junit)?)?;
        step.required.iter().for_each(|name| results.require(name));
        let all_times = results.times(usize::MAX);
        std::fs::write(self.logs.join(format!("{}-times.txt", step.name)), all_times)?;
        let summary = results.details(self.expected_skips);
        Ok((results, summary))
    }

    /// Returns the result of a step that counts as one check, and the summary to print.
    fn evaluate_single_check(&self, step: &Step, outcome: &Outcome) -> (Results, String) {
        let results = Results::from_step(step.name, outcome.succeeded, &outcome.output);
        let mut summary = String::new();
        if matches!(step.kind, StepKind::WithSummary) && outcome.succeeded {
            summary = report::tail(&outcome.output, SUMMARY_LINES);
        }
        summary += &results.problems(self.expected_skips);
        (results, summary)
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
