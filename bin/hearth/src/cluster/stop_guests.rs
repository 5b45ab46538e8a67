//! Shuts down this machine's guests through their agents (the processes that run the VMs), or with
//! `hearthd stop-guests` if an agent is down.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use plasmavmc_client::startup::StopReport;

use super::layout::Layout;
use super::{control, supervisor};
use crate::output::Progress;
use crate::processes::{ProcessHandle, processes_using_dir};

const RETRIES: usize = 2;
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Stops the guests of all agents concurrently and prints the results. The per-guest timeout applies to VMs
/// that have no shutdown timeout of their own; `deadline` applies to all guests together.
pub(super) async fn run(layout: &Layout, guest_timeout_s: u64, deadline: Instant, progress: &mut Progress) {
    let stops = layout.processes_of("agent").into_iter().map(|agent| async move {
        let mut report = try_stop_guests(layout, &agent.name, guest_timeout_s, deadline).await;
        // Retry, because an agent may exit, hang or be restarted at any point.
        for _ in 0..RETRIES {
            if report.is_err() {
                report = try_stop_guests(layout, &agent.name, guest_timeout_s, deadline).await;
            }
        }
        (agent.name, report)
    });
    for (agent, report) in join_all(stops).await {
        let lines = match report {
            Ok(report) => report_lines(&report),
            Err(error) => vec![format!("cannot stop its guests: {error:#}")],
        };
        for line in lines {
            progress.done(format!("{agent}: {line}"));
        }
    }
}

/// Asks the agent to stop its guests. If the agent is or becomes unresponsive, stops them without it.
async fn try_stop_guests(
    layout: &Layout,
    agent: &str,
    guest_timeout_s: u64,
    deadline: Instant,
) -> Result<StopReport> {
    // Rounded up, so that the timeout is never zero.
    let remaining_s = || deadline.saturating_duration_since(Instant::now()).as_secs() + 1;
    let socket = layout.control_socket(agent);
    let until_unresponsive = async {
        while control::responds(&socket).await {
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    };
    tokio::select! {
        report = control::stop_guests(&socket, guest_timeout_s, remaining_s()) => {
            // If the request failed but the agent still responds, return the error, and the caller retries.
            if report.is_ok() || control::responds(&socket).await {
                return report;
            }
        }
        () = until_unresponsive => {}
    }

    // The agent is down or hung. Its guests are the processes that use its state directory.
    let has_guests = !processes_using_dir(&layout.state_dir(agent)).is_empty();
    if !has_guests {
        return Ok(StopReport::default());
    }

    // Kill a hung agent first, because it holds the lock on its state directory.
    if let Some(hung) = ProcessHandle::from_file(&layout.pid_file(agent)) {
        hung.signal(nix::sys::signal::Signal::SIGKILL);
        super::down::wait_for_exit(hung, PROBE_INTERVAL).await;
    }
    stop_without_agent(layout, agent, guest_timeout_s, remaining_s()).await
}

async fn stop_without_agent(
    layout: &Layout,
    agent: &str,
    guest_timeout_s: u64,
    total_timeout_s: u64,
) -> Result<StopReport> {
    // Prefer the configuration that the agent last ran with, because a mistake in the node spec may be the
    // reason that it is down.
    let last_config = layout.running_config(agent);
    let has_last_config = last_config.metadata().is_ok_and(|file| file.len() > 0);
    let config = if has_last_config {
        last_config
    } else {
        layout.conf(agent)
    };
    let mut command = std::process::Command::new(supervisor::hearthd_path()?);
    command
        .args(["stop-guests", "--config"])
        .arg(config)
        .args([
            format!("--guest-timeout={guest_timeout_s}"),
            format!("--timeout={total_timeout_s}"),
        ])
        .stdin(Stdio::null());
    let output = tokio::task::spawn_blocking(move || command.output())
        .await?
        .context("cannot run `hearthd stop-guests`")?;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}",
        log.trim().trim_start_matches("error: ")
    );
    let report: StopReport =
        serde_json::from_slice(&output.stdout).context("cannot parse the result of `hearthd stop-guests`")?;
    if !report.failed.is_empty() {
        crate::output::note(log.trim());
    }
    Ok(report)
}

fn report_lines(report: &StopReport) -> Vec<String> {
    let stopped = report.stopped.len();
    let mut lines = vec![];
    if stopped > 0 {
        lines.push(format!("{stopped} guests shut down"));
    }
    for vm in &report.forced {
        lines.push(format!(
            "guest {vm} did not shut down in time and was powered off"
        ));
    }
    // The agent could not announce the shutdown, so the control plane may not wait for these HA guests.
    for vm in &report.unannounced {
        lines.push(format!("warning: the control plane is unreachable; if it still runs, HA may restart guest {vm} from its image"));
    }
    for vm in &report.failed {
        lines.push(format!("guest {vm} could not be stopped"));
    }
    lines
}
