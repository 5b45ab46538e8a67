//! The list of checks, in order, and their sum.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::counts::Counts;
use crate::step::{self, Background};

/// What a step runs.
#[derive(Clone, Copy)]
enum Program {
    Cargo,
    /// This program itself, with another command.
    Own,
}

/// How a step's output is counted.
enum Kind {
    /// Passed or failed as a whole.
    Whole,
    /// libtest's own counts.
    Tests,
    /// As a whole; its last lines are figures that belong into the record of the run.
    Figures,
}

/// Lines of figures that are shown.
const FIGURE_LINES: usize = 72;
/// The programs as `./hearth up` builds them. Several emulated nodes at once are too slow with any others.
const RELEASE: &str = "build --release -p hearth -p hearthd -p kindling-installer --locked";
/// What is reckoned for the tests with those programs; on two cores they take about 15 minutes.
const RACK_TIME: Duration = Duration::from_secs(20 * 60);

struct Step {
    name: &'static str,
    program: Program,
    args: Vec<String>,
    limit: Duration,
    kind: Kind,
    env: Vec<(&'static str, OsString)>,
    /// It is for the tests with optimised programs, which a run in a hurry skips.
    optimised: bool,
}

fn cargo(name: &'static str, args: &str, minutes: u64, kind: Kind) -> Step {
    Step {
        name,
        program: Program::Cargo,
        args: args.split_whitespace().map(str::to_owned).collect(),
        limit: Duration::from_secs(minutes * 60),
        kind,
        env: vec![],
        optimised: false,
    }
}

fn own(name: &'static str, args: &str, minutes: u64, kind: Kind) -> Step {
    Step {
        program: Program::Own,
        ..cargo(name, args, minutes, kind)
    }
}

/// Every check, in the order of running: cheap ones first.
fn steps(quick: bool) -> Vec<Step> {
    let mut doc = cargo("doc", "doc --workspace --no-deps --locked", 15, Kind::Whole);
    doc.env.push(("RUSTDOCFLAGS", "-D warnings".into()));
    let mut end_to_end = cargo(
        "e2e",
        "test -p hearth-tests --locked --no-fail-fast -- --test-threads=1 --show-output --skip rack:: --skip installation::",
        40,
        Kind::Tests,
    );
    if quick {
        end_to_end.env.push(("HEARTH_TEST_QUICK", "1".into()));
    }
    vec![
        cargo("fmt", "fmt --all --check", 2, Kind::Whole),
        own("tidy", "tidy", 5, Kind::Whole),
        cargo(
            "clippy",
            "clippy --workspace --all-targets --locked -- -D warnings",
            25,
            Kind::Whole,
        ),
        doc,
        cargo(
            "test",
            "test --workspace --exclude hearth-tests --locked --no-fail-fast -- --show-output",
            50,
            Kind::Tests,
        ),
        own(
            "sim",
            if quick {
                "sim --seeds 50"
            } else {
                "sim --seeds 500"
            },
            20,
            Kind::Figures,
        ),
        own(
            "sim-chainfire",
            if quick {
                "sim chainfire --seeds 20"
            } else {
                "sim chainfire --seeds 100"
            },
            20,
            Kind::Figures,
        ),
        own(
            "sim-flaredb",
            if quick {
                "sim flaredb --seeds 20"
            } else {
                "sim flaredb --seeds 100"
            },
            15,
            Kind::Figures,
        ),
        own(
            "sim-stores",
            if quick {
                "sim stores --seeds 10"
            } else {
                "sim stores --seeds 30"
            },
            15,
            Kind::Figures,
        ),
        own(
            "sim-fence",
            if quick {
                "sim fence --seeds 100"
            } else {
                "sim fence --seeds 400"
            },
            10,
            Kind::Figures,
        ),
        cargo(
            "build",
            "build -p hearth -p hearthd -p kindling-installer --locked",
            20,
            Kind::Whole,
        ),
        end_to_end,
        Step {
            optimised: true,
            ..cargo("release", RELEASE, 40, Kind::Whole)
        },
        rack(),
    ]
}

/// Three blank machines become a cluster; an installation meets wrong disks, a changed byte and power cuts.
fn rack() -> Step {
    let args =
        "test -p hearth-tests --locked --test metal -- --test-threads=1 --show-output rack:: installation::";
    Step {
        optimised: true,
        env: vec![
            ("HEARTH_TEST_PROGRAMS", target_dir().join("release").into()),
            ("HEARTH_RACKS", "1".into()),
            ("HEARTH_POWER_CUTS", "3".into()),
        ],
        ..cargo("rack", args, 60, Kind::Tests)
    }
}

/// Why the steps for optimised programs are not begun, with so much time left.
fn hurry(quick: bool, left: Duration) -> Option<String> {
    if quick {
        return Some("takes long; run ./test without --quick".to_owned());
    }
    let minutes = left.as_secs() / 60;
    (left < RACK_TIME).then(|| {
        format!("does not fit into the {minutes} minutes that are left; run ./test without --minutes")
    })
}

fn cargo_program() -> OsString {
    std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

/// Tests wait for much of their time: the release is built with what they leave of the processors.
fn build_release_meanwhile() -> Option<Background> {
    let mut command = command_for("chrt".into());
    command
        .args(["--idle", "0"])
        .arg(cargo_program())
        .args(RELEASE.split(' '));
    // The step `release` builds what is missing, and says what is wrong.
    Background::start(&mut command).ok()
}

/// `time`: what the whole run should fit into.
pub(crate) fn run(quick: bool, only: &[String], time: Duration) -> Result<ExitCode> {
    let started = Instant::now();
    let logs = target_dir().join("ci");
    let mut sum = Counts::default();
    let mut failed_steps = vec![];
    let _building = (!quick && only.is_empty()).then(build_release_meanwhile);
    for step in steps(quick) {
        if !only.is_empty() && !only.iter().any(|name| name == step.name) {
            println!("== {}: left out by --only", step.name);
            sum.skipped += 1;
            continue;
        }
        if let Some(why) = hurry(quick, time.saturating_sub(started.elapsed())).filter(|_| step.optimised) {
            println!("SKIPPED: the step `{}` {why}", step.name);
            sum.skipped += 1;
            continue;
        }
        let counts = run_step(&step, &logs)?;
        println!("   {}: {counts}", step.name);
        if counts.failed > 0 {
            failed_steps.push(step.name);
        }
        sum.add(counts);
    }
    println!(
        "== all steps in {:.0} s; logs in {}",
        started.elapsed().as_secs_f64(),
        logs.display()
    );
    if !failed_steps.is_empty() {
        println!("failed steps: {}", failed_steps.join(", "));
    }
    // Whoever reads the run reads this line: it stays the last one.
    println!("{sum}");
    Ok(if sum.failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn command_for(program: OsString) -> Command {
    let mut command = Command::new(program);
    command
        .current_dir(root())
        // An error says what was being done; its frames would push that out of the lines that are shown.
        .env("RUST_LIB_BACKTRACE", "0")
        .env_remove("RUST_LOG");
    // `cargo run -p xtask` sets these for us; inner cargo runs start clean.
    for name in ["CARGO_MANIFEST_DIR", "CARGO_PKG_NAME", "CARGO_PKG_VERSION"] {
        command.env_remove(name);
    }
    command
}

fn run_step(step: &Step, logs: &Path) -> Result<Counts> {
    let mut command = command_for(match step.program {
        Program::Cargo => cargo_program(),
        Program::Own => std::env::current_exe()?.into_os_string(),
    });
    command.args(&step.args);
    for (name, value) in &step.env {
        command.env(name, value);
    }
    let outcome = step::run(step.name, &mut command, step.limit, logs)?;
    let counts = match step.kind {
        Kind::Whole => Counts::one(outcome.ok),
        Kind::Figures => {
            let lines: Vec<&str> = outcome.output.lines().collect();
            for line in lines
                .iter()
                .skip(lines.len().saturating_sub(FIGURE_LINES))
                .filter(|_| outcome.ok)
            {
                println!("   | {line}");
            }
            Counts::one(outcome.ok)
        }
        Kind::Tests => Counts::of_tests(&outcome.output, outcome.ok),
    };
    for line in outcome
        .output
        .lines()
        .filter(|l| l.trim_start().starts_with("SKIPPED: "))
    {
        println!("   {}", line.trim());
    }
    Ok(counts)
}

/// The workspace's root folder.
pub(crate) fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_path_buf()
}

fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A step that somebody takes out of the list shows up here.
    #[test]
    fn quick_leaves_no_step_out() {
        let names = |quick| steps(quick).iter().map(|s| s.name).collect::<Vec<_>>();
        assert_eq!(names(true), names(false));
        assert_eq!(
            names(true),
            [
                "fmt",
                "tidy",
                "clippy",
                "doc",
                "test",
                "sim",
                "sim-chainfire",
                "sim-flaredb",
                "sim-stores",
                "sim-fence",
                "build",
                "e2e",
                "release",
                "rack"
            ]
        );
    }

    #[test]
    fn only_a_run_in_a_hurry_skips_the_rack() {
        assert_eq!(hurry(false, RACK_TIME), None);
        assert!(
            hurry(false, Duration::from_secs(600))
                .unwrap()
                .contains("10 minutes")
        );
        assert!(hurry(true, Duration::MAX).unwrap().contains("--quick"));
    }
}
