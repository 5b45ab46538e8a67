//! Retires the directory of a VM that leaves this node, and restores a VM's disks from the trash.

use std::time::Duration;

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
    if assignment.delete && assignment.spec.as_ref().is_some_and(|spec| !spec.name.is_empty()) {
        return Disposal::of_deletion(&plan.trash_item);
    }
    // The guest came by migration, and either never resumed here (no `paused_ms`) or that migration was
    // aborted.
    let never_ran = progress.incoming.is_some_and(|incoming| {
        incoming.paused_ms.is_none() || (plan.migrated && incoming.epoch == assignment.epoch)
    });
    if plan.trash_item.is_empty() && (progress.handed_over.is_some() || never_ran) {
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
            // Adopting the VM also ends its helper processes, which are found by their directory.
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
            Box::pin(trash::retire(
                GuestDisk::Directory(root.parent().unwrap_or(&root)),
                disposal,
            ))
            .await?;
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
            if self
                .progress
                .incoming
                .is_none_or(|incoming| incoming.epoch != assignment.epoch)
            {
                self.retire_directory(hypervisor, disposal(assignment, &self.progress))
                    .await?;
            }
            return Ok(());
        }

        let source = assignment.disks.as_ref().and_then(|plan| plan.restore.as_ref());
        let volumes: Vec<_> = assignment
            .spec
            .iter()
            .flat_map(volumes_of)
            .filter(|volume| volume.restore.is_some())
            .collect();
        let is_done = self.trash_restored_for == (assignment.epoch, assignment.generation)
            && self.presence.missing().is_none();
        let has_restores = source.is_some() || !volumes.is_empty();
        let disks_are_in_use = self.machine.is_some() || self.disk_lease.is_active();
        if is_done || !has_restores || disks_are_in_use {
            return Ok(());
        }

        self.stop_reclaiming(Duration::ZERO).await?;
        if let Some((source, root)) = source.zip(hypervisor.root_file(&self.id)) {
            let directory = root.parent().unwrap_or(&root);
            if trash::pending_restore(GuestDisk::Directory(directory), source)
                .await?
                .is_some()
            {
                trash::restore(GuestDisk::Directory(directory), source, Some(&self.id)).await?;
                firmware_state::expect_state_reset(directory)?;
                self.snapshots.recheck();
            }
        }
        for volume in volumes {
            if !assignment.delete && self.node.volumes.restore(volume, Some(&self.id)).await? {
                self.snapshots.recheck();
                self.node.trash.request_sync();
            }
        }
        self.trash_restored_for = (assignment.epoch, assignment.generation);
        Ok(())
    }
}
