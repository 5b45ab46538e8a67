//! Creates, deletes and rolls back to a VM's snapshots according to its assignment, the control plane's
//! desired state of the VM.
//!
//! ```text
//!   create:    freeze the guest ─> copy firmware state ─> freeze all disks at once ─> thaw ─> pin each disk's layer
//!   rollback:  kill the guest ─> new active layers ─> firmware state ─> record its id
//!   delete:    unpin ─> reclaim
//! ```
//!
//! A *pin* is a file that keeps a frozen layer from being merged. To *reclaim* is to merge the layers without
//! a pin in the background; `cancel_merge` interrupts that before the disks are changed.
//!
//! Nothing is journaled. A snapshot exists when all its disks have it; an interrupted one is taken again from
//! the beginning.

mod clone;
mod clone_request;
mod disk_set;
mod reclaim;
mod state;
mod storage;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{Assignment, Rollback, SnapshotGoal, SnapshotSpec, SnapshotStatus, VmSpec};
use plasmavmc_hypervisor::{DiskId, RunState};
use tokio::time::Instant;

use self::state::{FinishedRollback, MISSING_DATA_MESSAGE};
use super::{GracefulShutdown, Next, VmTask};
use crate::error::VmError;
use crate::guest::Consistency;
pub(crate) use clone_request::CloneRequest;
use disk_set::{Capture, DiskSet};
pub(super) use state::Snapshots;

fn snapshot_id(text: &str) -> Result<DiskId, VmError> {
    DiskId::try_from(text.to_owned()).map_err(|_| VmError::Spec(format!("invalid snapshot id `{text}`")))
}

fn find_snapshot<'a>(assignment: &'a Assignment, id: &str) -> Option<&'a SnapshotSpec> {
    assignment
        .snapshots
        .as_ref()?
        .snapshots
        .iter()
        .find(|snapshot| snapshot.id == id)
}

impl VmTask {
    /// Performs the assigned clone, rollback and snapshot operations. Runs before the guest is started or its
    /// state is reported. Returns `Some` to end the current reconcile step early.
    pub(super) async fn advance_snapshots(
        &mut self,
        assignment: &Assignment,
    ) -> Result<Option<Next>, VmError> {
        let Some(spec) = &assignment.spec else {
            return Ok(None);
        };
        // A new epoch means that the VM was assigned to this node anew, so earlier results are void. A merge
        // may still be running, so its state is kept.
        if self.snapshots.epoch != assignment.epoch {
            self.snapshots = Snapshots {
                epoch: assignment.epoch,
                reclaim: std::mem::take(&mut self.snapshots.reclaim),
                ..Snapshots::default()
            };
        }
        // Leave the disks alone while a transfer or migration uses them. If a rollback is assigned, it has
        // already revoked the transfer's lease.
        if self.disk_lease.is_active() || assignment.migrate_in.is_some() || assignment.migrate_out.is_some()
        {
            return Ok(None);
        }
        if self.presence.is_disk_creation_unconfirmed() {
            return Ok(None);
        }

        // A clone or rollback replaces the disks, so it comes first.
        let plan = assignment.snapshots.clone().unwrap_or_default();
        if let Some(source) = &plan.clone_source
            && !self.snapshots.cloned
        {
            self.receive_clone(assignment, spec, source).await?;
            self.snapshots.cloned = true;
            // Run another step, so that the new disks are inspected before they are reported.
            return Ok(Some(Next::Again));
        }
        if let Some(rollback) = &plan.rollback
            && rollback.id != self.snapshots.last_rollback.id
            && let Some(next) = self.roll_back(assignment, spec, rollback).await?
        {
            return Ok(Some(next));
        }

        self.advance_planned_snapshots(spec, &plan.snapshots).await?;

        // Do not reclaim while a layer is missing, because the layers below it would appear unused.
        let is_merging = if self.presence.missing().is_none() {
            self.reclaim(assignment, spec).await
        } else {
            false
        };
        if !is_merging {
            // A deleted snapshot loses its pins at once, but stays pending until no merge runs.
            for id in std::mem::take(&mut self.snapshots.unpinned) {
                self.record_snapshot_status(&id, SnapshotStatus::Deleted);
            }
        }
        Ok(None)
    }

    /// Takes each planned snapshot towards its goal, and forgets all others. If one fails, its error is
    /// recorded and the remaining snapshots are still processed.
    async fn advance_planned_snapshots(
        &mut self,
        spec: &VmSpec,
        planned: &[SnapshotSpec],
    ) -> Result<(), VmError> {
        let is_planned = |id: &String| planned.iter().any(|snapshot| snapshot.id == *id);
        self.snapshots.observed.retain(|id, _| is_planned(id));
        for snapshot in planned {
            if let Err(error) = self.advance_snapshot(spec, snapshot).await {
                let error = chain(&error);
                tracing::warn!(vm = %self.id, snapshot = snapshot.name, error, "a snapshot step failed");
                // A failed creation is not retried, because it would capture a later point in time than the
                // one requested.
                let status = match snapshot.goal() {
                    SnapshotGoal::Create => SnapshotStatus::Failed,
                    SnapshotGoal::Keep | SnapshotGoal::Delete => SnapshotStatus::Pending,
                };
                let consistent = false;
                self.snapshots
                    .record_status(&snapshot.id, status, error, consistent);
                // Let QEMU clean up whatever the failed step has left unfinished.
                self.cancel_merge().await?;
            }
        }
        Ok(())
    }

    /// Takes one snapshot towards its goal: `Create` it, `Keep` it (check that it still exists), or `Delete`
    /// it.
    async fn advance_snapshot(&mut self, spec: &VmSpec, snapshot: &SnapshotSpec) -> Result<(), VmError> {
        let id = snapshot_id(&snapshot.id)?;
        let status = self.snapshots.status(&snapshot.id);
        let deleting = snapshot.goal() == SnapshotGoal::Delete;
        // An unpinned snapshot only waits for its merge.
        if self.snapshots.unpinned.contains(&snapshot.id) {
            return Ok(());
        }
        let needs_no_work = match status {
            SnapshotStatus::Pending => false,
            SnapshotStatus::Ready | SnapshotStatus::Failed => !deleting,
            SnapshotStatus::Deleted => true,
        };
        // While a disk is missing, a snapshot that is to be kept would wrongly appear to be lost.
        let cannot_check = snapshot.goal() == SnapshotGoal::Keep && self.presence.missing().is_some();
        if needs_no_work || cannot_check {
            return Ok(());
        }

        self.cancel_merge().await?;
        if snapshot.goal() == SnapshotGoal::Create {
            self.create_missing_disks(spec, &snapshot.volume_ids).await?;
        }
        let mut volume_ids = snapshot.volume_ids.clone();
        // Skip lost volumes when deleting. Otherwise the deletion would fail forever, and a lost volume can
        // be detached only after its snapshots are deleted.
        for volume in &spec.volumes {
            if deleting && self.node.volumes.check_present(volume).is_err() {
                volume_ids.retain(|id| *id != volume.volume_id);
            }
        }
        let disks = self.claim_disks(spec, &volume_ids).await?;
        if deleting {
            disks.delete(&id).await?;
            self.node.fail_points.reach("agent.snapshot.unpinned").await;
            self.snapshots.unpinned.push(snapshot.id.clone());
            self.record_snapshot_status(&snapshot.id, SnapshotStatus::Pending);
        } else if disks.find(&id).await?.is_some() {
            self.record_snapshot_status(&snapshot.id, SnapshotStatus::Ready);
        } else if snapshot.goal() == SnapshotGoal::Create {
            self.create_snapshot(&disks, &id, snapshot).await?;
        } else {
            // The snapshot is to be kept, but the disks no longer have it.
            self.snapshots.record_lost(&snapshot.id);
        }
        Ok(())
    }

    async fn create_snapshot(
        &mut self,
        disks: &DiskSet,
        id: &DiskId,
        snapshot: &SnapshotSpec,
    ) -> Result<(), VmError> {
        // Remove what an interrupted attempt left.
        disks.delete(id).await?;
        let (capture, consistent) = self.capture(disks, id).await?;
        self.node.fail_points.reach("agent.snapshot.frozen").await;
        disks.pin(&capture, &self.id)?;
        self.node.fail_points.reach("agent.snapshot.pinned").await;
        tracing::info!(vm = %self.id, snapshot = snapshot.name, consistent, "snapshot created");
        let no_error = String::new();
        self.snapshots
            .record_status(&snapshot.id, SnapshotStatus::Ready, no_error, consistent);
        Ok(())
    }

    /// Records a status that involves no error and no new capture. Only a capture shows whether the guest's
    /// file systems were consistent.
    fn record_snapshot_status(&mut self, id: &str, status: SnapshotStatus) {
        let no_error = String::new();
        let consistent = false;
        self.snapshots.record_status(id, status, no_error, consistent);
    }

    /// Captures all disks and the firmware state at one point in time. Also returns whether the guest's file
    /// systems are consistent.
    async fn capture(&mut self, disks: &DiskSet, id: &DiskId) -> Result<(Capture, bool), VmError> {
        // Flush before freezing the guest, so that little remains to be written while it is frozen.
        disks.flush().await?;
        let freeze = self.freeze_guest().await;
        let Some(machine) = self.machine.as_mut() else {
            // No guest is writing, so the capture counts as consistent.
            let consistent = true;
            return Ok((disks.capture(id, None).await?, consistent));
        };
        // A QMP transaction covers only file-backed disks, so the guest must be paused to include RBD images.
        if disks.has_rbd() && machine.status().await? == RunState::Running {
            // Record the pause first, so that a restarted agent resumes the guest.
            self.save_paused(true)?;
            if let Some(machine) = self.machine.as_mut() {
                machine.pause().await?;
                let capture_result = disks.capture(id, Some(&mut **machine)).await;
                machine.resume().await?;
                self.save_paused(false)?;
                let capture = capture_result?;
                let consistent = freeze.thaw().await == Consistency::FileSystem;
                return Ok((capture, consistent));
            }
        }
        let capture_result = disks.capture(id, self.machine.as_deref_mut()).await;
        let consistent = freeze.thaw().await == Consistency::FileSystem;
        Ok((capture_result?, consistent))
    }

    /// Rolls the disks back to a snapshot, stopping the guest first. After an error, the guest stays off
    /// until all disks have been rolled back.
    /// Returns `Some` while the guest is being stopped, and `None` once the rollback is done or refused.
    async fn roll_back(
        &mut self,
        assignment: &Assignment,
        spec: &VmSpec,
        rollback: &Rollback,
    ) -> Result<Option<Next>, VmError> {
        let snapshot = find_snapshot(assignment, &rollback.snapshot_id);
        let volume_ids: &[String] = match snapshot {
            Some(snapshot) => &snapshot.volume_ids,
            None => &[],
        };
        let disks = match self.claim_disks(spec, volume_ids).await {
            Ok(disks) => disks,
            Err(VmError::Volume(error)) if error.is_lost() => {
                self.finish_rollback(rollback, chain(&error));
                return Ok(None);
            }
            Err(error) => return Err(error),
        };

        if !disks.has_applied(&rollback.id)? {
            let Some(capture) = disks.find(&snapshot_id(&rollback.snapshot_id)?).await? else {
                let reason = self
                    .presence
                    .missing()
                    .map_or(MISSING_DATA_MESSAGE, String::as_str);
                let refusal = format!("cannot roll back to the snapshot: {reason}");
                self.finish_rollback(rollback, refusal);
                return Ok(None);
            };
            if self.machine.is_some() {
                return Ok(Some(self.kill_for_rollback(assignment).await?));
            }
            disks.roll_back(&capture, &self.node).await?;
            self.node.fail_points.reach("agent.rollback.replaced").await;
            disks.mark_applied(&rollback.id)?;
            tracing::info!(vm = %self.id, snapshot = rollback.snapshot_id, "rolled back");
        }
        let no_error = String::new();
        self.finish_rollback(rollback, no_error);
        Ok(None)
    }

    /// Stops the guest without a clean shutdown, because the rollback discards whatever it still writes.
    async fn kill_for_rollback(&mut self, assignment: &Assignment) -> Result<Next, VmError> {
        // `stop` kills a guest whose shutdown has reached its deadline.
        let now = Instant::now();
        self.stopping = Some(GracefulShutdown {
            deadline: now,
            press_at: now,
        });
        self.stop(assignment).await
    }

    /// Records the outcome of a rollback, which is then not attempted again.
    fn finish_rollback(&mut self, rollback: &Rollback, error: String) {
        self.snapshots.last_rollback = FinishedRollback {
            id: rollback.id.clone(),
            error,
        };
    }

    /// Deletes the snapshots of a deleted VM from its volumes, which outlive the VM.
    pub(super) async fn release_snapshots(&mut self, assignment: &Assignment) {
        let (Some(spec), Some(plan)) = (&assignment.spec, &assignment.snapshots) else {
            return;
        };
        let volumes: Vec<String> = spec
            .volumes
            .iter()
            .map(|volume| volume.volume_id.clone())
            .collect();
        let release = async {
            let disks = self.claim_disks(spec, &volumes).await?;
            for snapshot in &plan.snapshots {
                disks.delete(&snapshot_id(&snapshot.id)?).await?;
            }
            disks.compact_data_volumes().await
        };
        if let Err(error) = release.await {
            tracing::warn!(vm = %self.id, error = %chain(&error), "the volumes' next VM will free the snapshots");
        }
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_client::agent::{CloneSource, SnapshotPlan};

    use super::*;

    fn with_plan(plan: SnapshotPlan) -> Assignment {
        Assignment {
            snapshots: Some(plan),
            ..Assignment::default()
        }
    }

    #[test]
    fn the_disks_are_outdated_until_the_assigned_clone_or_rollback_has_ended() {
        let clone = with_plan(SnapshotPlan {
            clone_source: Some(CloneSource::default()),
            ..SnapshotPlan::default()
        });
        let rollback = with_plan(SnapshotPlan {
            rollback: Some(Rollback {
                id: "second".to_owned(),
                snapshot_id: String::new(),
            }),
            ..SnapshotPlan::default()
        });
        let mut snapshots = Snapshots::default();
        snapshots.last_rollback.id = "first".to_owned();
        assert!(!snapshots.replaces_disks(&with_plan(SnapshotPlan::default())));
        assert!(snapshots.replaces_disks(&clone));
        assert!(snapshots.replaces_disks(&rollback));

        snapshots.cloned = true;
        snapshots.last_rollback.id = "second".to_owned();
        assert!(!snapshots.replaces_disks(&clone));
        assert!(!snapshots.replaces_disks(&rollback));
    }

    #[test]
    fn results_of_an_earlier_epoch_are_not_reported() {
        let snapshots = Snapshots {
            cloned: true,
            ..Snapshots::default()
        };
        let mut assignment = with_plan(SnapshotPlan::default());
        assert!(snapshots.report(&assignment).unwrap().cloned);
        assignment.epoch += 1;
        assert!(!snapshots.report(&assignment).unwrap().cloned);
    }

    #[test]
    fn recheck_resets_ready_and_lost_snapshots_but_not_failed_ones() {
        let mut snapshots = Snapshots::default();
        let consistent = false;
        snapshots.record_status("ready", SnapshotStatus::Ready, String::new(), consistent);
        snapshots.record_status("failed", SnapshotStatus::Failed, String::new(), consistent);
        snapshots.record_lost("lost");
        snapshots.recheck();
        assert_eq!(snapshots.status("ready"), SnapshotStatus::Pending);
        assert_eq!(snapshots.status("lost"), SnapshotStatus::Pending);
        assert_eq!(snapshots.status("failed"), SnapshotStatus::Failed);
    }
}
