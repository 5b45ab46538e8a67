//! Defines the steps that each test level runs.
//!
//! The levels are `./test --quick`, `./test` (standard) and `./test --full`. A part is a share of the full
//! level that can run alone. `dist` is the build profile of the released programs. The baseline consists of
//! earlier releases, from which the tests upgrade.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::changed::Selection;
use crate::gate;
use crate::options::{Level, Options};
use crate::parts::{self, Build, DIST, Part};
use crate::test_build::{TestBuild, shell_quote};

/// Name of the build step, on which all later steps depend.
pub(crate) const BUILD: &str = "build";
/// Commits of the earlier releases whose programs `--full` builds and tests against.
const BASELINE_RELEASES: [&str; 3] = ["9542c81", "2da93797", "42771329"];

/// The simulations: step name, simulated system, and the number of seeds at the standard and the full level.
const SIMULATIONS: [(&str, &str, u32, u32); 5] = [
    ("sim", "registers", 100, 10_000),
    ("sim-chainfire", "chainfire", 20, 10_000),
    ("sim-flaredb", "flaredb", 20, 2000),
    ("sim-stores", "stores", 10, 2000),
    ("sim-fence", "fence", 100, 5000),
];

/// When a step runs. The steps within a lane run in sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Runs before the other lanes.
    First,
    Tests,
    /// Runs alongside the tests, at idle priority.
    Background,
}

/// How a step's result is counted and printed.
#[derive(Debug)]
pub(crate) enum StepKind {
    /// The step counts as one check.
    SingleCheck,
    /// The step counts as one check, and the figures at the end of its output are printed.
    WithSummary,
    /// Each test in the JUnit report at this path counts as one check.
    Tests(PathBuf),
}

#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) name: &'static str,
    /// A shell command, run in the workspace's root directory.
    pub(crate) script: String,
    pub(crate) lane: Lane,
    pub(crate) kind: StepKind,
    pub(crate) timeout: Duration,
    /// Tests that must have run for the step to pass.
    pub(crate) required: &'static [&'static str],
}

/// Returns the steps for a level, a part or a set of changes. The steps of each lane are in execution order.
pub(crate) fn all(options: &Options, changed: Option<&Selection>, target: &Path) -> Vec<Step> {
    let plan = Plan {
        options,
        changed,
        build: TestBuild::new(options.part, changed, target),
    };
    let mut steps = vec![
        plan.step("fmt", Lane::First, "cargo fmt --all --check"),
        plan.step(BUILD, Lane::First, &plan.build.script()),
        plan.step("tidy", Lane::First, &plan.xtask("tidy")),
    ];
    if plan.is_full() {
        steps.extend(plan.baseline_and_dist_steps());
    }
    steps.push(plan.test());
    steps.push(plan.clippy());
    if options.level >= Level::Standard {
        steps.extend(plan.standard_checks());
    }
    if plan.is_full() {
        steps.extend(plan.full_checks());
    }
    steps.retain(|step| plan.includes(step.name));
    steps
}

/// The inputs from which the steps of one run are derived.
struct Plan<'a> {
    options: &'a Options,
    /// The checks that `--changed` selected, or `None` to run all.
    changed: Option<&'a Selection>,
    build: TestBuild,
}

impl Plan<'_> {
    fn is_full(&self) -> bool {
        self.options.level == Level::Full
    }

    /// Whether the step belongs to this run, which may be limited to one part or to what `--changed`
    /// selected.
    fn includes(&self, step: &str) -> bool {
        let part = self.options.part;
        if step == BUILD {
            return part.is_none_or(|part| part.build != Build::None);
        }
        let is_in_part = part.is_none_or(|part| part.steps.contains(&step));
        let is_affected = self.changed.is_none_or(|changed| changed.steps.contains(step));
        is_in_part && is_affected
    }

    fn step(&self, name: &'static str, lane: Lane, script: &str) -> Step {
        // The timeout only catches hangs. It is generous because a background step may get no CPU time until
        // all tests have finished.
        let limit_s = if self.is_full() { 24 * 3600 } else { 75 * 60 };
        Step {
            name,
            script: script.to_owned(),
            lane,
            kind: StepKind::SingleCheck,
            timeout: Duration::from_secs(limit_s),
            required: &[],
        }
    }

    fn step_with_summary(&self, name: &'static str, lane: Lane, script: &str) -> Step {
        Step {
            kind: StepKind::WithSummary,
            ..self.step(name, lane, script)
        }
    }

    fn xtask(&self, arguments: &str) -> String {
        format!("{} {arguments}", self.build.xtask())
    }

    /// Returns a step that runs the tests which match all of `filters` and the user's filter.
    fn nextest(&self, name: &'static str, lane: Lane, filters: &[String]) -> Step {
        let level = self.options.level.name();
        let cores = std::thread::available_parallelism().map_or(2, usize::from);
        // Below the full level, a test spends about 60 % of its time waiting, so five run on two cores. More
        // would only slow each other down.
        let threads = if self.is_full() { cores } else { cores * 5 / 2 };
        let mut script = format!(
            "{} --profile {level} --test-threads {threads}",
            self.build.nextest()
        );
        let all_filters = filters.iter().chain(&self.options.filter);
        let filters = Vec::from_iter(all_filters.map(|filter| format!("({filter})")));
        if !filters.is_empty() {
            script += &format!(
                " --ignore-default-filter -E {}",
                shell_quote(&filters.join(" & "))
            );
        }
        Step {
            // nextest writes its reports here, regardless of the target directory.
            kind: StepKind::Tests(Path::new("target/nextest").join(level).join("junit.xml")),
            ..self.step(name, lane, &script)
        }
    }

    /// Returns the main test step.
    fn test(&self) -> Step {
        let part = self.options.part;
        let mut filters = Vec::new();
        if let Some(changed) = self.changed {
            filters.push(changed.filter());
        }
        if let Some(part_filter) = part.and_then(Part::filter) {
            filters.push(part_filter);
        }
        // The KVM tests run in their own step. The filter of a part already excludes them.
        if self.is_full()
            && part.is_none()
            && let Some(kvm_filter) = parts::KVM.filter()
        {
            filters.push(format!("not ({kvm_filter})"));
        }

        let mut step = self.nextest("test", Lane::Tests, &filters);
        if self.is_full() {
            let runs_dist_programs = part.is_some_and(|part| part.build == Build::StandardOnDist);
            let variables = if runs_dist_programs {
                self.variables_to_run_dist()
            } else {
                self.program_variables()
            };
            step.script = variables + &step.script;
        }
        // Only an unfiltered run can be expected to include every required test.
        let is_unfiltered = filters.is_empty() && self.options.filter.is_none();
        if self.options.level == Level::Standard && is_unfiltered {
            step.required = &gate::REQUIRED_TESTS;
        }
        step
    }

    /// Returns the environment assignments that tell the tests where the programs of earlier releases and of
    /// `dist` are.
    fn program_variables(&self) -> String {
        let baseline = self.build.path("baseline");
        let dist = self.build.path(DIST);
        format!("HEARTH_BASELINE_PROGRAMS={baseline} HEARTH_RELEASE_PROGRAMS={dist} ")
    }

    /// Like [`Self::program_variables`], but also makes the tests run the `dist` programs instead of those of
    /// the test build.
    fn variables_to_run_dist(&self) -> String {
        let dist = self.build.path(DIST);
        format!("{}HEARTH_TEST_PROGRAMS={dist} ", self.program_variables())
    }

    fn clippy(&self) -> Step {
        if self.is_full() {
            // Use the test build's profile, to avoid running the build scripts again.
            let clippy = "cargo clippy --locked --workspace --all-targets --profile test -- -D warnings";
            self.step("clippy", Lane::Background, clippy)
        } else {
            // The build step has already run clippy, as a wrapper of rustc, so only its warnings are checked.
            self.step("clippy", Lane::First, &self.build.check_warnings())
        }
    }

    /// Returns the steps that build the baseline and `dist`, followed by the benchmarks (`speed`) and the KVM
    /// tests. The last two run the `dist` programs and need exclusive use of the host.
    fn baseline_and_dist_steps(&self) -> [Step; 4] {
        let baseline = self.build.path("baseline");
        let baseline_builds =
            BASELINE_RELEASES.map(|release| format!("scripts/build-commit {release} {baseline}/{release}"));
        // Build the packaged programs, and the installer that `./hearth metal image` uses.
        let dist = "cargo build --locked --profile dist -p hearth -p hearthd -p kindling-installer";
        let target_dir = self.build.path("");
        let speed = format!(
            "cargo xtask-release bench summary --check --hearthd {} --hearth {} --dir {target_dir}",
            self.build.path("dist/hearthd"),
            self.build.path("dist/hearth"),
        );
        let kvm_filters = Vec::from_iter(parts::KVM.filter());
        let mut kvm = self.nextest("kvm", Lane::First, &kvm_filters);
        kvm.script = self.variables_to_run_dist() + &kvm.script;
        if self.options.filter.is_some() && self.options.part.is_none() {
            // The user's filter may be meant for the `test` step alone, and then match no KVM test.
            kvm.script += " --no-tests pass";
        }
        [
            self.step("baseline", Lane::First, &baseline_builds.join(" && ")),
            self.step(DIST, Lane::First, dist),
            self.step_with_summary("speed", Lane::First, &speed),
            kvm,
        ]
    }

    fn standard_checks(&self) -> Vec<Step> {
        let deny = "cargo deny --locked --log-level error check bans licenses sources";
        let mut steps = vec![
            self.step("deny", Lane::Background, deny),
            // The linter and the tests compile the same Go packages. The linter runs first, so that the tests
            // reuse its packages instead of compiling them at the same time.
            self.step("lint", Lane::First, "scripts/lint"),
            // Vetting compiles Kubernetes's libraries, which takes minutes and of which the tests need only some.
            self.step("lint-kubernetes", Lane::Background, "scripts/lint --kubernetes"),
            self.step("console", Lane::Background, "scripts/check-console"),
        ];
        for (name, system, standard_seeds, full_seeds) in SIMULATIONS {
            let seeds = if self.is_full() {
                full_seeds
            } else {
                standard_seeds
            };
            let script = self.xtask(&format!("sim {system} --seeds {seeds}"));
            steps.push(self.step_with_summary(name, Lane::Background, &script));
        }
        steps
    }

    fn full_checks(&self) -> [Step; 5] {
        let doc = "RUSTDOCFLAGS='-D warnings' cargo doc --locked --workspace --no-deps --profile test \
                   && scripts/build-book";
        [
            self.step("doc", Lane::Background, doc),
            self.step("advisories", Lane::Background, "scripts/check-advisories"),
            self.step("portable", Lane::Background, "scripts/check-portable"),
            self.step("attacks", Lane::Background, &self.xtask("attacks")),
            self.step_with_summary("mutants", Lane::Background, &self.xtask("mutants")),
        ]
    }
}

/// Applies `--only`. Returns the selected steps, and the names of the others.
pub(crate) fn select(steps: Vec<Step>, only: &[String]) -> Result<(Vec<Step>, Vec<&'static str>)> {
    let names: Vec<&str> = steps.iter().map(|step| step.name).collect();
    for name in only {
        ensure!(
            names.contains(&name.as_str()),
            "this level has no step `{name}`; its steps are {}",
            names.join(", ")
        );
    }
    let is_selected =
        |step: &Step| only.is_empty() || step.name == BUILD || only.iter().any(|name| name == step.name);
    let (selected, left_out): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(is_selected);
    Ok((selected, left_out.iter().map(|step| step.name).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(level: Level) -> Vec<Step> {
        let options = Options {
            level,
            ..Options::default()
        };
        all(&options, None, Path::new("/target"))
    }

    fn names(steps: &[Step]) -> String {
        steps.iter().map(|step| step.name).collect::<Vec<_>>().join(" ")
    }

    /// Fails if a step is removed from a level.
    #[test]
    fn each_level_has_its_steps() {
        let checks = "test clippy deny lint lint-kubernetes console sim sim-chainfire sim-flaredb sim-stores sim-fence";
        assert_eq!(names(&steps(Level::Quick)), "fmt build tidy test clippy");
        assert_eq!(names(&steps(Level::Standard)), format!("fmt build tidy {checks}"));
        assert_eq!(
            names(&steps(Level::Full)),
            format!(
                "fmt build tidy baseline dist speed kvm {checks} doc advisories portable attacks mutants"
            )
        );
    }

    #[test]
    fn the_parts_together_have_every_step() {
        let mut covered_steps = std::collections::BTreeSet::new();
        for part in parts::PARTS {
            let options = Options {
                level: Level::Full,
                part: Some(part),
                ..Options::default()
            };
            let steps = all(&options, None, Path::new("/target"));
            let uses_test_build = steps.iter().any(|step| {
                let runs_xtask = step.script.contains("debug/xtask");
                let runs_test_binaries = step.script.contains("binaries.json");
                step.name != BUILD && (runs_xtask || runs_test_binaries)
            });
            // A part has the build step as well if one of its steps uses the build's output.
            let expected = part.steps.len() + usize::from(uses_test_build);
            assert_eq!(steps.len(), expected, "{}", part.name);
            covered_steps.extend(steps.iter().map(|step| step.name));
        }
        assert_eq!(
            covered_steps,
            steps(Level::Full).iter().map(|step| step.name).collect()
        );
    }

    #[test]
    fn packages_benchmarks_and_kvm_run_the_dist_programs() {
        let expected = [
            ("packages", "HEARTH_TEST_PROGRAMS='/target/dist' "),
            ("release", "HEARTH_TEST_PROGRAMS='/target/dist' "),
            ("kvm", "HEARTH_TEST_PROGRAMS='/target/dist' "),
            ("speed", "--hearthd '/target/dist/hearthd'"),
        ];
        for (part, argument) in expected {
            let options = Options {
                level: Level::Full,
                part: Some(parts::find(part).unwrap()),
                ..Options::default()
            };
            let steps = all(&options, None, Path::new("/target"));
            // Each of these parts ends by building `dist` and then running it.
            let [.., build, run] = &steps[..] else {
                panic!("{part} has too few steps");
            };
            assert!(build.script.contains("--profile dist"), "{part}");
            assert!(run.script.contains(argument), "{part}: {}", run.script);
        }
    }

    #[test]
    fn only_keeps_the_build_and_refuses_unknown_steps() {
        let (selected, left_out) = select(steps(Level::Quick), &["test".into()]).unwrap();
        assert_eq!(names(&selected), "build test");
        assert_eq!(left_out, ["fmt", "tidy", "clippy"]);
        assert!(select(steps(Level::Quick), &["tset".into()]).is_err());
    }
}
