//! Runs the command of one CI step under a time limit and captures its output.
//!
//! The command runs under a supervisor, which is a second instance of this program. The supervisor kills
//! whatever the command leaves running. It sends all of the command's output to standard error, and prints
//! only the CPU time, in milliseconds, to standard output.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::supervise;

/// A progress line is printed this often while a step runs.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(120);

pub(crate) struct Outcome {
    pub(crate) succeeded: bool,
    pub(crate) output: String,
    pub(crate) elapsed: Duration,
    /// CPU time of the command and all its descendants.
    pub(crate) cpu_time: Duration,
}

/// Returns a command that starts this program as a supervisor. The caller appends the command to supervise.
pub(crate) fn supervised() -> Command {
    // This path stays valid when cargo replaces the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg(supervise::FLAG);
    command
}

/// Runs a [`supervised`] command for at most `limit`. Its output goes to `logs/name.log`.
pub(crate) fn run(name: &str, command: &mut Command, limit: Duration, logs: &Path) -> Result<Outcome> {
    fs::create_dir_all(logs)?;
    let log = logs.join(format!("{name}.log"));
    let started = Instant::now();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(File::create(&log)?)
        .process_group(0)
        .spawn()
        .with_context(|| format!("cannot start the step `{name}`"))?;
    if !exits_within(name, &mut child, limit)? {
        println!("   {name} was stopped: it took longer than {} s", limit.as_secs());
        kill(Pid::from_raw(i32::try_from(child.id())?), Signal::SIGTERM)?;
    }
    let report = child.wait_with_output()?;
    let cpu_ms = String::from_utf8_lossy(&report.stdout).trim().parse();
    Ok(Outcome {
        succeeded: report.status.success(),
        output: String::from_utf8_lossy(&fs::read(&log)?).into_owned(),
        elapsed: started.elapsed(),
        cpu_time: Duration::from_millis(cpu_ms.unwrap_or_default()),
    })
}

fn exits_within(name: &str, child: &mut Child, limit: Duration) -> Result<bool> {
    let started = Instant::now();
    let mut next_heartbeat = HEARTBEAT_INTERVAL;
    while child.try_wait()?.is_none() {
        if started.elapsed() > limit {
            return Ok(false);
        }
        if started.elapsed() > next_heartbeat {
            println!("   ... {name}: {} s", started.elapsed().as_secs());
            next_heartbeat += HEARTBEAT_INTERVAL;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a shell script in the place of the supervisor.
    fn run_script(name: &str, script: &str, limit: Duration) -> Outcome {
        let logs = std::env::temp_dir().join(format!("hearth-ci-{}-{name}", std::process::id()));
        let outcome = run(name, Command::new("sh").args(["-c", script]), limit, &logs).unwrap();
        fs::remove_dir_all(logs).unwrap();
        outcome
    }

    #[test]
    fn output_status_and_cpu_time_are_captured() {
        // The script imitates the supervisor: the CPU time goes to stdout, and the output to stderr.
        let outcome = run_script(
            "output",
            "echo 1500; echo why >&2; exit 3",
            Duration::from_secs(60),
        );
        assert!(!outcome.succeeded);
        assert_eq!(outcome.output, "why\n");
        assert_eq!(outcome.cpu_time, Duration::from_millis(1500));
    }

    #[test]
    fn a_step_is_stopped_at_its_limit() {
        assert!(!run_script("limit", "exec sleep 600", Duration::from_millis(100)).succeeded);
    }
}
