//! Handles the requests that other tasks of this agent send to a VM's task.
//!
//! While a disk move is *held*, its two copies must stay identical, so commands that use the disks are put
//! off. `Command::Hold` is unrelated: it stops the guest for a shutdown of the node.

use hearth_service::tasks::chain;

use super::{ShutdownHold, VmTask};
use crate::command::{Command, StopOutcome};

impl VmTask {
    pub(super) async fn handle_command(&mut self, command: Command) {
        if matches!(command, Command::Clone { .. } | Command::Copy { .. }) {
            Box::pin(self.revoke_background_lease()).await;
        }
        match command {
            // Dropping the reply channel makes the requester retry.
            Command::Clone { .. } | Command::Copy { .. } if self.progress.held_move.is_some() => {}
            Command::Lease(command) if self.progress.held_move.is_some() => command.defer(),
            Command::Hold { grace, done } => match &mut self.shutdown_hold {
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
            },
            Command::Clone { request, done } => Box::pin(self.handle_clone_request(&request, done)).await,
            Command::Copy { source, to, done } => {
                self.yield_disks().await;
                let result = match self.machine.as_mut() {
                    // No guest has the volume open, so the requester can copy the file itself.
                    None if self.is_adopted => Ok(false),
                    None => Err("the agent is still inspecting the VM; try again".to_owned()),
                    Some(machine) => self.hotplug.begin_copy(&mut **machine, &source, &to).await,
                };
                match result {
                    // The reply is sent when the copy completes.
                    Ok(true) => self.hotplug.register_copy(source, done),
                    // The requester may have gone away.
                    other => drop(done.send(other)),
                }
            }
            Command::Lease(command) => Box::pin(self.handle_lease(command)).await,
            Command::Reset { epoch, done } => {
                let result = match self.machine.as_mut() {
                    Some(machine) if machine.info().epoch == epoch => {
                        machine.reset().await.map_err(|e| chain(&e))
                    }
                    Some(machine) => Err(format!(
                        "the VM runs in epoch {}, not {epoch}",
                        machine.info().epoch
                    )),
                    None => Err("the VM is not running".to_owned()),
                };
                // The requester may have gone away.
                let _ = done.send(result);
            }
        }
    }
}
