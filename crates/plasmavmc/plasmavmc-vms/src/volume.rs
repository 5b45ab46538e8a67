//! Volumes: disks that can outlive the VMs they are attached to. `plasmavmc_core::Volume` decides which state
//! changes are valid. This module checks permissions and plans the related changes of VMs, quotas and node
//! allocations.

use std::collections::BTreeMap;

use hearth_api::Pagination;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, PageToken, VmId, VolumeId};
use iam_client::OpContext;
use plasmavmc_client::storage::{VolumeDetails, VolumePage};
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{OperationKind, StorageClass, VolumeGoal, VolumeRequestError};
use plasmavmc_store::Stored;
use plasmavmc_store::identity::serial;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::quota::PlacementInputs;
use plasmavmc_store::records::{AllocRecord, VmRecord, VolumeRecord};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::volume::{FAIL_POINTS, VolumeChange};
use plasmavmc_store::volume_sweep::{can_work_on_class, keeper_for};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::change::{Context, PlannedChange, Subject};
use crate::vm::DEFAULT_PAGE_SIZE;
use crate::{App, Scope, operation, wire};
use crate::{disk_move, pools};

/// Converts a rejected volume change into an API error. The part of its message after the semicolon becomes
/// the hint.
pub fn volume_error(error: &VolumeRequestError) -> ApiError {
    let kind = match error {
        VolumeRequestError::Class(_) | VolumeRequestError::Size(_) | VolumeRequestError::Shrinks(_) => {
            ErrorKind::InvalidArgument
        }
        VolumeRequestError::TooMany => ErrorKind::ResourceExhausted,
        VolumeRequestError::Deleting
        | VolumeRequestError::InUse(_)
        | VolumeRequestError::Attached
        | VolumeRequestError::Detaching
        | VolumeRequestError::NotAttached
        | VolumeRequestError::WrongNode { .. }
        | VolumeRequestError::Boot
        | VolumeRequestError::Frozen
        | VolumeRequestError::PinsHaVm => ErrorKind::FailedPrecondition,
    };
    crate::create::explained_error(kind, error)
}

fn volume_not_found(name: &str, project: &Name) -> ApiError {
    ApiError::new(
        ErrorKind::NotFound,
        format!("volume `{name}` not found in project `{project}`"),
    )
    .hint("list volumes with `hearth volume list`")
}

pub async fn find(scope: &Scope<'_>, volume: &str) -> Result<Stored<VolumeRecord>, ApiError> {
    let not_found = || volume_not_found(volume, &scope.project.name);
    let name: Name = volume.parse().map_err(|_| not_found())?;
    let stored = scope.store.volume_by_name(scope.project.id, &name).await?;
    stored.ok_or_else(not_found)
}

/// Builds the API response for a volume, including the name of its VM.
pub async fn volume_response(scope: &Scope<'_>, record: &VolumeRecord) -> Result<VolumeDetails, ApiError> {
    let vms: Vec<VmId> = record.volume.vm().into_iter().collect();
    let names = scope.store.vm_names(scope.project.id, &vms).await?;
    Ok(wire::volume(record, &names))
}

pub async fn get(app: &App, ctx: &OpContext, project: &str, volume: &str) -> Result<VolumeDetails, ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.get", project)?;
    let stored = find(&scope, volume).await?;
    volume_response(&scope, &stored.value).await
}

pub async fn list(
    app: &App,
    ctx: &OpContext,
    project: &str,
    page: &Pagination,
) -> Result<VolumePage, ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.list", project)?;
    let after = page.after();
    let size = page.limit.unwrap_or(DEFAULT_PAGE_SIZE);
    let (records, next) = scope.store.volumes_page(scope.project.id, after, size).await?;
    let vms: Vec<VmId> = records
        .iter()
        .filter_map(|record| record.value.volume.vm())
        .collect();
    let names: BTreeMap<VmId, Name> = scope.store.vm_names(scope.project.id, &vms).await?;
    Ok(VolumePage {
        items: records
            .iter()
            .map(|record| wire::volume(&record.value, &names))
            .collect(),
        next_page_token: next.and_then(|last| PageToken::after(&last.to_string()).ok()),
    })
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeAction {
    /// Attaches the volume to the VM of this name.
    Attach(String),
    Detach,
    Resize(u64),
    Delete {
        purge: bool,
    },
}

pub async fn plan(
    cx: &Context<'_>,
    subject: &Subject,
    action: &VolumeAction,
) -> Result<PlannedChange, ApiError> {
    let scope = cx.scope;
    let before = subject.volume()?;
    let holder = subject.vm.as_ref().map(|view| &view.record);
    let mut after = before.value.clone();
    let mut vm = holder.map(|vm| next_vm_generation(&vm.value, |_| {}));
    let (kind, activity, goal) = match action {
        VolumeAction::Attach(_) => {
            let vm = vm.insert(next_vm_generation(&subject.vm()?.record.value, |_| {}));
            if let Some(node) = disk_move::required_destination(subject) {
                // This plan is only a projection: the request will be queued, and its job moves the volume
                // first.
                disk_move::plan_to_node(cx, before, node).await?;
                after.volume.node = Some(node.to_string());
            }
            attach(scope, &mut after, vm).await?;
            (
                OperationKind::AttachVolume,
                Activity::Attach,
                VolumeGoal::Attached(vm.id),
            )
        }
        VolumeAction::Detach => match &mut vm {
            Some(vm) => {
                detach(&mut after, vm)?;
                crate::replication::check_volume_replica_not_last_copy(subject.vm()?, after.id)?;
                (
                    OperationKind::DetachVolume,
                    Activity::Detach,
                    VolumeGoal::Detached(vm.id),
                )
            }
            // The request was queued behind the deletion of its VM, which has already detached the volume.
            None if cx.caller.is_none() => return Ok(PlannedChange::no_op(json!(null))),
            None => return Err(volume_error(&VolumeRequestError::NotAttached)),
        },
        VolumeAction::Resize(bytes) => {
            after.volume = after
                .volume
                .resize(*bytes)
                .map_err(|error| volume_error(&error))?;
            for attachment in vm
                .iter_mut()
                .flat_map(|vm| &mut vm.volumes)
                .filter(|attachment| attachment.id == after.id)
            {
                attachment.size_bytes = *bytes;
            }
            (
                OperationKind::ResizeVolume,
                Activity::Resize,
                VolumeGoal::Size(*bytes),
            )
        }
        VolumeAction::Delete { purge } => {
            crate::protection::check_volume(&after)?;
            if *purge && after.volume.trash_item.is_some() {
                return Err(crate::trash::already_deleting(&after.name));
            }
            after.volume = after.volume.delete().map_err(|error| volume_error(&error))?;
            if !before.value.volume.deleting {
                after.volume.trash_item = cx.app.config().trash_item(*purge).map(|item| item.to_string());
                if after.volume.trash_item.is_some() {
                    cx.scope.store.admit_trash_item(after.project_id).await?;
                }
            }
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
    if after.volume.deleting || after.volume.needs_reconciler() {
        after.volume = after
            .volume
            .assign_reconciler(&choose_owning_node(scope, &after).await?);
    }
    let volume_operation = operation::begin_on_volume(cx, kind, &mut after, goal, vm.as_ref());
    let mut quota = None;
    let mut alloc = None;
    if let added_bytes @ 1.. = after.volume.size_bytes - before.value.volume.size_bytes {
        quota = Some(charge_quota(scope, 0, added_bytes).await?);
        if let Some(node) = &after.volume.node {
            alloc = Some(claim_on_named_node(cx.app, scope, node, &after).await?);
        }
    }
    let change = VolumeChange {
        before: Some(before),
        after: Some(&after),
        vm: holder.zip(vm.as_ref()),
        quota: quota.as_ref().map(|(quota, used)| (quota, *used)),
        alloc: alloc
            .as_ref()
            .map(|(node, after)| (&node.name, &node.alloc, after)),
        write_set: WriteSet::default(),
    };
    let names = vm.iter().map(|vm| (vm.id, vm.name.clone())).collect();
    Ok(PlannedChange {
        activity,
        operation: Some(volume_operation),
        write_set: change.into_write_set()?,
        fail_points: FAIL_POINTS,
        response: json!(wire::volume(&after, &names)),
        vm,
        volume: Some(after),
    })
}

async fn attach(scope: &Scope<'_>, record: &mut VolumeRecord, vm: &mut VmRecord) -> Result<(), ApiError> {
    record.volume = record
        .volume
        .attach(vm.id, vm.placement.node.as_str())
        .map_err(|error| volume_error(&error))?;
    check_attachable(scope, vm, record).await?;
    // A restored volume has the same serial number as its original, but the guest must be able to distinguish
    // them.
    if vm.has_serial(&serial(record.id, record.volume.serial.as_deref())) {
        record.volume.serial = Some(serial(new_volume_id(), None));
    }
    vm.volumes.push(record.to_vm_volume(vm.generation, false));
    Ok(())
}

fn detach(record: &mut VolumeRecord, vm: &mut VmRecord) -> Result<(), ApiError> {
    record.volume = record.volume.detach().map_err(|error| volume_error(&error))?;
    for attachment in vm
        .volumes
        .iter_mut()
        .filter(|attachment| attachment.id == record.id)
    {
        if attachment.boot {
            return Err(volume_error(&VolumeRequestError::Boot));
        }
        *attachment = record.to_vm_volume(vm.generation, true);
    }
    vm.check_detachable(record.id)
}

/// A project's stored quota, and its usage after a change.
type QuotaCharge = (
    Stored<plasmavmc_store::records::QuotaRecord>,
    plasmavmc_core::Usage,
);

/// Checks that the project's quota allows `count` additional volumes and `bytes` additional bytes.
pub async fn charge_quota(scope: &Scope<'_>, count: u32, bytes: u64) -> Result<QuotaCharge, ApiError> {
    let PlacementInputs { quota, limits, .. } = scope.store.placement_inputs(scope.project.id, &[]).await?;
    let used = limits
        .admit_volume(quota.value.used, count, bytes)
        .map_err(|over| {
            ApiError::new(ErrorKind::ResourceExhausted, over.to_string()).hint(
                "request less, delete unused resources or ask for a higher quota; see `hearth quota show`",
            )
        })?;
    Ok((quota, used))
}

/// Reads the node of a local volume. Returns it together with its allocations after claiming the volume's
/// space.
pub async fn claim_on_named_node(
    app: &App,
    scope: &Scope<'_>,
    node: &str,
    record: &VolumeRecord,
) -> Result<(NodeSnapshot, AllocRecord), ApiError> {
    let node_gone = || {
        ApiError::new(
            ErrorKind::FailedPrecondition,
            format!("the volume's node {node} no longer exists"),
        )
    };
    let name: Name = node.parse().map_err(|_| node_gone())?;
    let snapshot = scope.store.node(&name).await?.ok_or_else(node_gone)?;
    let alloc = claim_on(app, &snapshot, record)?;
    Ok((snapshot, alloc))
}

/// Returns the node's allocations after claiming the volume's space.
pub(crate) fn claim_on(
    app: &App,
    node: &NodeSnapshot,
    record: &VolumeRecord,
) -> Result<AllocRecord, ApiError> {
    let mut claims = node.alloc.value.clone();
    pools::claim(
        app,
        node,
        &mut claims.alloc,
        record.volume.pool.as_deref(),
        record.id,
        record.volume.size_bytes,
    )?;
    Ok(claims)
}

/// Returns the next generation of a VM's record, with `change` applied.
pub fn next_vm_generation(vm: &VmRecord, change: impl FnOnce(&mut VmRecord)) -> VmRecord {
    let mut after = plasmavmc_store::power::DesiredState::current(vm).apply_to(vm);
    change(&mut after);
    after
}

/// Fails if the volume cannot be attached to this VM.
pub async fn check_attachable(
    scope: &Scope<'_>,
    vm: &VmRecord,
    record: &VolumeRecord,
) -> Result<(), ApiError> {
    let precondition = |text: String| ApiError::new(ErrorKind::FailedPrecondition, text);
    if vm.volumes.len() >= plasmavmc_core::MAX_VOLUMES_OF_VM {
        return Err(volume_error(&VolumeRequestError::TooMany));
    }
    crate::nic::draft::check_devices(vm, 1)?;
    if vm.hypervisor != plasmavmc_core::Hypervisor::KVM {
        let text = format!(
            "VM `{}` runs on {}, which does not support volumes",
            vm.name,
            vm.hypervisor.as_str()
        );
        return Err(precondition(text).hint("create the VM with the hypervisor `kvm`"));
    }
    let class = record.volume.class;
    if vm.ha && vm.disks.replication.is_none() && class == StorageClass::Local {
        return Err(volume_error(&VolumeRequestError::PinsHaVm));
    }
    let node = scope.store.node(&vm.placement.node).await?;
    let Some(node) = node else {
        let text = format!("node {} is unknown", vm.placement.node);
        return Err(precondition(text).hint("check `hearth node list`"));
    };
    let pool = record
        .volume
        .pool
        .as_deref()
        .filter(|pool| node.info.value.pools.contains_key(*pool));
    crate::replication::check_pool(scope.store, vm, pool).await?;
    if !node.info.value.storage_classes.contains(&class) {
        let text = format!("node {} has no `{}` storage", vm.placement.node, class.as_str());
        return Err(precondition(text).hint(match class {
            StorageClass::Rbd => "set `ceph` in that agent's configuration; see docs/guides/ceph.md",
            _ => "set `shared_dir` in that agent's configuration; see docs/guides/volumes.md",
        }));
    }
    Ok(())
}

/// Chooses the node that does the pending work on a detached volume, such as resizing or deleting it.
pub async fn choose_owning_node(scope: &Scope<'_>, record: &VolumeRecord) -> Result<String, ApiError> {
    let nodes = scope.store.nodes().await?;
    keeper_for(record, &nodes).ok_or_else(|| no_storage_node_error(record.volume.class))
}

pub(crate) fn no_storage_node_error(class: StorageClass) -> ApiError {
    let message = format!("no reachable node has `{}` storage", class.as_str());
    let hint = match class {
        StorageClass::Local => "check `hearth node list`",
        StorageClass::Rbd => "set `ceph` in the agents' configuration; see docs/guides/ceph.md",
        StorageClass::Shared => {
            "set `shared_dir` in the agents' configuration to a directory shared by all nodes; see docs/guides/volumes.md"
        }
    };
    ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint)
}

/// Returns the schedulable nodes that can host a new volume, ordered by free space with the most first.
pub(crate) fn candidate_nodes(
    app: &App,
    nodes: Vec<NodeSnapshot>,
    class: StorageClass,
    pool: Option<&str>,
) -> Vec<NodeSnapshot> {
    let mut candidates: Vec<NodeSnapshot> = nodes
        .into_iter()
        .filter(|node| can_work_on_class(node, class) && node.info.value.schedulable)
        .collect();
    candidates.sort_by_key(|node| std::cmp::Reverse(free_bytes(app, node, pool)));
    candidates
}

/// Returns the unclaimed bytes of a pool, or `None` if the node does not have that pool.
pub(crate) fn free_bytes(app: &App, node: &NodeSnapshot, pool: Option<&str>) -> Option<u64> {
    Some(
        node.pool_capacity(&app.config().policy(), pool)?
            .saturating_sub(node.alloc.value.alloc.pool_bytes(pool)),
    )
}

pub fn new_volume_id() -> VolumeId {
    VolumeId::from_uuid(uuid::Uuid::now_v7())
}
