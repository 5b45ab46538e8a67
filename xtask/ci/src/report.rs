//! Counts passed, failed and skipped checks, from nextest's JUnit report or from a step's exit status.
//!
//! A check may skip only for a reason on the committed list of expected skips. Any other skip is a failure.

use std::fmt::Write;

use anyhow::{Context, Result};
use roxmltree::Node;

use crate::skips::{self, ExpectedSkips, Skip};

/// Marker that a test prints when it returns early. nextest reports such a test as passed.
pub(crate) const SKIP_MARKER: &str = "SKIPPED: ";
/// Number of trailing output lines printed for a failed check.
const TAIL_LINES: usize = 80;
/// Number of lines that the summary of a run repeats for a failed check.
const CAUSE_LINES: usize = 4;
/// Number of slowest tests listed in every run.
const SLOWEST_TEST_COUNT: usize = 25;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Counts {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) skipped: u64,
}

impl Counts {
    const PASSED: Counts = Counts {
        passed: 1,
        failed: 0,
        skipped: 0,
    };
    const FAILED: Counts = Counts {
        passed: 0,
        failed: 1,
        skipped: 0,
    };
    pub(crate) const SKIPPED: Counts = Counts {
        passed: 0,
        failed: 0,
        skipped: 1,
    };
}

impl std::iter::Sum for Counts {
    fn sum<I: Iterator<Item = Counts>>(counts: I) -> Counts {
        counts.fold(Counts::default(), |a, b| Counts {
            passed: a.passed + b.passed,
            failed: a.failed + b.failed,
            skipped: a.skipped + b.skipped,
        })
    }
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} passed, {} failed, {} skipped",
            self.passed, self.failed, self.skipped
        )
    }
}

/// The result of one test, or of one step that is counted as a single check.
struct Check {
    name: String,
    seconds: f64,
    succeeded: bool,
    output: String,
    /// The output of a failed first attempt, if the second one passed.
    flaky_output: Option<String>,
}

fn child_with_tag<'a>(element: Node<'a, 'a>, tags: [&str; 2]) -> Option<Node<'a, 'a>> {
    element
        .children()
        .find(|child| tags.contains(&child.tag_name().name()))
}

/// Returns the standard output and standard error that a JUnit element holds.
fn captured_output(element: Node<'_, '_>) -> String {
    let streams = element
        .children()
        .filter(|child| matches!(child.tag_name().name(), "system-out" | "system-err"));
    streams
        .filter_map(|stream| stream.text())
        .collect::<Vec<_>>()
        .join("\n")
}

impl Check {
    fn untimed(name: &str, succeeded: bool, output: &str) -> Check {
        Check {
            name: name.to_owned(),
            seconds: 0.0,
            succeeded,
            output: output.to_owned(),
            flaky_output: None,
        }
    }

    fn from_test_case(case: Node<'_, '_>) -> Check {
        let attribute = |name| case.attribute(name).unwrap_or_default();
        Check {
            name: format!("{} {}", attribute("classname"), attribute("name")),
            seconds: attribute("time").parse().unwrap_or_default(),
            succeeded: child_with_tag(case, ["failure", "error"]).is_none(),
            output: captured_output(case),
            flaky_output: child_with_tag(case, ["flakyFailure", "flakyError"]).map(captured_output),
        }
    }

    /// Returns the reason of each skip that the check has printed.
    fn skips(&self) -> impl Iterator<Item = &str> {
        // The marker may not start the line, because libtest can write `test NAME ... ` before it.
        self.output
            .lines()
            .filter_map(|line| line.split_once(SKIP_MARKER))
            .map(|(_, reason)| reason)
    }

    fn has_skips(&self) -> bool {
        self.skips().next().is_some()
    }

    fn unexpected_skip(&self, expected: &ExpectedSkips) -> Option<&str> {
        self.skips().find(|reason| !expected.contains(reason))
    }

    /// Returns the lines that most likely say why the check has failed: an unexpected skip, its last panic or
    /// error, or else its end.
    fn cause(&self, expected: &ExpectedSkips) -> String {
        if self.succeeded
            && let Some(reason) = self.unexpected_skip(expected)
        {
            return format!("   {}\n", describe_unexpected_skip(reason));
        }
        let lines = Vec::from_iter(self.output.lines());
        let starts_cause = |line: &&str| line.contains(" panicked at ") || line.starts_with("Error: ");
        match lines.iter().rposition(starts_cause) {
            Some(start) => quote(lines[start..].iter().copied().take(CAUSE_LINES)),
            None => tail(&self.output, CAUSE_LINES),
        }
    }

    fn count(&self, expected: &ExpectedSkips) -> Counts {
        if !self.succeeded || self.unexpected_skip(expected).is_some() {
            Counts::FAILED
        } else if self.has_skips() {
            Counts::SKIPPED
        } else {
            Counts::PASSED
        }
    }
}

/// The results of one step.
pub(crate) struct Results {
    /// The slowest check is first.
    checks: Vec<Check>,
}

impl Results {
    /// Returns the result of a step that counts as a single check.
    pub(crate) fn from_step(name: &str, succeeded: bool, output: &str) -> Results {
        Results {
            checks: vec![Check::untimed(name, succeeded, output)],
        }
    }

    /// Parses nextest's JUnit report. Ignored tests are not in the report; here they only serve as entry
    /// points for child processes.
    pub(crate) fn from_junit(xml: &str) -> Result<Results> {
        let document = roxmltree::Document::parse(xml).context("cannot parse nextest's report")?;
        let cases = document
            .descendants()
            .filter(|node| node.has_tag_name("testcase"));
        let mut checks: Vec<Check> = cases.map(Check::from_test_case).collect();
        checks.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        Ok(Results { checks })
    }

    /// Adds a failure unless a test whose name contains `name` ran without a skip.
    pub(crate) fn require(&mut self, name: &str) {
        let ran = |check: &Check| check.name.contains(name) && !check.has_skips();
        if !self.checks.iter().any(ran) {
            let message = "this test is required (xtask/ci/src/gate.rs), but it was skipped or not found";
            let succeeded = false;
            self.checks.push(Check::untimed(name, succeeded, message));
        }
    }

    pub(crate) fn counts(&self, expected: &ExpectedSkips) -> Counts {
        self.checks.iter().map(|check| check.count(expected)).sum()
    }

    /// Formats the durations of the `count` slowest tests, one per line.
    pub(crate) fn times(&self, count: usize) -> String {
        let mut text = String::new();
        for check in self.checks.iter().take(count) {
            let _ = writeln!(text, "   {:>7.1} s  {}", check.seconds, check.name);
        }
        text
    }

    pub(crate) fn skips(&self) -> Vec<Skip> {
        let mut skips = vec![];
        for check in &self.checks {
            skips.extend(check.skips().map(|reason| Skip {
                check: check.name.clone(),
                reason: reason.trim_end().to_owned(),
            }));
        }
        skips
    }

    /// Formats every failure, including failed first attempts, with the end of its output.
    pub(crate) fn problems(&self, expected: &ExpectedSkips) -> String {
        let mut text = String::new();
        for check in &self.checks {
            if let Some(output) = &check.flaky_output {
                let _ = write!(text, "   FLAKY: {}\n{}", check.name, tail(output, TAIL_LINES));
            }
        }
        for check in &self.checks {
            let name = &check.name;
            if !check.succeeded {
                let _ = write!(text, "   FAILED: {name}\n{}", tail(&check.output, TAIL_LINES));
            } else if let Some(reason) = check.unexpected_skip(expected) {
                let _ = writeln!(text, "   FAILED: {name}: {}", describe_unexpected_skip(reason));
            }
        }
        text
    }

    /// Formats every failure in a few lines, for the end of a run. CI may keep only that end.
    pub(crate) fn brief_failures(&self, expected: &ExpectedSkips) -> String {
        let failed = self
            .checks
            .iter()
            .filter(|check| check.count(expected).failed > 0);
        failed
            .map(|check| format!("FAILED: {}\n{}", check.name, check.cause(expected)))
            .collect()
    }

    pub(crate) fn details(&self, expected: &ExpectedSkips) -> String {
        format!(
            "   slowest tests:\n{}{}",
            self.times(SLOWEST_TEST_COUNT),
            self.problems(expected)
        )
    }
}

fn describe_unexpected_skip(reason: &str) -> String {
    format!("this skip is not in {}: {reason}", skips::FILE)
}

/// Returns the last `count` lines of a program's output, each with a quotation prefix.
pub(crate) fn tail(output: &str, count: usize) -> String {
    let omitted_lines = output.lines().count().saturating_sub(count);
    quote(output.lines().skip(omitted_lines))
}

fn quote<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines.map(|line| format!("   | {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Level;

    const REPORT: &str = r#"<testsuites><testsuite name="a">
<testcase name="passes" classname="a" time="0.5"><system-out>noise</system-out></testcase>
<testcase name="fails" classname="a" time="2.0"><failure type="test failure"/><system-err>why it failed</system-err></testcase>
<testcase name="two_skips" classname="a" time="0.1"><system-out>test two_skips ... SKIPPED: no etcd
SKIPPED: not supported on this machine: no KVM</system-out></testcase>
<testcase name="no_kvm" classname="a" time="1.0"><system-err>SKIPPED: not supported on this machine: no KVM</system-err></testcase>
</testsuite></testsuites>"#;

    /// The skip `no KVM` is expected at every level, and `no etcd` at every level except `Full`.
    fn expected(level: Level) -> ExpectedSkips {
        let text = "[every level]\nnot supported on this machine: no KVM\n[below full]\nno etcd";
        let has_micromamba = true;
        ExpectedSkips::parse(text, level, has_micromamba).unwrap()
    }

    #[test]
    fn a_required_test_must_run() {
        // The report has one failure. A required test that was skipped or is absent adds another.
        for (name, failed) in [("passes", 1), ("no_kvm", 2), ("renamed", 2)] {
            let mut results = Results::from_junit(REPORT).unwrap();
            results.require(name);
            assert_eq!(
                results.counts(&expected(Level::Standard)).failed,
                failed,
                "{name}"
            );
        }
    }

    #[test]
    fn each_test_counts_once_and_an_unexpected_skip_fails() {
        let results = Results::from_junit(REPORT).unwrap();
        assert_eq!(
            results.counts(&expected(Level::Standard)).to_string(),
            "1 passed, 1 failed, 2 skipped"
        );
        // At this level, `no etcd` is unexpected, so `two_skips` fails.
        assert_eq!(
            results.counts(&expected(Level::Full)).to_string(),
            "1 passed, 2 failed, 1 skipped"
        );
    }

    #[test]
    fn only_the_output_of_failed_tests_is_printed() {
        let results = Results::from_junit(REPORT).unwrap();
        let problems = results.problems(&expected(Level::Standard));
        assert!(
            problems.contains("FAILED: a fails\n   | why it failed"),
            "{problems}"
        );
        assert!(!problems.contains("noise"), "{problems}");

        // The tests are sorted by duration, so the skip of `no_kvm` precedes the two of `two_skips`.
        let skips = results.skips();
        assert_eq!(skips.len(), 3);
        assert_eq!(skips[1].to_string(), "a two_skips: no etcd");
        assert_eq!(
            results.times(2),
            "       2.0 s  a fails\n       1.0 s  a no_kvm\n"
        );
        assert_eq!(
            tail(&"line\n".repeat(1000), TAIL_LINES).lines().count(),
            TAIL_LINES
        );
    }

    #[test]
    fn a_test_that_passed_at_its_second_attempt_is_shown() {
        let report = r#"<testsuites><testsuite name="a"><testcase name="racy" classname="a" time="1.0">
<flakyFailure type="test failure"><system-err>why it failed</system-err></flakyFailure>
<system-out>noise</system-out></testcase></testsuite></testsuites>"#;
        let results = Results::from_junit(report).unwrap();
        assert_eq!(results.counts(&expected(Level::Standard)), Counts::PASSED);
        assert_eq!(
            results.problems(&expected(Level::Standard)),
            "   FLAKY: a racy\n   | why it failed\n"
        );
    }

    #[test]
    fn the_brief_form_of_a_failure_has_its_cause() {
        let brief =
            |output| Results::from_step("a", false, output).brief_failures(&expected(Level::Standard));
        assert_eq!(
            brief("log\nthread 'a' panicked at a.rs:1:\nnot equal\nleft\nright\nstack backtrace:\n0: frame"),
            "FAILED: a\n   | thread 'a' panicked at a.rs:1:\n   | not equal\n   | left\n   | right\n"
        );
        let skipped = Results::from_step("a", true, "SKIPPED: no etcd\nok");
        let text = skipped.brief_failures(&expected(Level::Full));
        assert!(text.ends_with("expected-skips.txt: no etcd\n"), "{text}");
        assert_eq!(brief("log\nError: no guest"), "FAILED: a\n   | Error: no guest\n");
        assert_eq!(
            brief("1\n2\n3\n4\n5"),
            "FAILED: a\n   | 2\n   | 3\n   | 4\n   | 5\n"
        );
    }

    #[test]
    fn failed_step_without_tests_counts_as_one_failure() {
        let results = Results::from_step("build", false, "error[E0308]: mismatched types");
        assert_eq!(results.counts(&expected(Level::Standard)), Counts::FAILED);
    }
}
