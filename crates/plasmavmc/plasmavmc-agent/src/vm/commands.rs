//! Handles the requests that other tasks of this agent send to a VM's task.
//!
//! A disk move is *held* when its two copies are identical and the control plane has yet to choose one. The
//! copies must stay identical, so commands that use the disks are put off. `Command::Hold` is unrelated: it
//! stops the guest for a shutdown of the node.

use std::path::Path;
use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_hypervisor::DiskId;
use tokio::sync::oneshot;

use super::{ShutdownHold, VmTask};
use crate::command::{Command, StopOutcome};

impl VmTask {
    pub(super) async fn handle_command(&mut self, command: Command) {
        // Replication may have leased the disks, and yields to commands that read them.
        if matches!(command, Command::Clone { .. } | Command::Copy { .. }) {
            Box::pin(self.revoke_background_lease()).await;
        }
        let is_move_held = self.progress.held_move.is_some();
        match command {
            // Dropping the reply channel makes the requester retry.
            Command::Clone { .. } | Command::Copy { .. } if is_move_held => {}
            Command::Lease(command) if is_move_held => command.defer(),
            Command::Hold { grace, done } => self.hold_for_shutdown(grace, done),
            Command::Clone { request, done } => Box::pin(self.handle_clone_request(&request, done)).await,
            Command::Copy { source, to, done } => self.copy_open_volume(source, &to, done).await,
            Command::Lease(command) => Box::pin(self.handle_lease(command)).await,
            Command::Reset { epoch, done } => {
                let result = self.reset_in_epoch(epoch).await;
                // The requester may have gone away.
                let _ = done.send(result);
            }
        }
    }

    /// Makes the next steps stop the guest. Of several requests, the shortest grace period applies.
    fn hold_for_shutdown(&mut self, grace: Duration, done: oneshot::Sender<StopOutcome>) {
        match &mut self.shutdown_hold {
            Some(hold) => {
                hold.grace = grace.min(hold.grace);
                hold.waiters.push(done);
            }
            None => {
                self.stop_outcome = StopOutcome::WasOff;
                self.retry_at = None;
                self.shutdown_hold = Some(ShutdownHold {
                    grace,
                    waiters: vec![done],
                });
            }
        }
    }

    /// Lets the hypervisor copy a volume that the guest has open, and replies `Ok(true)` when the copy is
    /// complete. Replies `Ok(false)` at once if no guest has it open; the requester then copies the file.
    async fn copy_open_volume(
        &mut self,
        source: DiskId,
        to: &Path,
        done: oneshot::Sender<Result<bool, String>>,
    ) {
        self.postpone_merges().await;
        let has_started = match self.machine.as_mut() {
            Some(machine) => self.hotplug.begin_copy(&mut **machine, &source, to).await,
            None if self.is_adopted => Ok(false),
            // A guest that an earlier agent process started may still be running.
            None => Err("the agent is still inspecting the VM; try again".to_owned()),
        };
        match has_started {
            Ok(true) => self.hotplug.register_copy(source, done),
            // The requester may have gone away.
            reply => drop(done.send(reply)),
        }
    }

    /// Resets the guest, unless it belongs to another epoch, that is, to another placement of the VM.
    async fn reset_in_epoch(&mut self, epoch: u64) -> Result<(), String> {
        let Some(machine) = self.machine.as_mut() else {
            return Err("the VM is not running".to_owned());
        };
        let running_epoch = machine.info().epoch;
        if running_epoch != epoch {
            return Err(format!("the VM runs in epoch {running_epoch}, not {epoch}"));
        }
        machine.reset().await.map_err(|error| chain(&error))
    }
}
