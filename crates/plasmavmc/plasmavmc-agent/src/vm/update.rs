//! Applies changes of a VM to its running guest: NICs, metadata, fencing, and added vCPUs, memory or disk
//! space. All other changes take effect at the next start.
//!
//! A change that fails is reported and retried at every poll. The guest keeps running, and the VM is not
//! marked as failed.

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, RunningConfig, VmSpec};
use plasmavmc_hypervisor::{MachineSize, RunState};

use super::VmTask;
use crate::error::VmError;
use crate::journal::{LiveConfig, Progress};

/// Tracks which changes have been applied to the running guest.
#[derive(Debug, Default)]
pub(super) struct LiveChanges {
    /// The last generation that was fully applied, and the pid of the guest that it was applied to.
    applied: Option<(u64, u32)>,
    /// Why the last attempt failed. Empty if it succeeded, or if there has been none.
    error: String,
}

impl VmTask {
    pub(super) fn running_config(&self) -> Option<RunningConfig> {
        match &self.progress.running {
            Some(running) if self.machine.is_some() => Some(running.report(&self.live_changes.error)),
            _ => None,
        }
    }

    pub(super) fn save_running(&mut self, running: LiveConfig) -> Result<(), VmError> {
        self.save_progress(Progress {
            running: Some(running),
            ..self.progress.clone()
        })
    }

    pub(super) async fn apply_live_changes(&mut self, assignment: &Assignment) -> Result<(), VmError> {
        let (Some(machine), Some(spec)) = (self.machine.as_mut(), &assignment.spec) else {
            return Ok(());
        };
        let generation_and_pid = (assignment.generation, machine.info().pid);
        if self.live_changes.applied == Some(generation_and_pid)
            || matches!(machine.status().await?, RunState::PoweredOff | RunState::Gone)
        {
            return Ok(());
        }

        // A guest that an older agent started has no journaled configuration, so `spec` stands in for it.
        let mut running = self
            .progress
            .running
            .clone()
            .unwrap_or_else(|| LiveConfig::inherited(spec));
        // Only the first attempt waits for the guest to release an unplugged NIC. Retries just check.
        let wait_for_unplug = self.live_changes.error.is_empty();
        // Every step runs even if an earlier step fails. The first error is reported.
        let outcomes = [
            Box::pin(self.reconcile_nics(assignment, wait_for_unplug, &mut running)).await,
            self.update_fencing(spec, &mut running),
            self.grow(spec, &mut running).await,
        ];
        self.save_running(running)?;
        self.live_changes = match outcomes.into_iter().find_map(Result::err) {
            None => LiveChanges {
                applied: Some(generation_and_pid),
                error: String::new(),
            },
            Some(error) => {
                let error = chain(&error);
                if error != self.live_changes.error {
                    tracing::warn!(vm = %self.id, error, "cannot apply a change to the running guest; retrying");
                }
                LiveChanges { applied: None, error }
            }
        };
        Ok(())
    }

    /// Updates `movable`, which says whether the guest may be failed over to another node. The fencing agent
    /// reads the flag from the machine's record, so that record is written before the change is reported to
    /// the control plane.
    fn update_fencing(&mut self, spec: &VmSpec, running: &mut LiveConfig) -> Result<(), VmError> {
        let Some(machine) = self.machine.as_mut() else {
            return Ok(());
        };
        if spec.movable && !running.movable {
            self.node.check_fencing_allows_start(&self.id)?;
        }
        // Some hypervisors can change the flag only at a start.
        let is_applied = machine.set_movable(spec.movable)?;
        if is_applied {
            running.movable = spec.movable;
        }
        Ok(())
    }

    /// Adds vCPUs, memory and disk space. A resize can fail halfway, so the guest's actual size is recorded
    /// in `running` even after an error.
    async fn grow(&mut self, spec: &VmSpec, running: &mut LiveConfig) -> Result<(), VmError> {
        let Some(machine) = self.machine.as_mut() else {
            return Ok(());
        };
        let desired_size = MachineSize {
            vcpus: spec.vcpus,
            memory_mib: spec.memory_bytes >> 20,
            disk_bytes: spec.disk_bytes,
        };
        let resize_result = machine.resize(desired_size).await;
        self.node.fail_points.reach("agent.update.resized").await;
        if let Some(size) = machine.size().await? {
            running.vcpus = size.vcpus;
            running.memory_bytes = size.memory_mib << 20;
            running.disk_bytes = size.disk_bytes;
        }
        Ok(resize_result?)
    }
}
