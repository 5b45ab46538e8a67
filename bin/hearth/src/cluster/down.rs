//! `hearth down`: shuts the guests down, stops every process, verifies that all are gone, and restores the host's network.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::future::join_all;
use hearth_types::ErrorKind;
use nix::sys::signal::Signal;

use super::control;
use super::layout::Layout;
use crate::failure::fail;
use crate::output::{Progress, note};
use crate::processes::{Known, that_use};

/// How long the supervisor may take for all its processes.
const SUPERVISOR_LIMIT: Duration = Duration::from_secs(120);
const PROCESS_LIMIT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(100);

pub(crate) async fn run(data: &Path, guest_deadline: Duration) -> Result<()> {
    // A mistake in the node spec must not prevent a clean shutdown.
    let layout = Layout::load(data).or_else(|_| Layout::as_created(data))?;
    let mut progress = Progress::new();
    stop_guests(&layout, guest_deadline, &mut progress).await;
    progress.show("stopping the services");
    if let Some(supervisor) = Known::from_file(&layout.pid_file("supervisor")) {
        supervisor.signal(Signal::SIGTERM);
        wait_gone(supervisor, SUPERVISOR_LIMIT).await;
    }
    // The processes of a killed supervisor keep running. Those that the spec does not name stop first, then the stages.
    let pid_files = std::fs::read_dir(layout.data.join("run"))
        .into_iter()
        .flatten()
        .flatten();
    let mut names: Vec<String> = pid_files
        .filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".pid")?.to_owned()))
        .collect();
    names.sort_by_key(|name| {
        layout
            .process(name)
            .map_or(u32::MAX, |process| process.role.stage)
    });
    for name in names.iter().rev() {
        if let Some(process) = Known::from_file(&layout.pid_file(name)) {
            process.signal(Signal::SIGTERM);
            if !wait_gone(process, PROCESS_LIMIT).await {
                process.signal(Signal::SIGKILL);
                wait_gone(process, PROCESS_LIMIT).await;
            }
        }
    }
    drop(progress);
    verify(&layout)?;
    restore_host(&layout)?;
    note(format!(
        "all services have stopped; the data remains in {}",
        layout.data.display()
    ));
    Ok(())
}

async fn stop_guests(layout: &Layout, deadline: Duration, progress: &mut Progress) {
    progress.show("stopping the guests");
    let agents = layout.processes_of("agent");
    let stops = agents.iter().map(|agent| async {
        let socket = layout.control_socket(&agent.name);
        if !control::answers(&socket).await {
            return (agent.name.clone(), None);
        }
        (
            agent.name.clone(),
            Some(control::stop_guests(&socket, deadline).await),
        )
    });
    for (agent, outcome) in join_all(stops).await {
        match outcome {
            None => {}
            Some(Ok(report)) => {
                if !report.stopped.is_empty() {
                    progress.done(format!("{agent}: {} guests shut down", report.stopped.len()));
                }
                for vm in &report.forced {
                    progress.done(format!(
                        "{agent}: guest {vm} did not shut down in time and was powered off"
                    ));
                }
                for vm in &report.unannounced {
                    progress.done(format!("{agent}: warning: the control plane is unreachable; if it still runs, HA may restart guest {vm} from its image"));
                }
                for vm in &report.failed {
                    progress.done(format!("{agent}: guest {vm} could not be stopped"));
                }
            }
            Some(Err(error)) => progress.done(format!("{agent}: cannot stop its guests: {error:#}")),
        }
    }
}

pub(super) async fn wait_gone(process: Known, limit: Duration) -> bool {
    let begin = Instant::now();
    while process.is_alive() {
        if begin.elapsed() > limit {
            return false;
        }
        tokio::time::sleep(POLL).await;
    }
    true
}

/// Undoes the agents' routes, rules and kernel settings.
fn restore_host(layout: &Layout) -> Result<()> {
    let agents = layout.processes_of("agent").into_iter();
    for directory in agents
        .map(|agent| layout.state(&agent.name))
        .filter(|directory| directory.exists())
    {
        let mut command = std::process::Command::new(super::supervisor::hearthd()?);
        let output = command
            .args(["restore-host", "--agent-dir"])
            .arg(directory)
            .output();
        let output = output.context("cannot run `hearthd restore-host`")?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!(
                    "all services have stopped, but: {}",
                    said.trim().trim_start_matches("error: ")
                ),
                "run `hearth down` again as root; a reboot also undoes Hearth's network changes",
            ));
        }
    }
    // The parent of the guests' cgroups. The kernel refuses while it is in use.
    let _ = std::fs::remove_dir("/sys/fs/cgroup/hearth");
    Ok(())
}

/// Nothing of ours may be left, guests included.
fn verify(layout: &Layout) -> Result<()> {
    let left = that_use(&layout.data);
    if left.is_empty() {
        return Ok(());
    }
    let pids: Vec<String> = left.iter().map(u32::to_string).collect();
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!(
            "these processes of the cluster are still running: {}",
            pids.join(" ")
        ),
        "an agent that is down cannot stop its guests: run `hearth up` and `hearth down` again, or stop them yourself",
    ))
}
