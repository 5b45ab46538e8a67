//! Retires the directory of a VM that leaves this node, and restores a VM's disks from the trash.
//!
//! To *retire* a directory is to destroy it or to move it to the trash. The *assignment* is the control
//! plane's desired state of the VM; its *epoch* rises when the VM changes node.

use plasmavmc_client::agent::Assignment;
use plasmavmc_client::trash::TrashReason;
use plasmavmc_hypervisor::{AdoptOutcome, Hypervisor};

use super::VmTask;
use crate::error::VmError;
use crate::firmware_state;
use crate::journal::Progress;
use crate::transfer::volumes_of;
use crate::trash::{self, Disposal, GuestDisk};

/// Decides whether the VM's directory is destroyed or moved to the trash. Unless a user deleted the VM, it is
/// destroyed only if the journal shows that a migration left another copy.
pub(super) fn disposal(assignment: &Assignment, progress: &Progress) -> Disposal {
    let plan = assignment.disks.clone().unwrap_or_default();
    // Only a user's deletion has the VM's name. The removal of a VM that has moved to another node specifies
    // just its hypervisor.
    let has_name = assignment.spec.as_ref().is_some_and(|spec| !spec.name.is_empty());
    if assignment.delete && has_name {
        return Disposal::of_deletion(&plan.trash_item);
    }
    // An incoming migration did not take effect if the guest never resumed here, or if the control plane says
    // that this very migration has ended with the disks on the other node.
    let is_aborted_arrival = progress.incoming.is_some_and(|incoming| {
        let has_resumed = incoming.paused_ms.is_some();
        !has_resumed || (plan.migrated && incoming.epoch == assignment.epoch)
    });
    let has_other_copy = progress.handed_over.is_some() || is_aborted_arrival;
    // By naming a trash item, the control plane asks to keep the directory in any case.
    if plan.trash_item.is_empty() && has_other_copy {
        return Disposal::Destroy;
    }
    Disposal::Trash(trash::item_id(&plan.trash_item), TrashReason::Superseded)
}

impl VmTask {
    /// Kills the guest and retires the VM's directory. Volumes are not touched.
    pub(super) async fn retire_directory(
        &mut self,
        hypervisor: &dyn Hypervisor,
        disposal: Disposal,
    ) -> Result<(), VmError> {
        if let Some(mut machine) = self.machine.take() {
            machine.end().await?;
        }
        if let Some(root) = hypervisor.root_file(&self.id) {
            // A guest of an earlier agent process may still run. Adopting takes it over, so that it can be
            // killed. It also ends the VM's helper processes, which are found by their directory.
            match hypervisor.adopt(&self.id).await {
                Ok(AdoptOutcome::Running(mut machine)) => {
                    machine.end().await?;
                }
                // A guest may still be running, so its disk must not go to the trash. Destroying it, or
                // freeing a full disk, goes ahead regardless.
                Err(error) if !error.is_disk_full() && disposal != Disposal::Destroy => {
                    return Err(error.into());
                }
                _ => {}
            }
            let directory = root.parent().unwrap_or(&root);
            Box::pin(trash::retire(GuestDisk::Directory(directory), disposal)).await?;
        }
        Ok(hypervisor.delete(&self.id).await?)
    }

    /// Performs the assigned restores from the trash. Before an incoming migration, instead retires any
    /// directory left from the VM's earlier time on this node.
    pub(super) async fn reconcile_trash(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<(), VmError> {
        if assignment.migrate_in.is_some() {
            // Once this migration has begun to arrive, the directory holds the new disks.
            let has_begun = self
                .progress
                .incoming
                .is_some_and(|incoming| incoming.epoch == assignment.epoch);
            if !has_begun {
                self.retire_directory(hypervisor, disposal(assignment, &self.progress))
                    .await?;
            }
            return Ok(());
        }

        let directory_source = assignment.disks.as_ref().and_then(|plan| plan.restore.as_ref());
        let volumes_to_restore: Vec<_> = assignment
            .spec
            .iter()
            .flat_map(volumes_of)
            .filter(|volume| volume.restore.is_some())
            .collect();
        let is_done = self.trash_restored_for == (assignment.epoch, assignment.generation)
            && self.presence.missing().is_none();
        let has_restores = directory_source.is_some() || !volumes_to_restore.is_empty();
        let disks_are_in_use = self.machine.is_some() || self.disk_lease.is_active();
        if is_done || !has_restores || disks_are_in_use {
            return Ok(());
        }

        // Cancel any background merge of layers, because the files are about to be replaced.
        self.cancel_merge().await?;
        if let Some(source) = directory_source
            && let Some(root) = hypervisor.root_file(&self.id)
        {
            let directory = root.parent().unwrap_or(&root);
            let disk = GuestDisk::Directory(directory);
            if trash::pending_restore(disk, source).await?.is_some() {
                trash::restore(disk, source, Some(&self.id)).await?;
                // The restored directory may lack firmware state that the replaced one had.
                firmware_state::expect_state_reset(directory)?;
                self.snapshots.recheck();
            }
        }
        for volume in volumes_to_restore {
            if !assignment.delete && self.node.volumes.restore(volume, Some(&self.id)).await? {
                self.snapshots.recheck();
                self.node.trash.request_sync();
            }
        }
        self.trash_restored_for = (assignment.epoch, assignment.generation);
        Ok(())
    }
}
