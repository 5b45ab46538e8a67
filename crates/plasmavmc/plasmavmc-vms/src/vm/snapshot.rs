//! VM snapshots: creation, listing, rollback and deletion. Each request commits one transaction, and the VM's
//! node then does the disk work.
//!
//! A snapshot is stored in two parts. Its *entry* in the VM's record holds its state. Its own *record* holds
//! its description and the VM's configuration at the time.

use hearth_api::labels;
use hearth_api::references::is_meant;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use iam_client::projects::ResourceKind;
use plasmavmc_client::labels::LabelsUpdate;
use plasmavmc_client::snapshots::{VmSnapshot, VmSnapshotCreate, VmSnapshotState as State};
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, Hypervisor, OperationKind};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::operation::replace_operation_writes;
use plasmavmc_store::quota::quota_op;
use plasmavmc_store::records::{OperationRecord, Rollback, SnapshotEntry, VmRecord};
use plasmavmc_store::time::{created_at_ms, now_ms, rfc3339};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::snapshot::{self, SNAPSHOTS_FEATURE, SnapshotRecord};
use plasmavmc_store::{WriteSet, encode, keys, unchanged};
use serde_json::json;

use super::{identity, update};
use crate::App;
use crate::app::idempotency::IdempotencyKey;
use crate::change::{Context, PlannedChange};
use crate::error::invalid;
use crate::lookup::find_vm;
use crate::references::SNAPSHOT;
use crate::volume::protection;

/// Maximum number of snapshots per VM. Each adds a layer that reads may have to traverse.
pub const MAX_SNAPSHOTS: usize = 32;
const MAX_DESCRIPTION_CHARS: usize = 1024;

fn precondition_error(message: String, hint: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::FailedPrecondition, message).hint(hint)
}

fn find_entry<'a>(vm: &'a VmRecord, name: &str) -> Result<&'a SnapshotEntry, ApiError> {
    let matching = vm
        .snapshots
        .entries
        .iter()
        .find(|entry| entry.name.as_str() == name && is_meant(SNAPSHOT, name, &entry.id));
    matching.ok_or_else(|| {
        ApiError::new(
            ErrorKind::NotFound,
            format!("VM `{}` has no snapshot `{name}`", vm.name),
        )
        .hint(format!(
            "list its snapshots with `hearth vm snapshot list {}`",
            vm.name
        ))
    })
}

/// Looks up a snapshot, and fails unless it is ready for a rollback or clone.
pub fn find_ready<'a>(vm: &'a VmRecord, name: &str) -> Result<&'a SnapshotEntry, ApiError> {
    let entry = find_entry(vm, name)?;
    if entry.state == State::Ready {
        return Ok(entry);
    }
    let hint = format!("see `hearth vm snapshot show {} {name}`", vm.name);
    Err(precondition_error(
        format!("snapshot `{name}` is not ready: its state is `{}`", entry.state),
        hint,
    ))
}

/// Fails unless the VM's hypervisor supports snapshots and its node is reachable.
pub(crate) fn check_can_snapshot(view: &VmView) -> Result<(), ApiError> {
    let vm = &view.record.value;

    if vm.hypervisor != Hypervisor::KVM {
        let message = format!("{} does not support snapshots and clones", vm.hypervisor.as_str());
        return Err(precondition_error(message, "use the hypervisor `kvm`"));
    }
    let name = &vm.placement.node;
    if !view.node_alive {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("node {name} of VM `{}` is unreachable", vm.name),
        )
        .hint("check `hearth node list` and try again when the node is ready"));
    }
    Ok(())
}

fn snapshot_response(vm: &VmRecord, entry: &SnapshotEntry, record: Option<&SnapshotRecord>) -> VmSnapshot {
    let volumes = vm
        .volumes
        .iter()
        .filter(|volume| entry.volumes.contains(&volume.id));
    let mut response = VmSnapshot::default();
    response.id = entry.id.to_string();
    response.name = entry.name.to_string();
    response.vm = vm.name.to_string();
    response.description = record
        .map(|record| record.description.clone())
        .unwrap_or_default();
    response.labels = record.map(|record| record.labels.clone()).unwrap_or_default();
    response.state = entry.state;
    response.state_reason.clone_from(&entry.reason);
    response.consistent = entry.consistent;
    response.volumes = volumes.map(|volume| volume.name.to_string()).collect();
    response.size_bytes = entry.size_bytes;
    response.vcpus = record.map(|record| record.config.vcpus);
    response.memory_bytes = record.map(|record| record.config.memory_bytes);
    response.created_at = rfc3339(created_at_ms(&entry.id));
    response.operation = entry.operation.map(|id| id.to_string());
    response
}

/// Creates an operation that runs alongside the VM's latest operation. Neither supersedes the other.
///
/// An ordinary operation ends when the VM reaches the operation's goal. This one must end only with the
/// node's report on the snapshot, so its goal is a generation that the VM never reaches.
fn side_operation(cx: &Context<'_>, vm: &VmRecord, kind: &'static str) -> OperationRecord {
    // The VM is cloned so that its record keeps its latest operation. Older servers cannot read a new kind,
    // so `Create` is stored.
    let mut operation = cx
        .begin_operation(OperationKind::Create, &mut vm.clone())
        .with_display_kind(kind);
    operation.goal.generation = u64::MAX;
    operation
}

pub async fn list(app: &App, ctx: &OpContext, project: &str, vm: &str) -> Result<Vec<VmSnapshot>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.snapshot.list", project)?;
    let vm = find_vm(&scope, vm).await?.record.value;
    let prefix = snapshot::keys_of(vm.project_id, vm.id);
    let records = scope.store.list_all::<SnapshotRecord>(&prefix).await?;
    let mut snapshots = Vec::new();
    for entry in &vm.snapshots.entries {
        let record = records.iter().find(|record| record.value.id == entry.id);
        snapshots.push(snapshot_response(&vm, entry, record.map(|record| &record.value)));
    }
    Ok(snapshots)
}

pub async fn get(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    name: &str,
) -> Result<VmSnapshot, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.snapshot.list", project)?;
    let vm = find_vm(&scope, vm).await?.record.value;
    let entry = find_entry(&vm, name)?;
    let record = scope.store.snapshot(&vm, entry.id).await?;
    Ok(snapshot_response(&vm, entry, record.as_ref()))
}

/// Changes a snapshot's labels. They are not in the VM's record, so the change waits for nothing.
#[hearth_service::boxed]
pub async fn update_labels(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    name: &str,
    update: &LabelsUpdate,
    key: &IdempotencyKey,
) -> Result<VmSnapshot, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.snapshot.create", project)?;
    let idempotent = scope.idempotent_request(key, "update_vm_snapshot", &(vm, name, update))?;
    labels::require_support(scope.store.client(), !update.labels.is_empty()).await?;
    idempotent
        .run(|| async {
            let vm = find_vm(&scope, vm).await?.record.value;
            let entry = find_entry(&vm, name)?;
            let record_key = snapshot::key(&vm, entry.id);
            let Some(mut record) = scope.store.get::<SnapshotRecord>(&record_key).await? else {
                let message =
                    format!("snapshot `{name}` was recovered without its settings, and cannot have labels");
                return Err(precondition_error(message, "take a new snapshot"));
            };
            record.value.labels = labels::patched(&record.value.labels, &update.labels)?;
            let response = snapshot_response(&vm, entry, Some(&record.value));
            let mut write_set = idempotent.write_set(&response)?;
            write_set.guards.push(unchanged(&record_key, record.revision));
            write_set.writes.push(encode(&record_key, &record.value)?);
            let committed = scope.store.commit("changing a snapshot", write_set).await?;
            Ok(committed.then_some(response))
        })
        .await
}

/// Checks the request and the VM's limit on snapshots. Returns the new snapshot's name.
fn validate_create(vm: &VmRecord, request: &VmSnapshotCreate) -> Result<Name, ApiError> {
    let name: Name = request
        .name
        .parse()
        .map_err(|error| invalid(format!("invalid snapshot name: {error}")))?;
    if request.description.chars().count() > MAX_DESCRIPTION_CHARS {
        return Err(invalid(format!(
            "the description has more than {MAX_DESCRIPTION_CHARS} characters"
        ))
        .hint("shorten it"));
    }
    if find_entry(vm, name.as_str()).is_ok() {
        let message = format!("VM `{}` already has a snapshot `{name}`", vm.name);
        return Err(ApiError::new(ErrorKind::AlreadyExists, message)
            .hint("choose another name, or delete that snapshot first"));
    }
    if vm.snapshots.entries.len() >= MAX_SNAPSHOTS {
        let message = format!(
            "VM `{}` has reached its limit of {MAX_SNAPSHOTS} snapshots",
            vm.name
        );
        return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
            .hint("delete one with `hearth vm snapshot delete`"));
    }
    Ok(name)
}

pub(crate) async fn plan_create(
    cx: &Context<'_>,
    before: &VmView,
    request: &VmSnapshotCreate,
) -> Result<PlannedChange, ApiError> {
    let scope = cx.scope;
    let old = &before.record.value;
    let name = validate_create(old, request)?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    check_can_snapshot(before)?;
    before.check_disks_present()?;

    // A snapshot counts as volume storage with the full size of its disks.
    let volumes = || old.volumes.iter().filter(|volume| !volume.detaching);
    let size_bytes = old.resources.disk_bytes + volumes().map(|volume| volume.size_bytes).sum::<u64>();
    let inputs = scope.store.placement_inputs(old.project_id, []).await?;
    let mut quota = inputs.quota;
    // Count after reading the quota. Every snapshot creation rewrites the quota record, so the guard on its
    // revision fails if the count is out of date.
    let snapshots = scope.store.count_snapshots(old.project_id).await?;
    scope
        .store
        .limits(old.project_id)
        .await?
        .admit_one(ResourceKind::Snapshots, snapshots)?;
    let added_volumes = 0;
    quota.value.used = inputs
        .limits
        .admit_volume(quota.value.used, added_volumes, size_bytes)
        .map_err(|over| {
            ApiError::new(ErrorKind::ResourceExhausted, over.to_string()).hint(
                "a snapshot counts as volume storage with the size of its disks; \
                 delete snapshots or ask for a higher quota",
            )
        })?;

    let operation = side_operation(cx, old, "create_snapshot");
    let entry = SnapshotEntry {
        id: cx.id,
        name: name.clone(),
        state: State::Creating,
        reason: None,
        consistent: false,
        volumes: volumes()
            .filter(|volume| !volume.boot)
            .map(|volume| volume.id)
            .collect(),
        size_bytes,
        operation: Some(operation.id),
    };
    let record = SnapshotRecord {
        version: VERSION,
        id: entry.id,
        description: request.description.clone(),
        created_by: cx.actor.to_owned(),
        config: old.config(),
        identity: Some(old.identity()),
        labels: request.labels.clone(),
    };
    let write_set = WriteSet {
        guards: vec![unchanged(&keys::quota(old.project_id), quota.revision)],
        writes: vec![
            quota_op(old.project_id, &quota.value)?,
            encode(&snapshot::key(old, entry.id), &record)?,
        ],
    };

    let response = snapshot_response(old, &entry, Some(&record));
    let mut after = old.next_generation();
    after.snapshots.entries.push(entry);
    // The VM's disks now have layers, so it may run only on a node that supports snapshots.
    after
        .node_requirements
        .features
        .insert(SNAPSHOTS_FEATURE.to_owned());
    Ok(PlannedChange {
        response: json!(response),
        ..cx.plan_vm_update(Activity::Snapshot, operation, before, after, write_set)?
    })
}

pub(crate) async fn plan_delete(
    cx: &Context<'_>,
    before: &VmView,
    name: &str,
) -> Result<PlannedChange, ApiError> {
    let scope = cx.scope;
    let old = &before.record.value;
    let mut entry = find_entry(old, name)?.clone();

    if old
        .snapshots
        .rollback
        .is_some_and(|rollback| rollback.snapshot == entry.id)
    {
        return Err(precondition_error(
            format!("VM `{}` is being rolled back to that snapshot", old.name),
            "try again when that has finished",
        ));
    }
    let record = scope.store.snapshot(old, entry.id).await?;
    let open_operation = match entry.operation {
        Some(id) => scope
            .store
            .operation(old.project_id, id)
            .await?
            .filter(|open| open.value.is_open()),
        None => None,
    };
    if entry.state == State::Deleting && open_operation.is_some() {
        let response = snapshot_response(old, &entry, record.as_ref());
        return Ok(PlannedChange::no_op(json!(response)));
    }

    let operation = side_operation(cx, old, "delete_snapshot");
    let mut write_set = WriteSet::default();
    // An open operation now means that the snapshot is still being created. The deletion supersedes it.
    if let Some(open) = open_operation {
        let ended = open
            .value
            .clone()
            .end(Some(operation.superseded_message()), now_ms());
        write_set = write_set.and(replace_operation_writes(&open, &ended)?);
    }

    entry.state = State::Deleting;
    entry.reason = None;
    entry.operation = Some(operation.id);
    let mut after = old.next_generation();
    for existing in &mut after.snapshots.entries {
        if existing.id == entry.id {
            existing.clone_from(&entry);
        }
    }
    Ok(PlannedChange {
        response: json!(snapshot_response(old, &entry, record.as_ref())),
        ..cx.plan_vm_update(Activity::DeleteSnapshot, operation, before, after, write_set)?
    })
}

pub(crate) async fn plan_rollback(
    cx: &Context<'_>,
    before: &VmView,
    name: &str,
) -> Result<PlannedChange, ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let old = &before.record.value;
    let entry = find_ready(old, name)?;
    let snapshot = entry.id;
    check_can_snapshot(before)?;
    let protection_guards = protection::check_volumes_of(scope.store, old, |attachment| {
        attachment.boot || entry.volumes.contains(&attachment.id)
    })
    .await?;

    // A snapshot that was recovered from its node has no record, so the VM keeps its configuration.
    let (mut config, saved_identity) = match scope.store.snapshot(old, snapshot).await? {
        Some(record) => (record.config, record.identity),
        None => (old.config(), None),
    };
    let mut saved_identity = saved_identity.unwrap_or_else(|| old.identity_with(&config));
    // The VM keeps its primary address, whether it is running or not. A saved static address stays, because it
    // shows whether the guest must be reconfigured.
    let primary = old.primary_port();
    if let Some(saved) = saved_identity.nics.iter_mut().find(|nic| nic.index == 0)
        && !saved.static_ipv4
        && !primary.options.bridged.static_ipv4
    {
        saved.address = Some(primary.address);
    }
    // Disks never shrink.
    config.disk_bytes = old.resources.disk_bytes;
    let (mut vm, write_set) = update::reconfigure(app, scope, before, &config).await?;
    let identity_writes = Box::pin(identity::restore(app, scope, before, &mut vm, &saved_identity)).await?;
    let write_set = write_set.and(identity_writes);

    // Raising the boot generation makes a running guest boot again, from the rolled-back disks.
    vm.boot_generation = vm.generation;
    vm.renew_generation_id();
    vm.paused = false;
    // Older servers cannot read a new kind, so `Start` is stored.
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut vm)
        .with_display_kind("rollback");
    if before.is_off() {
        operation.goal.desired = Desired::Stopped;
    }
    vm.snapshots.rollback = Some(Rollback {
        operation: operation.id,
        snapshot,
    });
    cx.plan_vm_update(
        Activity::Rollback,
        operation,
        before,
        vm,
        write_set.and(protection_guards),
    )
}
