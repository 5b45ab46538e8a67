//! Updates a VM. After validation, one transaction changes its record, name, quota usage, node allocation and
//! operation.
//!
//! A VM's *generation* counts changes of its desired state. Its *guest data* is its SSH keys and user data. A
//! node's *guard* is its fencing agent.

use std::collections::BTreeMap;

use hearth_service::error::ApiError;
use hearth_types::Labels;
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_client::types::RestartPolicy;
use plasmavmc_client::update::VmUpdate;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, MAX_VOLUME_BYTES, OperationKind, VolumeRequestError};
use plasmavmc_store::WriteSet;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::config::required_features;
use plasmavmc_store::vm::update::rename_vm_writes;

use super::{resize, settings, validate};
use crate::change::{Context, PlannedChange};
use crate::error::{invalid, precondition, vm_name_taken, volume_error};
use crate::placement::{devices, platform};
use crate::{App, Scope};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

pub async fn plan(cx: &Context<'_>, before: &VmView, request: &VmUpdate) -> Result<PlannedChange, ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let old = &before.record.value;
    let mut after = old.clone();
    after.restart = request.restart.unwrap_or(old.restart);
    after.ha = request.ha.unwrap_or(old.ha);
    after.labels = apply_label_changes(&old.labels, &request.labels)?;
    after.settings = old.settings.patched(&request.settings).map_err(|error| {
        invalid(format!("invalid `settings`: {:.500}", error.to_string()))
            .hint("`GET /openapi.json` describes the API")
    })?;
    platform::resolve_aliases(scope.store, &mut after.settings).await?;

    let vm_request = validate::update(app, &after, request)?;
    if let Some(description) = &request.description {
        after.description.clone_from(description);
    }
    after.name = vm_request.name;
    after.resources.vcpus = vm_request.resources.vcpus;
    after.resources.memory_bytes = vm_request.resources.memory_bytes;
    if request.ssh_keys.is_some() {
        after.ssh_keys = vm_request.ssh_keys;
    }
    if request.user_data.is_some() {
        after.user_data = vm_request.user_data;
    }
    if let Some(disk_bytes) = request.disk_bytes {
        grow_root_disk(app, &mut after, disk_bytes)?;
        if changes_disks(old, &after) {
            before.check_disks_present()?;
        }
    }

    let device_writes = if request.settings.contains_key("devices") {
        devices::update(scope, old, &mut after).await?
    } else {
        WriteSet::default()
    };
    let (after, write_set) = prepare(app, scope, before, after).await?;
    plan_record_change(cx, before, after, write_set.and(device_writes))
}

/// Applies an earlier `config` to a VM whose disks are being replaced with earlier ones.
///
/// The VM takes the size, guest data, restart policy and settings of `config`, except that the root disk
/// never shrinks. The VM keeps its name, labels, network, devices, high availability, deletion protection
/// and the size of its boot volume.
///
/// Returns the next generation of the record, and the writes that must be committed with it.
pub async fn reconfigure(
    app: &App,
    scope: &Scope<'_>,
    before: &VmView,
    config: &VmConfig,
) -> Result<(VmRecord, WriteSet), ApiError> {
    let old = &before.record.value;
    let mut after = old.clone();
    after.resources.vcpus = config.vcpus;
    after.resources.memory_bytes = config.memory_bytes;
    if old.boot_volume().is_none() {
        after.resources.disk_bytes = config.disk_bytes.max(old.resources.disk_bytes);
    }
    after.ssh_keys.clone_from(&config.ssh_keys);
    after.user_data.clone_from(&config.user_data);
    // An HA VM cannot have the restart policy `never`, so it keeps its current policy.
    after.restart = match config.restart {
        Some(RestartPolicy::Never) if old.ha => old.restart,
        Some(restart) => restart,
        None => old.restart,
    };
    after.settings = config.settings.clone();
    after.settings.devices.clone_from(&old.settings.devices);
    after.settings.deletion_protection = old.settings.deletion_protection;
    validate::changed_record(app, &after)?;
    prepare(app, scope, before, after).await
}

/// Sets each label that has a value in `changes`, and removes each label that has `None`.
fn apply_label_changes(
    labels: &Labels,
    changes: &BTreeMap<String, Option<String>>,
) -> Result<Labels, ApiError> {
    let mut merged = BTreeMap::from(labels.clone());
    for (key, value) in changes {
        match value {
            Some(value) => merged.insert(key.clone(), value.clone()),
            None => merged.remove(key),
        };
    }
    Labels::try_from(merged).map_err(|error| invalid(error.to_string()))
}

fn grow_root_disk(app: &App, vm: &mut VmRecord, disk_bytes: u64) -> Result<(), ApiError> {
    let name = &vm.name;
    let max_bytes = match vm.boot_volume() {
        Some(_) => MAX_VOLUME_BYTES,
        None => app.config().limits().max_disk_bytes,
    };
    // The size is stored in the boot volume, or in the VM's resources if the VM has no boot volume.
    let size_bytes = match vm.volumes.iter_mut().find(|volume| volume.boot) {
        // `is_root_disk` marks a volume that was created with the VM. Any other volume is resized on its own.
        Some(volume) if !volume.is_root_disk && volume.size_bytes != disk_bytes => {
            let volume = &volume.name;
            return Err(invalid(format!("VM `{name}` boots from the volume `{volume}`"))
                .hint("resize that with `hearth volume resize`"));
        }
        Some(volume) => &mut volume.size_bytes,
        None => &mut vm.resources.disk_bytes,
    };
    if disk_bytes == *size_bytes {
        return Ok(());
    }
    if disk_bytes < *size_bytes {
        let message = format!(
            "a root disk cannot shrink, and this one has {} MiB",
            size_bytes.div_ceil(MIB)
        );
        return Err(invalid(message).hint("give the new total size, not the increase"));
    }
    if disk_bytes > max_bytes || !disk_bytes.is_multiple_of(MIB) {
        return Err(
            invalid(format!("invalid disk size of {disk_bytes} bytes")).hint(format!(
                "use a whole number of MiB, at most {} GiB",
                max_bytes / GIB
            )),
        );
    }
    *size_bytes = disk_bytes;
    Ok(())
}

/// Checks a changed record against the VM's state, node and project. Returns its next generation, and the
/// quota, allocation, usage and name updates to commit with it.
pub async fn prepare(
    app: &App,
    scope: &Scope<'_>,
    before: &VmView,
    mut after: VmRecord,
) -> Result<(VmRecord, WriteSet), ApiError> {
    let old = &before.record.value;
    let drives = after.settings.cdrom_drives.unwrap_or(0);
    // Eject the CDs of removed drives.
    after.cdroms.retain(|drive, _| *drive <= drives);
    if after == *old {
        return Ok((old.next_generation(), WriteSet::default()));
    }
    check_node(scope, old, &after).await?;
    if after.settings.shutdown_timeout_s != old.settings.shutdown_timeout_s {
        after.stop_timeout_s = settings::shutdown_timeout_s(&after.settings);
    }
    if after.ssh_keys != old.ssh_keys || after.user_data != old.user_data {
        after.updates.guest_data_revision += 1;
    }
    if after.ha != old.ha {
        // A running guest may fail over only after its node confirms that the guard covers it.
        after.updates.ha_unconfirmed = after.ha && !before.stays_off();
    }

    // A running guest may keep its old size for a while, and is charged for it until then.
    let in_use = if before.stays_off() {
        after.resources
    } else {
        old.claim()
    };
    after.keep_charged(in_use);
    let mut write_set = resize::charge(app, scope, old, &after).await?;
    write_set = write_set.and(scope.store.meter_change(old, &after, now_ms()).await?);
    if after.name != old.name {
        if let Some(existing) = scope.store.vm_by_name(old.project_id, &after.name).await? {
            return Err(vm_name_taken(&after.name, &old.project, existing.record.value.id));
        }
        write_set = write_set.and(rename_vm_writes(before, &after)?);
    }
    Ok((after.next_generation(), write_set))
}

/// Returns whether the change affects the node, as opposed to only the control plane.
fn affects_node(before: &VmRecord, after: &VmRecord) -> bool {
    // Deletion protection is the only setting that does not concern the node.
    let node_settings = |vm: &VmRecord| {
        let mut settings: VmSettings = vm.settings.clone();
        settings.deletion_protection = false;
        settings
    };
    node_settings(before) != node_settings(after)
        || before.name != after.name
        || before.ssh_keys != after.ssh_keys
        || before.user_data != after.user_data
        || before.resources != after.resources
        || before.volumes != after.volumes
        || before.ha != after.ha
        || before.restart != after.restart
        || before.cdroms != after.cdroms
        || before.ports() != after.ports()
}

fn changes_disks(before: &VmRecord, after: &VmRecord) -> bool {
    before.resources.disk_bytes != after.resources.disk_bytes || before.volumes != after.volumes
}

/// Rejects changes that the VM's node would ignore or could not apply.
async fn check_node(scope: &Scope<'_>, before: &VmRecord, after: &VmRecord) -> Result<(), ApiError> {
    if !affects_node(before, after) {
        return Ok(());
    }
    let name = &before.placement.node;
    let node = scope.store.node(name).await?;
    let features = node.as_ref().map(|node| node.view().features).unwrap_or_default();
    if let Some(node) = &node {
        platform::check_change(before, after, node)?;
    }
    let required_before = required_features(&before.settings);
    let required_after = required_features(&after.settings);
    let mut newly_required = required_after.difference(&required_before);
    if let Some(missing) = newly_required.find(|feature| !features.contains(*feature)) {
        return Err(precondition(format!(
            "node {name} lacks the feature `{missing}`, which these settings need"
        ))
        .hint("move the VM to a node that has it with `hearth vm migrate`"));
    }

    if after.ha && !before.ha {
        // Without a replica, a local volume ties the VM to its node.
        let has_local_volumes = after.local_volumes().next().is_some();
        if has_local_volumes && after.disks.replication.is_none() {
            return Err(volume_error(&VolumeRequestError::PinsHaVm));
        }
        let guards = scope.store.guards().await?;
        let has_running_guard = guards.get(name).is_some_and(|guard| guard.has_lease);
        if !has_running_guard {
            return Err(precondition(format!(
                "node {name} has no running guard, which highly available VMs require"
            ))
            .hint("see docs/guides/fencing.md"));
        }
    }
    Ok(())
}

/// Plans replacing the VM's record with `after`. The operation ends when the node has applied the change, or
/// at once if the node is not affected.
pub fn plan_record_change(
    cx: &Context<'_>,
    before: &VmView,
    mut after: VmRecord,
    extra: WriteSet,
) -> Result<PlannedChange, ApiError> {
    let old = &before.record.value;
    // Older servers cannot read a new kind, so the operation is stored as a `Start` with another name.
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut after)
        .with_display_kind("update");
    if before.is_off() {
        // A guest that has shut itself down stays off.
        operation.goal.desired = Desired::Stopped;
    }
    // The activity decides whether other work on the VM delays or refuses this change.
    let activity = if changes_disks(old, &after) {
        if old.desired == Desired::Deleted {
            // A deletion refuses an `Update`, but would let a `Resize` run.
            Activity::Update
        } else {
            Activity::Resize
        }
    } else if affects_node(old, &after) {
        Activity::Update
    } else {
        let failure = None;
        operation = operation.end(failure, now_ms());
        Activity::Metadata
    };
    cx.plan_vm_update(activity, operation, before, after, extra)
}
