//! The step for a guest that runs and should keep running: applies resets, live changes and pauses.
//!
//! The *assignment* is the control plane's desired state of the VM. The agent resumes only guests that it
//! paused itself, so `save_paused` records durably whether it has done so.

use std::time::Duration;

use plasmavmc_client::agent::{Assignment, VmState};
use plasmavmc_hypervisor::RunState;
use tokio::time::Instant;

use super::power::{CpuAction, GuestStatus};
use super::{Next, VmTask, cdrom, power};
use crate::error::VmError;

/// How often the usage counters of a running guest are reported.
const METER_INTERVAL: Duration = Duration::from_secs(15 * 60);

impl VmTask {
    /// `reset_in_place` says that the hypervisor resets a guest without starting a new process.
    pub(super) async fn keep_running(
        &mut self,
        assignment: &Assignment,
        reset_in_place: bool,
    ) -> Result<Next, VmError> {
        self.stopping = None;
        if self
            .meter
            .is_none_or(|reading| reading.read_at.elapsed() >= METER_INTERVAL)
        {
            self.update_meter();
        }
        if let Some(spec) = &assignment.spec {
            self.node
                .network
                .set_security_groups(&self.port(), &spec.security_groups)
                .await?;
        }
        self.confirm_paused_start(assignment).await?;
        self.reset_when_due(assignment, reset_in_place).await?;
        self.apply_live_changes(assignment).await?;
        let Some(machine) = self.machine.as_mut() else {
            return Ok(Next::Again);
        };

        // Update the CDs and volumes. `recheck_after` is set while a volume operation needs polling.
        let recheck_after = match machine.status().await? {
            RunState::PoweredOff | RunState::Gone => None,
            // Do not list RBD disks needlessly: during a Ceph outage, that would freeze the guest.
            _ if self.cdrom_delay.is_none()
                && self.disk_limits.is_complete()
                && self.hotplug.is_settled_on_rbd(assignment) =>
            {
                None
            }
            RunState::Running | RunState::Paused(_) => {
                if let Some(spec) = &assignment.spec {
                    self.cdrom_delay = cdrom::reconcile(&self.node, &mut **machine, spec).await;
                }
                let recheck_after = self
                    .hotplug
                    .reconcile(&self.node, &mut **machine, assignment)
                    .await?;
                self.disk_limits.reconcile(&mut **machine, assignment).await;
                recheck_after
            }
        };

        // Pause or resume the guest as assigned, and report its state.
        let state = machine.status().await?;
        match power::cpu_action(assignment.paused, state, self.progress.paused_by_agent) {
            CpuAction::Report(GuestStatus::Ended) => return Ok(Next::Again),
            CpuAction::Report(GuestStatus::Alive { paused, reason }) => {
                // A guest that was restarted after a crash and then paused keeps the crash reason. Otherwise
                // nothing would show that the paused guest has lost its memory.
                if !paused {
                    self.crash_reason = None;
                }
                let restart_reason = self
                    .crash_reason
                    .map(|crash_reason| format!("{crash_reason}; the guest was restarted"));
                // Report the most important of the possible reasons.
                let reason = self.ceph_outage(assignment).or(restart_reason).unwrap_or(reason);
                self.report_guest(assignment, VmState::Running, paused, reason);
            }
            CpuAction::Retry => {
                machine.resume().await?;
                self.report(assignment, VmState::Running, power::disk_error());
            }
            CpuAction::Pause => {
                self.save_paused(true)?;
                if let Some(machine) = self.machine.as_mut() {
                    machine.pause().await?;
                }
                return Ok(Next::Again);
            }
            CpuAction::Resume => {
                machine.resume().await?;
                self.save_paused(false)?;
                return Ok(Next::Again);
            }
            CpuAction::ClearPaused => {
                self.save_paused(false)?;
                return Ok(Next::Again);
            }
        }

        if matches!(self.cdrom_delay, Some(cdrom::MediaDelay::Downloading)) {
            // Continue the download at once. Unlike `Next::Again`, this lets the task serve commands in
            // between.
            return Ok(Next::Wait(Instant::now()));
        }
        let idle = self.idle();
        match recheck_after {
            Some(delay) => Ok(Next::Wait(Instant::now() + delay)),
            None => Ok(idle),
        }
    }

    /// Resets the guest if the assignment requests more resets than have been done. The reset is journaled
    /// before and after, so that a restarted agent can complete it.
    async fn reset_when_due(&mut self, assignment: &Assignment, reset_in_place: bool) -> Result<(), VmError> {
        let Some(machine) = self.machine.as_mut() else {
            return Ok(());
        };
        let Some(progress) = self
            .progress
            .begin_reset(assignment, machine.info().pid, reset_in_place)
        else {
            return Ok(());
        };
        self.save_progress(progress)?;
        if let Some(machine) = self.machine.as_mut() {
            power::reset(&self.progress, &mut **machine, reset_in_place).await?;
        }
        tracing::info!(vm = %self.id, resets = assignment.resets, "the guest was reset");
        self.save_progress(self.progress.reset_done(assignment))
    }
}
