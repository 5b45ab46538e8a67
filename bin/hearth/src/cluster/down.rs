//! `hearth down`: shuts the guests down, stops every process, verifies that all are gone, and restores the
//! host's network.
//!
//! An agent is the process that runs a node's guests. The supervisor starts and stops the node's processes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_types::ErrorKind;
use nix::sys::signal::Signal;

use super::layout::Layout;
use super::systemd::Units;
use super::{quorum_hold, stop_guests};
use crate::cli::cluster::Down;
use crate::failure::fail;
use crate::output::{Progress, note};
use crate::processes::{ProcessHandle, processes_using_dir};

/// How long the supervisor may take to stop all its processes.
const SUPERVISOR_STOP_TIMEOUT: Duration = Duration::from_secs(120);
const PROCESS_STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Default time for all guests together to shut down. It is below the 30 minutes after which systemd forces a
/// reboot.
const ALL_GUESTS_TIMEOUT_S: u64 = 1200;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn run(data: &Path, options: &Down) -> Result<()> {
    // A mistake in the node spec must not prevent a clean shutdown, so fall back to the settings that were
    // recorded when the node was created.
    let layout = Layout::load(data).or_else(|_| Layout::as_created(data))?;
    let mut progress = Progress::new();
    let started = Instant::now();
    let guest_timeout_s = options.guest_timeout;
    let total_timeout_s = options
        .timeout
        .unwrap_or(guest_timeout_s.max(ALL_GUESTS_TIMEOUT_S));
    let deadline = started + Duration::from_secs(total_timeout_s);
    progress.show("stopping the guests");
    stop_guests::run(&layout, guest_timeout_s, deadline, &mut progress).await;

    // Other nodes that are still shutting their HA guests down need a quorum in Chainfire, the cluster's
    // store. Keep this node's member running until they have finished.
    let power_off_began_at = options.host_shutdown.then_some(started);
    if let Err(error) = quorum_hold::wait(&layout, power_off_began_at, deadline, &mut progress).await {
        progress.done(format!(
            "warning: cannot check whether other nodes are shutting down: {error:#}"
        ));
    }

    progress.show("stopping the services");
    stop_processes(&layout).await;
    if let Some(units) = Units::for_node(&layout)
        && let Err(error) = units.stop()
    {
        progress.done(format!("warning: {error:#}"));
    }

    // Stop the guests that the agent failed to stop, or that a restarted agent has started again.
    let retry_deadline = deadline.max(Instant::now() + Duration::from_secs(guest_timeout_s));
    stop_guests::run(&layout, guest_timeout_s, retry_deadline, &mut progress).await;
    drop(progress);

    verify_all_stopped(&layout)?;
    restore_host(&layout)?;
    note(format!(
        "all services have stopped; the data remains in {}",
        layout.data.display()
    ));
    Ok(())
}

/// Stops the supervisor, and then every process that has a pid file.
async fn stop_processes(layout: &Layout) {
    if let Some(supervisor) = ProcessHandle::from_file(&layout.pid_file("supervisor")) {
        supervisor.signal(Signal::SIGTERM);
        wait_for_exit(supervisor, SUPERVISOR_STOP_TIMEOUT).await;
    }

    // If the supervisor was killed, its processes are still running. Sort them by their start stage and stop
    // them in reverse. Those that are not in the spec sort last, so they stop first.
    let mut names = names_with_pid_file(layout);
    names.sort_by_key(|name| match layout.process(name) {
        Some(process) => process.role.stage,
        None => u32::MAX,
    });
    for name in names.iter().rev() {
        if let Some(process) = ProcessHandle::from_file(&layout.pid_file(name)) {
            process.signal(Signal::SIGTERM);
            if !wait_for_exit(process, PROCESS_STOP_TIMEOUT).await {
                process.signal(Signal::SIGKILL);
                wait_for_exit(process, PROCESS_STOP_TIMEOUT).await;
            }
        }
    }
}

/// Returns the `NAME` of each file `run/NAME.pid`.
fn names_with_pid_file(layout: &Layout) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(layout.data.join("run")) else {
        return vec![];
    };
    let mut names = vec![];
    for entry in entries.flatten() {
        let file_name = entry.file_name();
        if let Some(name) = file_name.to_str().and_then(|name| name.strip_suffix(".pid")) {
            names.push(name.to_owned());
        }
    }
    names
}

/// Returns whether the process exited within the timeout.
pub(super) async fn wait_for_exit(process: ProcessHandle, timeout: Duration) -> bool {
    let started = Instant::now();
    while process.is_alive() {
        if started.elapsed() > timeout {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Undoes the agents' routes, rules and kernel settings.
fn restore_host(layout: &Layout) -> Result<()> {
    for agent in layout.processes_of("agent") {
        restore_host_of(&layout.state_dir(&agent.name))?;
    }
    // Remove the parent of the guests' cgroups. The kernel refuses while it is in use, so ignore errors.
    let _ = std::fs::remove_dir("/sys/fs/cgroup/hearth");
    Ok(())
}

/// Undoes the changes of the stopped agent whose data is in `directory`.
pub(super) fn restore_host_of(directory: &Path) -> Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    let output = std::process::Command::new(super::supervisor::hearthd_path()?)
        .args(["restore-host", "--agent-dir"])
        .arg(directory)
        .output()
        .context("cannot run `hearthd restore-host`")?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!(
            "all services have stopped, but: {}",
            stderr.trim().trim_start_matches("error: ")
        ),
        "run the command again as root; a reboot also undoes Hearth's network changes",
    ))
}

/// Fails if any process of this node, including a guest, is still running.
fn verify_all_stopped(layout: &Layout) -> Result<()> {
    let mut remaining = std::collections::BTreeSet::from_iter(processes_using_dir(&layout.data));
    for agent in layout.processes_of("agent") {
        // The agent's state directory may be a symbolic link to another disk.
        remaining.extend(processes_using_dir(&layout.state_dir(&agent.name)));
    }
    if remaining.is_empty() {
        return Ok(());
    }
    let pids: Vec<String> = remaining.iter().map(u32::to_string).collect();
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!(
            "these processes of the cluster are still running: {}",
            pids.join(" ")
        ),
        "see the messages above; run `hearth down` again as root, or stop them yourself",
    ))
}
