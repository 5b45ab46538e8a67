//! Starts a VM's replication task, and promotes its replica after a failover.
//!
//! A *replica* is a copy of the VM's disks on another node. To *promote* it is to make it the VM's disks.

use hearth_service::tasks::Kind;
use plasmavmc_client::agent::Assignment;
use plasmavmc_client::trash::TrashReason;
use plasmavmc_hypervisor::Hypervisor;

use super::VmTask;
use crate::error::VmError;
use crate::storage::replica::Replica;
use crate::trash::Disposal;

impl VmTask {
    /// Promotes the replica if the assignment requests it, and starts the replication task once.
    ///
    /// The replica is never promoted once the guest has started in the current epoch (that is, since the VM
    /// was assigned to this node), or during an export or import. Any older VM directory on this node is
    /// moved to the trash first.
    pub(super) async fn reconcile_replication(
        &mut self,
        assignment: &Assignment,
        hypervisor: &dyn Hypervisor,
    ) -> Result<(), VmError> {
        let Some(plan) = &assignment.disks else {
            return Ok(());
        };
        if assignment.spec.is_none() || assignment.migrate_in.is_some() {
            return Ok(());
        }
        let node = self.node.clone();
        let has_started = self
            .machine
            .as_ref()
            .is_some_and(|machine| machine.info().epoch == assignment.epoch);
        // `plan.promote` is the id of the replica to promote.
        let is_promotion_requested = !plan.promote.is_empty();
        if is_promotion_requested
            && !has_started
            && !self.disk_lease.is_active()
            && let Some(root) = hypervisor.root_disk(&self.id)
        {
            let replica = Replica::new(&node, &plan.promote)?;
            if replica.exists() {
                let _lock = node.storage.lock(&plan.promote).await;
                self.retire_directory(
                    hypervisor,
                    Disposal::Trash(uuid::Uuid::now_v7(), TrashReason::Superseded),
                )
                .await?;
                replica.promote(&plan.promoted_volumes, root.dir()).await?;
                tracing::warn!(vm = %self.id, "the VM's disks are now those of its replica");
            }
        }
        if plan.replication.is_some() && !self.is_replicating {
            self.is_replicating = true;
            let desired = self.desired.clone();
            self.node
                .tasks
                .spawn("replication", Kind::Background, async move {
                    tokio::select! {
                        () = Box::pin(crate::transfer::replicate(&node, desired)) => {}
                        () = node.tasks.stopping() => {}
                    }
                    Ok(())
                });
        }
        Ok(())
    }
}
