//! One running Firecracker process.
//!
//! The *owner* of a VM is the process that manages it, normally the node agent.
//! The *intent record* is the file that describes a VM's latest start and identifies its process.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde_json::{Value, json};

use super::api::{Request, call};
use super::console::ConsoleConnection;
use super::ending::{self, Ending};
use super::launch::Launcher;
use super::plan::LOG;
use super::volumes;
use crate::guest_agent::VSOCK_SOCKET;
use crate::hypervisor::{GUEST_PANICKED, VOLUMES_LOST};
use crate::intent::{ExitReason, Intent};
use crate::kvm::layers::Chain;
use crate::machine_dirs::kill;
use crate::process::ProcessIdentity;
use crate::serial::{self, CONSOLE_LOG, ConsoleStream};
use crate::{AgentChannel, GuestProbe, HypervisorError, Machine, MachineInfo, PluggedDisk, RunState};

/// How often to check whether the guest has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the process to exit after an API request has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the console must stay silent after the message of a halt.
const HALT_CONFIRMATION_TIME: Duration = Duration::from_millis(200);
/// The state that Firecracker reports for a machine that is still being configured.
pub(super) const NOT_STARTED: &str = "Not started";
/// Firecracker's log is truncated once it occupies more than this on disk. Allocated blocks are measured
/// because the log is not opened for appending: after truncation it regains its apparent length, with a hole.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// The unit in which `stat` counts allocated blocks.
const STAT_BLOCK_BYTES: u64 = 512;

/// Corrects the exit reason of a machine whose process exited while no owner was watching.
pub(super) fn refine_exit_reason(dir: &Path, intent: &Intent, reason: ExitReason) -> ExitReason {
    if reason != ExitReason::Crashed || intent.ended.is_some() {
        return reason;
    }
    match ending::of_exited_process(dir) {
        Ending::Halted => ExitReason::PoweredOff,
        Ending::Reset => ExitReason::Rebooted,
        Ending::Panicked | Ending::Crashed => ExitReason::Crashed,
    }
}

/// A handle to a Firecracker process. It holds no connection, because each API request opens its own.
#[derive(Debug)]
pub(super) struct FirecrackerMachine {
    launcher: Arc<Launcher>,
    dir: PathBuf,
    intent: Intent,
    process: ProcessIdentity,
    info: MachineInfo,
    /// The process that serves the guest's volumes.
    volume_daemon: Option<ProcessIdentity>,
    /// A guest answers Ctrl+Alt+Del with a reboot, which then counts as a power-off.
    was_asked_to_stop: bool,
    resumes: u64,
    /// Set once this handle has ended the machine.
    exit_reason: Option<ExitReason>,
}

impl FirecrackerMachine {
    /// Creates a handle for the live process that the intent record names.
    pub(super) fn from_intent(
        launcher: Arc<Launcher>,
        dir: PathBuf,
        intent: Intent,
    ) -> Result<Self, HypervisorError> {
        let run = intent
            .run
            .clone()
            .ok_or_else(|| HypervisorError::Monitor("the record names no process".into()))?;
        let info = MachineInfo {
            id: intent.spec.id.clone(),
            epoch: intent.spec.epoch,
            generation: intent.spec.generation,
            pid: run.process.pid,
            started_at_unix_ms: run.started_at_unix_ms,
            accelerator: intent.accelerator.clone(),
        };
        Ok(Self {
            launcher,
            volume_daemon: volumes::find(&dir),
            was_asked_to_stop: false,
            resumes: 0,
            dir,
            intent,
            process: run.process,
            info,
            exit_reason: None,
        })
    }

    fn state_after(&self, ending: Ending) -> RunState {
        match ending {
            Ending::Halted => RunState::PoweredOff,
            Ending::Reset if self.was_asked_to_stop => RunState::PoweredOff,
            Ending::Panicked => RunState::Paused(GUEST_PANICKED.to_owned()),
            Ending::Reset | Ending::Crashed => RunState::Gone,
        }
    }

    fn state_after_exit(&self) -> RunState {
        self.state_after(ending::of_exited_process(&self.dir))
    }

    fn has_lost_volumes(&self) -> bool {
        let has_daemon = self.volume_daemon.as_ref().is_some_and(ProcessIdentity::is_alive);
        !self.intent.spec.volumes.is_empty() && !has_daemon
    }

    /// Returns how the guest has ended although its process is alive, if it has.
    async fn confirmed_ending(&self) -> Option<Ending> {
        let console = ending::console_tail(&self.dir);
        let ending = ending::of_live_process(&console)?;
        tokio::time::sleep(HALT_CONFIRMATION_TIME).await;
        (ending::console_tail(&self.dir) == console).then_some(ending)
    }

    /// Firecracker sends no events, so this polls for what can happen without a request.
    async fn wait_for_ending(&self) {
        let mut read_length = None;
        loop {
            // Wait even if the guest has already ended, so that a caller's loop does not spin.
            tokio::time::sleep(POLL_INTERVAL).await;
            let length = fs::metadata(self.dir.join(CONSOLE_LOG)).ok().map(|log| log.len());
            let has_new_output = std::mem::replace(&mut read_length, length) != length;
            let has_ended =
                has_new_output && ending::of_live_process(&ending::console_tail(&self.dir)).is_some();
            if has_ended || !self.process.is_alive() || self.has_lost_volumes() {
                return;
            }
        }
    }

    fn open_volumes(&self) -> Result<Vec<PluggedDisk>, HypervisorError> {
        let mut disks = Vec::new();
        for volume in &self.intent.spec.volumes {
            disks.push(PluggedDisk {
                id: volume.id.clone(),
                in_guest: true,
                size_bytes: Chain::read(&volume.path)?.size_bytes,
            });
        }
        Ok(disks)
    }

    pub(super) async fn query_state(&mut self) -> Result<RunState, HypervisorError> {
        if !self.process.is_alive() {
            return Ok(self.state_after_exit());
        }
        if let Some(ending) = self.confirmed_ending().await {
            return Ok(self.state_after(ending));
        }
        if self.has_lost_volumes() {
            return Ok(RunState::Paused(VOLUMES_LOST.to_owned()));
        }
        let response = match call(&self.dir, &Request::get("/")).await {
            Ok(response) => response,
            Err(error) => {
                // The request may have failed because the process is exiting.
                let has_exited = self.process.wait_for_exit(EXIT_TIMEOUT).await;
                if has_exited {
                    return Ok(self.state_after_exit());
                }
                return Err(error);
            }
        };
        let state = response.get("state").and_then(Value::as_str).unwrap_or("unknown");
        Ok(match state {
            "Running" => RunState::Running,
            "Paused" => RunState::Paused("paused".to_owned()),
            other => RunState::Paused(other.to_owned()),
        })
    }

    /// Fails unless the guest is running or paused. `action` completes the error message "it cannot ...".
    async fn require_guest(&mut self, action: &'static str) -> Result<(), HypervisorError> {
        let state = self.query_state().await?;
        state.require_guest(&self.info.id, action)
    }

    async fn set_state(&mut self, state: &'static str, action: &'static str) -> Result<(), HypervisorError> {
        self.require_guest(action).await?;
        let request = Request::patch("/vm", json!({"state": state}));
        call(&self.dir, &request).await.map(drop)
    }

    async fn send_ctrl_alt_del(&mut self) -> Result<(), HypervisorError> {
        self.require_guest("be shut down").await?;
        let request = Request::put("/actions", json!({"action_type": "SendCtrlAltDel"}));
        self.was_asked_to_stop = true;
        call(&self.dir, &request).await.map(drop)
    }

    /// Firecracker has no reset, so this replaces the process and keeps the disk. If the owner dies in
    /// between, the next owner finds an exited machine and starts it again.
    async fn reset_machine(&mut self) -> Result<(), HypervisorError> {
        self.require_guest("be reset").await?;
        kill(&self.process, &self.dir).await?;
        self.intent.run = None;
        self.intent.write(&self.dir)?;
        let restarted = self.launcher.launch(&self.dir, &mut self.intent).await?;
        *self = restarted;
        Ok(())
    }

    async fn end_process(&mut self) -> Result<ExitReason, HypervisorError> {
        if let Some(reason) = &self.exit_reason {
            return Ok(reason.clone());
        }
        let reason = match self.query_state().await {
            Ok(RunState::Gone) => refine_exit_reason(&self.dir, &self.intent, ExitReason::Crashed),
            Ok(state) if state.crash_reason().is_some() => ExitReason::Crashed,
            Ok(RunState::PoweredOff) => ExitReason::PoweredOff,
            Ok(RunState::Running | RunState::Paused(_)) | Err(_) => ExitReason::Forced,
        };
        // Killing the process loses no writes: with `cache_type` Writeback they are in the host's page cache,
        // not in the process.
        kill(&self.process, &self.dir).await?;
        self.launcher.clean_up(&self.dir).await?;
        self.intent.run = None;
        self.intent.ended = Some(reason.clone());
        self.exit_reason = Some(reason.clone());
        self.intent.write(&self.dir)?;
        Ok(reason)
    }
}

impl Machine for FirecrackerMachine {
    fn info(&self) -> &MachineInfo {
        &self.info
    }

    fn status(&mut self) -> BoxFuture<'_, Result<RunState, HypervisorError>> {
        Box::pin(self.query_state())
    }

    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.wait_for_ending())
    }

    fn probe_guest(&mut self) -> BoxFuture<'_, Result<GuestProbe, HypervisorError>> {
        Box::pin(async {
            // Only a connection shows whether a guest agent listens. An earlier release gave guests no vsock.
            let has_vsock = self.dir.join(VSOCK_SOCKET).exists();
            Ok(GuestProbe {
                running: self.query_state().await? == RunState::Running,
                resumes: self.resumes,
                channel: if has_vsock {
                    AgentChannel::Open(self.dir.clone())
                } else {
                    AgentChannel::Absent
                },
                ..GuestProbe::default()
            })
        })
    }

    fn disks(&mut self) -> BoxFuture<'_, Result<Vec<PluggedDisk>, HypervisorError>> {
        Box::pin(async { self.open_volumes() })
    }

    fn press_power_button(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.send_ctrl_alt_del())
    }

    fn pause(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.set_state("Paused", "be paused"))
    }

    fn resume(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        self.resumes += 1;
        Box::pin(self.set_state("Resumed", "be resumed"))
    }

    fn reset(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.reset_machine())
    }

    fn end(&mut self) -> BoxFuture<'_, Result<ExitReason, HypervisorError>> {
        Box::pin(self.end_process())
    }

    fn console(&self) -> BoxFuture<'_, io::Result<Box<dyn ConsoleStream>>> {
        Box::pin(async { Ok(Box::new(ConsoleConnection::open(&self.dir)?) as Box<dyn ConsoleStream>) })
    }

    fn console_history(&self, max: usize) -> io::Result<Vec<u8>> {
        serial::history(&self.dir, max)
    }

    fn trim_logs(&self) -> io::Result<()> {
        let log = self.dir.join(LOG);
        if fs::metadata(&log).is_ok_and(|metadata| metadata.blocks() * STAT_BLOCK_BYTES > MAX_LOG_BYTES) {
            OpenOptions::new().write(true).open(&log)?.set_len(0)?;
        }
        serial::trim(&self.dir)
    }
}
