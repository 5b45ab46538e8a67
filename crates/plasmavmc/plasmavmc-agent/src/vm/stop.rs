//! Stops a guest, and removes a deleted VM from this node.

use std::time::Duration;

use plasmavmc_client::agent::{Assignment, Power, VmState};
use plasmavmc_hypervisor::{ExitReason, Hypervisor, RunState};
use tokio::time::Instant;

use super::report::read_meter;
use super::{GracefulShutdown, Next, VmTask, retire};
use crate::command::StopOutcome;
use crate::error::VmError;
use crate::journal::Progress;
use crate::shutdown::POWER_BUTTON_INTERVAL;

/// Shutdown timeout if the assignment sets none.
const DEFAULT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

const CONTAINER_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3600);

impl VmTask {
    /// Presses the power button repeatedly until the deadline, then kills the guest.
    pub(super) async fn stop(&mut self, assignment: &Assignment) -> Result<Next, VmError> {
        let port = self.port();
        let Some(machine) = self.machine.as_mut() else {
            return Ok(Next::Again);
        };
        let now = Instant::now();
        // A shutdown of the node sets its own timeout.
        let grace = if let Some(hold) = &self.shutdown_hold {
            hold.grace
        } else if assignment.power() == Power::OffForced {
            Duration::ZERO
        } else if assignment.graceful_stop_timeout_s == 0 {
            DEFAULT_SHUTDOWN_TIMEOUT
        } else {
            Duration::from_secs(assignment.graceful_stop_timeout_s.into())
        };
        let deadline = now + grace.min(MAX_SHUTDOWN_TIMEOUT);
        let stopping = self.stopping.get_or_insert(GracefulShutdown {
            deadline,
            press_at: now,
        });
        // A later request can only shorten the timeout.
        stopping.deadline = stopping.deadline.min(deadline);

        if now >= stopping.deadline {
            self.meter = read_meter(&self.node, &port, machine.info()).or(self.meter);
            let disks = crate::disks::file_disks(&self.node, &self.id, assignment.spec.as_ref());
            let ended = machine.end_keeping_checkpoints(&disks).await?;
            tracing::info!(vm = %self.id, ?ended, "killed a guest at its shutdown deadline");
            self.stop_outcome = if ended == ExitReason::Forced {
                StopOutcome::Forced
            } else {
                StopOutcome::PoweredOff
            };
            self.machine = None;
            self.stopping = None;
            self.power_button_pressed = false;
            self.node.network.detach(&port).await?;
            return Ok(Next::Again);
        }

        if now >= stopping.press_at {
            stopping.press_at = now + POWER_BUTTON_INTERVAL;
            self.power_button_pressed = true;
            // A paused guest cannot react to the button.
            if self.progress.paused_by_agent && matches!(machine.status().await?, RunState::Paused(_)) {
                machine.resume().await?;
            }
            machine.press_power_button().await?;
        }
        let wake_at = stopping.deadline.min(stopping.press_at);
        self.report(assignment, VmState::Stopping, String::new());
        Ok(Next::Wait(wake_at))
    }

    /// Kills the guest, and removes the VM's directory and network ports. The removal is journaled last, so
    /// after a crash all steps are repeated.
    pub(super) async fn remove(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Next, VmError> {
        self.update_meter();
        self.report(assignment, VmState::Stopping, "being deleted".to_owned());
        self.sync_container(assignment).await;
        if let Some(mut machine) = self.machine.take() {
            machine.end().await?;
        }
        self.node.fail_points.reach("agent.delete.ended").await;

        let disposal = retire::disposal(assignment, &self.progress);
        // A VM in the trash keeps its snapshots, because it may be restored.
        if disposal == crate::trash::Disposal::Destroy {
            Box::pin(self.release_snapshots(assignment)).await;
        }
        self.retire_directory(hypervisor, disposal).await?;
        self.node.fail_points.reach("agent.delete.files").await;
        self.node.network.detach(&self.port()).await?;
        self.node.fail_points.reach("agent.delete.network").await;

        self.node.vms.save_gone(&self.id, assignment.epoch)?;
        self.progress = Progress::default();
        self.node.fail_points.reach("agent.delete.noted").await;
        self.stop_outcome = StopOutcome::WasOff;
        self.notify_stopped();
        Ok(Next::Gone)
    }

    /// A container's users expect its writes to outlive it, as they do under Docker, where the host caches them.
    async fn sync_container(&mut self, assignment: &Assignment) {
        let is_container = assignment
            .spec
            .as_ref()
            .is_some_and(|spec| spec.container_image.is_some());
        let Some(machine) = self.machine.as_mut().filter(|_| is_container) else {
            return;
        };
        // The init of a command that has ended has synced already.
        if crate::container::exit_of(&self.node, &self.id).is_some() {
            return;
        }
        let sync = async {
            if matches!(machine.status().await, Ok(RunState::Running))
                && let Err(error) = self.node.guests.sync_container(&self.id).await
            {
                tracing::warn!(vm = %self.id, %error, "cannot flush a container before its deletion");
            }
        };
        let _ = tokio::time::timeout(CONTAINER_SYNC_TIMEOUT, sync).await;
    }

    /// Tells those who wait for the node's shutdown how the guest has stopped.
    pub(super) fn notify_stopped(&mut self) {
        if let Some(hold) = &mut self.shutdown_hold {
            for done in hold.waiters.drain(..) {
                let _ = done.send(self.stop_outcome);
            }
        }
    }
}
