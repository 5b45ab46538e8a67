//! A supervisor process between the driver (the program behind `./test`) and a step's command. The supervisor
//! kills everything that the command has started.
//!
//! Servers and guests detach from the tests that start them, so an interrupted test would leave them running.
//! The supervisor is a subreaper, so they remain its descendants. It kills them when the command exits, when
//! it receives a termination signal, and when the driver dies, even by SIGKILL.

use std::ffi::OsString;
use std::io::stderr;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::prctl;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::time::TimeValLike;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// The first argument that makes this program a supervisor. The rest is the command.
pub(crate) const FLAG: &str = "--supervise";

/// Runs the command with all its output redirected to standard error. Prints the CPU time of the command and
/// its descendants, in milliseconds, to standard output.
pub(crate) fn run(command: &[OsString]) -> Result<ExitCode> {
    prctl::set_child_subreaper(true)?;
    // The death of the driver then arrives as SIGTERM.
    prctl::set_pdeathsig(Signal::SIGTERM)?;
    let (program, arguments) = command.split_first().context("no command to supervise")?;
    let child = Command::new(program).args(arguments).stdout(stderr()).spawn();
    let child = child.with_context(|| format!("cannot start `{}`", program.display()))?;
    // An error from waiting is returned only at the end, so that the descendants are killed in any case.
    let wait_result = wait_for(Pid::from_raw(i32::try_from(child.id())?));
    kill_descendants()?;
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    println!("{}", (usage.user_time() + usage.system_time()).num_milliseconds());
    let has_succeeded = wait_result?;
    Ok(if has_succeeded {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Reaps orphans until the command exits or a termination signal arrives. Returns whether the command
/// succeeded.
fn wait_for(command: Pid) -> Result<bool> {
    // Block the signals only after the spawn, because the command would inherit the mask.
    let signals = Signal::SIGCHLD | Signal::SIGTERM | Signal::SIGINT | Signal::SIGHUP;
    SigSet::thread_block(&signals)?;
    loop {
        match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) => {
                // No child has exited. Sleep until one does, or until a termination signal arrives.
                if signals.wait()? != Signal::SIGCHLD {
                    return Ok(false);
                }
            }
            Ok(status) if status.pid() == Some(command) => {
                return Ok(status == WaitStatus::Exited(command, 0));
            }
            // An orphan was reaped. nix returns `EINVAL` for one that was killed by a real-time signal.
            Ok(_) | Err(nix::Error::EINVAL) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Kills all children repeatedly until none is left, because the children of a killed process are reparented
/// to this one.
fn kill_descendants() -> Result<()> {
    /// Bounds the loop, so that a process in uninterruptible sleep cannot hang the run.
    const MAX_ROUNDS: usize = 1000;
    for _ in 0..MAX_ROUNDS {
        let children = children()?;
        if children.is_empty() {
            return Ok(());
        }
        for child in children {
            // Ignore errors: the child may have exited already, and one that is still exiting is reaped in a
            // later round.
            let _ = kill(child, Signal::SIGKILL);
            let _ = waitpid(child, Some(WaitPidFlag::WNOHANG));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    anyhow::bail!("these processes cannot be killed: {:?}", children()?)
}

fn children() -> Result<Vec<Pid>> {
    let own_pid = Pid::this().to_string();
    let is_child = |pid: &i32| {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The parenthesized name is followed by the state and the parent's pid.
        let fields = stat.rsplit(')').next().unwrap_or_default();
        fields.split_whitespace().nth(1) == Some(&own_pid)
    };
    let entries = std::fs::read_dir("/proc")?;
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Ok(pids.filter(is_child).map(Pid::from_raw).collect())
}
