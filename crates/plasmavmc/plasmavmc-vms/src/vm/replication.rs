//! Requests that configure and trigger a VM's disk replication, and failover of a VM to its replica.
//!
//! A replica is a periodically updated copy of the VM's local disks on another node.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::replication as wire;
use plasmavmc_client::replication::ReplicationSettings;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, Hypervisor, OperationKind, Placement, Resources};
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::WriteSet;
use plasmavmc_store::node::NodeSnapshot;
use plasmavmc_store::records::{AllocRecord, Replication, VmRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;

use crate::change::{Context, PlannedChange, ReplicationAction};
use crate::error::{contended, invalid, precondition};
use crate::lookup::find_vm;
use crate::placement::{devices, no_target_error, placement_of, pools};
use crate::volume::replica::check_replica_not_last_copy;
use crate::wire::replication_status;
use crate::{App, volume};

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
    let vm = find_vm(&app.authorize_in_project(ctx, "vmc.vm.get", project)?, name)
        .await?
        .record
        .value;
    replication_status(&vm).ok_or_else(|| not_replicated(&vm))
}

pub async fn plan(
    cx: &Context<'_>,
    before: &VmView,
    action: &ReplicationAction,
) -> Result<PlannedChange, ApiError> {
    let old = &before.record.value;
    let mut change = WriteSet::default();
    let mut after = old.clone();
    let display_kind = match (action, &mut after.disks.replication) {
        (ReplicationAction::Set(settings), _) => {
            change = configure(cx, before, &mut after, settings).await?;
            "set_replication"
        }
        // All other actions need an existing replica.
        (_, None) => return Err(not_replicated(old)),
        (ReplicationAction::Failover, _) => return fail_over(cx, before).await,
        (ReplicationAction::Run, Some(replication)) => {
            // The node starts a run when this counter rises.
            replication.request += 1;
            replication.error = None;
            "request_replication"
        }
        (ReplicationAction::Delete, Some(replication)) => {
            change.writes.push(replication.delete_replica_op()?);
            check_replica_not_last_copy(before)?;
            after.disks.replication = None;
            // Without a replica, HA would restart the VM from its image, without its data.
            let has_local_disks = old.replica_claims().next().is_some();
            if old.ha && has_local_disks {
                after = volume::next_vm_generation(&after, |vm| {
                    vm.ha = false;
                    vm.updates.ha_unconfirmed = false;
                });
            }
            "delete_replication"
        }
    };
    // The operation ends at once. It is stored as a `Start`, because older servers cannot read a new kind.
    let failure = None;
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut after)
        .with_display_kind(display_kind)
        .end(failure, now_ms());
    operation.detail =
        (old.ha && !after.ha).then(|| "HA is now off, because the VM has local disks".to_owned());
    if before.is_off() {
        operation.goal.desired = Desired::Stopped;
    }
    cx.plan_vm_update(Activity::Metadata, operation, before, after, change)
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
    place_replica(cx, vm, requested_node.as_ref(), interval_s).await
}

/// Chooses the node for a new replica and records it in `vm`. Returns the writes that claim its space and
/// delete the previous replica.
async fn place_replica(
    cx: &Context<'_>,
    vm: &mut VmRecord,
    requested_node: Option<&Name>,
    interval_s: u32,
) -> Result<WriteSet, ApiError> {
    let store = cx.scope.store;
    // vCPUs and memory are needed only at failover, so the replica requests only disk space.
    let mut requirements = Placement {
        resources: Resources::default(),
        ..failover_requirements(vm)
    };
    for (pool, _, bytes) in vm.replica_claims() {
        pools::require(&mut requirements, pool, bytes);
    }
    cx.app.nodes().refresh(store).await?;
    let (_, target) = cx
        .app
        .nodes()
        .decide_other_node(&requirements, &vm.placement.node, requested_node, rand::random())
        .map_err(|no_node| no_target_error(&no_node, requested_node))?;

    let mut change = store
        .update_claims_writes(&target.name, |alloc| {
            for (pool, id, bytes) in vm.replica_claims() {
                alloc.set_volume(pool, id, bytes);
            }
        })
        .await?;
    let replication = Replication::new(target.name, interval_s);
    change.writes.push(replication.keep_replica_op(vm)?);
    if let Some(old) = vm.disks.replication.replace(Box::new(replication)) {
        change.writes.push(old.delete_replica_op()?);
    }
    Ok(change)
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
        // The replica claimed the root disk like a volume, under the VM's ID. That disk becomes part of the
        // VM's own claim below, so its volume claim is released with a size of 0.
        let is_root_disk = id.as_uuid() == vm.id.as_uuid();
        let claimed_bytes = if is_root_disk { 0 } else { bytes };
        claims.alloc.set_volume(pool, id, claimed_bytes);
    }
    // The disks are already on the node, so do not check its free space.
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
    format!(
        "from a replica on node {node} that was {} s old{}",
        replica.age_ms(now_ms()) / 1000,
        missing_volumes.concat()
    )
}

/// Plans a manual failover to the replica. No fencing is needed: even if the old guest is still running, it
/// shares no disk with the new one. The failover is therefore rejected if the guest may still write to a
/// shared volume.
#[hearth_service::boxed]
async fn fail_over(cx: &Context<'_>, before: &VmView) -> Result<PlannedChange, ApiError> {
    let store = cx.scope.store;
    let vm = &before.record.value;
    if before.node_alive || has_fencing_lease(cx, &vm.placement.node).await? {
        let agent_note = if before.node_alive {
            ""
        } else {
            " although its agent is not"
        };
        return Err(precondition(format!(
            "node {} is up{agent_note}, and may have newer data than the replica",
            vm.placement.node
        ))
        .hint("use `hearth vm migrate`; if its storage is lost, switch the node off first"));
    }
    if !before.stays_off()
        && let Some(shared) = vm.volumes.iter().find(|volume| volume.class.is_shared())
    {
        return Err(precondition(format!(
            "the guest may still be writing to the shared volume `{}`",
            shared.name
        ))
        .hint(
            "stop the VM while its node or a replacement of that name is up, then try again; \
             only HA fences a running one",
        ));
    }

    let replica = vm.bootable_replica().ok_or_else(|| {
        precondition("the VM's root disk has no complete replica")
            .hint("wait for its node, or restore a backup")
    })?;
    cx.app.nodes().refresh(store).await?;
    let (node, claims) = failover_target(cx.app.nodes(), vm, replica)?;

    // `begin_operation` links the operation to the record that it is given. Only that link is taken from this
    // copy, because `prepare_failover` builds the VM's new record.
    let mut with_operation = vm.clone();
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut with_operation)
        .with_display_kind("failover");
    operation.detail = Some(failover_detail(vm, replica, &node.name));

    let mut record = before.record.clone();
    let inventory = store.device_inventory_for(&vm.settings.devices).await?;
    let device_writes = devices::claim(&inventory, &mut record.value, &node.name)?;
    let (after, write_set) = store
        .prepare_failover(&record, &node, &claims, with_operation.operation)
        .await?
        .ok_or_else(contended)?;
    let response = cx.vm_response(before, &after);
    Ok(PlannedChange {
        activity: Activity::Start,
        operation: Some(operation),
        vm: Some(after),
        write_set: write_set.and(device_writes),
        ..PlannedChange::no_op(response)
    })
}
