//! Moves a single disk to another location.
//!
//! When the node reports that the new copy is complete, one transaction switches the volume to it. The
//! operation ends once the node has opened the volume at its new location.
//!
//! A root disk that is not a volume is copied into a new volume, which is attached to the VM only by that
//! transaction.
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

    /// Returns the operation that gives `node` its task in the move of a detached volume. A remote sender
    /// gets its task once the receiver's `address` is known.
    pub fn move_task(&self, disk_move: &Move, node: &str, address: &str) -> Result<Op, StoreError> {
        let is_sender = node == disk_move.sender;
        let peer = if is_sender {
            disk_move.receiver()
        } else {
            &disk_move.sender
        };
        let task = Task::Move {
            project: self.project_id,
            volume: self.id,
            from: is_sender.then(|| self.copy_at(self.volume.location(), self.volume.epoch)),
            to: (node == disk_move.receiver()).then(|| self.copy_at(disk_move.to.clone(), disk_move.epoch)),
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
struct MoveCompletion {
    volume: VolumeRecord,
    vm: Option<VmUpdate>,
    change: WriteSet,
}

struct VmUpdate {
    before: Stored<VmRecord>,
    after: VmRecord,
}

impl MoveCompletion {
    /// Returns the VM if the move converts its root disk into the volume. Only in that case does the volume
    /// name a VM that does not list it yet.
    fn converted_vm(&mut self) -> Option<&mut VmUpdate> {
        self.vm.as_mut().filter(|vm| {
            vm.after
                .volumes
                .iter()
                .all(|attachment| attachment.id != self.volume.id)
        })
    }

    fn into_write_set(self, before: &Stored<VolumeRecord>, extra: WriteSet) -> Result<WriteSet, StoreError> {
        VolumeChange {
            before: Some(before),
            after: Some(&self.volume),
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
    /// Returns false if the transaction conflicted.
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
        let Some(disk_move) = stored
            .value
            .volume
            .moving
            .as_deref()
            .filter(|disk_move| disk_move.id == report.id)
        else {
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
            change.writes.push(
                stored
                    .value
                    .move_task(disk_move, &disk_move.sender, &report.address)?,
            );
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
        let stored = self
            .operation(project, disk_move.id.parse().unwrap_or_default())
            .await?;
        let Some(open) = stored.filter(|stored| stored.value.is_open()) else {
            return Ok(WriteSet::default());
        };
        let mut next = open.value.clone();
        change(&mut next);
        replace_operation_writes(&open, &next)
    }

    /// Prepares the end of a move: clears it from the volume and its VM, and deletes the nodes' tasks.
    async fn prepare_move_completion(
        &self,
        record: &VolumeRecord,
        disk_move: &Move,
    ) -> Result<MoveCompletion, StoreError> {
        let mut completion = MoveCompletion {
            volume: record.clone(),
            vm: None,
            change: WriteSet::default(),
        };
        completion.volume.volume.moving = None;
        completion
            .change
            .writes
            .push(Op::delete(key(&disk_move.sender, &disk_move.id)));
        if disk_move.receiver() != disk_move.sender {
            completion
                .change
                .writes
                .push(Op::delete(key(disk_move.receiver(), &disk_move.id)));
        }
        if let Some(id) = record.volume.vm()
            && let Some(vm) = self.get::<VmRecord>(&keys::vm(record.project_id, id)).await?
        {
            let mut after = vm.value.next_generation();
            after.disks.current_move = None;
            completion.vm = Some(VmUpdate { before: vm, after });
        }
        Ok(completion)
    }

    /// Returns the writes that discard a copy and release its claim.
    async fn discard_copy_writes(&self, copy: VolumeCopy, node: &str) -> Result<WriteSet, StoreError> {
        let mut change = match copy.location.node.as_ref().and_then(|node| node.parse().ok()) {
            Some(node) => {
                self.update_claims_writes(&node, |alloc| {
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
        let mut completion = self.prepare_move_completion(record, disk_move).await?;
        let (volume, discard_epoch) = record
            .volume
            .relocated(disk_move.to.clone(), disk_move.receiver());
        completion.volume.volume = volume;
        // The operation waits for the volume's size, so it now stays open until the node reports the new
        // file.
        completion.volume.volume.observed_bytes = 0;

        let release_writes = match completion.converted_vm() {
            Some(VmUpdate { before, after: vm }) => {
                vm.volumes.insert(
                    0,
                    VmVolume {
                        boot: true,
                        is_root_disk: true,
                        ..record.new_attachment(vm.generation)
                    },
                );
                // The volume's own record has the serial number from now on.
                vm.inherited.root_serial = None;
                self.release_root_disk_writes(&before.value, vm).await?
            }
            None => {
                self.discard_copy_writes(
                    record.copy_at(record.volume.location(), discard_epoch),
                    &disk_move.sender,
                )
                .await?
            }
        };
        if let Some(VmUpdate { after: vm, .. }) = &mut completion.vm {
            vm.refresh_volume(&completion.volume);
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
            completion.into_write_set(stored, release_writes.and(operation_writes))?,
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
        after.keep_charged(before.claim());
        let mut charges = self.charges(before).await?;
        let used = &mut charges.quota.value.used;
        *used = used.resized(before.claim(), after.claim());
        for node in &mut charges.nodes {
            node.alloc.value.alloc.resize(before.id, after.claim());
        }
        Ok(charges
            .write_set(before)?
            .and(self.meter_change(before, after, now_ms()).await?))
    }

    /// Aborts a move and leaves the disk where it was. Returns false if a record changed concurrently.
    #[hearth_service::boxed]
    pub async fn abort_move(&self, stored: &Stored<VolumeRecord>, reason: &str) -> Result<bool, StoreError> {
        let record = &stored.value;
        let Some(disk_move) = record.volume.moving.as_deref() else {
            return Ok(true);
        };
        let mut completion = self.prepare_move_completion(record, disk_move).await?;
        let mut change = self
            .update_move_operation(record.project_id, disk_move, |operation| {
                *operation = operation.clone().end(Some(reason.to_owned()), now_ms());
                operation.detail = Some("the disk stays where it was".to_owned());
            })
            .await?;
        if completion.converted_vm().is_some() {
            // Delete the volume in the copy's own epoch. If the move had been committed before a restore of
            // Chainfire, the file has a later epoch and survives.
            let volume = &mut completion.volume.volume;
            *volume = volume.freed().assign_reconciler(disk_move.receiver());
            volume.epoch = disk_move.epoch;
            volume.deleting = true;
        } else {
            change = change.and(
                self.discard_copy_writes(
                    record.copy_at(disk_move.to.clone(), disk_move.epoch),
                    disk_move.receiver(),
                )
                .await?,
            );
        }
        self.commit("aborting a move", completion.into_write_set(stored, change)?)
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
                is_done &= self.abort_move(&volume, reason).await?;
            }
            // After a conflict, `None` makes `retry` start over.
            Ok(is_done.then_some(()))
        })
        .await
    }
}
