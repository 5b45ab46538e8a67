//! Puts the disks of a trash item back into the VM and volumes that they came from. The replaced disks become
//! a new trash item, so no data is destroyed.
//!
//! The transaction only points the records at the item's *entries*, which hold its data on the node. The node
//! swaps the disks before it next uses them. The transaction is built with an [`AdoptionPlan`], as for any
//! other restore from the trash.

use std::collections::BTreeMap;

use hearth_service::error::ApiError;
use hearth_types::{Name, VmId};
use plasmavmc_client::snapshots::VmSnapshotState;
use plasmavmc_client::trash::TrashReason;
use plasmavmc_client::types::{Adoption, OrphanKind};
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Holder, OperationKind, StorageClass};
use plasmavmc_store::records::{SnapshotEntry, VmRecord, vm_rewrite};
use plasmavmc_store::time::{created_at_ms, now_ms};
use plasmavmc_store::trash::{TrashItemState, TrashRecord};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::volume::VolumeWrite;
use serde_json::json;
use uuid::Uuid;

use super::from_trash::{empty_item_error, trash_source};
use super::trash_item::{find_retained, restorable_part};
use super::{AdoptionPlan, precondition_error};
use crate::Scope;
use crate::change::{Context, PlannedChange, SubjectIds, operation};
use crate::vm::settings::check_unprotected;
use crate::volume::protection;
use crate::volume::replica::check_replica_not_last_copy;

/// Plans the overwrite with the trash item `item_id`. `ids` names the VM or volume that is overwritten.
#[hearth_service::boxed]
pub(crate) async fn plan_overwrite(
    cx: &Context<'_>,
    item_id: &str,
    ids: SubjectIds,
) -> Result<PlannedChange, ApiError> {
    let Scope { store, project } = cx.scope;
    let now = now_ms();
    let stored = find_retained(cx.scope, item_id).await?;
    let mut plan = AdoptionPlan::new(store, project.id, project.name.clone()).await?;
    let item = restorable_part(store, &stored.value).await?;
    let (resource_id, name) = plan.overwrite(&item).await?;
    let restoring = TrashItemState::Restoring { at_ms: now };
    plan.add(store.set_trash_state_writes(&stored, restoring).await?);
    let (write_set, notes) = plan.finish()?;

    // Servers of older releases cannot decode an operation kind that they do not know. The operation is
    // therefore stored as a `Start`, and only shown under its real name.
    let mut operation = operation::new_pending(
        cx.id,
        cx.actor,
        OperationKind::Start,
        project.id,
        ids.vm,
        &name,
        now,
    )
    .with_display_kind("restore_trash_item");
    operation.detail = Some(
        "the node swaps the disks before their next use, and keeps the replaced ones in the trash".to_owned(),
    );
    let kind = if ids.vm.is_some() {
        OrphanKind::Vm
    } else {
        OrphanKind::Volume
    };
    let response = json!(Adoption {
        id: resource_id.to_string(),
        kind,
        project: project.name.clone(),
        name,
        notes
    });
    // The operation is recorded as done at once, without waiting for the node.
    Ok(PlannedChange {
        activity: Activity::Restore,
        operation: Some(operation.end(None, now)),
        write_set,
        ..PlannedChange::no_op(response)
    })
}

/// Fails if overwriting the VM's disks with those of `item` would lose one of its snapshots.
///
/// Snapshots are stored inside the disks, so a snapshot survives only if the item's disks contain it too. An
/// item's disk files contain the snapshots that are older than the item, unless a failover or a rebuild
/// lies between. Its RBD images may contain no snapshots at all.
fn check_snapshots_survive(item: &TrashRecord, vm: &VmRecord) -> Result<(), ApiError> {
    let boot_volume_id = vm.boot_volume().map(|volume| volume.id);
    let swaps_vm_files = item.vm.as_ref().is_some_and(|old| old.id == vm.id);
    let is_lost = |snapshot: &SnapshotEntry| snapshot.state == VmSnapshotState::Lost;
    // The present disks do not contain a lost snapshot. The item's disks may bring it back.
    for snapshot in vm.snapshots.entries.iter().filter(|snapshot| !is_lost(snapshot)) {
        let mut item_snapshots = item.vm.iter().flat_map(|old| &old.snapshots.entries);
        let was_lost = item_snapshots.any(|old| old.id == snapshot.id && is_lost(old));
        // Both IDs are time-ordered.
        let is_newer_than_item = snapshot.id > item.id;
        let is_missing_from_item = is_newer_than_item || was_lost || is_across_failover(item, vm, snapshot);
        let is_lost_with_vm_files = swaps_vm_files && is_missing_from_item;
        let is_lost_with_volume = item.volumes.iter().any(|record| {
            let is_in_snapshot = Some(record.id) == boot_volume_id || snapshot.volumes.contains(&record.id);
            is_in_snapshot && (is_missing_from_item || record.volume.class == StorageClass::Rbd)
        });
        if is_lost_with_vm_files || is_lost_with_volume {
            return Err(precondition_error(
                format!("VM `{}` would lose its snapshot `{}`", vm.name, snapshot.name),
                "delete the snapshot first, or restore a copy with `--name`",
            ));
        }
    }
    Ok(())
}

/// Whether the VM's last failover lies between the snapshot and the item's disks.
///
/// A failover switches the VM to a replica of its disks. Snapshots from before the failover exist only on the
/// disks that were left behind, and later snapshots only on the replica.
fn is_across_failover(item: &TrashRecord, vm: &VmRecord, snapshot: &SnapshotEntry) -> bool {
    let Some(failover) = &vm.disks.promotion else {
        return false;
    };
    if snapshot.state != VmSnapshotState::Ready {
        return false;
    }
    let is_snapshot_before_failover = created_at_ms(&snapshot.id) < failover.at_ms;
    // A superseded item holds the disks that the failover left behind. Any other item holds the disks that
    // the VM had when the item was created.
    if item.reason == TrashReason::Superseded {
        !is_snapshot_before_failover
    } else {
        let is_item_after_failover = failover.at_ms <= created_at_ms(&item.id);
        is_snapshot_before_failover && is_item_after_failover
    }
}

impl AdoptionPlan<'_> {
    /// Swaps an item's disks with the current disks of its VM and volumes. Returns the id and name of the VM,
    /// or of the first volume if the item has no VM.
    pub async fn overwrite(&mut self, item: &TrashRecord) -> Result<(Uuid, Name), ApiError> {
        // The id of the new trash item for the replaced disks.
        let replaced_item_id = Uuid::now_v7();
        let mut main_resource = None;
        // The VMs that change, each as its stored record and its new record.
        let mut vms = BTreeMap::new();

        // Point the VM's own files at their trash entry.
        if let Some(old) = &item.vm {
            let (before, mut vm) = self.overwritable_vm(old.id).await?;
            let name = vm.name.clone();
            check_same_storage(old, &vm)?;
            vm.disks.restore = Some(trash_source(item, old.id.as_uuid(), replaced_item_id));
            // The disk from before a rebuild can be read only together with its own image.
            if vm.image != old.image {
                // So can the present disk. An item that the node's report creates would have the VM's record
                // of that time, with the other image.
                let no_root_volume = None;
                if vm.boot_volume().is_none()
                    && let Some(replaced) =
                        TrashRecord::for_rebuilt_vm(replaced_item_id, &before, no_root_volume)
                {
                    self.change.writes.push(replaced.put()?);
                }
                vm.image.clone_from(&old.image);
                self.change.writes.extend(vm.restart_replication()?);
            }
            // Restore cloud-init's instance id with the disks, because a different id would make cloud-init
            // run again. The id is built from the guest's UUID and the guest data revision.
            vm.inherited = old.inherited.clone();
            vm.updates.guest_data_revision = old.updates.guest_data_revision;
            vm.renew_instance_id_if_readdressed(&old.identity());
            main_resource = Some((*vm.id.as_uuid(), name));
            vms.insert(vm.id, (before, vm));
        }

        // Do the same for each volume, and for its entry in the VM that it is attached to.
        for old in &item.volumes {
            let stored = self.store.volume(self.project_id, old.id).await?;
            let Some(before) = stored.filter(|current| !current.value.volume.deleting) else {
                return Err(precondition_error(
                    format!("the volume `{}` no longer exists", old.name),
                    "restore without `--overwrite`",
                ));
            };
            protection::check_volume(&before.value)?;
            let mut record = before.value.clone();
            if record.volume.location() != old.volume.location() {
                return Err(precondition_error(
                    format!(
                        "the data is in {}, and the volume `{}` is not",
                        old.volume.location(),
                        record.name
                    ),
                    "bring it back with `hearth volume move` or `hearth vm migrate`, \
                     or restore a copy with `--name`",
                ));
            }
            if record.volume.size_bytes < old.volume.size_bytes {
                return Err(precondition_error(
                    format!("the volume `{}` is smaller than the data", record.name),
                    "grow it with `hearth volume resize`, or restore a copy with `--name`",
                ));
            }
            record.volume.restore = Some(trash_source(item, old.id.as_uuid(), replaced_item_id));
            match record.volume.holder {
                Holder::Vm {
                    vm: vm_id,
                    leaving: false,
                    ..
                } => {
                    // If the VM is in `vms` already, the changes made to it so far are kept.
                    let vm_records = self.overwritable_vm(vm_id).await?;
                    let (_, vm) = vms.entry(vm_id).or_insert(vm_records);
                    for attachment in &mut vm.volumes {
                        if attachment.id == record.id {
                            attachment.restore.clone_from(&record.volume.restore);
                        }
                    }
                }
                Holder::Nobody => self.assign_to_node(&mut record).await?,
                // The volume is being detached, or a node is working on it.
                Holder::Vm { leaving: true, .. } | Holder::Keeper { .. } => {
                    return Err(precondition_error(
                        format!("the volume `{}` is busy", record.name),
                        "try again when its operation has finished",
                    ));
                }
            }
            let volume_write = VolumeWrite {
                before: Some(&before),
                after: &record,
            };
            self.add(volume_write.write_set()?);
            if main_resource.is_none() {
                main_resource = Some((*record.id.as_uuid(), record.name));
            }
        }

        for (before, vm) in vms.values() {
            check_snapshots_survive(item, vm)?;
            self.add(vm_rewrite(&before.record, vm)?);
        }
        main_resource.ok_or_else(empty_item_error)
    }

    /// Checks that a VM's disks may be overwritten. Returns the stored VM and the record of its next
    /// generation.
    async fn overwritable_vm(&self, id: VmId) -> Result<(VmView, VmRecord), ApiError> {
        let Some(view) = self.store.vm(self.project_id, id).await? else {
            return Err(precondition_error(
                "the VM no longer exists".to_owned(),
                "restore without `--overwrite`",
            ));
        };
        let vm = &view.record.value;
        check_unprotected(vm)?;
        check_replica_not_last_copy(&view)?;
        let is_node_behind = view
            .current_observation()
            .is_none_or(|observed| observed.generation < vm.generation);
        if !view.stays_off() || is_node_behind {
            return Err(precondition_error(
                format!("VM `{}` is not stopped, or has a change in progress", vm.name),
                &format!("run `hearth vm stop {} --wait` and try again", vm.name),
            ));
        }
        let mut next = vm.next_generation();
        next.renew_generation_id();
        Ok((view, next))
    }
}

/// Fails if the VM or its root disk has moved since `old`, its record in the trash item.
fn check_same_storage(old: &VmRecord, vm: &VmRecord) -> Result<(), ApiError> {
    let name = &vm.name;
    let node = &old.placement.node;
    if vm.placement.node != *node {
        return Err(precondition_error(
            format!("the data is on node {node}, and VM `{name}` is not"),
            &format!("move it with `hearth vm migrate {name} --to {node}`"),
        ));
    }
    if vm.boot_volume().is_some() != old.boot_volume().is_some() {
        return Err(precondition_error(
            format!("the root disk of VM `{name}` has moved to other storage since"),
            "restore a copy with `--name`",
        ));
    }
    if vm.resources.disk_bytes < old.resources.disk_bytes {
        return Err(precondition_error(
            format!("the root disk of VM `{name}` is smaller than the data"),
            "grow it with `hearth vm update --disk`, or restore a copy with `--name`",
        ));
    }
    Ok(())
}
