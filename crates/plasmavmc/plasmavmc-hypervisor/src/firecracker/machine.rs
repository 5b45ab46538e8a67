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
use super::plan::LOG;
use super::{Settings, launch_machine};
use crate::intent::{ExitReason, Intent};
use crate::machine_dirs::kill;
use crate::process::ProcessIdentity;
use crate::serial::{self, ConsoleStream, tail};
use crate::{HypervisorError, Machine, MachineInfo, RunState};

/// How often to check whether the process is still alive.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the process to exit after an API request has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The message that Firecracker logs last when the guest has shut down by itself.
const CLEAN_EXIT_MESSAGE: &str = "Firecracker exiting successfully";
/// The state that Firecracker reports for a machine that is still being configured.
pub(super) const NOT_STARTED: &str = "Not started";
/// How much of the log's tail is searched for the exit message.
const LOG_TAIL_BYTES: usize = 4096;
/// Firecracker's log is truncated once it occupies more than this on disk. Allocated blocks are measured
/// because the log is not opened for appending: after truncation it regains its apparent length, with a hole.
const MAX_LOG_BYTES: u64 = 1 << 20;
/// The unit in which `stat` counts allocated blocks.
const STAT_BLOCK_BYTES: u64 = 512;

/// Whether the guest shut down cleanly. Firecracker exits together with its guest, so only its log can tell.
fn exited_cleanly(dir: &Path) -> bool {
    let log_tail = tail(&dir.join(LOG), LOG_TAIL_BYTES).unwrap_or_default();
    String::from_utf8_lossy(&log_tail).contains(CLEAN_EXIT_MESSAGE)
}

/// Corrects the exit reason of a machine whose exit was not recorded: an apparent crash was a power-off if
/// the log shows a clean exit.
pub(super) fn refine_exit_reason(dir: &Path, intent: &Intent, reason: ExitReason) -> ExitReason {
    let is_recorded = intent.ended.is_some();
    match reason {
        ExitReason::Crashed if !is_recorded && exited_cleanly(dir) => ExitReason::PoweredOff,
        other => other,
    }
}

/// A handle to a Firecracker process. It holds no connection, because each API request opens its own.
#[derive(Debug)]
pub(super) struct FirecrackerMachine {
    settings: Arc<Settings>,
    dir: PathBuf,
    intent: Intent,
    process: ProcessIdentity,
    info: MachineInfo,
    /// Set once this handle has ended the machine.
    exit_reason: Option<ExitReason>,
}

impl FirecrackerMachine {
    /// Creates a handle for the live process that the intent record names.
    pub(super) fn from_intent(
        settings: Arc<Settings>,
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
            settings,
            dir,
            intent,
            process: run.process,
            info,
            exit_reason: None,
        })
    }

    fn state_after_exit(&self) -> RunState {
        if exited_cleanly(&self.dir) {
            RunState::PoweredOff
        } else {
            RunState::Gone
        }
    }

    pub(super) async fn query_state(&mut self) -> Result<RunState, HypervisorError> {
        if !self.process.is_alive() {
            return Ok(self.state_after_exit());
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
        call(&self.dir, &request).await.map(drop)
    }

    /// Firecracker has no reset, so this replaces the process and keeps the disk. If the owner dies in
    /// between, the next owner finds an exited machine and starts it again.
    async fn reset_machine(&mut self) -> Result<(), HypervisorError> {
        self.require_guest("be reset").await?;
        kill(&self.process, &self.dir).await?;
        self.intent.run = None;
        self.intent.write(&self.dir)?;
        let restarted = launch_machine(&self.settings, &self.dir, &mut self.intent).await?;
        *self = restarted;
        Ok(())
    }

    async fn end_process(&mut self) -> Result<ExitReason, HypervisorError> {
        if let Some(reason) = &self.exit_reason {
            return Ok(reason.clone());
        }
        let reason = match self.query_state().await {
            Ok(RunState::Gone) => ExitReason::Crashed,
            Ok(RunState::PoweredOff) => ExitReason::PoweredOff,
            Ok(RunState::Running | RunState::Paused(_)) | Err(_) => ExitReason::Forced,
        };
        // Killing the process loses no writes: with `cache_type` Writeback they are in the host's page cache,
        // not in the process.
        kill(&self.process, &self.dir).await?;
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
        Box::pin(async {
            // Firecracker sends no events. The only change that happens without a request is the exit of the
            // process.
            while self.process.is_alive() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // Wait even if the process is already gone, so that a caller's loop does not spin.
            tokio::time::sleep(POLL_INTERVAL).await;
        })
    }

    fn press_power_button(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.send_ctrl_alt_del())
    }

    fn pause(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
        Box::pin(self.set_state("Paused", "be paused"))
    }

    fn resume(&mut self) -> BoxFuture<'_, Result<(), HypervisorError>> {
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
