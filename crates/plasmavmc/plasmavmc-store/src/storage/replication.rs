//! Replication of a VM's local disks to another node. The VM's node (the sender) runs the schedule, and the
//! replica's node (the receiver) reports the replica's contents. A replica holds the VM's local volumes and,
//! unless the VM boots from a volume, its root disk file.

use std::collections::BTreeSet;

use chainfire_client::Op;
use hearth_text::format::truncate;
use hearth_types::{Name, VolumeId};
use plasmavmc_client::agent::StorageReport;
use plasmavmc_client::trash::ROOT_FILE;
use plasmavmc_core::storage::Location;

use super::{MAX_ERROR_CHARS, Task, TaskRecord, key, put, tasks_of};
use crate::records::{DiskState, MigrationRecord, Promotion, Replication, VmRecord, VolumeCopy, vm_rewrite};
use crate::time::now_ms;
use crate::vm::VmView;
use crate::{Store, StoreError, Stored, WriteSet, encode, keys, unchanged};

impl Replication {
    /// Returns the operation that tells the replica's node to delete the replica.
    pub fn delete_replica_op(&self) -> Result<Op, StoreError> {
        put(self.node.as_str(), &self.id, Task::DeleteReplica)
    }

    /// Returns the operation that tells the replica's node to accept replication runs from the VM's node.
    pub fn keep_replica_op(&self, vm: &VmRecord) -> Result<Op, StoreError> {
        put(
            self.node.as_str(),
            &self.id,
            Task::KeepReplica {
                project: vm.project_id,
                vm: vm.id,
                source: vm.placement.node.clone(),
            },
        )
    }
}

impl MigrationRecord {
    /// Returns the operation that tells the source to delete the replica that it may have prepared.
    pub(crate) fn delete_reversed_replica_op(&self, source: &Name) -> Result<Option<Op>, StoreError> {
        let id = self.reversed_replica.as_ref();
        id.map(|id| put(source.as_str(), id, Task::DeleteReplica))
            .transpose()
    }
}

impl VmRecord {
    /// Returns the node to which the VM is replicated.
    pub fn replica_node(&self) -> Option<&Name> {
        self.disks
            .replication
            .as_ref()
            .map(|replication| &replication.node)
    }

    /// Returns the VM's replication if the VM can boot from the replica.
    pub fn bootable_replica(&self) -> Option<&Replication> {
        let replication = self.disks.replication.as_deref()?;
        let has_root = replication.last.as_ref()?.disks.contains_key(ROOT_FILE);
        let needs_root = self.boot_volume().is_none();
        let lacks_boot_volume = self
            .local_volumes()
            .any(|volume| volume.boot && !replication.contains_volume(volume));
        // The replica must have a root file exactly if the VM boots from one rather than from a volume.
        if has_root != needs_root || lacks_boot_volume {
            return None;
        }
        Some(replication)
    }

    /// Returns the VM's replication if the replica is undamaged, and contains every local disk that is not
    /// being detached.
    pub fn complete_replica(&self) -> Option<&Replication> {
        let replica = self.bootable_replica()?;
        let is_complete = self
            .local_volumes()
            .all(|volume| volume.detaching || replica.contains_volume(volume));
        (is_complete && replica.is_undamaged()).then_some(replica)
    }

    /// Returns the pool, ID and size of each disk for which a replica claims space. The root disk uses the
    /// VM's ID and the default pool, which is `None`.
    pub fn replica_claims(&self) -> impl Iterator<Item = (Option<&str>, VolumeId, u64)> {
        let root_id = VolumeId::from_uuid(*self.id.as_uuid());
        let root_bytes = self.resources.disk_bytes;
        let root = (root_bytes > 0).then_some((None, root_id, root_bytes));
        self.local_volumes()
            .map(|volume| (volume.pool.as_deref(), volume.id, volume.size_bytes))
            .chain(root)
    }

    /// Updates the replication after the VM has left `from`. If it has moved to its replica's node, the direction is
    /// reversed. The new replica counts only once its node has reported it.
    pub(crate) fn redirect_replication(&mut self, from: &Name) -> Result<Vec<Op>, StoreError> {
        self.redirect_replication_with(|interval_s| Replication::new(from.clone(), interval_s))
    }

    /// Like [`Self::redirect_replication`], but has `from` keep or delete the replica that `migration` has prepared
    /// there. `sent_bytes` is the disk data that the migration has sent.
    pub(crate) fn redirect_replication_after(
        &mut self,
        migration: &MigrationRecord,
        from: &Name,
        sent_bytes: u64,
    ) -> Result<Vec<Op>, StoreError> {
        // The replication may have been deleted or pointed elsewhere during the migration.
        let is_reversed = self.replica_node() == Some(&migration.to);
        let Some(id) = migration.reversed_replica.as_ref().filter(|_| is_reversed) else {
            let mut writes = self.redirect_replication(from)?;
            writes.extend(migration.delete_reversed_replica_op(from)?);
            return Ok(writes);
        };
        self.redirect_replication_with(|interval_s| Replication {
            id: id.clone(),
            migration_bytes: Some(sent_bytes),
            ..Replication::new(from.clone(), interval_s)
        })
    }

    fn redirect_replication_with(
        &mut self,
        reversed: impl FnOnce(u32) -> Replication,
    ) -> Result<Vec<Op>, StoreError> {
        let Some(mut replication) = self.disks.replication.take() else {
            return Ok(Vec::new());
        };
        let mut writes = Vec::new();
        if replication.node == self.placement.node {
            writes.push(replication.delete_replica_op()?);
            *replication = reversed(replication.interval_s);
        }
        writes.push(replication.keep_replica_op(self)?);
        self.disks.replication = Some(replication);
        Ok(writes)
    }

    /// Replaces the replica with an empty one. A replica of another root disk would be read together with the
    /// wrong image after a failover.
    pub fn restart_replication(&mut self) -> Result<Vec<Op>, StoreError> {
        let Some(old) = self.disks.replication.take() else {
            return Ok(Vec::new());
        };
        let new = Replication::new(old.node.clone(), old.interval_s);
        let writes = vec![old.delete_replica_op()?, new.keep_replica_op(self)?];
        self.disks.replication = Some(Box::new(new));
        Ok(writes)
    }

    /// Promotes the replica of `old` to be the VM's disks, and reverses the direction of replication: `from`,
    /// the node that the VM leaves, gets the new replica.
    pub(crate) fn promote(&mut self, old: &Replication, from: &Name) -> Result<Vec<Op>, StoreError> {
        let reversed = Replication::new(from.clone(), old.interval_s);
        let cancel_old_task = Op::delete(key(old.node.as_str(), &old.id));
        let writes = vec![cancel_old_task, reversed.keep_replica_op(self)?];

        // The VM now has the replica's firmware state files, and its root disk unless it boots from a volume.
        let mut files = match &old.last {
            Some(last_run) => last_run.state_files.clone(),
            None => BTreeSet::new(),
        };
        if self.boot_volume().is_none() {
            files.insert(ROOT_FILE.to_owned());
        }

        let volumes = self
            .local_volumes()
            .map(|volume| VolumeCopy {
                volume: volume.id,
                location: Location {
                    class: volume.class,
                    node: Some(old.node.to_string()),
                    pool: volume.pool.clone(),
                },
                epoch: volume.epoch,
                size_bytes: volume.size_bytes,
            })
            .collect();
        self.disks = DiskState {
            files: Some(files),
            replication: Some(Box::new(reversed)),
            promotion: Some(Box::new(Promotion {
                replica: old.id.clone(),
                volumes,
                from: from.clone(),
                at_ms: now_ms(),
                replica_age_s: old.age_ms(now_ms()).unsigned_abs() / 1000,
            })),
            ..DiskState::default()
        };
        Ok(writes)
    }
}

impl Store {
    /// Returns the VMs whose replica is on `node`.
    pub async fn vms_replicated_to(&self, node: &Name) -> Result<Vec<VmView>, StoreError> {
        let mut views = Vec::new();
        for task in self.list_all::<TaskRecord>(&tasks_of(node.as_str())).await? {
            if let Task::KeepReplica { project, vm, .. } = task.value.task
                && let Some(view) = self.vm(project, vm).await?
                && let Some(replication) = &view.record.value.disks.replication
                && replication.id == task.value.id
            {
                views.push(view);
            }
        }
        Ok(views)
    }

    /// Applies a report from the VM's node or the replica's node. Returns false if the VM changed
    /// concurrently.
    pub(super) async fn apply_replication_report(
        &self,
        node: &Name,
        vm: &Stored<VmRecord>,
        report: &StorageReport,
    ) -> Result<bool, StoreError> {
        let mut after = vm.value.clone();
        let Some(replication) = after
            .disks
            .replication
            .as_mut()
            .filter(|replication| replication.id == report.id)
        else {
            // The report is about a replica that the VM no longer has, so there is nothing to record.
            return Ok(true);
        };

        let error = (!report.error.is_empty()).then(|| truncate(&report.error, MAX_ERROR_CHARS));
        let is_receiver = replication.node == *node;
        let has_new_address = is_receiver && error.is_none() && replication.address != report.address;
        let was_undamaged = replication.is_undamaged();
        // A successful report from the receiver gives the replica's contents. A failed one sets the error.
        // The sender only sets or clears the error, and only for the latest requested run.
        if is_receiver && error.is_none() {
            replication.address.clone_from(&report.address);
            replication.last = report.replica.as_ref().map(Into::into);
        } else if is_receiver || report.request == replication.request {
            replication.error = error;
        }

        // A replica that has just been found damaged or lost is repaired at once.
        let needs_repair = was_undamaged && !replication.is_undamaged();
        if needs_repair {
            replication.request += 1;
        }

        // `vm_rewrite` also rewrites the assignment, which sends the VM's record to its node again. The node
        // needs that only to learn the receiver's new address, or the request for a run.
        let vm_key = keys::vm(after.project_id, after.id);
        let change = if has_new_address || needs_repair {
            vm_rewrite(vm, &after)?
        } else {
            WriteSet {
                guards: vec![unchanged(&vm_key, vm.revision)],
                writes: vec![encode(&vm_key, &after)?],
            }
        };
        if after == vm.value {
            return Ok(true);
        }
        self.commit("recording a replica", change).await
    }
}
