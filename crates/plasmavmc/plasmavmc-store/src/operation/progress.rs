//! Derives the next state of an operation from the state of its VM or volume.
//!
//! An *observation* is a node's status report on a VM. The VM's *epoch* rises whenever the VM is placed on
//! another node. `end(None, ..)` completes an operation, and `end(Some(reason), ..)` fails it.

use plasmavmc_core::{
    Desired, OperationState, Phase, Progress, VmObservation, Volume, VolumeGoal, progress, volume_progress,
};

use crate::records::{MigrationGoal, ObservedRecord, OperationRecord, VmRecord};

/// How far a volume is from the goal of an operation.
enum VolumeProgress {
    Working,
    /// The work continues after the node reported this error.
    Retrying(String),
    Done,
    /// The goal can no longer be reached, for this reason.
    Unreachable(String),
}

impl VolumeProgress {
    fn towards(goal: VolumeGoal, volume: &Volume) -> Self {
        match volume_progress(goal, volume) {
            Ok(Some(last_error)) if last_error.is_empty() => Self::Working,
            Ok(Some(last_error)) => Self::Retrying(last_error),
            Ok(None) => Self::Done,
            Err(reason) => Self::Unreachable(reason),
        }
    }
}

impl OperationRecord {
    /// Returns the operation as updated by an observation from the VM's current epoch.
    pub fn after_observation(&self, vm: &VmRecord, observation: &ObservedRecord, now_ms: i64) -> Self {
        if let Some(migration) = &self.migration
            && observation.epoch < migration.epoch
        {
            // The observation comes from the source node, so it says nothing about the migration's goal.
            return self.clone();
        }

        let vm_state = VmObservation {
            generation: observation.generation,
            phase: observation.phase,
            paused: observation.paused,
            resets: observation.resets,
            reason: &observation.reason,
        };
        let mut next = self.clone();
        match progress(&self.goal, &vm_state) {
            Progress::Pending => {}
            // A rollback to a snapshot is not ended by the VM's phase, but by the node's separate report on
            // the disks.
            Progress::Done | Progress::Failed(_) if vm.is_rolling_back(self.id) => {}
            // A rebuild stops the guest on the way to its goal.
            Progress::Done | Progress::Failed(_)
                if vm.disks.rebuild.is_some() && observation.phase == Phase::Stopped => {}
            Progress::Running(phase, error) => {
                next.state = OperationState::Running;
                next.record_step(step_name(phase), now_ms);
                next.error = error;
            }
            Progress::Done => {
                if let Some(migration) = &self.migration {
                    next.detail =
                        Some(migration.completion_detail(self.goal.desired, observation.downtime_ms));
                }
                next = next.end(None, now_ms);
            }
            Progress::Failed(reason) => next = next.end(Some(reason), now_ms),
        }
        next
    }

    /// Returns the operation as updated by a change to its volume.
    pub(crate) fn after_volume(&self, volume: &Volume, now_ms: i64) -> Self {
        let Some(target) = &self.volume else {
            return self.clone();
        };
        // While a volume is being copied to another place, the code that moves it updates the operation.
        if volume.moving.is_some() {
            return self.clone();
        }

        let is_attach = matches!(target.goal, VolumeGoal::Attached(_));
        let has_error = self.error.is_some() || volume.last_error.is_some();
        let mut next = self.clone();
        match VolumeProgress::towards(target.goal, volume) {
            VolumeProgress::Done => next = next.end(None, now_ms),
            // An attach without errors misses its goal only because a detach has overtaken it. It does not
            // count as failed.
            VolumeProgress::Unreachable(_) if is_attach && !has_error => {
                next.detail = Some("a later request is detaching it again".to_owned());
                next = next.end(None, now_ms);
            }
            VolumeProgress::Unreachable(reason) => next = next.end(Some(reason), now_ms),
            VolumeProgress::Working => next.error = None,
            VolumeProgress::Retrying(reason) => {
                next.state = OperationState::Running;
                next.record_step("trouble", now_ms);
                next.error = Some(reason);
            }
        }
        next
    }
}

impl MigrationGoal {
    /// Describes the completed migration. The reported downtime is the sum of the guest's pauses on both
    /// nodes.
    fn completion_detail(&self, desired: Desired, target_downtime_ms: u64) -> String {
        if desired == Desired::Stopped {
            return format!("moved from {} to {}", self.from, self.to);
        }
        let downtime_ms = self.source_downtime_ms + target_downtime_ms;
        format!(
            "migrated from {} to {} with {downtime_ms} ms of downtime",
            self.from, self.to
        )
    }
}

const fn step_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Scheduled => "scheduled",
        Phase::Preparing => "preparing",
        Phase::Starting => "starting",
        Phase::Running => "running",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Failed => "trouble",
        Phase::Gone => "gone",
    }
}
