//! State machine of one supervised process, which is restarted with exponential backoff when it exits.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_node::plan::PlanEntry;
use hearth_types::Backoff;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::pidfile::{self, ProcessIdentity};

/// How often processes are polled.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// How long a process gets between SIGTERM and SIGKILL.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before the first restart. It doubles with each restart, up to `MAX_RESTART_DELAY`.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(250);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(15);
/// A process that has run for this long counts as recovered, and its restart delay is reset.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(30);

enum State {
    Down,
    Running {
        identity: ProcessIdentity,
        /// `None` if the process was adopted from an earlier supervisor.
        child: Option<Child>,
        since: Instant,
    },
    Waiting {
        until: Instant,
    },
}

pub(crate) struct Process {
    pub(crate) entry: PlanEntry,
    /// The `hearthd` binary that is used for the next start.
    pub(crate) hearthd: PathBuf,
    state: State,
    restart_backoff: Backoff,
    pid_file: PathBuf,
    log: PathBuf,
}

impl Process {
    pub(crate) fn new(entry: PlanEntry, data_dir: &Path, hearthd: PathBuf) -> Process {
        let pid_file = data_dir.join(format!("run/{}.pid", entry.name));
        let log = data_dir.join(format!("log/{}.log", entry.name));
        Process {
            entry,
            hearthd,
            state: State::Down,
            restart_backoff: Backoff::new(MIN_RESTART_DELAY, MAX_RESTART_DELAY),
            pid_file,
            log,
        }
    }

    /// Replaces the plan entry. A running process keeps its old arguments until its next start.
    pub(crate) fn with_entry(self, entry: PlanEntry) -> Process {
        Process { entry, ..self }
    }

    /// Advances the state machine: adopts or starts the process if it is due, and detects its exit.
    pub(crate) fn tick(&mut self, now: Instant) {
        match &mut self.state {
            State::Down => match pidfile::read(&self.pid_file) {
                Some(identity) => {
                    tracing::info!(process = self.entry.name, pid = identity.pid, "adopted");
                    self.state = State::Running {
                        identity,
                        child: None,
                        since: now,
                    };
                }
                None => self.start(now),
            },
            State::Waiting { until } if now >= *until => self.start(now),
            State::Waiting { .. } => {}
            State::Running { since, .. } => {
                let uptime = now.saturating_duration_since(*since);
                if !self.is_alive() {
                    self.handle_exit(now, uptime);
                }
            }
        }
    }

    fn start(&mut self, now: Instant) {
        match self.spawn() {
            Ok((identity, child)) => {
                tracing::info!(process = self.entry.name, pid = identity.pid, "started");
                self.state = State::Running {
                    identity,
                    child: Some(child),
                    since: now,
                };
            }
            Err(error) => {
                tracing::error!(
                    process = self.entry.name,
                    error = format!("{error:#}"),
                    "cannot start"
                );
                self.schedule_restart(now);
            }
        }
    }

    fn spawn(&self) -> Result<(ProcessIdentity, Child)> {
        // `hearthd` rotates its own log, but other programs do not.
        crate::log_rotation::rotate_if_large(&self.log)?;
        // On a full disk, removing the old pid file frees space for the new one.
        let _ = fs::remove_file(&self.pid_file);
        let log = File::options().create(true).append(true).open(&self.log)?;
        let program = self.entry.program.as_ref().unwrap_or(&self.hearthd);
        let mut child = Command::new(program)
            .args(&self.entry.args)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot run {}", program.display()))?;
        if let Err(error) = pidfile::write(&self.pid_file, child.id()) {
            let _ = child.kill();
            let _ = child.wait();
            return Err(error);
        }
        let identity = ProcessIdentity::lookup(child.id()).context("it exited immediately; see its log")?;
        Ok((identity, child))
    }

    fn handle_exit(&mut self, now: Instant, uptime: Duration) {
        let status = match &mut self.state {
            State::Running {
                child: Some(child), ..
            } => child.try_wait().ok().flatten(),
            _ => None,
        };
        let status = status.map_or_else(|| "unknown".to_owned(), |s| s.to_string());
        tracing::warn!(
            process = self.entry.name,
            status,
            ran_s = uptime.as_secs(),
            log = %self.log.display(),
            "exited; restarting it"
        );
        if uptime > BACKOFF_RESET_UPTIME {
            self.restart_backoff.reset();
        }
        self.schedule_restart(now);
    }

    fn schedule_restart(&mut self, now: Instant) {
        self.state = State::Waiting {
            until: now + self.restart_backoff.next_delay(),
        };
    }

    pub(crate) fn is_alive(&mut self) -> bool {
        match &mut self.state {
            // `try_wait` also reaps a child that has exited. An adopted process is looked up in /proc
            // instead.
            State::Running {
                child: Some(child), ..
            } => matches!(child.try_wait(), Ok(None)),
            State::Running { identity, .. } => identity.is_alive(),
            State::Down | State::Waiting { .. } => false,
        }
    }

    /// Returns whether the process was last seen running as a child of this one, so that its exit will send
    /// SIGCHLD.
    pub(super) const fn is_running_child(&self) -> bool {
        matches!(self.state, State::Running { child: Some(_), .. })
    }

    /// Returns when the process was started or adopted, or `None` if it is not running.
    pub(crate) fn running_since(&mut self) -> Option<Instant> {
        let State::Running { since, .. } = self.state else {
            return None;
        };
        self.is_alive().then_some(since)
    }

    fn terminate(&mut self) {
        self.signal(Signal::SIGTERM);
    }

    fn kill(&mut self) {
        if self.is_alive() {
            tracing::warn!(process = self.entry.name, "did not stop in time; killing it");
            self.signal(Signal::SIGKILL);
        }
    }

    /// Signals only this process, never its group, so that an agent's guests keep running.
    fn signal(&mut self, signal: Signal) {
        if let State::Running { identity, .. } = &self.state
            && identity.is_alive()
            && let Ok(pid) = i32::try_from(identity.pid)
        {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// Resets the state and removes the pid file after the process has been stopped.
    fn mark_stopped(&mut self) {
        self.state = State::Down;
        let _ = fs::remove_file(&self.pid_file);
    }
}

/// Sends SIGTERM to all `processes`, then SIGKILL to those that do not stop within `STOP_TIMEOUT`.
pub(super) async fn stop_all(processes: &mut [Process]) {
    processes.iter_mut().for_each(Process::terminate);
    let started_at = Instant::now();
    while processes.iter_mut().any(Process::is_alive) {
        if started_at.elapsed() > STOP_TIMEOUT {
            processes.iter_mut().for_each(Process::kill);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    processes.iter_mut().for_each(Process::mark_stopped);
}
