//! Starts a node's processes in order and restarts those that exit, on nodes that do not use systemd.
//!
//! ```text
//! monitor, stage 1 ready -> stage 2 ready -> ...     SIGTERM: last stage first, each with a deadline
//! each process:  Down --start--> Running --exit--> Waiting(back-off) --time--> Running
//! ```
//!
//! Processes run in their own sessions and are identified by pid and start time (DATA/run/NAME.pid). A
//! supervisor that is killed therefore leaves them running, and the next supervisor adopts them. Signals go
//! to one process each, never to a group, so the VMs that a process has started are not affected.
//!
//! The *plan* lists the node's processes with their arguments, stages and readiness targets. The supervisor
//! also carries out upgrades: it runs the processes from another build *on trial*, and rolls back if they
//! fail.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use hearth_node::plan::{FOLLOWS_SPEC_FILE, Plan, PlanEntry, RELOAD_FILE};
use hearth_service::config::ServiceConfig;
use kindling_client::release::Release;
use nix::fcntl::{Flock, FlockArg};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{Signal, SignalKind, signal};

mod added_roles;
mod pidfile;
mod plan;
mod probe;
mod process;
mod releases;
mod trial;
mod unsupervised;

pub(crate) use added_roles::spawn_added_roles;
pub(crate) use plan::print_plan;
use process::{Process, STOP_TIMEOUT, TICK, stop_all};
pub(crate) use releases::KINDLING;
use releases::ReleaseStore;
pub(crate) use unsupervised::exec_process;

/// How long a stage may take to become ready before the next one starts anyway. Services wait for each other
/// by themselves; the order only keeps their logs quiet.
const STAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to check for a reload request while all processes are running. `hearth up` requests a reload by
/// creating `RELOAD_FILE`, and then sends SIGCHLD to wake the supervisor. Older releases of `hearth up` send
/// no signal, so the file must also be polled.
const IDLE_TICK: Duration = Duration::from_secs(4);
/// The longest pause between two rounds of readiness probes.
const MAX_PROBE_PAUSE: Duration = TICK.saturating_mul(10);
/// The processes that forward upgrade requests to the supervisor.
const UPGRADE_CLIENTS: [&str; 2] = [KINDLING, "relay"];

pub(crate) fn run(data_dir: &Path, detach: bool) -> Result<()> {
    if detach {
        nix::unistd::setsid().context("cannot start a new session")?;
    }
    hearth_service::telemetry::init(&ServiceConfig {
        name: "supervisor".into(),
        data_dir: data_dir.into(),
        log_level: "info".into(),
        shutdown_grace_s: STOP_TIMEOUT.as_secs(),
        renew_certificate_at: None,
        address: None,
    });
    for directory in ["run", "log"].map(|name| data_dir.join(name)) {
        fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }

    let _lock = lock(data_dir)?;
    // On a full disk, free enough space for the node to start.
    crate::store_check::release_disk_reserves(data_dir, chainfire_server::release_for_node_start);
    crate::log_rotation::start();
    // The plan is about to be loaded, so an earlier reload request is obsolete.
    let _ = fs::remove_file(data_dir.join(RELOAD_FILE));
    let pid_file = data_dir.join("run/supervisor.pid");

    // `FOLLOWS_SPEC_FILE` marks this supervisor as one that can reload its plan. Write the marker before the
    // pid file, because `hearth up` replaces a running supervisor that has no marker.
    pidfile::write(&data_dir.join(FOLLOWS_SPEC_FILE), std::process::id())?;
    pidfile::write(&pid_file, std::process::id())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(async { Supervisor::new(data_dir).await?.run().await });
    let _ = fs::remove_file(pid_file);
    outcome
}

/// Takes the lock that allows only one supervisor per data directory.
fn lock(data_dir: &Path) -> Result<Flock<File>> {
    let path = data_dir.join("run/supervisor.lock");
    let file = File::options().create(true).append(true).open(&path)?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => bail!(
            "another supervisor already uses the data directory {}; `hearth status` shows it, `hearth down` stops it",
            data_dir.display()
        ),
        Err((_, error)) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
}

/// Waits for a connection. Returns `None` if there is no listener or accepting fails.
async fn accept(listener: Option<&UnixListener>) -> Option<UnixStream> {
    let (stream, _) = listener?.accept().await.ok()?;
    Some(stream)
}

struct Supervisor {
    /// The supervised processes, in start order.
    processes: Vec<Process>,
    probe: probe::Probe,
    releases: ReleaseStore,
    data_dir: PathBuf,
}

impl Supervisor {
    async fn new(data_dir: &Path) -> Result<Supervisor> {
        let releases = ReleaseStore::open(data_dir)?;
        let program = releases.running_program();
        // The supervisor always runs the installed build, which is the default release. After an upgrade, the
        // processes run another build, and only that build knows its plan.
        let runs_installed_build = releases.selection.running == Release::default();
        let plan = if runs_installed_build {
            Plan::prepare(data_dir)?
        } else {
            plan::query_plan(&program, data_dir).await?
        };
        let mut supervisor = Supervisor {
            processes: vec![],
            probe: probe::Probe::new(&plan.tls)?,
            releases,
            data_dir: data_dir.into(),
        };
        supervisor.apply(plan.process, &program).await;
        Ok(supervisor)
    }

    /// Stops the processes that are not in `entries`, and adds the new ones, which will be started with
    /// `program`.
    async fn apply(&mut self, mut entries: Vec<PlanEntry>, program: &Path) {
        // The sort is stable, so the plan's order is preserved within a stage.
        entries.sort_by_key(|entry| entry.stage);
        let mut old = std::mem::take(&mut self.processes);
        for entry in entries {
            let process = match old.iter().position(|process| process.entry.name == entry.name) {
                Some(index) => old.remove(index).with_entry(entry),
                None => Process::new(entry, &self.data_dir, program.to_owned()),
            };
            self.processes.push(process);
        }

        // The processes that are left in `old` have no entry any more.
        for process in old.iter_mut().rev() {
            tracing::info!(
                process = process.entry.name,
                "no longer part of this node; stopping it"
            );
            stop_all(std::slice::from_mut(process)).await;
        }
    }

    async fn reload(&mut self) {
        let program = self.releases.running_program();
        match plan::query_plan(&program, &self.data_dir).await {
            Ok(plan) => self.apply(plan.process, &program).await,
            Err(error) => tracing::error!(
                error = format!("{error:#}"),
                "cannot reload; keeping the current processes"
            ),
        }
    }

    async fn run(mut self) -> Result<()> {
        let accepts_upgrades = self
            .processes
            .iter()
            .any(|process| UPGRADE_CLIENTS.contains(&process.entry.name.as_str()));
        let upgrade_listener = if accepts_upgrades {
            Some(self.releases.listen()?)
        } else {
            None
        };
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let child_exits = signal(SignalKind::child())?;
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = self.supervise(upgrade_listener, child_exits) => {}
        }

        // Stop the stages in reverse order.
        tracing::info!("stopping");
        let _ = fs::remove_file(self.data_dir.join("run/started"));
        for stage in self
            .processes
            .chunk_by_mut(|a, b| a.entry.stage == b.entry.stage)
            .rev()
        {
            stop_all(stage).await;
        }
        tracing::info!("all processes have stopped");
        Ok(())
    }

    /// Starts each stage once the previous one is ready or has timed out.
    async fn start_stages(&mut self) {
        let stages: BTreeSet<u32> = self.processes.iter().map(|process| process.entry.stage).collect();
        for stage in stages {
            let stage_start = Instant::now();
            let in_stage = self
                .processes
                .iter()
                .filter(|process| process.entry.stage == stage);
            let mut pending_targets: Vec<String> =
                in_stage.map(|process| process.entry.ready.clone()).collect();
            while stage_start.elapsed() < STAGE_TIMEOUT {
                self.tick(stage);
                let probe_start = Instant::now();
                // Probe until the first target that is not ready yet.
                while let Some(target) = pending_targets.last()
                    && self.probe.is_ready(target).await
                {
                    pending_targets.pop();
                }
                if pending_targets.is_empty() {
                    break;
                }
                // Each probe is a TLS handshake, so back off on a slow machine to leave CPU time for the
                // services.
                let pause = (4 * probe_start.elapsed()).clamp(TICK, MAX_PROBE_PAUSE);
                tokio::time::sleep(pause).await;
            }
            let ready = stage_start.elapsed() < STAGE_TIMEOUT;
            tracing::info!(
                stage,
                ready,
                took_ms = stage_start.elapsed().as_millis(),
                "stage started"
            );
        }
        if let Err(error) = fs::write(self.data_dir.join("run/started"), b"all stages were started\n") {
            tracing::warn!(%error, "cannot write run/started");
        }
    }

    /// Starts the stages in order, then keeps all processes running. This future never completes; drop it to
    /// stop.
    async fn supervise(&mut self, upgrade_listener: Option<UnixListener>, mut child_exits: Signal) {
        self.start_stages().await;
        self.roll_back_interrupted_trial().await;
        loop {
            self.tick_all();
            // The exit of an adopted process sends no SIGCHLD, so such processes must be polled.
            let all_are_children = self.processes.iter().all(Process::is_running_child);
            let pause = if all_are_children { IDLE_TICK } else { TICK };
            let upgrade_request = tokio::select! {
            () = tokio::time::sleep(pause) => None,
            _ = child_exits.recv() => None,
            Some(stream) = accept(upgrade_listener.as_ref()) => Some(stream),
            };
            let reload_requested = fs::remove_file(self.data_dir.join(RELOAD_FILE)).is_ok();
            if reload_requested {
                self.reload().await;
            }
            if let Some(stream) = upgrade_request
                && let Err(error) = self.handle_request(stream).await
            {
                tracing::debug!(error = format!("{error:#}"), "cannot handle an upgrade request");
            }
        }
    }

    fn tick_all(&mut self) {
        self.tick(u32::MAX);
    }

    /// Polls the monitor and the processes up to and including `last_stage`, and starts those that are not running.
    fn tick(&mut self, last_stage: u32) {
        let now = Instant::now();
        let (first, staged): (Vec<_>, Vec<_>) = self
            .processes
            .iter_mut()
            .partition(|process| starts_first(&process.entry));
        let due = staged
            .into_iter()
            .filter(|process| process.entry.stage <= last_stage);
        for process in first.into_iter().chain(due) {
            process.tick(now);
        }
    }
}

/// Whether the process runs a role that waits for no stage. The role is its first argument.
fn starts_first(entry: &PlanEntry) -> bool {
    let role = entry.args.first().and_then(|name| hearth_node::roles::find(name));
    role.is_some_and(|role| role.starts_first)
}
