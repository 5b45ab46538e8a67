//! Moves a single disk to another location.
//!
//! When the node reports that the new copy is complete, one transaction switches the volume to it. The
//! operation ends once the node has opened the volume at its new location.
//!
//! A root disk that is not a volume is copied into a new volume, which is attached to the VM only by that
//! transaction.

use chainfire_client::Op;
use hearth_types::{Name, ProjectId, VolumeId};
use plasmavmc_client::agent::StorageReport;
use plasmavmc_core::OperationState;
use plasmavmc_core::storage::{Location, Move};
use serde::{Deserialize, Serialize};

use super::{Task, VolumeCopy, key, put};
use crate::operation::{OperationRecord, replacing};
use crate::power::DesiredState;
use crate::records::{VmRecord, VmVolume, VolumeRecord};
use crate::requests::WriteSet;
use crate::time::now_ms;
use crate::volume::VolumeChange;
use crate::{Store, StoreError, Stored, keys, retry, unchanged};

/// The operation kind that users see.
pub const KIND: &str = "move_disk";

/// A disk move as stored in the VM's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    pub id: String,
    pub to: VolumeCopy,
    /// See `MoveDisk` in the agent protocol.
    pub request: u64,
}

impl VolumeRecord {
    pub fn copy_at(&self, at: Location, epoch: u64) -> VolumeCopy {
        VolumeCopy {
            volume: self.id,
            at,
            epoch,
            size_bytes: self.volume.size_bytes,
        }
    }

    /// Returns the operation that gives `node` its task in the move of a detached volume. A remote sender
    /// gets its task once the receiver's `address` is known.
    pub fn move_task(&self, moving: &Move, node: &str, address: &str) -> Result<Op, StoreError> {
        let sends = node == moving.sender;
        let task = Task::Move {
            project: self.project_id,
            volume: self.id,
            from: sends.then(|| self.copy_at(self.volume.location(), self.volume.epoch)),
            to: (node == moving.receiver()).then(|| self.copy_at(moving.to.clone(), moving.epoch)),
            peer: if sends { moving.receiver() } else { &moving.sender }.to_owned(),
            address: address.to_owned(),
        };
        put(node, &moving.id, task)
    }
}

impl VmRecord {
    /// Updates the VM's entry for a volume from the volume's record.
    pub(crate) fn refresh_volume(&mut self, record: &VolumeRecord) {
        for held in self.volumes.iter_mut().filter(|held| held.id == record.id) {
            *held = VmVolume {
                boot: held.boot,
                own: held.own,
                ..record.of_vm(held.since, held.leaving)
            };
        }
    }
}

/// The records and writes that complete or abort a move, while they are being assembled.
struct Ending {
    volume: VolumeRecord,
    vm: Option<(Stored<VmRecord>, VmRecord)>,
    change: WriteSet,
}

impl Ending {
    /// Returns the VM if the move converts its root disk into the volume.
    fn converted_vm(&mut self) -> Option<&mut (Stored<VmRecord>, VmRecord)> {
        self.vm
            .as_mut()
            .filter(|(_, vm)| vm.volumes.iter().all(|held| held.id != self.volume.id))
    }

    fn into_write_set(self, before: &Stored<VolumeRecord>, extra: WriteSet) -> Result<WriteSet, StoreError> {
        VolumeChange {
            before: Some(before),
            after: Some(&self.volume),
            vm: self.vm.as_ref().map(|(before, after)| (before, after)),
            quota: None,
            alloc: None,
            write_set: self.change.and(extra),
        }
        .into_write_set()
    }
}

impl Store {
    /// Applies a node's report on a move: aborts it on an error, completes it, or records its progress.
    /// Returns false if the transaction conflicted.
    pub(super) async fn move_reported(
        &self,
        node: &Name,
        project: ProjectId,
        id: VolumeId,
        report: &StorageReport,
    ) -> Result<bool, StoreError> {
        let Some(stored) = self.volume(project, id).await? else {
            return Ok(true);
        };
        let Some(moving) = stored
            .value
            .volume
            .moving
            .as_deref()
            .filter(|moving| moving.id == report.id)
        else {
            return Ok(true);
        };
        let is_receiver = node.as_str() == moving.receiver();
        if !report.error.is_empty() {
            return self.abort_move(&stored, &format!("{:.1000}", report.error)).await;
        }
        if report.done && is_receiver {
            return self.complete_move(&stored, moving).await;
        }
        let mut change = self
            .changing_move(project, moving, |operation| {
                operation.state = OperationState::Running;
                operation.step("copying", now_ms());
                operation.detail = (report.sent_bytes > 0).then(|| {
                    format!(
                        "{} MiB copied, {} MiB remaining",
                        report.sent_bytes >> 20,
                        report.left_bytes >> 20
                    )
                });
            })
            .await?;
        change
            .guards
            .push(unchanged(&keys::volume(project, id), stored.revision));
        if is_receiver && !report.address.is_empty() {
            change
                .writes
                .push(stored.value.move_task(moving, &moving.sender, &report.address)?);
        }
        self.commit("recording the progress of a move", change).await
    }

    /// Returns the write that applies `change` to the move's operation, if that is still open.
    async fn changing_move(
        &self,
        project: ProjectId,
        moving: &Move,
        change: impl FnOnce(&mut OperationRecord),
    ) -> Result<WriteSet, StoreError> {
        let found = self
            .operation(project, moving.id.parse().unwrap_or_default())
            .await?;
        let Some(open) = found.filter(|found| found.value.is_open()) else {
            return Ok(WriteSet::default());
        };
        let mut next = open.value.clone();
        change(&mut next);
        replacing(&open, &next)
    }

    /// Prepares the end of a move: clears it from the volume and its VM, and deletes the nodes' tasks.
    async fn ending(&self, record: &VolumeRecord, moving: &Move) -> Result<Ending, StoreError> {
        let mut end = Ending {
            volume: record.clone(),
            vm: None,
            change: WriteSet::default(),
        };
        end.volume.volume.moving = None;
        end.change
            .writes
            .push(Op::delete(key(&moving.sender, &moving.id)));
        if moving.receiver() != moving.sender {
            end.change
                .writes
                .push(Op::delete(key(moving.receiver(), &moving.id)));
        }
        if let Some(id) = record.volume.vm()
            && let Some(vm) = self.get::<VmRecord>(&keys::vm(record.project_id, id)).await?
        {
            let mut after = DesiredState::now(&vm.value).of(&vm.value);
            after.disks.moving = None;
            end.vm = Some((vm, after));
        }
        Ok(end)
    }

    /// Returns the writes that discard a copy and release its claim.
    async fn discarding(&self, copy: VolumeCopy, node: &str) -> Result<WriteSet, StoreError> {
        let mut change = match copy.at.node.as_ref().and_then(|node| node.parse().ok()) {
            Some(node) => {
                self.claiming(&node, |alloc| {
                    alloc.set_volume(copy.at.pool.as_deref(), copy.volume, 0)
                })
                .await?
            }
            None => WriteSet::default(),
        };
        change.writes.push(copy.discard(node, None)?);
        Ok(change)
    }

    /// Switches the volume to the new copy and releases the old one, in one transaction. Returns false on a
    /// conflict.
    pub(crate) async fn complete_move(
        &self,
        stored: &Stored<VolumeRecord>,
        moving: &Move,
    ) -> Result<bool, StoreError> {
        let record = &stored.value;
        let mut end = self.ending(record, moving).await?;
        let (volume, discard_epoch) = record.volume.relocated(moving.to.clone(), moving.receiver());
        end.volume.volume = volume;
        end.volume.volume.seen_bytes = 0;
        let released = match end.converted_vm() {
            Some((before, vm)) => {
                vm.volumes.insert(
                    0,
                    VmVolume {
                        boot: true,
                        own: true,
                        ..record.of_vm(vm.generation, false)
                    },
                );
                vm.inherited.root_serial = None;
                self.releasing_root(&before.value, vm).await?
            }
            None => {
                self.discarding(
                    record.copy_at(record.volume.location(), discard_epoch),
                    &moving.sender,
                )
                .await?
            }
        };
        if let Some((_, vm)) = &mut end.vm {
            vm.refresh_volume(&end.volume);
            vm.disks.moved = Some(moving.id.clone());
        }
        let operation = self
            .changing_move(record.project_id, moving, |operation| {
                operation.step("switching", now_ms());
                operation.detail = Some(format!("moved to {}", moving.to));
            })
            .await?;
        self.commit_between(
            ["move.copied", "move.committed"],
            "completing a move",
            end.into_write_set(stored, released.and(operation))?,
        )
        .await
    }

    /// Returns the writes that stop charging a VM for the root disk in its directory.
    async fn releasing_root(&self, before: &VmRecord, after: &mut VmRecord) -> Result<WriteSet, StoreError> {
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
            .and(self.metered_change(before, after, now_ms()).await?))
    }

    /// Aborts a move and leaves the disk where it was. Returns false if a record changed concurrently.
    #[hearth_service::boxed]
    pub async fn abort_move(&self, stored: &Stored<VolumeRecord>, why: &str) -> Result<bool, StoreError> {
        let record = &stored.value;
        let Some(moving) = record.volume.moving.as_deref() else {
            return Ok(true);
        };
        let mut end = self.ending(record, moving).await?;
        let mut change = self
            .changing_move(record.project_id, moving, |operation| {
                *operation = operation.clone().end(Some(why.to_owned()), now_ms());
                operation.detail = Some("the disk stays where it was".to_owned());
            })
            .await?;
        if end.converted_vm().is_some() {
            // Delete the volume in the copy's own epoch. If the move had been committed before a restore of
            // Chainfire, the file has a later epoch and survives.
            let volume = &mut end.volume.volume;
            *volume = volume.freed().keep(moving.receiver());
            volume.epoch = moving.epoch;
            volume.deleting = true;
        } else {
            change = change.and(
                self.discarding(record.copy_at(moving.to.clone(), moving.epoch), moving.receiver())
                    .await?,
            );
        }
        self.commit("aborting a move", end.into_write_set(stored, change)?)
            .await
    }

    /// Aborts a VM's disk move, if it has one.
    pub async fn abort_move_of(&self, vm: &VmRecord, why: &str) -> Result<(), StoreError> {
        if let Some(moving) = &vm.disks.moving
            && let Some(volume) = self.volume(vm.project_id, moving.to.volume).await?
        {
            self.abort_move(&volume, why).await?;
        }
        Ok(())
    }

    pub async fn abort_all_moves(&self, why: &str) -> Result<(), StoreError> {
        retry("aborting moves", || async {
            let mut is_done = true;
            for volume in self.list_all(keys::VOLUMES).await? {
                is_done &= self.abort_move(&volume, why).await?;
            }
            Ok(is_done.then_some(()))
        })
        .await
    }
}
