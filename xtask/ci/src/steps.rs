//! The steps of each level.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::changed::Selection;
use crate::gate;
use crate::options::{Level, Options};
use crate::parts::{self, Part};

/// The step that every later one needs.
pub(crate) const BUILD: &str = "build";
/// The releases from which `--full` upgrades live clusters.
const RELEASES: [&str; 2] = ["9542c81", "2da93797"];

const LINT_WHILE_BUILDING: &str = "export RUSTC_WORKSPACE_WRAPPER=\"$PWD/scripts/rustc-with-clippy\"; ";

/// The simulated systems, with their numbers of seeds at the standard and at the full level.
const SIMULATIONS: [(&str, &str, u32, u32); 5] = [
    ("sim", "registers", 100, 10_000),
    ("sim-chainfire", "chainfire", 20, 10_000),
    ("sim-flaredb", "flaredb", 20, 2000),
    ("sim-stores", "stores", 10, 2000),
    ("sim-fence", "fence", 100, 5000),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Before everything else.
    First,
    Tests,
    /// Beside the tests, at idle priority.
    Background,
}

/// How a step is counted.
#[derive(Debug)]
pub(crate) enum Kind {
    /// As one check.
    Whole,
    /// As one check whose last lines are shown.
    Figures,
    /// Each test of this JUnit report.
    Tests(PathBuf),
}

#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) name: &'static str,
    /// A shell command, run in the workspace's root directory.
    pub(crate) script: String,
    pub(crate) lane: Lane,
    pub(crate) kind: Kind,
    pub(crate) limit: Duration,
    /// Tests that it must run.
    pub(crate) required: &'static [&'static str],
}

/// The steps of a level, part or change, each lane's in the order of running.
pub(crate) fn all(options: &Options, changed: Option<&Selection>, target: &Path) -> Vec<Step> {
    let (level, full) = (options.level, options.level == Level::Full);
    // Only a hang reaches the limit: a background step may wait for the whole of the tests.
    let limit = Duration::from_secs(if full { 24 * 3600 } else { 75 * 60 });
    let step = |name, lane, script: &str| Step {
        name,
        script: script.to_owned(),
        lane,
        kind: Kind::Whole,
        limit,
        required: &[],
    };
    let path = |name: &str| quoted(&target.join(name).to_string_lossy());
    let optimised = full && options.part.is_none_or(Part::is_optimised);
    let profile = if optimised { "test-full" } else { "test-standard" };
    let xtask = path(&format!("{profile}/xtask"));
    // Programs and tests are built together, so that cargo resolves features once. nextest is then given the list of
    // binaries and runs no cargo, which leaves the build directory's lock to the other steps.
    let (binaries, metadata) = (path("ci/binaries.json"), path("ci/metadata.json"));
    let wrapper = if optimised { "" } else { LINT_WHILE_BUILDING };
    let compile = format!("{wrapper}cargo build --locked --workspace --bins --tests --profile {profile}");
    let directory = path(profile);
    let restore = format!("scripts/crate-cache restore {directory}");
    let list = |packages: &str| {
        format!(
            "cargo nextest list --locked {packages} --cargo-profile {profile} --list-type binaries-only -T json >{binaries}; \
             cargo metadata --locked --format-version 1 >{metadata}"
        )
    };
    let build = if let Some(packages) = options.part.and_then(Part::packages) {
        format!("{restore}; {}", list(&format!("--package {}", quoted(packages))))
    } else if options.part.is_some_and(Part::is_simulation) {
        // `--examples` makes cargo resolve features with the dev-dependencies, as for the tests, so both builds share their crates.
        format!("{restore}; cargo build --locked --workspace --bin xtask --examples --profile {profile}")
    } else {
        format!(
            "{restore}; {compile} --timings; scripts/crate-cache save {directory}; {}",
            list("--workspace")
        )
    };
    // At small sizes, a test waits for about half of its time. More tests at once only slow each other down.
    let threads = std::thread::available_parallelism().map_or(2, usize::from) * if full { 1 } else { 2 };
    let nextest = |filters: &[String]| {
        let mut command = format!(
            "cargo nextest run --binaries-metadata {binaries} --cargo-metadata {metadata} --profile {} --test-threads {threads}",
            level.name()
        );
        let filters = Vec::from_iter(
            filters
                .iter()
                .chain(&options.filter)
                .map(|filter| format!("({filter})")),
        );
        if !filters.is_empty() {
            command += &format!(" --ignore-default-filter -E {}", quoted(&filters.join(" & ")));
        }
        command
    };
    // nextest keeps its reports here whatever the target directory is.
    let report = || Kind::Tests(Path::new("target/nextest").join(level.name()).join("junit.xml"));
    let mut filters = Vec::from_iter(changed.map(Selection::filter));
    filters.extend(options.part.and_then(Part::filter));
    filters.extend(full.then(|| format!("not ({})", parts::RELEASE_TESTS)));
    let mut test = nextest(&filters);
    let is_gate = level == Level::Standard && filters.is_empty() && options.filter.is_none();
    let mut steps = vec![
        step("fmt", Lane::First, "cargo fmt --all --check"),
        step(BUILD, Lane::First, &build),
        step("tidy", Lane::First, &format!("{xtask} tidy")),
    ];
    if full {
        let baseline = path("baseline");
        let builds = RELEASES.map(|release| format!("scripts/build-commit {release} {baseline}/{release}"));
        steps.push(step("baseline", Lane::First, &builds.join(" && ")));
        // What `./hearth metal image` builds: the programs of `./hearth up`, and the installer.
        let programs = "cargo build --locked --release -p hearth -p hearthd -p kindling-installer";
        steps.push(step("release", Lane::First, programs));
        let (release, scratch) = (path("release"), path(""));
        // The benchmarks, and an emulated machine with nested guests, need the host to themselves.
        let speed =
            format!("cargo xtask-release bench summary --check --hearthd {release}/hearthd --dir {scratch}");
        steps.push(Step {
            kind: Kind::Figures,
            ..step("speed", Lane::First, &speed)
        });
        let mut kvm = nextest(&[parts::RELEASE_TESTS.to_owned()]);
        if options.filter.is_some() && options.part.is_none() {
            // The filter may be meant for the `test` step alone.
            kvm += " --no-tests pass";
        }
        let kvm = format!("HEARTH_TEST_PROGRAMS={release} HEARTH_RELEASE_PROGRAMS={release} {kvm}");
        steps.push(Step {
            kind: report(),
            ..step("kvm", Lane::First, &kvm)
        });
        test = format!("HEARTH_BASELINE_PROGRAMS={baseline} HEARTH_RELEASE_PROGRAMS={release} {test}");
    }
    steps.push(Step {
        kind: report(),
        required: if is_gate { &gate::REQUIRED } else { &[] },
        ..step("test", Lane::Tests, &test)
    });
    steps.push(if full {
        // In the build's profile, which saves running the build scripts again.
        let clippy =
            format!("cargo clippy --locked --workspace --all-targets --profile {profile} -- -D warnings");
        step("clippy", Lane::Background, &clippy)
    } else {
        // Nothing is compiled: cargo repeats the warnings of the build.
        let warnings = format!("{compile} --quiet 2>&1 | (! grep ^)");
        step("clippy", Lane::First, &warnings)
    });
    if level >= Level::Standard {
        let deny = "cargo deny --locked --log-level error check bans licenses sources";
        steps.push(step("deny", Lane::Background, deny));
        // Before the tests, which then find the Go packages compiled; side by side, each would compile them.
        steps.push(step("lint", Lane::First, "scripts/lint"));
        steps.push(step("console", Lane::Background, "scripts/check-console"));
        steps.extend(SIMULATIONS.map(|(name, system, standard, many)| {
            let seeds = if full { many } else { standard };
            Step {
                kind: Kind::Figures,
                ..step(
                    name,
                    Lane::Background,
                    &format!("{xtask} sim {system} --seeds {seeds}"),
                )
            }
        }));
    }
    if full {
        let doc = format!(
            "RUSTDOCFLAGS='-D warnings' cargo doc --locked --workspace --no-deps --profile {profile}"
        );
        steps.push(step("doc", Lane::Background, &doc));
        steps.push(step("advisories", Lane::Background, "scripts/check-advisories"));
        steps.push(step("portable", Lane::Background, "scripts/check-portable"));
        steps.push(step("attacks", Lane::Background, &format!("{xtask} attacks")));
        steps.push(Step {
            kind: Kind::Figures,
            ..step("mutants", Lane::Background, &format!("{xtask} mutants"))
        });
    }
    steps.retain(|step| {
        step.name == BUILD && options.part.is_none_or(Part::needs_test_build)
            || options.part.is_none_or(|part| part.steps.contains(&step.name))
                && changed.is_none_or(|changed| changed.steps.contains(step.name))
    });
    steps
}

/// The steps that `--only` keeps, and the names of the others.
pub(crate) fn select(steps: Vec<Step>, only: &[String]) -> Result<(Vec<Step>, Vec<&'static str>)> {
    let names: Vec<&str> = steps.iter().map(|step| step.name).collect();
    for name in only {
        ensure!(
            names.contains(&name.as_str()),
            "this level has no step `{name}`; its steps are {}",
            names.join(", ")
        );
    }
    let (kept, left_out): (Vec<Step>, Vec<Step>) = steps
        .into_iter()
        .partition(|step| only.is_empty() || step.name == BUILD || only.iter().any(|name| name == step.name));
    Ok((kept, left_out.iter().map(|step| step.name).collect()))
}

fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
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

    /// A step that is taken out of a level shows up here.
    #[test]
    fn each_level_has_its_steps() {
        let checks = "test clippy deny lint console sim sim-chainfire sim-flaredb sim-stores sim-fence";
        assert_eq!(names(&steps(Level::Quick)), "fmt build tidy test clippy");
        assert_eq!(names(&steps(Level::Standard)), format!("fmt build tidy {checks}"));
        assert_eq!(
            names(&steps(Level::Full)),
            format!(
                "fmt build tidy baseline release speed kvm {checks} doc advisories portable attacks mutants"
            )
        );
    }

    #[test]
    fn the_parts_together_have_every_step() {
        let mut found = std::collections::BTreeSet::new();
        for part in parts::PARTS {
            let options = Options {
                level: Level::Full,
                part: Some(part),
                ..Options::default()
            };
            let steps = all(&options, None, Path::new("/target"));
            let uses_test_build = steps.iter().any(|step| {
                step.name != BUILD
                    && ["/target/test-", "binaries.json"]
                        .iter()
                        .any(|file| step.script.contains(file))
            });
            let expected = part.steps.len() + usize::from(uses_test_build);
            assert_eq!(steps.len(), expected, "{}", part.name);
            found.extend(steps.iter().map(|step| step.name));
        }
        assert_eq!(found, steps(Level::Full).iter().map(|step| step.name).collect());
    }

    #[test]
    fn only_keeps_the_build_and_refuses_unknown_steps() {
        let (kept, left_out) = select(steps(Level::Quick), &["test".into()]).unwrap();
        assert_eq!(names(&kept), "build test");
        assert_eq!(left_out, ["fmt", "tidy", "clippy"]);
        assert!(select(steps(Level::Quick), &["tset".into()]).is_err());
    }
}
