//! Tracks a VM's hypervisor process: adopts one that an earlier agent left running, and applies the restart
//! policy when it exits.
//!
//! The *assignment* is the control plane's desired state of the VM. Its *generation* counts changes, and its
//! *epoch* rises when the VM changes node.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, Power, Restart, VmSpec};
use plasmavmc_hypervisor::{AdoptOutcome, ExitReason, Hypervisor, Machine, RunState};
use plasmavmc_init::exchange::Exit;

use super::VmTask;
use super::report::read_meter;
use crate::command::StopOutcome;
use crate::console::HISTORY_BYTES;
use crate::container;
use crate::error::VmError;
use crate::journal::LiveConfig;
use crate::start_order::power_generation;

const PROCESS_FAILED_REASON: &str = "the hypervisor process or its node failed";

impl VmTask {
    /// Takes over the guest that an earlier agent process started, or records how it ended.
    pub(super) async fn adopt(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<(), VmError> {
        match hypervisor.adopt(&self.id).await? {
            AdoptOutcome::Running(mut machine) => {
                // Cancel any outgoing migration that the previous agent process left behind. A guest that is
                // arriving, or was handed over completely, must keep waiting for the control plane instead.
                let awaits_resume = self
                    .progress
                    .incoming
                    .is_some_and(|incoming| incoming.paused_ms.is_none());
                let is_arriving = assignment.migrate_in.is_some() || awaits_resume;
                if !is_arriving
                    && self.progress.handed_over.is_none()
                    && let Err(error) = machine.cancel_migration().await
                {
                    tracing::warn!(vm = %self.id, error = %chain(&error), "cannot cancel an interrupted migration");
                }
                tracing::info!(vm = %self.id, pid = machine.info().pid, "adopted a running guest");
                if let Some(spec) = &assignment.spec
                    && !assignment.delete
                {
                    // If the journal lacks the guest's running configuration, derive it from the assignment.
                    if self.progress.running.is_none() {
                        self.save_running(LiveConfig::inherited(spec))?;
                    }
                    let ports = self.ports(assignment)?;
                    let is_guest_running = true;
                    self.node.network.attach_all(&ports, is_guest_running).await?;
                }
                self.open_console(&*machine).await;
                self.machine = Some(machine);
            }
            AdoptOutcome::Ended {
                reason: ended,
                epoch,
                generation,
            } => {
                let has_crashed = matches!(ended, ExitReason::Crashed | ExitReason::HostRebooted);
                self.crash_reason = has_crashed.then_some(PROCESS_FAILED_REASON);
                // A request that was made after this guest started overrides the restart policy.
                let has_newer_request =
                    epoch != assignment.epoch || generation < power_generation(assignment);
                if has_crashed && !has_newer_request && restart_policy(assignment) == Restart::Never {
                    self.leave_off(assignment)?;
                }
                tracing::info!(vm = %self.id, ?ended, "found an exited guest");
                // Remove the ports, or the next guest would inherit their traffic counters, and the same
                // traffic would be billed twice.
                self.node.network.detach(&self.port()).await?;
            }
            AdoptOutcome::Absent => {}
        }
        self.is_adopted = true;
        Ok(())
    }

    /// Cleans up after a guest that has exited or belongs to an older epoch.
    pub(super) async fn reap_machine(&mut self, assignment: &Assignment) -> Result<(), VmError> {
        let port = self.port();
        let needs_restart = self.is_outdated(assignment);
        let Some(machine) = self.machine.as_mut() else {
            return Ok(());
        };
        let state = machine.status().await?;
        let is_from_other_epoch = machine.info().epoch != assignment.epoch;
        let crash = state.crash_reason();
        let is_alive = crash.is_none() && matches!(state, RunState::Running | RunState::Paused(_));
        if is_alive && !is_from_other_epoch {
            if let Err(error) = machine.trim_logs() {
                tracing::warn!(%error, vm = %self.id, "cannot truncate the console log");
            }
            return Ok(());
        }

        // Read the final usage counters, then end the process and remove its ports.
        self.meter = read_meter(&self.node, &port, machine.info()).or(self.meter);
        let ended = if is_from_other_epoch {
            machine.end().await?
        } else {
            let disks = crate::disks::file_disks(&self.node, &self.id, assignment.spec.as_ref());
            machine.end_keeping_checkpoints(&disks).await?
        };
        self.machine = None;
        let was_button_pressed = std::mem::take(&mut self.power_button_pressed);
        self.stopping = None;
        self.stop_outcome = if ended == ExitReason::Forced {
            StopOutcome::Forced
        } else {
            StopOutcome::PoweredOff
        };
        tracing::info!(vm = %self.id, ?ended, stale = is_from_other_epoch, crash, "the guest exited");
        self.node.network.detach(&self.port()).await?;
        self.crash_reason = (ended == ExitReason::Crashed).then(|| crash.unwrap_or(PROCESS_FAILED_REASON));

        // The assignment has replaced this guest anyway, so the restart policy does not apply.
        if is_from_other_epoch || needs_restart {
            return Ok(());
        }
        // Neither does it apply to a shutdown that the agent asked for.
        if ended == ExitReason::PoweredOff && was_button_pressed {
            return Ok(());
        }

        // A container powers off when its command ends. Any status but 0 is a failure.
        let should_run = assignment.power() == Power::On && self.shutdown_hold.is_none();
        if ended == ExitReason::PoweredOff
            && let Some(exit) = container::exit_of(&self.node, &self.id)
            && exit != Exit::Code(0)
            && should_run
            && restart_policy(assignment) != Restart::Never
        {
            return Err(VmError::CommandFailed(container::describe(exit)));
        }

        // Apply the restart policy. Returning an error restarts the guest after a backoff.
        match (ended, restart_policy(assignment)) {
            (ExitReason::PoweredOff, Restart::OnFailure | Restart::Never)
            | (ExitReason::Crashed, Restart::Never) => self.leave_off(assignment),
            (ExitReason::PoweredOff, Restart::Always) if should_run => Err(VmError::GuestPoweredOff),
            (ExitReason::Crashed, Restart::OnFailure | Restart::Always) if should_run => {
                Err(crash.map_or(VmError::ProcessExited, VmError::Crashed))
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn open_console(&self, machine: &dyn Machine) {
        let history = machine.console_history(HISTORY_BYTES).unwrap_or_default();
        match machine.console().await {
            Ok(stream) => self.console.connect(stream, history, &self.node.tasks),
            Err(error) => tracing::warn!(vm = %self.id, %error, "cannot attach to the guest's console"),
        }
    }
}

fn restart_policy(assignment: &Assignment) -> Restart {
    assignment.spec.as_ref().map(VmSpec::restart).unwrap_or_default()
}
