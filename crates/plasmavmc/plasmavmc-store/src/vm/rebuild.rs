//! The last step of a rebuild, which gives a VM a new root disk.
//!
//! ```text
//!   the request commits ──> the node stops the guest, and ──> this step ──> the node creates the new disk,
//!                           moves the old disk to the trash                 as for a new VM
//! ```
//!
//! The node creates no disk while the record has a `Rebuild`, and retires none afterwards. So it can never
//! retire the new disk, wherever it or the server crashes.

use plasmavmc_client::snapshots::VmSnapshotState;
use plasmavmc_core::{Desired, Phase, Volume};

use crate::records::{ObservedRecord, Snapshots, VmRecord, VolumeRecord, vm_rewrite};
use crate::{Store, StoreError, Stored, WriteSet};

const LOST_BY_REBUILD: &str = "its root disk was replaced by a rebuild; while that disk is in the trash, \
                               `hearth project trash restore --overwrite` brings both back";

impl Snapshots {
    /// Marks the snapshots that go to the trash inside the old root disk. The VM keeps their entries, so their
    /// layers in the data disks stay, and they become ready again if the old disk is restored.
    pub fn mark_lost_by_rebuild(&mut self) {
        for entry in &mut self.entries {
            if entry.state == VmSnapshotState::Ready {
                entry.state = VmSnapshotState::Lost;
                entry.reason = Some(LOST_BY_REBUILD.to_owned());
            }
        }
    }
}

impl VmRecord {
    /// Ends the rebuild in this record. A root volume that the VM owns stays, unless another volume replaces
    /// it.
    pub fn switch_root_disk(&mut self) {
        let Some(rebuild) = self.disks.rebuild.take() else {
            return;
        };
        self.disks.files = Some(Default::default());
        self.renew_generation_id();
        if self.root_volume().is_none() || rebuild.boot_volume.is_some() {
            self.volumes.retain(|volume| !volume.boot);
        }
        for volume in &mut self.volumes {
            volume.boot |= rebuild.boot_volume == Some(volume.id);
        }
    }
}

/// Returns a root volume whose contents are in the trash, ready to be created again for `vm`.
fn emptied(record: &VolumeRecord, vm: &VmRecord) -> VolumeRecord {
    let is_clone = vm.snapshots.clone_source.is_some();
    VolumeRecord {
        volume: Volume {
            provisioned: false,
            observed_bytes: 0,
            last_error: None,
            // The new epoch voids every report on the old contents.
            epoch: record.volume.epoch + 1,
            ..record.volume.clone()
        },
        // A clone is never created from its image, which would hide that the cloning has failed.
        image: vm.image.clone().filter(|_| !is_clone),
        source: None,
        ..record.clone()
    }
}

/// Returns a former boot volume, detached from `vm`. One that the VM owned is deleted, without a trash item
/// of its own: the node has moved its contents to the trash already.
fn released(record: &VolumeRecord, vm: &VmRecord) -> VolumeRecord {
    let node = vm.placement.node.as_str();
    let mut volume = record.volume.freed();
    if vm.root_volume().is_some()
        && let Ok(deleting) = volume.delete()
    {
        volume = deleting;
    }
    if volume.needs_reconciler() {
        volume = volume.assign_reconciler(node);
    }
    VolumeRecord {
        volume,
        ..record.clone()
    }
}

impl Store {
    /// Ends a rebuild once the node reports the VM as stopped, which it does only after the old disk is in the
    /// trash. Returns true if the caller must read the VM record again.
    pub(crate) async fn settle_rebuild(
        &self,
        vm: &Stored<VmRecord>,
        observation: &ObservedRecord,
    ) -> Result<bool, StoreError> {
        let before = &vm.value;
        let Some(rebuild) = &before.disks.rebuild else {
            return Ok(false);
        };
        let is_retired = observation.phase == Phase::Stopped && observation.generation >= rebuild.generation;
        if !is_retired || before.desired == Desired::Deleted {
            return Ok(false);
        }

        let mut after = before.next_generation();
        after.switch_root_disk();
        // The report of the stop must not make the VM look as if its guest had shut down for good.
        after.power_generation = after.generation;
        let mut write_set = self
            .old_boot_volume_writes(before, &mut after, observation.accepted_at_ms)
            .await?;
        let operation_writes = self
            .open_operation_updates(before.project_id, before.operation, |open| {
                let mut next = open.clone();
                next.goal.generation = next.goal.generation.max(after.generation);
                next
            })
            .await?;
        write_set = write_set.and(operation_writes).and(vm_rewrite(vm, &after)?);
        let fail_points = ["rebuild.retired", "rebuild.switched"];
        self.commit_with_fail_points(fail_points, "switching a root disk", write_set)
            .await?;
        Ok(true)
    }

    async fn old_boot_volume_writes(
        &self,
        before: &VmRecord,
        after: &mut VmRecord,
        now_ms: i64,
    ) -> Result<WriteSet, StoreError> {
        let Some(old) = before.boot_volume() else {
            return Ok(WriteSet::default());
        };
        let Some(stored) = self.volume(before.project_id, old.id).await? else {
            return Ok(WriteSet::default());
        };
        let stays_root = after.boot_volume().is_some_and(|new| new.id == old.id);
        let record = if stays_root {
            emptied(&stored.value, after)
        } else {
            released(&stored.value, before)
        };
        after.refresh_volume(&record);
        self.replace_volume_writes(&stored, &record, now_ms).await
    }
}
