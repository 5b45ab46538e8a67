//! Starts the node's supervisor (the process that runs and restarts the services), and waits for the
//! services to become ready.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_node::Process;
use hearth_node::plan::{RELOAD_FILE, supervisor_follows_spec};
use hearth_types::ErrorKind;

use super::layout::Layout;
use super::status::{Prober, ProcessStatus};
use super::systemd::Units;
use crate::cli::cluster::TOKEN_VARIABLE;
use crate::failure::fail;
use crate::output::{Progress, note};
use crate::processes::{ProcessHandle, port_holder};

/// How long all services may take to become ready.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a node that has joined a cluster waits for its FlareDB store, if all other processes are ready.
const FLAREDB_STORE_TIMEOUT: Duration = Duration::from_secs(30);
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between readiness polls, as a multiple of the time that the last poll took.
const POLL_PAUSE_FACTOR: u32 = 4;
/// How long a new supervisor may take to write its pid file.
const SUPERVISOR_START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a killed supervisor to exit.
const SUPERVISOR_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a supervisor to begin a reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of processes whose logs are shown after a failed start.
const MAX_LOGS: usize = 3;
/// After this time, the progress names the services that are not ready.
const SLOW_START: Duration = Duration::from_secs(10);
const MAX_WAITING_NAMES: usize = 3;
/// Number of log lines shown for a process that does not become ready.
const LOG_LINES: usize = 12;

/// Starts the node's systemd units or, if it has none, a detached supervisor. A supervisor that is already
/// running reloads its list of processes instead.
pub(crate) fn start(layout: &Layout) -> Result<()> {
    if let Some(running) = ProcessHandle::from_file(&layout.pid_file("supervisor")) {
        let can_reload = supervisor_follows_spec(&layout.data);
        if can_reload {
            return request_reload(layout, running);
        }
        // The supervisor of release 0.1.0 cannot reload, so replace it. Its processes keep running, and the
        // new supervisor adopts them.
        running.signal(nix::sys::signal::Signal::SIGKILL);
        block_while(SUPERVISOR_EXIT_TIMEOUT, || running.is_alive());
    }

    let has_running_processes = layout
        .processes()
        .iter()
        .any(|p| ProcessHandle::from_file(&layout.pid_file(&p.name)).is_some());

    // Processes that outlived their supervisor legitimately hold their ports, and the new supervisor adopts
    // them.
    if !has_running_processes {
        check_ports_are_free(layout)?;
    }
    if let Some(units) = Units::for_node(layout) {
        // The units stay inactive if one of their conditions is not met.
        let are_active = units.start()?;
        if are_active {
            return Ok(());
        }
    }
    spawn_detached(layout)
}

fn request_reload(layout: &Layout, supervisor: ProcessHandle) -> Result<()> {
    let request = layout.data.join(RELOAD_FILE);
    std::fs::write(&request, "").context("cannot ask the supervisor to reload")?;
    // The file is the request, and the signal only wakes the supervisor. SIGCHLD is harmless to every
    // release, whereas the usual SIGHUP would terminate an older supervisor.
    supervisor.signal(nix::sys::signal::Signal::SIGCHLD);
    // The supervisor removes the file when the reload begins. A supervisor that is still starting gets to
    // the file only later, so a timeout is not an error.
    block_while(RELOAD_TIMEOUT, || request.exists());
    Ok(())
}

/// Blocks the thread while `condition` holds, but for at most `timeout`.
fn block_while(timeout: Duration, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while condition() && started.elapsed() < timeout {
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn spawn_detached(layout: &Layout) -> Result<()> {
    let program = hearthd_path()?;
    let log = File::options()
        .create(true)
        .append(true)
        .open(layout.log("supervisor"))?;
    Command::new(&program)
        .args(["supervise", "--detach", "--data-dir"])
        .arg(&layout.data)
        // Do not pass the join token on to the servers.
        .env_remove(TOKEN_VARIABLE)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .current_dir("/")
        .spawn()
        .with_context(|| format!("cannot start `{}`", program.display()))?;
    Ok(())
}

/// Returns the path of the `hearthd` binary, which is installed next to this executable.
pub(crate) fn hearthd_path() -> Result<PathBuf> {
    let current_exe = std::env::current_exe().context("cannot find the path of this executable")?;
    let program = current_exe.with_file_name("hearthd");
    if program.exists() {
        return Ok(program);
    }
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("the server binary `{}` does not exist", program.display()),
        "`./hearth up` builds both binaries; with `cargo install`, install the package `hearthd` too",
    ))
}

pub(crate) async fn wait_ready(layout: &Layout) -> Result<()> {
    wait_for(layout, &layout.processes()).await
}

/// Waits until the cluster lists this node with its current settings, so that the next command can use them.
pub(crate) async fn wait_registered(layout: &Layout) {
    let started = Instant::now();
    let mut progress = Progress::new();
    progress.tick("waiting for this node to register");
    for agent in layout.processes_of("agent") {
        let socket = layout.control_socket(&agent.name);
        // `None` means that the agent does not say, so there is nothing to wait for.
        while super::control::is_registered(&socket).await == Some(false) {
            if started.elapsed() > REGISTRATION_TIMEOUT {
                progress.done("warning: this node has not registered yet; `hearth status` shows why");
                return;
            }
            progress.show("waiting for this node to register");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until these processes are ready.
pub(crate) async fn wait_for(layout: &Layout, processes: &[Process]) -> Result<()> {
    let prober = Prober::new(layout)?;
    let started = Instant::now();
    let mut progress = Progress::new();
    let units = Units::for_node(layout);
    loop {
        let poll_started = Instant::now();
        let statuses = prober.processes(layout, processes).await;
        let waiting: Vec<&ProcessStatus> = statuses.iter().filter(|p| !p.ready).collect();
        if waiting.is_empty() {
            return Ok(());
        }

        // A joined node's database store may not become ready at all: if an earlier release created the
        // cluster, FlareDB refuses other machines' stores until the first machine is set up for them. The
        // rest of the node works, so this is not a failure.
        let only_store_is_waiting = waiting.iter().all(|process| process.name == "flaredb-1");
        if layout.spec.joined && only_store_is_waiting && started.elapsed() > FLAREDB_STORE_TIMEOUT {
            drop(progress);
            note("FlareDB has not accepted this node's store yet; check `hearth db status`");
            return Ok(());
        }

        // If nothing supervises the processes, they will never start, so give up early.
        let is_supervised = ProcessHandle::from_file(&layout.pid_file("supervisor")).is_some()
            || units.as_ref().is_some_and(Units::is_active);
        let timeout = if is_supervised {
            READY_TIMEOUT
        } else {
            SUPERVISOR_START_TIMEOUT
        };
        if started.elapsed() > timeout {
            drop(progress);
            return Err(report_not_ready(layout, &waiting, is_supervised));
        }

        let ready = statuses.len() - waiting.len();
        let count = format!("starting services: {ready} of {} ready", statuses.len());
        if started.elapsed() < SLOW_START {
            progress.tick(count);
        } else {
            let names = hearth_text::format::list(waiting.iter().map(|p| &p.name), MAX_WAITING_NAMES);
            progress.show(format!("{count}; waiting for {names}"));
        }
        // Scale the interval with the time that a poll takes, so that on a slow machine polling does not
        // starve the services.
        let pause = POLL_PAUSE_FACTOR * poll_started.elapsed();
        tokio::time::sleep(pause.clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

/// Prints the ends of the relevant logs, and returns the error for the processes that are not ready.
fn report_not_ready(layout: &Layout, waiting: &[&ProcessStatus], is_supervised: bool) -> anyhow::Error {
    let mut logs: Vec<String> = waiting.iter().take(MAX_LOGS).map(|p| p.name.clone()).collect();
    if !is_supervised {
        logs.insert(0, "supervisor".to_owned());
    }
    for name in &logs {
        let path = layout.log(name);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        note(format!("--- last lines of {}", path.display()));
        for line in lines.iter().skip(lines.len().saturating_sub(LOG_LINES)) {
            note(format!("  | {line}"));
        }
    }
    if Units::for_node(layout).is_some() {
        note("--- more is in `journalctl -u 'hearth*'`");
    }
    let reasons: Vec<String> = waiting
        .iter()
        .map(|p| format!("{} ({})", p.name, p.detail))
        .collect();
    fail(
        ErrorKind::Unavailable,
        format!("some services did not become ready: {}", reasons.join(", ")),
        "see the logs above; `hearth doctor` checks for common causes; `hearth up` retries",
    )
}

/// Fails if a port that the node needs is in use.
pub(crate) fn check_ports_are_free(layout: &Layout) -> Result<()> {
    for process in layout.processes() {
        for port in &process.ports {
            if let Some(holder) = port_holder(*port) {
                return Err(fail(
                    ErrorKind::FailedPrecondition,
                    format!(
                        "port {port} on 127.0.0.1, which {} needs, is held by {holder}",
                        process.name
                    ),
                    "stop that process, or create the cluster with --base-port to move all of Hearth's ports",
                ));
            }
        }
    }
    Ok(())
}
