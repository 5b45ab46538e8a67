//! Runs the program of one step under a time limit and keeps its output.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// A progress line is printed this often while a step runs.
const HEARTBEAT: Duration = Duration::from_secs(120);

pub(crate) struct Outcome {
    pub(crate) ok: bool,
    pub(crate) output: String,
    pub(crate) took: Duration,
}

/// Runs `command` (its own process group) for at most `limit`; output goes to `logs/name.log`.
pub(crate) fn run(name: &str, command: &mut Command, limit: Duration, logs: &Path) -> Result<Outcome> {
    fs::create_dir_all(logs)?;
    let log = logs.join(format!("{name}.log"));
    let started = Instant::now();
    let status = run_bounded(name, command, limit, &log).with_context(|| format!("step {name}"))?;
    if status.is_none() {
        println!("   {name} was stopped: it took longer than {} s", limit.as_secs());
    }
    Ok(Outcome {
        ok: status.is_some_and(|status| status.success()),
        output: String::from_utf8_lossy(&fs::read(&log)?).into_owned(),
        took: started.elapsed(),
    })
}

fn run_bounded(name: &str, command: &mut Command, limit: Duration, log: &Path) -> Result<Option<ExitStatus>> {
    let file = File::create(log)?;
    let mut child = command
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        .process_group(0)
        .spawn()
        .with_context(|| format!("cannot start `{}`", command.get_program().display()))?;
    let group = Pid::from_raw(i32::try_from(child.id())?);
    let started = Instant::now();
    let mut next_sign = HEARTBEAT;
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if started.elapsed() > limit {
            // The group, so that what the step started does not outlive it.
            let _ = killpg(group, Signal::SIGTERM);
            std::thread::sleep(Duration::from_secs(5));
            let _ = killpg(group, Signal::SIGKILL);
            child.wait()?;
            return Ok(None);
        }
        if started.elapsed() > next_sign {
            println!("   ... {name}: {} s", started.elapsed().as_secs());
            next_sign += HEARTBEAT;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logs(name: &str) -> std::path::PathBuf {
        std::env::temp_dir().join(format!("xtask-step-{}-{name}", std::process::id()))
    }

    #[test]
    fn keeps_output_and_status() {
        let dir = logs("output");
        let mut command = Command::new("sh");
        command.args(["-c", "echo out; echo err >&2; exit 3"]);
        let outcome = run("sh", &mut command, Duration::from_secs(10), &dir).unwrap();
        assert!(!outcome.ok);
        assert!(outcome.output.contains("out") && outcome.output.contains("err"));
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_step_over_its_bound_is_stopped_with_its_children() {
        let dir = logs("bound");
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 600 & echo $!; wait"]);
        let started = Instant::now();
        let outcome = run("sleep", &mut command, Duration::from_millis(300), &dir).unwrap();
        assert!(!outcome.ok);
        assert!(started.elapsed() < Duration::from_secs(30));
        let child: i32 = outcome.output.trim().parse().unwrap();
        let gone = (0..50).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            !is_running(child)
        });
        assert!(gone, "the child of a stopped step still runs");
        fs::remove_dir_all(dir).unwrap();
    }

    /// A process that nobody reaped yet (state Z) does not count as running.
    fn is_running(pid: i32) -> bool {
        match fs::read_to_string(format!("/proc/{pid}/stat")) {
            Ok(stat) => !stat
                .rsplit(')')
                .next()
                .unwrap_or("")
                .trim_start()
                .starts_with('Z'),
            Err(_) => false,
        }
    }
}
