//! Reconciles the records with the VMs and volumes that a node reports (its holdings).
//!
//! An *orphan* is a VM or volume that exists on a node but has no record in any project. A node reports each
//! VM by its *assignment*, the desired state that the node last received. A VM's *epoch* rises whenever the
//! VM is placed on another node, and the copy that it leaves behind is then *superseded*.
//!
//! In the `retry` closures, `Ok(None)` means that a guard of the commit failed and the attempt is repeated.

use std::collections::{BTreeMap, BTreeSet};

use chainfire_client::Compare;
use hearth_types::{Name, VmId, VolumeId};
use plasmavmc_client::agent::{Assignment, HeldVolume, Holdings, HoldingsReply};
use plasmavmc_client::trash::TrashReason;

use super::orphan::{OrphanVm, OrphanVmWrites, OrphanVolume, vm_key, volume_key};
use super::spec::vm_record;
use crate::db::codec::VERSION;
use crate::records::{EvictedRecord, VmRecord, VolumeRecord};
use crate::trash::TrashItemState;
use crate::vm::migration::migration_eviction_record;
use crate::{ABSENT_REVISION, Store, StoreError, WriteSet, encode, keys, retry, revision_of, unchanged};

const ACTION: &str = "recording what a node holds";

impl Store {
    /// Records the node's orphans and updates records that are older than its state. Writes nothing if the
    /// records agree with the node.
    ///
    /// A VM or volume without a record becomes an orphan only once the node confirms it in a second report.
    /// Otherwise one that was deleted while the report was in flight would be mistaken for an orphan.
    pub async fn reconcile_holdings(
        &self,
        node: &Name,
        holdings: &Holdings,
    ) -> Result<HoldingsReply, StoreError> {
        let vm_ids = holdings.vms.iter().map(|vm| vm.vm_id.as_str());
        let volume_ids = holdings.volumes.iter().map(|volume| volume.volume_id.as_str());
        let reported_ids: BTreeSet<&str> = vm_ids.chain(volume_ids).collect();
        self.delete_vanished_orphans(node, &reported_ids).await?;

        let mut reply = HoldingsReply::default();
        // VMs go first, because a VM that has moved takes its volumes with it.
        self.reconcile_reported_vms(node, holdings, &mut reply).await?;
        self.reconcile_reported_volumes(node, holdings, &mut reply)
            .await?;
        // Older releases did not record a VM's disk files, so they are filled in from the report.
        self.infer_disks(node, holdings).await?;
        Ok(reply)
    }

    async fn reconcile_reported_vms(
        &self,
        node: &Name,
        holdings: &Holdings,
        reply: &mut HoldingsReply,
    ) -> Result<(), StoreError> {
        // VMs that are being deleted, or that are still migrating to the node, are left alone.
        let mut reported: Vec<(VmId, &Assignment)> = Vec::new();
        for assignment in &holdings.vms {
            if !assignment.delete
                && assignment.migrate_in.is_none()
                && let Ok(id) = assignment.vm_id.parse::<VmId>()
            {
                reported.push((id, assignment));
            }
        }

        // Read orphans before records, so that a concurrently adopted VM appears in both reads rather than in
        // neither.
        let orphans = self.orphan_vms().await?.into_iter();
        let orphan_revisions: BTreeMap<_, _> = orphans
            .map(|orphan| (orphan.value.vm.id, orphan.revision))
            .collect();
        let assigned = self.assignments(node).await?.vms.into_iter();
        let mut records: BTreeMap<VmId, VmRecord> = assigned.map(|vm| (vm.id, vm)).collect();
        // Read all VMs of the cluster only if the node has a VM that is not assigned to it.
        if reported.iter().any(|(id, _)| !records.contains_key(id)) {
            let all_vms = self.list_all::<VmRecord>(keys::VMS).await?.into_iter();
            records = all_vms.map(|vm| (vm.value.id, vm.value)).collect();
        }

        for (id, assignment) in reported {
            if let Some(record) = records.get(&id) {
                self.catch_up_vm(node, record, assignment).await?;
                let belongs_on_node = record.side_of(node).is_some();
                if !belongs_on_node {
                    self.evict_superseded_copy(node, record, assignment.epoch).await?;
                }
                continue;
            }

            // The VM has no record. If it was evicted from this node, the node is already told to remove it.
            let eviction = self.evicted(node, id).await?;
            if eviction.is_some_and(|eviction| assignment.epoch <= eviction.epoch) {
                continue;
            }
            if !holdings.confirmed.contains(&assignment.vm_id) {
                reply.unconfirmed.push(assignment.vm_id.clone());
                continue;
            }

            // The node has confirmed the VM, so it is an orphan.
            let Some(record) = vm_record(assignment, node) else {
                tracing::error!(
                    %node,
                    vm = %id,
                    "the node has an unknown VM whose assignment cannot be read"
                );
                continue;
            };
            let revision = orphan_revisions.get(&id).copied().unwrap_or(ABSENT_REVISION);
            let has_conflict = self.record_orphan_vm(&record, revision).await?;
            if has_conflict {
                reply.stop.push(assignment.vm_id.clone());
            }
        }
        Ok(())
    }

    /// Whether a copy of the VM in `epoch` on another node has been replaced.
    async fn is_superseded(&self, vm: &VmRecord, epoch: u64) -> Result<bool, StoreError> {
        if epoch == vm.placement.epoch {
            // After a restore, a failover can reuse the epoch of a node that has not reported yet. The copy
            // on that node is then superseded although its epoch is the current one.
            return Ok(self.cluster_record().await?.restored);
        }
        Ok(epoch < vm.placement.epoch)
    }

    /// Tells a node to move its outdated copy of a VM to the trash. Such a copy remains if its directory was
    /// not mounted when the VM was evicted, or if a restore lost the record of the copy.
    async fn evict_superseded_copy(
        &self,
        node: &Name,
        listed: &VmRecord,
        epoch: u64,
    ) -> Result<(), StoreError> {
        // The record may have changed since it was listed, by a failover or by catching up with this node.
        let current = self
            .get::<VmRecord>(&keys::vm(listed.project_id, listed.id))
            .await?;
        let Some(vm) = current.as_ref().map(|vm| &vm.value) else {
            return Ok(());
        };
        let belongs_on_node = vm.side_of(node).is_some();
        if belongs_on_node || !self.is_superseded(vm, epoch).await? {
            return Ok(());
        }
        let key = keys::evicted(node, vm.id);
        let stored = self.get::<EvictedRecord>(&key).await?;
        let is_already_evicted = stored.as_ref().is_some_and(|stored| stored.value.epoch >= epoch);
        if is_already_evicted {
            return Ok(());
        }

        // The eviction record names the trash item that receives the copy.
        let existing_item = self.trash_item_of_copy(vm, node, epoch).await?;
        let eviction = EvictedRecord {
            migrated: false,
            trash_item: Some(existing_item.unwrap_or_else(uuid::Uuid::now_v7)),
            ..migration_eviction_record(vm, epoch)
        };
        let change = WriteSet {
            guards: vec![
                unchanged(&key, revision_of(stored.as_ref())),
                Compare::absent(keys::assign(node, vm.id)),
            ],
            writes: vec![encode(&key, &eviction)?],
        };
        self.commit(ACTION, change).await?;
        Ok(())
    }

    /// Returns the ID of the trash item that already stands for the VM's copy on `node` in `epoch`.
    async fn trash_item_of_copy(
        &self,
        vm: &VmRecord,
        node: &Name,
        epoch: u64,
    ) -> Result<Option<uuid::Uuid>, StoreError> {
        for stored in self.trash(Some(vm.project_id)).await? {
            let item = stored.value;
            let is_same_copy = item.vm.as_ref().is_some_and(|old| {
                old.id == vm.id && old.placement.epoch == epoch && old.placement.node == *node
            });
            // Epochs can repeat after a restore, so an item with this epoch may belong to another copy that
            // the user has purged. Reuse only an item that is still retained.
            if is_same_copy
                && item.reason == TrashReason::Superseded
                && item.state == TrashItemState::Retained
            {
                return Ok(Some(item.id));
            }
        }
        Ok(None)
    }

    /// Records an orphaned VM. Returns true if its address or network conflicts with another owner's.
    /// `listed_revision` is that of its orphan record in the caller's listing, or `ABSENT_REVISION`.
    async fn record_orphan_vm(&self, vm: &VmRecord, listed_revision: i64) -> Result<bool, StoreError> {
        retry(ACTION, || async {
            let stored = self.get::<OrphanVm>(&vm_key(vm.id)).await?;
            let was_adopted_or_deleted = revision_of(stored.as_ref()) != listed_revision;
            let has_newer_copy_elsewhere =
                stored.is_some_and(|stored| stored.value.vm.placement.epoch > vm.placement.epoch);
            if was_adopted_or_deleted || has_newer_copy_elsewhere {
                let has_conflict = false;
                return Ok(Some(has_conflict));
            }
            let OrphanVmWrites { change, conflict } =
                self.record_orphan_vm_writes(vm, listed_revision).await?;
            if self.commit(ACTION, change).await? {
                tracing::warn!(
                    vm = %vm.id,
                    node = %vm.placement.node,
                    conflict,
                    "a VM belongs to no project"
                );
                return Ok(Some(conflict));
            }
            Ok(None)
        })
        .await
    }

    async fn reconcile_reported_volumes(
        &self,
        node: &Name,
        holdings: &Holdings,
        reply: &mut HoldingsReply,
    ) -> Result<(), StoreError> {
        if holdings.volumes.is_empty() {
            return Ok(());
        }
        let orphans = self.orphan_volumes().await?.into_iter();
        let orphan_revisions: BTreeMap<_, _> =
            orphans.map(|orphan| (orphan.value.id, orphan.revision)).collect();
        let records = self.list_all::<VolumeRecord>(keys::VOLUMES).await?.into_iter();
        let records: BTreeMap<_, _> = records.map(|volume| (volume.value.id, volume.value)).collect();
        for volume in &holdings.volumes {
            let Ok(id) = volume.volume_id.parse::<VolumeId>() else {
                continue;
            };
            if let Some(record) = records.get(&id) {
                self.catch_up_volume(node, record, volume).await?;
            } else if holdings.confirmed.contains(&volume.volume_id) {
                let revision = orphan_revisions.get(&id).copied().unwrap_or(ABSENT_REVISION);
                self.record_orphan_volume(node, id, volume, revision).await?;
            } else {
                reply.unconfirmed.push(volume.volume_id.clone());
            }
        }
        Ok(())
    }

    /// Records an orphaned volume. `revision` is like `listed_revision` in [`Self::record_orphan_vm`].
    async fn record_orphan_volume(
        &self,
        node: &Name,
        id: VolumeId,
        reported: &HeldVolume,
        revision: i64,
    ) -> Result<(), StoreError> {
        let Ok(class) = reported.class.parse() else {
            return Ok(());
        };
        let volume = OrphanVolume {
            version: VERSION,
            id,
            class,
            pool: (!reported.pool.is_empty()).then(|| reported.pool.clone()),
            node: node.clone(),
            size_bytes: reported.size_bytes,
            epoch: reported.epoch,
        };
        retry(ACTION, || async {
            let stored = self.get::<OrphanVolume>(&volume_key(id)).await?;
            // The volume was adopted, deleted or recorded by another node meanwhile.
            if revision_of(stored.as_ref()) != revision {
                return Ok(Some(()));
            }
            let change = self.record_orphan_volume_writes(&volume, revision).await?;
            let committed = self.commit(ACTION, change).await?;
            if committed {
                tracing::warn!(volume = %id, %node, "a volume belongs to no project");
                return Ok(Some(()));
            }
            Ok(None)
        })
        .await
    }
}
