//! Requests that configure and trigger a VM's disk replication, and failover of a VM to its replica.
//!
//! A replica is a periodically updated copy of the VM's local disks on another node. Each update is a *run*.
//! A *claim* reserves vCPUs, memory or disk space on a node.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::replication as wire;
use plasmavmc_client::replication::ReplicationSettings;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, Hypervisor, OperationKind, Placement, Resources};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::failover::LocalDisks;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{AllocRecord, Replication, VmRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, Stored, WriteSet};

use crate::App;
use crate::change::{Context, PlannedChange, ReplicationAction};
use crate::error::{contended, invalid, precondition};
use crate::lookup::find_vm;
use crate::placement::{devices, no_target_error, placement_of, pools};
use crate::volume::replica::check_replica_not_last_copy;
use crate::wire::{integrity, replication_status};

const DEFAULT_INTERVAL_S: u32 = 900;
const ALLOWED_INTERVAL_S: std::ops::RangeInclusive<u32> = 60..=7 * 86_400;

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
    let scope = app.authorize_in_project(ctx, "vmc.vm.get", project)?;
    let vm = find_vm(&scope, name).await?.record.value;
    let status = status_with_integrity(scope.store, &vm).await?;
    status.ok_or_else(|| not_replicated(&vm))
}

pub(super) async fn status_with_integrity(
    store: &Store,
    vm: &VmRecord,
) -> Result<Option<wire::Replication>, ApiError> {
    let mut status = replication_status(vm);
    if let Some((status, replication)) = status.as_mut().zip(vm.disks.replication.as_deref()) {
        status.integrity = Some(integrity::of_replica(store, replication).await?);
    }
    Ok(status)
}

pub async fn plan(
    cx: &Context<'_>,
    before: &VmView,
    action: &ReplicationAction,
) -> Result<PlannedChange, ApiError> {
    let old = &before.record.value;
    let mut write_set = WriteSet::default();
    let mut after = old.clone();
    let display_kind = match action {
        ReplicationAction::Set(settings) => {
            write_set = configure(cx, before, &mut after, settings).await?;
            "set_replication"
        }
        ReplicationAction::Run => {
            request_run(&mut after)?;
            "request_replication"
        }
        ReplicationAction::Delete => {
            write_set = delete_replica(before, &mut after)?;
            "delete_replication"
        }
        ReplicationAction::Failover => {
            if old.disks.replication.is_none() {
                return Err(not_replicated(old));
            }
            return fail_over(cx, before).await;
        }
    };

    // The operation ends at once. `OperationKind` has no variants for replication, because older servers
    // could not read them. The operation is therefore stored as a `Start`, and shown to users as
    // `display_kind`.
    let failure = None;
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut after)
        .with_display_kind(display_kind)
        .end(failure, now_ms());
    if old.ha && !after.ha {
        operation.detail = Some("HA is now off, because the VM has local disks".to_owned());
    }
    if before.is_off() {
        // Despite its stored kind, the operation does not start a guest that is off.
        operation.goal.desired = Desired::Stopped;
    }
    cx.plan_vm_update(Activity::Metadata, operation, before, after, write_set)
}

fn request_run(vm: &mut VmRecord) -> Result<(), ApiError> {
    let Some(replication) = &mut vm.disks.replication else {
        return Err(not_replicated(vm));
    };
    // The node starts a run when this counter rises.
    replication.request += 1;
    replication.error = None;
    Ok(())
}

/// Removes the replica from `vm`, and returns the write that deletes the replica's data.
fn delete_replica(before: &VmView, vm: &mut VmRecord) -> Result<WriteSet, ApiError> {
    let Some(replication) = vm.disks.replication.take() else {
        return Err(not_replicated(vm));
    };
    let mut write_set = WriteSet::default();
    write_set.writes.push(replication.delete_replica_op()?);
    check_replica_not_last_copy(before)?;

    // Without a replica, HA would restart the VM from its image and lose its local disks, so HA is turned
    // off.
    let has_local_disks = vm.replica_claims().next().is_some();
    if vm.ha && has_local_disks {
        *vm = vm.next_generation();
        vm.ha = false;
        vm.updates.ha_unconfirmed = false;
    }
    Ok(write_set)
}

/// Returns the requirements for running the VM from a replica, except for disk space.
fn failover_requirements(vm: &VmRecord) -> Placement {
    Placement {
        resources: Resources {
            disk_bytes: 0,
            ..vm.claim()
        },
        network_mode: Some(vm.placement.network_mode),

        ..placement_of(vm)
    }
}

/// Changes the replication interval, or places a new replica and claims its space. If the replica moves to
/// another node, the old replica is deleted.
async fn configure(
    cx: &Context<'_>,
    before: &VmView,
    vm: &mut VmRecord,
    settings: &ReplicationSettings,
) -> Result<WriteSet, ApiError> {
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
    let requested_node = settings
        .node
        .as_deref()
        .map(str::parse::<Name>)
        .transpose()
        .map_err(|error| invalid(format!("invalid node name: {error}")))?;

    // If the replica stays on its node, only the interval changes.
    if let Some(existing) = &mut vm.disks.replication
        && requested_node.as_ref().is_none_or(|node| *node == existing.node)
    {
        existing.interval_s = interval_s;
        return Ok(WriteSet::default());
    }

    if requested_node.as_ref() == Some(&vm.placement.node) {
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
    place_replica(cx.app, vm, requested_node.as_ref(), interval_s).await
}

/// Chooses the node for a new replica and records it in `vm`. Returns the writes that claim its space and
/// delete the previous replica.
pub(crate) async fn place_replica(
    app: &App,
    vm: &mut VmRecord,
    requested_node: Option<&Name>,
    interval_s: u32,
) -> Result<WriteSet, ApiError> {
    let store = app.store();
    // vCPUs and memory are needed only at failover, so the replica requests only disk space.
    let mut requirements = Placement {
        resources: Resources::default(),
        ..failover_requirements(vm)
    };
    for (pool, _disk_id, bytes) in vm.replica_claims() {
        pools::require(&mut requirements, pool, bytes);
    }
    app.nodes().refresh(store).await?;
    let (_decision, target) = app
        .nodes()
        .decide_other_node(&requirements, &vm.placement.node, requested_node, rand::random())
        .map_err(|no_node| no_target_error(&no_node, requested_node))?;

    let mut write_set = store
        .update_claims_writes(&target.name, |alloc| {
            for (pool, id, bytes) in vm.replica_claims() {
                alloc.set_volume(pool, id, bytes);
            }
        })
        .await?;
    let replication = Replication::new(target.name, interval_s);
    write_set.writes.push(replication.keep_replica_op(vm)?);
    if let Some(old) = vm.disks.replication.replace(Box::new(replication)) {
        write_set.writes.push(old.delete_replica_op()?);
    }
    Ok(write_set)
}

/// Checks that the replica's node can run the VM. Returns that node and its allocations after the failover.
pub(crate) fn failover_target(
    nodes: &NodeCache,
    vm: &VmRecord,
    replica: &Replication,
) -> Result<(NodeSnapshot, AllocRecord), ApiError> {
    // There is only one candidate, so the choice needs no randomness.
    let seed = 0;
    let requirements = failover_requirements(vm);
    let result = nodes.decide_other_node(&requirements, &vm.placement.node, Some(&replica.node), seed);
    let (mut decision, node) = result.map_err(|no_node| no_target_error(&no_node, Some(&replica.node)))?;
    let mut claims = node.alloc.value.clone();
    for (pool, id, bytes) in vm.replica_claims() {
        // While it is a replica, the root disk is claimed like a volume, under the VM's ID. After the
        // failover it is part of the VM's own claim, which is made below. Setting its size to 0 releases the
        // old claim.
        let is_root_disk = id.as_uuid() == vm.id.as_uuid();
        let claimed_bytes = if is_root_disk { 0 } else { bytes };
        claims.alloc.set_volume(pool, id, claimed_bytes);
    }

    // Replace any claim that the VM has on the node. Its disks are there already, so lift the disk space
    // limit.
    decision.limits.node.disk_bytes = u64::MAX;
    claims.alloc.release(vm.id);
    claims
        .alloc
        .claim(vm.id, vm.claim(), decision.limits)
        .map_err(|_| contended())?;
    Ok((node, claims))
}

/// Whether the node's fencing agent (its *guard*) holds its lease. The lease shows that the host is up, even
/// if the separate agent that manages its VMs does not report.
async fn has_fencing_lease(cx: &Context<'_>, node: &Name) -> Result<bool, ApiError> {
    let fencing_agents = cx.scope.store.guards().await?;
    Ok(fencing_agents.get(node).is_some_and(|agent| agent.has_lease))
}

/// Describes the replica's age and the volumes that it lacks, for the failover's operation.
fn failover_detail(vm: &VmRecord, replica: &Replication, node: &Name) -> String {
    let missing_volumes: Vec<_> = vm
        .local_volumes()
        .filter(|volume| !replica.contains_volume(volume))
        .map(|volume| format!("; it lacks the volume `{}`, which is now detached", volume.name))
        .collect();
    let damage = if replica.is_undamaged() {
        ""
    } else {
        "; it is damaged, so check the guest's data"
    };
    format!(
        "from a replica on node {node} that was {} s old{damage}{}",
        replica.age_ms(now_ms()) / 1000,
        missing_volumes.concat()
    )
}

/// Fails if the VM's node is up, because its disks may then be newer than the replica.
async fn check_node_is_down(cx: &Context<'_>, view: &VmView) -> Result<(), ApiError> {
    let node = &view.record.value.placement.node;
    let message = if view.node_alive {
        format!("node {node} is up, and may have newer data than the replica")
    } else if has_fencing_lease(cx, node).await? {
        format!("node {node} is up although its agent is not, and may have newer data than the replica")
    } else {
        return Ok(());
    };
    Err(precondition(message)
        .hint("use `hearth vm migrate`; if its storage is lost, switch the node off first"))
}

/// Fails if the old guest may still be running and has a shared volume. A manual failover does not fence the
/// old node, so both guests could write to that volume.
fn check_no_shared_volume_in_use(view: &VmView) -> Result<(), ApiError> {
    let guest_may_run = !view.stays_off();
    let vm = &view.record.value;
    if guest_may_run && let Some(shared) = vm.volumes.iter().find(|volume| volume.class.is_shared()) {
        return Err(precondition(format!(
            "the guest may still be writing to the shared volume `{}`",
            shared.name
        ))
        .hint(
            "stop the VM while its node or a replacement of that name is up, then try again; \
             only HA fences a running one",
        ));
    }
    Ok(())
}

/// A planned move of a VM off a lost node.
pub struct Relocation {
    /// The VM's record on its new node.
    pub vm: VmRecord,
    pub writes: WriteSet,
}

/// Plans the start of a VM from its replica. Also returns a description of the replica.
#[hearth_service::boxed]
pub async fn promote_replica(
    app: &App,
    vm: &Stored<VmRecord>,
    replica: &Replication,
) -> Result<(Relocation, String), ApiError> {
    let store = app.store();
    app.nodes().refresh(store).await?;
    let (node, claims) = failover_target(app.nodes(), &vm.value, replica)?;
    let mut record = vm.clone();
    let inventory = store.device_inventory_for(&vm.value.settings.devices).await?;
    let device_writes = devices::claim(&inventory, &mut record.value, &node.name)?;
    let prepared = store.prepare_failover(&record, &node, &claims, LocalDisks::Replaced);
    let (after, writes) = prepared.await?.ok_or_else(contended)?;
    let detail = failover_detail(&vm.value, replica, &node.name);
    let relocation = Relocation {
        vm: after,
        writes: writes.and(device_writes),
    };
    Ok((relocation, detail))
}

/// Plans a manual failover, which moves the VM to its replica's node.
#[hearth_service::boxed]
async fn fail_over(cx: &Context<'_>, before: &VmView) -> Result<PlannedChange, ApiError> {
    let vm = &before.record.value;
    check_node_is_down(cx, before).await?;
    check_no_shared_volume_in_use(before)?;

    let replica = vm.bootable_replica().ok_or_else(|| {
        precondition("the VM's root disk has no complete replica")
            .hint("wait for its node, or restore a backup")
    })?;
    let mut record = before.record.clone();
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut record.value)
        .with_display_kind("failover");
    let (relocation, detail) = promote_replica(cx.app, &record, replica).await?;
    operation.detail = Some(detail);
    let after = relocation.vm;
    let response = cx.vm_response(before, &after);
    Ok(PlannedChange {
        activity: Activity::Start,
        operation: Some(operation),
        vm: Some(after),
        write_set: relocation.writes,
        ..PlannedChange::no_op(response)
    })
}
