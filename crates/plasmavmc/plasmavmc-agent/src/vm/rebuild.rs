//! Moves the old root disk of a rebuilt VM to the trash, together with its firmware state.
//!
//! No disk is created while the assignment has a `Rebuild`, so every step here can be repeated. The control
//! plane takes the report `Stopped` as proof that the old disk is gone, and then withdraws the `Rebuild`. The
//! new disk is created like that of a new VM.

use plasmavmc_client::agent::{Assignment, Rebuild, VmState};
use plasmavmc_client::integrity::CopyId;
use plasmavmc_client::trash::TrashReason;
use plasmavmc_hypervisor::Hypervisor;

use super::presence::DiskPresence;
use super::{Next, VmTask};
use crate::error::VmError;
use crate::trash::{self, Disposal};

impl VmTask {
    /// Returns `Some` during a rebuild, which keeps every later step away from the disks.
    pub(super) async fn advance_rebuild(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<Option<Next>, VmError> {
        let Some(rebuild) = assignment.disks.as_ref().and_then(|plan| plan.rebuild.as_ref()) else {
            return Ok(None);
        };
        if assignment.delete {
            // A full or damaged disk must not make the VM undeletable.
            if let Err(error) = self.retire_root_disk(assignment, rebuild, hypervisor).await {
                tracing::warn!(vm = %self.id, %error, "cannot keep the old root disk of a deleted VM apart");
            }
            return Ok(None);
        }

        // Shut the guest down in order, because its data disks stay.
        self.reap_machine(assignment).await?;
        if self.machine.is_some() {
            return self.stop(assignment).await.map(Some);
        }
        self.notify_stopped();
        if !self.disk_lease.is_active() {
            self.retire_root_disk(assignment, rebuild, hypervisor).await?;
            self.hotplug.clear(assignment);
            self.report(assignment, VmState::Stopped, String::new());
        }
        Ok(Some(self.idle()))
    }

    async fn retire_root_disk(
        &mut self,
        assignment: &Assignment,
        rebuild: &Rebuild,
        hypervisor: &dyn Hypervisor,
    ) -> Result<(), VmError> {
        self.cancel_merge().await?;
        let disposal = Disposal::Trash(trash::item_id(&rebuild.trash_item), TrashReason::Replaced);
        self.retire_directory(hypervisor, disposal).await?;
        let boot_volume = assignment
            .spec
            .as_ref()
            .and_then(|spec| spec.boot_volume.as_ref());
        if let Some(volume) = boot_volume.filter(|_| rebuild.boot_volume) {
            self.node.volumes.retire(volume, disposal).await?;
            self.node.trash.request_sync();
            self.node
                .integrity
                .set_damage(&CopyId::Volume(volume.volume_id.clone()), None);
        }
        self.node.fail_points.reach("agent.rebuild.retired").await;

        // What this task knows of the old disk would make the new one look lost, damaged or already cloned,
        // or as if it had the old snapshots.
        self.presence = DiskPresence::default();
        self.snapshots.forget_clone();
        self.snapshots.recheck();
        self.node
            .integrity
            .set_damage(&CopyId::Root(assignment.vm_id.clone()), None);
        Ok(())
    }
}
