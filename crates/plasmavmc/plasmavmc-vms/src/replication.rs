//! Requests that configure and trigger a VM's disk replication, and failover of a VM to its replica.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VolumeId};
use iam_client::OpContext;
use plasmavmc_client::replication::{self as wire, ReplicationSettings};
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, Hypervisor, OperationKind, Placement, Resources};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::disks::Disk;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{AllocRecord, VmRecord};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::storage::replication::Replication;
use plasmavmc_store::time::{now_ms, rfc3339};
use plasmavmc_store::vm::VmView;
use serde::{Deserialize, Serialize};

use crate::change::{Context, PlannedChange};
use crate::explain::placement_of;
use crate::jobs::precondition;
use crate::vm::invalid;
use crate::{App, pools, vm};

const DEFAULT_INTERVAL_S: u32 = 900;
const ALLOWED_INTERVAL_S: std::ops::RangeInclusive<u32> = 60..=7 * 86_400;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicationAction {
    Set(ReplicationSettings),
    Run,
    Delete,
    Failover,
}

fn not_replicated(vm: &VmRecord) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("VM `{}` is not replicated", vm.name))
        .hint("set that up with `hearth vm replication set`")
}

pub async fn get(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
) -> Result<wire::Replication, ApiError> {
    let vm = vm::find(&app.in_project(ctx, "vmc.vm.get", project)?, name)
        .await?
        .record
        .value;
    replication_status(&vm).ok_or_else(|| not_replicated(&vm))
}

pub(crate) fn replication_status(vm: &VmRecord) -> Option<wire::Replication> {
    let record = vm.disks.replication.as_ref()?;
    let mut status = wire::Replication::default();
    status.node = record.node.to_string();
    status.interval_s = record.interval_s;
    status.ready = vm.complete_replica().is_some();
    status.lagging = record.is_lagging(now_ms());
    status.pending = record
        .last
        .as_ref()
        .is_none_or(|last| last.request < record.request);
    status.error.clone_from(&record.error);
    if let Some(last) = &record.last {
        let run = status.last_run.get_or_insert_default();
        run.taken_at = rfc3339(last.taken_at_ms);
        run.transferred_bytes = last.sent_bytes;
        run.duration_ms = last.duration_ms;
    }
    if let Some(promoted) = &vm.disks.promotion {
        let failover = status.last_failover.get_or_insert_default();
        failover.at = rfc3339(promoted.at_ms);
        failover.from = promoted.from.to_string();
        failover.replica_age_s = promoted.replica_age_s;
    }
    Some(status)
}

pub async fn plan(
    cx: &Context<'_>,
    before: &VmView,
    action: &ReplicationAction,
) -> Result<PlannedChange, ApiError> {
    let old = &before.record.value;
    let mut change = WriteSet::default();
    let mut after = old.clone();
    let kind = match (action, &mut after.disks.replication) {
        (ReplicationAction::Set(settings), _) => {
            change = configure(cx, before, &mut after, settings).await?;
            "set_replication"
        }
        (_, None) => return Err(not_replicated(old)),
        (ReplicationAction::Failover, _) => return fail_over(cx, before).await,
        (ReplicationAction::Run, Some(replication)) => {
            replication.request += 1;
            replication.error = None;
            "request_replication"
        }
        (ReplicationAction::Delete, Some(replication)) => {
            change.writes.push(replication.delete_replica_op()?);
            check_replica_not_last_copy(before)?;
            after.disks.replication = None;
            // Without a replica, HA would restart the VM from its image, without its data.
            if old.ha && old.replica_claims().next().is_some() {
                after = crate::volume::next_vm_generation(&after, |vm| {
                    vm.ha = false;
                    vm.updates.ha_unconfirmed = false;
                });
            }
            "delete_replication"
        }
    };
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut after)
        .with_display_kind(kind)
        .end(None, now_ms());
    operation.detail =
        (old.ha && !after.ha).then(|| "HA is now off, because the VM has local disks".to_owned());
    if before.is_off() {
        operation.goal.desired = Desired::Stopped;
    }
    cx.plan_vm_update(Activity::Metadata, operation, before, after, change)
}

/// Fails if the VM's replica may be the only copy of its disks. Call this before a change that overwrites or
/// deletes the replica. The trash is no safeguard here, because it cannot keep disks that the VM's own node
/// has lost.
pub fn check_replica_not_last_copy(view: &VmView) -> Result<(), ApiError> {
    let vm = &view.record.value;
    let Some(replica) = vm.bootable_replica() else {
        return Ok(());
    };
    let is_unreplicated = |disk: &Disk| {
        let mut unreplicated = vm
            .volumes
            .iter()
            .filter(|volume| !replica.contains_volume(volume));
        unreplicated.any(|volume| *disk == Disk::Volume(volume.id))
    };
    if view.node_alive && view.lost_disks().iter().all(is_unreplicated) {
        return Ok(());
    }
    let name = &vm.name;
    let node = &vm.placement.node;
    Err(precondition(format!(
        "the replica on node {} may be the only copy of the disks of VM `{name}`",
        replica.node
    ))
    .hint(format!(
        "repair node {node}, or run `hearth vm replication failover {name}` while it is down; \
         `hearth vm delete {name} --purge` discards the VM and its replica"
    )))
}

/// Applies [`check_replica_not_last_copy`] if the replica includes this volume.
pub(crate) fn check_volume_replica_not_last_copy(view: &VmView, id: VolumeId) -> Result<(), ApiError> {
    let vm = &view.record.value;
    let volume = vm.local_volumes().find(|volume| volume.id == id);
    match vm.bootable_replica().zip(volume) {
        Some((replica, volume)) if replica.contains_volume(volume) => check_replica_not_last_copy(view),
        _ => Ok(()),
    }
}

/// Rejects a disk in a pool that the replica's node does not have, because every replication run would then
/// fail.
pub(crate) async fn check_pool(
    store: &plasmavmc_store::Store,
    vm: &VmRecord,
    pool: Option<&str>,
) -> Result<(), ApiError> {
    if let Some((replication, pool)) = vm.disks.replication.as_ref().zip(pool)
        && let Some(node) = store.node(&replication.node).await?
        && !node.info.value.pools.contains_key(pool)
    {
        return Err(precondition(format!(
            "node {}, which keeps the VM's replica, has no storage pool `{pool}`",
            node.name
        ))
        .hint("add the pool there, or choose another node with `hearth vm replication set --to`"));
    }
    Ok(())
}

/// Returns the requirements for running the VM from a replica, except for disk space.
fn placement(vm: &VmRecord) -> Placement {
    Placement {
        resources: Resources {
            disk_bytes: 0,
            ..vm.claim()
        },
        network_mode: Some(vm.placement.network_mode),

        ..placement_of(vm)
    }
}

/// Changes the replication interval, or places a new replica and claims its space. A replica on another node
/// is deleted.
async fn configure(
    cx: &Context<'_>,
    before: &VmView,
    vm: &mut VmRecord,
    settings: &ReplicationSettings,
) -> Result<WriteSet, ApiError> {
    let store = cx.scope.store;
    let interval_s = settings
        .interval_s
        .or_else(|| vm.disks.replication.as_ref().map(|old| old.interval_s))
        .unwrap_or(DEFAULT_INTERVAL_S);
    if !ALLOWED_INTERVAL_S.contains(&interval_s) {
        return Err(
            invalid(format!("invalid replication interval of {interval_s} seconds"))
                .hint("use 1 minute to 7 days"),
        );
    }
    let node = settings
        .node
        .as_deref()
        .map(str::parse::<Name>)
        .transpose()
        .map_err(|error| invalid(format!("invalid node name: {error}")))?;
    if let Some(existing) = vm
        .disks
        .replication
        .as_mut()
        .filter(|old| node.as_ref().is_none_or(|node| *node == old.node))
    {
        existing.interval_s = interval_s;
        return Ok(WriteSet::default());
    }
    if node.as_ref() == Some(&vm.placement.node) {
        return Err(
            precondition(format!("the VM itself is on node {}", vm.placement.node))
                .hint("choose another node for its replica"),
        );
    }
    if vm.hypervisor != Hypervisor::KVM {
        return Err(
            precondition(format!("a VM on {} cannot be replicated", vm.hypervisor.as_str()))
                .hint("use the hypervisor `kvm`"),
        );
    }
    check_replica_not_last_copy(before)?;
    // vCPUs and memory are needed only at failover, so the replica requests only disk space.
    let mut requirements = Placement {
        resources: Resources::default(),
        ..placement(vm)
    };
    vm.replica_claims()
        .for_each(|(pool, _, bytes)| pools::require(&mut requirements, pool, bytes));
    cx.app.nodes().refresh(store).await?;
    let (_, target) = cx
        .app
        .nodes()
        .decide_other_node(&requirements, &vm.placement.node, node.as_ref(), rand::random())
        .map_err(|no_node| crate::migrate::no_target_error(&no_node, node.as_ref()))?;
    let mut change = store
        .update_claims_writes(&target.name, |alloc| {
            vm.replica_claims()
                .for_each(|(pool, id, bytes)| alloc.set_volume(pool, id, bytes))
        })
        .await?;
    let replication = Replication::new(target.name, interval_s);
    change.writes.push(replication.keep_replica_op(vm)?);
    change.writes.extend(
        vm.disks
            .replication
            .replace(Box::new(replication))
            .map(|old| old.delete_replica_op())
            .transpose()?,
    );
    Ok(change)
}

/// Checks that the replica's node can run the VM. Returns that node and its allocations after the failover.
pub(crate) fn failover_target(
    nodes: &NodeCache,
    vm: &VmRecord,
    replica: &Replication,
) -> Result<(NodeSnapshot, AllocRecord), ApiError> {
    let result = nodes.decide_other_node(&placement(vm), &vm.placement.node, Some(&replica.node), 0);
    let (mut decision, node) =
        result.map_err(|no_node| crate::migrate::no_target_error(&no_node, Some(&replica.node)))?;
    let mut claims = node.alloc.value.clone();
    for (pool, id, bytes) in vm.replica_claims() {
        claims
            .alloc
            .set_volume(pool, id, if id.as_uuid() == vm.id.as_uuid() { 0 } else { bytes });
    }
    // The disks are already on the node, so do not check its free space.
    decision.limits.node.disk_bytes = u64::MAX;
    claims.alloc.release(vm.id);
    claims
        .alloc
        .claim(vm.id, vm.claim(), decision.limits)
        .map_err(|_| crate::jobs::contended())?;
    Ok((node, claims))
}

/// Plans a manual failover to the replica. No fencing is needed: even if the old guest is still running, it
/// shares no disk with the new one. The failover is therefore rejected if the guest may still write to a
/// shared volume.
#[hearth_service::boxed]
async fn fail_over(cx: &Context<'_>, before: &VmView) -> Result<PlannedChange, ApiError> {
    let store = cx.scope.store;
    let vm = &before.record.value;
    if before.node_alive
        || store
            .guards()
            .await?
            .get(&vm.placement.node)
            .is_some_and(|guard| guard.has_lease)
    {
        return Err(precondition(format!(
            "node {} is up{}, and may have newer data than the replica",
            vm.placement.node,
            if before.node_alive {
                ""
            } else {
                " although its agent is not"
            }
        ))
        .hint("use `hearth vm migrate`; if its storage is lost, switch the node off first"));
    }
    if let Some(shared) = vm
        .volumes
        .iter()
        .find(|volume| volume.class.is_shared() && !before.stays_off())
    {
        return Err(precondition(format!(
            "the guest may still be writing to the shared volume `{}`",
            shared.name
        ))
        .hint("stop the VM while its node or a replacement of that name is up, then try again; only HA fences a running one"));
    }
    let replica = vm.bootable_replica().ok_or_else(|| {
        precondition("the VM's root disk has no complete replica")
            .hint("wait for its node, or restore a backup")
    })?;
    cx.app.nodes().refresh(store).await?;
    let (node, claims) = failover_target(cx.app.nodes(), vm, replica)?;
    let mut with_operation = vm.clone();
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut with_operation)
        .with_display_kind("failover");
    let missing_volumes: Vec<_> = vm
        .local_volumes()
        .filter(|volume| !replica.contains_volume(volume))
        .map(|volume| format!("; it lacks the volume `{}`, which is now detached", volume.name))
        .collect();
    operation.detail = Some(format!(
        "from a replica on node {} that was {} s old{}",
        node.name,
        replica.age_ms(now_ms()) / 1000,
        missing_volumes.concat()
    ));
    let mut record = before.record.clone();
    let inventory = store.device_inventory_for(&vm.settings.devices).await?;
    let devices = crate::devices::claim(&inventory, &mut record.value, &node.name)?;
    let (after, write_set) = store
        .prepare_failover(&record, &node, &claims, with_operation.operation)
        .await?
        .ok_or_else(crate::jobs::contended)?;
    let response = cx.vm_response(before, &after);
    Ok(PlannedChange {
        activity: Activity::Start,
        operation: Some(operation),
        vm: Some(after),
        write_set: write_set.and(devices),
        ..PlannedChange::no_op(response)
    })
}
