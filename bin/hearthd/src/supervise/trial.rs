//! Upgrades to another release on trial, by restarting the processes with it one at a time (decision 0070).
//!
//! ```text
//! record trial ──> load new plan ──> restart each process ──> all stay ready ──> select release
//!                        └── a process exits, or is not ready in time ──> restore old plan and release
//! ```
//!
//! The agent (which runs VMs) and the guard (the fencing agent) must also reconnect to the cluster if they
//! were connected before the trial. A process that was already disconnected is exempt, because it would
//! otherwise block a release that repairs it.
//!
//! The supervisor itself keeps running the installed program, so no release can prevent its own rollback. The
//! trial is recorded on disk before any process changes, so the next supervisor rolls it back after a crash.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use hearth_node::plan::PlanEntry;
use kindling_client::release::{Release, UpgradeRequest, UpgradeStatus};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::probe::Probe;
use super::process::{Process, TICK, stop_all};
use super::{Supervisor, plan};

/// How long a process may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long all processes must keep running after the last one has become ready.
const PROBATION: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: u64 = 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

impl Supervisor {
    /// Responds to one request from Kindling, the service that coordinates upgrades, with the current status.
    /// Then runs the requested trial, if any.
    pub(super) async fn handle_request(&mut self, mut stream: UnixStream) -> Result<()> {
        let mut request = Vec::new();
        let mut limited_stream = (&mut stream).take(MAX_REQUEST_BYTES);
        tokio::time::timeout(REQUEST_TIMEOUT, limited_stream.read_to_end(&mut request)).await??;
        // A request of `null` asks only for the status.
        let trial: Option<UpgradeRequest> = serde_json::from_slice(&request)?;
        let response = match &trial {
            Some(UpgradeRequest { release }) if !self.releases.program(release).is_file() => {
                Err(format!("this machine has no release {release}"))
            }
            _ => Ok(self.status().await),
        };
        // If the client has disconnected, this write fails and no trial is started.
        stream.write_all(&serde_json::to_vec(&response)?).await?;
        drop(stream);
        if response.is_ok()
            && let Some(UpgradeRequest { release }) = trial
        {
            self.run_trial(&release).await;
        }
        Ok(())
    }

    /// Tries `release`, and rolls back if it fails.
    async fn run_trial(&mut self, release: &Release) {
        let previous_entries = self.entries();
        let mut restarted = Vec::new();
        let must_reconnect = self.connected_processes().await;
        match self.try_release(release, &must_reconnect, &mut restarted).await {
            Ok(()) => tracing::info!(%release, "upgrade complete"),
            Err(error) => {
                let reason = format!("{error:#}");
                self.roll_back(previous_entries, &must_reconnect, &restarted, reason)
                    .await;
            }
        }
        self.releases.prune();
    }

    /// Rolls back if the previous supervisor exited during a trial.
    pub(super) async fn roll_back_interrupted_trial(&mut self) {
        if self.releases.selection.is_trying {
            // It is not known how far the trial got, so restart every `hearthd` process and require none to
            // reconnect.
            let must_reconnect: &[String] = &[];
            let restarted = self.hearthd_processes();
            self.roll_back(
                self.entries(),
                must_reconnect,
                &restarted,
                "the upgrade was interrupted".to_owned(),
            )
            .await;
        }
    }

    async fn status(&self) -> UpgradeStatus {
        let name_if_unready = async |process: &Process| {
            let is_ready = self.probe.is_ready(&process.entry.ready).await;
            (!is_ready).then(|| process.entry.name.clone())
        };
        let unready_names = join_all(self.processes.iter().map(name_if_unready)).await;
        let selection = self.releases.selection.clone();
        UpgradeStatus {
            running: selection.running,
            previous: selection.previous,
            failure: selection.failure,
            unready: unready_names.into_iter().flatten().collect(),
        }
    }

    fn entries(&self) -> Vec<PlanEntry> {
        self.processes
            .iter()
            .map(|process| process.entry.clone())
            .collect()
    }

    /// Returns the names of the processes that run `hearthd`, in start order.
    fn hearthd_processes(&self) -> Vec<String> {
        // An entry names its program only if that is not `hearthd`.
        let runs_hearthd = |entry: &PlanEntry| entry.program.is_none();
        let entries = self.entries().into_iter().filter(runs_hearthd);
        entries.map(|entry| entry.name).collect()
    }

    /// Returns the names of the processes that are connected to the cluster.
    async fn connected_processes(&self) -> Vec<String> {
        let mut names = Vec::new();
        for entry in self.entries() {
            if Probe::is_connected(&entry).await {
                names.push(entry.name);
            }
        }
        names
    }

    fn process(&mut self, name: &str) -> Result<&mut Process> {
        let found = self
            .processes
            .iter_mut()
            .find(|process| process.entry.name == name);
        found.with_context(|| format!("`{name}` is not part of this node"))
    }

    /// Restarts all `hearthd` processes with `release`, and selects it if they all stay ready. Each process
    /// is added to `restarted` before its restart, so that a rollback can restart it again.
    async fn try_release(
        &mut self,
        release: &Release,
        must_reconnect: &[String],
        restarted: &mut Vec<String>,
    ) -> Result<()> {
        let program = self.releases.program(release);
        self.releases
            .update_selection(|selection| selection.is_trying = true)?;
        let plan = plan::query_plan(&program, &self.data_dir).await?;
        self.apply(plan.process, &program).await;

        let mut start_times = Vec::new();
        for name in self.hearthd_processes() {
            restarted.push(name.clone());
            let process = self.process(&name)?;
            process.hearthd.clone_from(&program);
            let started_at = self.restart(&name, must_reconnect).await?;
            start_times.push((name, started_at));
        }

        // After the probation, each process must be ready and must not have restarted in between.
        tokio::time::sleep(PROBATION).await;
        for (name, started_at) in start_times {
            self.wait_ready(&name, started_at, must_reconnect).await?;
        }

        self.releases.update_selection(|selection| {
            selection.previous = Some(std::mem::replace(&mut selection.running, release.clone()));
            selection.failure = None;
            selection.is_trying = false;
        })
    }

    /// Restores the previous plan, restarts the processes that the trial restarted, and records `reason` as
    /// the failure.
    async fn roll_back(
        &mut self,
        previous_entries: Vec<PlanEntry>,
        must_reconnect: &[String],
        restarted: &[String],
        reason: String,
    ) {
        tracing::warn!(reason, release = %self.releases.selection.running, "the upgrade failed; rolling back");
        let program = self.releases.running_program();
        self.apply(previous_entries, &program).await;
        for process in &mut self.processes {
            process.hearthd.clone_from(&program);
        }
        let mut to_restart = self.hearthd_processes();
        to_restart.retain(|name| restarted.contains(name));
        for name in &to_restart {
            if let Err(error) = self.restart(name, must_reconnect).await {
                tracing::error!(%error, "the previous release fails too");
            }
        }

        let recorded = self.releases.update_selection(|selection| {
            selection.failure = Some(reason);
            selection.is_trying = false;
        });
        if let Err(error) = recorded {
            tracing::error!(error = format!("{error:#}"), "cannot record the rollback");
        }
    }

    /// Restarts a process and waits until it is ready. Returns its start time.
    async fn restart(&mut self, name: &str, must_reconnect: &[String]) -> Result<Instant> {
        let process = self.process(name)?;
        stop_all(std::slice::from_mut(process)).await;
        // The tick starts the stopped process.
        process.tick(Instant::now());
        let started_at = process
            .running_since()
            .with_context(|| format!("`{name}` does not start"))?;
        self.wait_ready(name, started_at, must_reconnect).await?;
        Ok(started_at)
    }

    /// Waits until a process is ready and, if it is in `must_reconnect`, connected again. Fails if the
    /// instance that was started at `started_at` exits.
    async fn wait_ready(&mut self, name: &str, started_at: Instant, must_reconnect: &[String]) -> Result<()> {
        let wait_start = Instant::now();
        let entry = self.process(name)?.entry.clone();
        loop {
            ensure!(
                self.process(name)?.running_since() == Some(started_at),
                "`{name}` exited"
            );
            let unmet_condition = if !self.probe.is_ready(&entry.ready).await {
                "ready"
            } else if must_reconnect.contains(&entry.name) && !Probe::is_connected(&entry).await {
                "connected to the cluster"
            } else {
                return Ok(());
            };
            ensure!(
                wait_start.elapsed() < READY_TIMEOUT,
                "`{name}` is not {unmet_condition} after {READY_TIMEOUT:?}"
            );
            tokio::time::sleep(TICK).await;
            self.tick_all();
        }
    }
}
