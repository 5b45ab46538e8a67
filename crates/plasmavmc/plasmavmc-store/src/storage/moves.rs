//! Moves a single disk to another location.
//!
//! When the node reports that the new copy is complete, one transaction switches the volume to it. The
//! operation ends once the node has opened the volume at its new location.
//!
//! A root disk that is a file in the VM's directory is *converted*: it is copied into a new volume, which
//! only that transaction attaches to the VM.
//!
//! A volume's *epoch* rises whenever another node may open it. Each copy has its own epoch, so a late order
//! to discard an old copy cannot destroy a newer one.

use chainfire_client::Op;
use hearth_text::format::truncate;
use hearth_types::{Name, ProjectId, VolumeId};
use plasmavmc_client::agent::StorageReport;
use plasmavmc_core::OperationState;
use plasmavmc_core::storage::{Location, Move};

use super::{MAX_ERROR_CHARS, Task, key, put};
use crate::operation::replace_operation_writes;
use crate::records::{OperationRecord, VmRecord, VmVolume, VolumeCopy, VolumeRecord};
use crate::time::now_ms;
use crate::volume::VolumeChange;
use crate::{Store, StoreError, Stored, WriteSet, keys, retry, unchanged};

const MIB: u64 = 1 << 20;

/// The operation kind that users see.
pub const KIND: &str = "move_disk";

impl VolumeRecord {
    pub fn copy_at(&self, location: Location, epoch: u64) -> VolumeCopy {
        VolumeCopy {
            volume: self.id,
            location,
            epoch,
            size_bytes: self.volume.size_bytes,
        }
    }

    /// Returns the write that gives `node` its task in the move of a detached volume. The node is the sender,
    /// the receiver, or both. A remote sender gets its task once the receiver's `address` is known.
    pub fn move_task(&self, disk_move: &Move, node: &str, address: &str) -> Result<Op, StoreError> {
        let is_sender = node == disk_move.sender;
        let is_receiver = node == disk_move.receiver();
        let peer = if is_sender {
            disk_move.receiver()
        } else {
            &disk_move.sender
        };
        let task = Task::Move {
            project: self.project_id,
            volume: self.id,
            from: is_sender.then(|| self.copy_at(self.volume.location(), self.volume.epoch)),
            to: is_receiver.then(|| self.copy_at(disk_move.to.clone(), disk_move.epoch)),
            peer: peer.to_owned(),
            address: address.to_owned(),
        };
        put(node, &disk_move.id, task)
    }
}

impl VmRecord {
    /// Updates the VM's entry for a volume from the volume's record.
    pub(crate) fn refresh_volume(&mut self, record: &VolumeRecord) {
        for attachment in self
            .volumes
            .iter_mut()
            .filter(|attachment| attachment.id == record.id)
        {
            *attachment = VmVolume {
                boot: attachment.boot,
                is_root_disk: attachment.is_root_disk,
                ..record.to_vm_volume(attachment.since_generation, attachment.detaching)
            };
        }
    }
}

/// The records and writes that complete or abort a move, while they are being assembled.
struct MoveEnd {
    record: VolumeRecord,
    vm: Option<VmUpdate>,
    change: WriteSet,
}

struct VmUpdate {
    before: Stored<VmRecord>,
    after: VmRecord,
}

impl MoveEnd {
    /// Returns the VM if the move converts its root disk into the volume.
    fn converted_vm(&mut self) -> Option<&mut VmUpdate> {
        // Only during a conversion does the volume name a VM that does not list the volume yet.
        let vm = self.vm.as_mut()?;
        let is_listed = vm
            .after
            .volumes
            .iter()
            .any(|attachment| attachment.id == self.record.id);
        if is_listed { None } else { Some(vm) }
    }

    fn into_write_set(self, before: &Stored<VolumeRecord>, extra: WriteSet) -> Result<WriteSet, StoreError> {
        VolumeChange {
            before: Some(before),
            after: Some(&self.record),
            vm: self.vm.as_ref().map(|vm| (&vm.before, &vm.after)),
            quota: None,
            alloc: None,
            write_set: self.change.and(extra),
        }
        .into_write_set()
    }
}

fn record_progress(operation: &mut OperationRecord, report: &StorageReport) {
    operation.state = OperationState::Running;
    operation.record_step("copying", now_ms());
    operation.detail = (report.sent_bytes > 0).then(|| {
        format!(
            "{} MiB copied, {} MiB remaining",
            report.sent_bytes / MIB,
            report.left_bytes / MIB
        )
    });
}

impl Store {
    /// Applies a node's report on a move: aborts it on an error, completes it, or records its progress.
    /// Returns true if the report was applied or is outdated, and false if the transaction conflicted.
    pub(super) async fn apply_move_report(
        &self,
        node: &Name,
        project: ProjectId,
        id: VolumeId,
        report: &StorageReport,
    ) -> Result<bool, StoreError> {
        let Some(stored) = self.volume(project, id).await? else {
            return Ok(true);
        };
        let current_move = stored.value.volume.moving.as_deref();
        let Some(disk_move) = current_move.filter(|disk_move| disk_move.id == report.id) else {
            return Ok(true);
        };

        let is_receiver = node.as_str() == disk_move.receiver();
        if !report.error.is_empty() {
            return self
                .abort_move(&stored, &truncate(&report.error, MAX_ERROR_CHARS))
                .await;
        }
        if report.done && is_receiver {
            return self.complete_move(&stored, disk_move).await;
        }

        let mut change = self
            .update_move_operation(project, disk_move, |operation| record_progress(operation, report))
            .await?;
        change
            .guards
            .push(unchanged(&keys::volume(project, id), stored.revision));
        // The receiver is listening, so the sender can start.
        if is_receiver && !report.address.is_empty() {
            let sender_task = stored
                .value
                .move_task(disk_move, &disk_move.sender, &report.address)?;
            change.writes.push(sender_task);
        }
        self.commit("recording the progress of a move", change).await
    }

    /// Returns the write that applies `change` to the move's operation, if that is still open.
    async fn update_move_operation(
        &self,
        project: ProjectId,
        disk_move: &Move,
        change: impl FnOnce(&mut OperationRecord),
    ) -> Result<WriteSet, StoreError> {
        // A move has the ID of its operation. An unparsable ID becomes the nil ID, which finds no operation.
        let operation_id = disk_move.id.parse().unwrap_or_default();
        let stored = self.operation(project, operation_id).await?;
        let Some(open) = stored.filter(|stored| stored.value.is_open()) else {
            return Ok(WriteSet::default());
        };
        let mut next = open.value.clone();
        change(&mut next);
        replace_operation_writes(&open, &next)
    }

    /// Prepares the end of a move: clears it from the volume and its VM, and deletes the nodes' tasks.
    async fn prepare_move_end(&self, record: &VolumeRecord, disk_move: &Move) -> Result<MoveEnd, StoreError> {
        let mut change = WriteSet::default();
        change
            .writes
            .push(Op::delete(key(&disk_move.sender, &disk_move.id)));
        if disk_move.receiver() != disk_move.sender {
            change
                .writes
                .push(Op::delete(key(disk_move.receiver(), &disk_move.id)));
        }

        let mut move_end = MoveEnd {
            record: record.clone(),
            vm: None,
            change,
        };
        move_end.record.volume.moving = None;
        if let Some(id) = record.volume.vm()
            && let Some(vm) = self.get::<VmRecord>(&keys::vm(record.project_id, id)).await?
        {
            let mut after = vm.value.next_generation();
            after.disks.current_move = None;
            move_end.vm = Some(VmUpdate { before: vm, after });
        }
        Ok(move_end)
    }

    /// Returns the writes that make `node` discard a copy, and that release the pool space which the copy has
    /// claimed.
    async fn discard_copy_writes(&self, copy: VolumeCopy, node: &str) -> Result<WriteSet, StoreError> {
        // A copy on shared storage is on no node, and claims no space.
        let storing_node: Option<Name> = copy.location.node.as_ref().and_then(|name| name.parse().ok());
        let mut change = match storing_node {
            Some(storing_node) => {
                self.update_claims_writes(&storing_node, |alloc| {
                    // A size of 0 releases the claim.
                    alloc.set_volume(copy.location.pool.as_deref(), copy.volume, 0)
                })
                .await?
            }
            None => WriteSet::default(),
        };
        let trash_item = None;
        change.writes.push(copy.discard(node, trash_item)?);
        Ok(change)
    }

    /// Switches the volume to the new copy and releases the old one, in one transaction. Returns false on a
    /// conflict.
    pub(crate) async fn complete_move(
        &self,
        stored: &Stored<VolumeRecord>,
        disk_move: &Move,
    ) -> Result<bool, StoreError> {
        let record = &stored.value;
        let mut move_end = self.prepare_move_end(record, disk_move).await?;
        let (volume, discard_epoch) = record
            .volume
            .relocated(disk_move.to.clone(), disk_move.receiver());
        move_end.record.volume = volume;
        // The operation is done once the node has reported the volume's full size. Resetting the reported
        // size keeps the operation open until the node has opened the new file.
        move_end.record.volume.observed_bytes = 0;

        // Release the old place of the data: the root disk in the VM's directory, or the volume's old copy.
        let release_writes = match move_end.converted_vm() {
            Some(VmUpdate { before, after: vm }) => {
                let boot_volume = VmVolume {
                    boot: true,
                    is_root_disk: true,
                    ..record.new_attachment(vm.generation)
                };
                vm.volumes.insert(0, boot_volume);
                // The volume's own record has the serial number from now on.
                vm.inherited.root_serial = None;
                self.release_root_disk_writes(&before.value, vm).await?
            }
            None => {
                let old_copy = record.copy_at(record.volume.location(), discard_epoch);
                self.discard_copy_writes(old_copy, &disk_move.sender).await?
            }
        };
        if let Some(VmUpdate { after: vm, .. }) = &mut move_end.vm {
            vm.refresh_volume(&move_end.record);
            vm.disks.last_move_id = Some(disk_move.id.clone());
        }

        let operation_writes = self
            .update_move_operation(record.project_id, disk_move, |operation| {
                operation.record_step("switching", now_ms());
                operation.detail = Some(format!("moved to {}", disk_move.to));
            })
            .await?;
        self.commit_with_fail_points(
            ["move.copied", "move.committed"],
            "completing a move",
            move_end.into_write_set(stored, release_writes.and(operation_writes))?,
        )
        .await
    }

    /// Returns the writes that stop charging a VM for the root disk in its directory.
    async fn release_root_disk_writes(
        &self,
        before: &VmRecord,
        after: &mut VmRecord,
    ) -> Result<WriteSet, StoreError> {
        after.resources.disk_bytes = 0;
        // The guest still uses its vCPUs and memory.
        after.keep_charged(before.claim());

        // The VM is charged in its project's quota, on its nodes, and in the usage records.
        let mut charges = self.charges(before).await?;
        let used = &mut charges.quota.value.used;
        *used = used.resized(before.claim(), after.claim());
        for node in &mut charges.nodes {
            node.alloc.value.alloc.resize(before.id, after.claim());
        }
        let charge_writes = charges.write_set(before)?;
        let usage_writes = self.meter_change(before, after, now_ms()).await?;
        Ok(charge_writes.and(usage_writes))
    }

    /// Aborts a move and leaves the disk where it was. Returns false if a record changed concurrently.
    #[hearth_service::boxed]
    pub async fn abort_move(&self, stored: &Stored<VolumeRecord>, reason: &str) -> Result<bool, StoreError> {
        let record = &stored.value;
        let Some(disk_move) = record.volume.moving.as_deref() else {
            return Ok(true);
        };
        let mut move_end = self.prepare_move_end(record, disk_move).await?;
        let mut change = self
            .update_move_operation(record.project_id, disk_move, |operation| {
                *operation = operation.clone().end(Some(reason.to_owned()), now_ms());
                operation.detail = Some("the disk stays where it was".to_owned());
            })
            .await?;
        if move_end.converted_vm().is_some() {
            // The volume exists only for this conversion, so the receiver deletes it. The deletion applies to
            // the copy's own epoch. If the database was restored from a backup and the move had in fact been
            // committed, the file has a later epoch and survives.
            let volume = &mut move_end.record.volume;
            *volume = volume.freed().assign_reconciler(disk_move.receiver());
            volume.epoch = disk_move.epoch;
            volume.deleting = true;
        } else {
            let new_copy = record.copy_at(disk_move.to.clone(), disk_move.epoch);
            let discard_writes = self.discard_copy_writes(new_copy, disk_move.receiver()).await?;
            change = change.and(discard_writes);
        }
        self.commit("aborting a move", move_end.into_write_set(stored, change)?)
            .await
    }

    /// Aborts a VM's disk move, if it has one.
    pub async fn abort_move_of(&self, vm: &VmRecord, reason: &str) -> Result<(), StoreError> {
        if let Some(disk_move) = &vm.disks.current_move
            && let Some(volume) = self.volume(vm.project_id, disk_move.to.volume).await?
        {
            self.abort_move(&volume, reason).await?;
        }
        Ok(())
    }

    pub async fn abort_all_moves(&self, reason: &str) -> Result<(), StoreError> {
        retry("aborting moves", || async {
            let mut is_done = true;
            for volume in self.list_all(keys::VOLUMES).await? {
                if !self.abort_move(&volume, reason).await? {
                    is_done = false;
                }
            }
            // After a conflict, `None` makes `retry` start over.
            Ok(is_done.then_some(()))
        })
        .await
    }
}
