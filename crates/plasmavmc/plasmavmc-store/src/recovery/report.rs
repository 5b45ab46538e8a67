//! Reconciles the records with the VMs and volumes that a node reports (its holdings).
//!
//! An orphan is a VM or volume that exists on a node but has no record in any project.
//!
//! A VM's *epoch* rises whenever it gets another node. In the `retry` closures, `Ok(None)` means that the
//! commit conflicted and is tried again.

use std::collections::BTreeMap;

use chainfire_client::Compare;
use hearth_types::{Name, VmId, VolumeId};
use plasmavmc_client::agent::{Assignment, HeldVolume, Holdings, HoldingsReply};
use plasmavmc_client::trash::TrashReason;

use super::orphan::{OrphanVm, OrphanVolume, vm_key, volume_key};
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
        let ids = holdings.vms.iter().map(|vm| vm.vm_id.as_str());
        let ids = ids.chain(holdings.volumes.iter().map(|volume| volume.volume_id.as_str()));
        self.delete_vanished_orphans(node, &ids.collect()).await?;
        let mut reply = HoldingsReply::default();
        // VMs go first, because a VM that has moved takes its volumes with it.
        self.reconcile_reported_vms(node, holdings, &mut reply).await?;
        self.reconcile_reported_volumes(node, holdings, &mut reply)
            .await?;
        self.infer_disks(node, holdings).await?;
        Ok(reply)
    }

    async fn reconcile_reported_vms(
        &self,
        node: &Name,
        holdings: &Holdings,
        reply: &mut HoldingsReply,
    ) -> Result<(), StoreError> {
        let vms = holdings
            .vms
            .iter()
            .filter(|vm| !vm.delete && vm.migrate_in.is_none());
        let vms: Vec<(VmId, &Assignment)> = vms.filter_map(|vm| Some((vm.vm_id.parse().ok()?, vm))).collect();
        // Read orphans before records, so that a concurrently adopted VM appears in both reads rather than in
        // neither.
        let orphans = self.orphan_vms().await?.into_iter();
        let orphans: BTreeMap<_, _> = orphans
            .map(|orphan| (orphan.value.vm.id, orphan.revision))
            .collect();
        let assigned = self.assignments(node).await?.vms.into_iter();
        let mut records: BTreeMap<VmId, VmRecord> = assigned.map(|vm| (vm.id, vm)).collect();
        // Read all VMs of the cluster only if the node has one that is not assigned to it.
        if vms.iter().any(|(id, _)| !records.contains_key(id)) {
            let all_vms = self.list_all::<VmRecord>(keys::VMS).await?.into_iter();
            records = all_vms.map(|vm| (vm.value.id, vm.value)).collect();
        }

        for (id, vm) in vms {
            if let Some(record) = records.get(&id) {
                self.catch_up_vm(node, record, vm).await?;
                // The VM is neither placed on this node nor migrating to it.
                if record.side_of(node).is_none() {
                    self.supersede(node, record, vm.epoch).await?;
                }
            } else if self
                .evicted(node, id)
                .await?
                .is_some_and(|evicted| vm.epoch <= evicted.epoch)
            {
                // The VM was evicted from this node, and the session tells the agent to remove it.
            } else if !holdings.confirmed.contains(&vm.vm_id) {
                reply.unconfirmed.push(vm.vm_id.clone());
            } else if let Some(record) = vm_record(vm, node) {
                let revision = orphans.get(&id).copied().unwrap_or(ABSENT_REVISION);
                let has_conflict = self.record_orphan_vm(&record, revision).await?;
                if has_conflict {
                    reply.stop.push(vm.vm_id.clone());
                }
            } else {
                tracing::error!(
                    %node,
                    vm = %id,
                    "the node has an unknown VM whose assignment cannot be read"
                );
            }
        }
        Ok(())
    }

    /// Whether a copy of the VM in `epoch` on another node has been replaced. Equal epochs count after a
    /// restore, because a failover can then reuse the epoch of a node that reports late.
    async fn is_superseded(&self, vm: &VmRecord, epoch: u64) -> Result<bool, StoreError> {
        Ok(epoch < vm.placement.epoch
            || (epoch == vm.placement.epoch && self.cluster_record().await?.restored))
    }

    /// Tells a node to move its outdated copy of a VM to the trash. Such a copy remains if its directory was
    /// not mounted when the VM was evicted, or if a restore lost the record of the copy.
    async fn supersede(&self, node: &Name, listed: &VmRecord, epoch: u64) -> Result<(), StoreError> {
        // The record may have changed since it was listed, by a failover or by catching up with this node.
        let current = self
            .get::<VmRecord>(&keys::vm(listed.project_id, listed.id))
            .await?;
        let Some(vm) = current.as_ref().map(|vm| &vm.value) else {
            return Ok(());
        };
        if vm.side_of(node).is_some() || !self.is_superseded(vm, epoch).await? {
            return Ok(());
        }
        let key = keys::evicted(node, vm.id);
        let stored = self.get::<EvictedRecord>(&key).await?;
        if stored.as_ref().is_some_and(|stored| stored.value.epoch >= epoch) {
            return Ok(());
        }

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
        self.commit(ACTION, change).await.map(drop)
    }

    /// Returns the ID of the trash item that already stands for the VM's copy on `node` in `epoch`.
    async fn trash_item_of_copy(
        &self,
        vm: &VmRecord,
        node: &Name,
        epoch: u64,
    ) -> Result<Option<uuid::Uuid>, StoreError> {
        let items = self
            .trash(Some(vm.project_id))
            .await?
            .into_iter()
            .map(|item| item.value);
        // Epochs can repeat after a restore, so an item with this epoch may belong to another copy that the
        // user has purged. Reuse only an item that is still retained.
        let mut items = items
            .filter(|item| item.reason == TrashReason::Superseded && item.state == TrashItemState::Retained);
        let item = items.find(|item| {
            item.vm.as_ref().is_some_and(|old| {
                old.id == vm.id && old.placement.epoch == epoch && old.placement.node == *node
            })
        });
        Ok(item.map(|item| item.id))
    }

    /// Records an orphaned VM. Returns true if its address or network conflicts with another owner's.
    /// `revision` is that of its orphan record when the caller listed the orphans, or `ABSENT_REVISION`.
    async fn record_orphan_vm(&self, vm: &VmRecord, revision: i64) -> Result<bool, StoreError> {
        retry(ACTION, || async {
            let stored = self.get::<OrphanVm>(&vm_key(vm.id)).await?;
            // Skip the VM if it was adopted or deleted meanwhile, or if another node has it in a later epoch.
            if revision_of(stored.as_ref()) != revision
                || stored.is_some_and(|stored| stored.value.vm.placement.epoch > vm.placement.epoch)
            {
                let conflict = false;
                return Ok(Some(conflict));
            }
            let (change, conflict) = self.record_orphan_vm_writes(vm, revision).await?;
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
        let orphans: BTreeMap<_, _> = orphans.map(|orphan| (orphan.value.id, orphan.revision)).collect();
        let records = self.list_all::<VolumeRecord>(keys::VOLUMES).await?.into_iter();
        let records: BTreeMap<_, _> = records.map(|volume| (volume.value.id, volume.value)).collect();
        for volume in &holdings.volumes {
            let Ok(id) = volume.volume_id.parse::<VolumeId>() else {
                continue;
            };
            if let Some(record) = records.get(&id) {
                self.catch_up_volume(node, record, volume).await?;
            } else if holdings.confirmed.contains(&volume.volume_id) {
                let revision = orphans.get(&id).copied().unwrap_or(ABSENT_REVISION);
                self.record_orphan_volume(node, id, volume, revision).await?;
            } else {
                reply.unconfirmed.push(volume.volume_id.clone());
            }
        }
        Ok(())
    }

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
            pool: Some(reported.pool.clone()).filter(|pool| !pool.is_empty()),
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
