//! Plans attaching, detaching, resizing and deleting a volume. `plasmavmc_core::Volume` decides which state
//! changes are valid; this module adds the related changes of the VM, the quota and the node's claims.
//!
//! The *subject* of a request is the volume and, if the request involves one, its VM. An *attachment* is the
//! entry for a volume in its VM's record.

use hearth_service::error::ApiError;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, Hypervisor, OperationKind, StorageClass, VolumeGoal, VolumeRequestError};
use plasmavmc_store::WriteSet;
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_store::vm::identity::serial;
use plasmavmc_store::volume::{FAIL_POINTS, VolumeChange};
use serde_json::json;

use super::capacity::{choose_reconciler_node, claim_on_named_node, quota_after_adding};
use super::replica::{check_pool, check_volume_replica_not_last_copy};
use super::{disk_move, new_volume_id, protection, volume_response};
use crate::change::subject::required_destination;
use crate::change::{Context, PlannedChange, Subject, VolumeAction, operation};
use crate::error::{already_deleting, precondition, volume_error};
use crate::network::draft;
use crate::{Scope, wire};

/// Validates a request on an existing volume and plans its transaction.
pub async fn plan(
    cx: &Context<'_>,
    subject: &Subject,
    action: &VolumeAction,
) -> Result<PlannedChange, ApiError> {
    let scope = cx.scope;
    let before = subject.volume()?;
    let vm_before = subject.vm.as_ref().map(|view| &view.record);
    let mut after = before.value.clone();
    let mut vm_after = vm_before.map(|vm| vm.value.next_generation());

    let (kind, activity, goal) = match action {
        VolumeAction::Attach(_) => {
            // Unlike the other actions, this one needs the VM: `subject.vm()` fails if it no longer exists.
            let vm = vm_after.insert(subject.vm()?.record.value.next_generation());
            if let Some(vm_node) = required_destination(subject) {
                // The volume is stored on another node. The request will be queued, and a job will move the
                // volume first. Planning that move checks that it is possible; the plan itself is discarded.
                disk_move::plan_to_node(cx, before, vm_node).await?;
                // Plan the attachment as if the move were done.
                after.volume.node = Some(vm_node.to_string());
            }
            attach(scope, &mut after, vm).await?;
            (
                OperationKind::AttachVolume,
                Activity::Attach,
                VolumeGoal::Attached(vm.id),
            )
        }
        VolumeAction::Detach => {
            let Some(vm) = &mut vm_after else {
                let was_queued = cx.caller.is_none();
                if was_queued {
                    // The request has waited for the deletion of its VM, which has detached the volume.
                    return Ok(PlannedChange::no_op(json!(null)));
                }
                return Err(volume_error(&VolumeRequestError::NotAttached));
            };
            let generation = vm.generation;
            detach(&mut after, vm, generation)?;
            check_volume_replica_not_last_copy(subject.vm()?, after.id)?;
            (
                OperationKind::DetachVolume,
                Activity::Detach,
                VolumeGoal::Detached(vm.id),
            )
        }
        VolumeAction::Resize(bytes) => {
            resize(&mut after, vm_after.as_mut(), *bytes)?;
            (
                OperationKind::ResizeVolume,
                Activity::Resize,
                VolumeGoal::Size(*bytes),
            )
        }
        VolumeAction::Delete { purge } => {
            mark_deleted(cx, &mut after, *purge).await?;
            (
                OperationKind::DeleteVolume,
                Activity::DeleteVolume,
                VolumeGoal::Gone,
            )
        }
    };
    if after.volume == before.value.volume {
        return Ok(PlannedChange::no_op(json!(volume_response(scope, &after).await?)));
    }

    // A detached volume has no VM whose node could resize or delete it. A node is assigned to do that
    // work, as the volume's *reconciler*.
    if after.volume.deleting || after.volume.needs_reconciler() {
        let reconciler = choose_reconciler_node(scope, &after).await?;
        after.volume = after.volume.assign_reconciler(&reconciler);
    }
    let volume_operation = operation::begin_on_volume(cx, kind, &mut after, goal, vm_after.as_ref());

    // A volume that grows needs more quota and, if it is local, more space on its node.
    let mut quota_change = None;
    let mut claims_change = None;
    let added_bytes = after.volume.size_bytes - before.value.volume.size_bytes;
    if added_bytes > 0 {
        let added_volumes = 0;
        quota_change = Some(quota_after_adding(scope, added_volumes, added_bytes).await?);
        if let Some(node) = &after.volume.node {
            claims_change = Some(claim_on_named_node(cx.app, scope, node, &after).await?);
        }
    }

    let change = VolumeChange {
        before: Some(before),
        after: Some(&after),
        vm: vm_before.zip(vm_after.as_ref()),
        quota: quota_change
            .as_ref()
            .map(|(stored_quota, new_usage)| (stored_quota, *new_usage)),
        alloc: claims_change
            .as_ref()
            .map(|(node, new_claims)| (&node.name, &node.alloc, new_claims)),
        write_set: WriteSet::default(),
    };
    let vm_names = vm_after.iter().map(|vm| (vm.id, vm.name.clone())).collect();
    Ok(PlannedChange {
        activity,
        operation: Some(volume_operation),
        write_set: change.into_write_set()?,
        fail_points: FAIL_POINTS,
        response: json!(wire::volume(&after, &vm_names)),
        vm: vm_after,
        volume: Some(after),
    })
}

/// Sets the new size in the volume and, if it is attached, in its VM's attachment.
fn resize(
    record: &mut VolumeRecord,
    attached_vm: Option<&mut VmRecord>,
    size_bytes: u64,
) -> Result<(), ApiError> {
    record.volume = record
        .volume
        .resize(size_bytes)
        .map_err(|error| volume_error(&error))?;
    if let Some(vm) = attached_vm {
        for attachment in &mut vm.volumes {
            if attachment.id == record.id {
                attachment.size_bytes = size_bytes;
            }
        }
    }
    Ok(())
}

pub(crate) async fn attach(
    scope: &Scope<'_>,
    record: &mut VolumeRecord,
    vm: &mut VmRecord,
) -> Result<(), ApiError> {
    record.volume = record
        .volume
        .attach(vm.id, vm.placement.node.as_str())
        .map_err(|error| volume_error(&error))?;
    check_attachable(scope, vm, record).await?;
    // A restored volume inherits the serial number of its original. If the VM already has a disk with that
    // number, the guest could not tell the two apart. The volume then gets a serial derived from a fresh ID.
    let current_serial = serial(record.id, record.volume.serial.as_deref());
    if vm.has_serial(&current_serial) {
        let inherited_serial = None;
        record.volume.serial = Some(serial(new_volume_id(), inherited_serial));
    }
    vm.volumes.push(record.new_attachment(vm.generation));
    vm.assign_mount(record.id);
    Ok(())
}

/// Marks a volume for deletion. Its data goes to the trash, unless `purge` is set or the trash is turned off.
async fn mark_deleted(cx: &Context<'_>, record: &mut VolumeRecord, purge: bool) -> Result<(), ApiError> {
    protection::check_volume(record)?;
    let is_moving_to_trash = record.volume.trash_item.is_some();
    if purge && is_moving_to_trash {
        return Err(already_deleting(&record.name));
    }
    let was_deleting = record.volume.deleting;
    record.volume = record.volume.delete().map_err(|error| volume_error(&error))?;
    if !was_deleting {
        // If the data is to be kept, this is the ID under which the trash will list it.
        let trash_item = cx.app.config().trash_item(purge);
        record.volume.trash_item = trash_item.map(|item| item.to_string());
        if record.volume.trash_item.is_some() {
            cx.scope.store.admit_trash_item(record.project_id).await?;
        }
    }
    Ok(())
}

/// Begins to detach the volume in the VM's `generation`. Its attachment stays in the VM's record for now,
/// marked as detaching.
pub(crate) fn detach(record: &mut VolumeRecord, vm: &mut VmRecord, generation: u64) -> Result<(), ApiError> {
    check_can_change_volumes(vm)?;
    record.volume = record.volume.detach().map_err(|error| volume_error(&error))?;
    for attachment in vm
        .volumes
        .iter_mut()
        .filter(|attachment| attachment.id == record.id)
    {
        if attachment.boot {
            return Err(volume_error(&VolumeRequestError::Boot));
        }
        let detaching = true;
        *attachment = record.to_vm_volume(generation, detaching);
    }
    vm.check_detachable(record.id)
}

/// Fails if a VM on `hypervisor` cannot have a volume of this class.
pub(crate) async fn check_hypervisor_takes(
    scope: &Scope<'_>,
    hypervisor: &Hypervisor,
    ha: bool,
    class: StorageClass,
) -> Result<(), ApiError> {
    if *hypervisor == Hypervisor::KVM {
        return Ok(());
    }
    if hypervisor.as_str() == "firecracker" && (ha || class == StorageClass::Rbd) {
        return Err(precondition(
            "under firecracker, a VM cannot have Ceph volumes, or volumes and high availability",
        )
        .hint("use the hypervisor `microvm`"));
    }
    crate::vm::create::microvm::require_support(scope.store).await
}

fn check_can_change_volumes(vm: &VmRecord) -> Result<(), ApiError> {
    if vm.hypervisor == Hypervisor::KVM || vm.desired != Desired::Running {
        return Ok(());
    }
    let message = format!(
        "VM `{}` runs on {}, which cannot hot-plug volumes",
        vm.name,
        vm.hypervisor.as_str()
    );
    Err(precondition(message).hint(format!("stop it first with `hearth vm stop {}`", vm.name)))
}

/// Fails if the volume cannot be attached to this VM.
pub async fn check_attachable(
    scope: &Scope<'_>,
    vm: &VmRecord,
    record: &VolumeRecord,
) -> Result<(), ApiError> {
    let added_volumes = 1;
    let volume_count = vm.further_disks().count() + added_volumes;
    crate::vm::disk_list::check_volume_count(scope, vm.hypervisor.as_str(), volume_count).await?;
    draft::check_devices(vm, added_volumes)?;
    let class = record.volume.class;
    check_hypervisor_takes(scope, &vm.hypervisor, vm.ha, class).await?;
    check_can_change_volumes(vm)?;
    // A highly available VM could not take a local volume to another node, unless it has a replica.
    if vm.ha && vm.disks.replication.is_none() && class == StorageClass::Local {
        return Err(volume_error(&VolumeRequestError::PinsHaVm));
    }

    let node = scope.store.node(&vm.placement.node).await?;
    let Some(node) = node else {
        let message = format!("node {} is unknown", vm.placement.node);
        return Err(precondition(message).hint("check `hearth node list`"));
    };
    // If the VM's node lacks the volume's pool, the volume moves into the default pool (`None`) there.
    let pool = record
        .volume
        .pool
        .as_deref()
        .filter(|pool| node.info.value.pools.contains_key(*pool));
    check_pool(scope.store, vm, pool).await?;
    if !node.info.value.storage_classes.contains(&class) {
        let message = format!("node {} has no `{}` storage", vm.placement.node, class.as_str());
        return Err(precondition(message).hint(match class {
            StorageClass::Rbd => "set `ceph` in that agent's configuration; see docs/guides/ceph.md",
            _ => "set `shared_dir` in that agent's configuration; see docs/guides/volumes.md",
        }));
    }
    Ok(())
}
