//! Updates a VM. After validation, one transaction changes its record, name, quota usage, node allocation and
//! operation.
//!
//! A VM's *generation* counts changes of its desired state. Its *guest data* is its SSH keys and user data.
//! Throughout, `view` is the stored VM with its node's latest report, `old` is its record, and `new` is the
//! changed record.

use std::collections::BTreeMap;

use hearth_service::error::ApiError;
use hearth_types::Labels;
use plasmavmc_client::settings::{VmConfig, VmSettings};
use plasmavmc_client::types::RestartPolicy;
use plasmavmc_client::update::VmUpdate;
use plasmavmc_core::admission::Activity;
use plasmavmc_core::{Desired, MAX_DISK_BYTES, OperationKind, VolumeRequestError};
use plasmavmc_store::WriteSet;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::config::required_features;
use plasmavmc_store::vm::identity::new_generation_id;
use plasmavmc_store::vm::update::rename_vm_writes;

use super::{constraints, data_disks, dedicated, disk_list, pci_devices, resize, settings, validate};
use crate::change::{Context, PlannedChange};
use crate::error::{invalid, precondition, vm_name_taken, volume_error};
use crate::placement::{devices, platform};
use crate::{App, Scope};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Validates an update request and plans its transaction.
pub async fn plan(cx: &Context<'_>, view: &VmView, request: &VmUpdate) -> Result<PlannedChange, ApiError> {
    let (new, related_writes) = apply(cx, view, request).await?;
    if changes_disks(&view.record.value, &new) {
        view.check_disks_present()?;
    }
    let (new, charges) = check_and_charge(cx.app, cx.scope, view, new).await?;
    let placement = constraints::plan(cx, view, &new).await?;
    let write_set = charges.and(related_writes).and(placement.write_set);
    let mut planned = plan_record_change(cx, view, new, write_set)?;
    // The change is complete only when the VM is on a node that satisfies it.
    if let Some(migration) = placement.migration
        && let Some(shown) = planned.response.get_mut("operation")
    {
        *shown = migration.to_string().into();
    }
    Ok(planned)
}

/// Returns the VM's record with the request applied, and the writes for its devices and data disks. The
/// caller must pass the record to [`check_and_charge`] and [`constraints::plan`].
pub(super) async fn apply(
    cx: &Context<'_>,
    view: &VmView,
    request: &VmUpdate,
) -> Result<(VmRecord, WriteSet), ApiError> {
    let app = cx.app;
    let scope = cx.scope;
    let old = &view.record.value;
    let mut new = old.clone();
    new.restart = request.restart.unwrap_or(old.restart);
    new.ha = request.ha.unwrap_or(old.ha);
    new.labels = apply_label_changes(&old.labels, &request.labels)?;
    new.settings = old.settings.patched(&request.settings).map_err(|error| {
        invalid(format!("invalid `settings`: {:.500}", error.to_string()))
            .hint("`GET /openapi.json` describes the API")
    })?;
    platform::resolve_aliases(scope.store, &mut new.settings).await?;
    pci_devices::require_support(scope, &new.settings).await?;
    let hypervisor = old.hypervisor.as_str();
    if let Some(disks) = &request.disks {
        new.disk_options = disk_list::resolve(scope, hypervisor, disks, &mut new.settings).await?;
    }
    if request.new_generation_id {
        disk_list::require_support(scope, hypervisor, "a generation ID").await?;
        new.generation_id = Some(new_generation_id());
    }

    let validated = validate::update(app, &new, request)?;
    if let Some(description) = &request.description {
        new.description.clone_from(description);
    }
    new.name = validated.name;
    new.groups = validated.groups;
    new.node_requirements.node_selector = validated.node_selector;
    new.resources.vcpus = validated.resources.vcpus;
    new.resources.memory_bytes = validated.resources.memory_bytes;
    if request.ssh_keys.is_some() {
        new.ssh_keys = validated.ssh_keys;
    }
    if request.user_data.is_some() {
        new.user_data = validated.user_data;
    }
    if let Some(disk_bytes) = request.disk_bytes {
        grow_root_disk(&mut new, disk_bytes)?;
    }
    let disk_writes = match &request.data_disks {
        Some(disks) => data_disks::apply(cx, view, &mut new, disks).await?,
        None => WriteSet::default(),
    };
    if request.disks.is_some() {
        disk_list::check_no_surplus_options(&new)?;
    }

    let device_writes = if request.settings.contains_key("devices") {
        devices::update(scope, old, &mut new).await?
    } else {
        WriteSet::default()
    };
    Ok((new, disk_writes.and(device_writes)))
}

/// Applies an earlier `config` to a VM whose disks are being replaced with earlier ones.
///
/// The VM takes the size, guest data, restart policy and settings of `config`, except that the root disk
/// never shrinks. The VM keeps its name, labels, network, devices, disk options, high availability,
/// deletion protection and the size of its boot volume.
///
/// Returns the next generation of the record, and the writes that must be committed with it.
pub async fn reconfigure(
    app: &App,
    scope: &Scope<'_>,
    view: &VmView,
    config: &VmConfig,
) -> Result<(VmRecord, WriteSet), ApiError> {
    let old = &view.record.value;
    let mut new = old.clone();
    new.resources.vcpus = config.vcpus;
    new.resources.memory_bytes = config.memory_bytes;
    if old.boot_volume().is_none() {
        new.resources.disk_bytes = config.disk_bytes.max(old.resources.disk_bytes);
    }
    new.ssh_keys.clone_from(&config.ssh_keys);
    new.user_data.clone_from(&config.user_data);
    // An HA VM cannot have the restart policy `never`, so it keeps its current policy.
    new.restart = match config.restart {
        Some(RestartPolicy::Never) if old.ha => old.restart,
        Some(restart) => restart,
        None => old.restart,
    };
    new.settings = config.settings.clone();
    new.settings.devices.clone_from(&old.settings.devices);
    // The NICs stay as they are, but their PCI addresses would not fit another chipset.
    if new.settings.is_i440fx() == old.settings.is_i440fx() {
        new.settings.nic_devices.clone_from(&old.settings.nic_devices);
    }
    new.settings
        .nic_devices
        .retain(|device| old.port(device.index).is_some());
    new.settings.deletion_protection = old.settings.deletion_protection;
    validate::changed_record(app, &new)?;
    check_and_charge(app, scope, view, new).await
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

/// Grows the disk that the VM boots from. That is its boot volume, or else a file on its node.
fn grow_root_disk(vm: &mut VmRecord, disk_bytes: u64) -> Result<(), ApiError> {
    let current_bytes = match vm.boot_volume() {
        Some(volume) => volume.size_bytes,
        None => vm.resources.disk_bytes,
    };
    if disk_bytes == current_bytes {
        return Ok(());
    }
    if let Some(volume) = vm.boot_volume() {
        let was_created_with_vm = volume.is_root_disk;
        if !was_created_with_vm {
            let message = format!("VM `{}` boots from the volume `{}`", vm.name, volume.name);
            return Err(invalid(message).hint("resize that with `hearth volume resize`"));
        }
    }
    if disk_bytes < current_bytes {
        let message = format!(
            "a root disk cannot shrink, and this one has {} MiB",
            current_bytes.div_ceil(MIB)
        );
        return Err(invalid(message).hint("give the new total size, not the increase"));
    }
    if disk_bytes > MAX_DISK_BYTES || !disk_bytes.is_multiple_of(MIB) {
        return Err(
            invalid(format!("invalid disk size of {disk_bytes} bytes")).hint(format!(
                "use a whole number of MiB, at most {} GiB",
                MAX_DISK_BYTES / GIB
            )),
        );
    }

    match vm.volumes.iter_mut().find(|volume| volume.boot) {
        Some(boot_volume) => boot_volume.size_bytes = disk_bytes,
        None => vm.resources.disk_bytes = disk_bytes,
    }
    Ok(())
}

/// Checks a changed record against the VM's state, node and project. Returns its next generation, and the
/// quota, allocation, usage and name updates to commit with it.
pub async fn check_and_charge(
    app: &App,
    scope: &Scope<'_>,
    view: &VmView,
    mut new: VmRecord,
) -> Result<(VmRecord, WriteSet), ApiError> {
    let old = &view.record.value;
    let drives = new.settings.cdrom_drives.unwrap_or(0);
    // Eject the CDs of removed drives.
    new.cdroms.retain(|drive, _| *drive <= drives);
    if new == *old {
        return Ok((old.next_generation(), WriteSet::default()));
    }
    dedicated::admit_change(app, scope, old, &new).await?;
    check_node(scope, old, &new).await?;
    if new.settings.shutdown_timeout_s != old.settings.shutdown_timeout_s {
        new.stop_timeout_s = settings::shutdown_timeout_s(&new.settings);
    }
    if new.ssh_keys != old.ssh_keys || new.user_data != old.user_data {
        new.updates.guest_data_revision += 1;
    }

    // Unless the VM is stopped and meant to stay so, a guest may be running with the old configuration.
    let guest_may_run = !view.stays_off();
    if new.ha != old.ha {
        // A running guest must not fail over until its node has confirmed that high availability is on.
        new.updates.ha_unconfirmed = new.ha && guest_may_run;
    }

    // A running guest may keep its old vCPUs and memory for a while. Until it releases them, the quota and
    // the node are charged for the larger of the size in use and the new size.
    let previously_charged = old.claim();
    let size_in_use = if guest_may_run {
        previously_charged
    } else {
        new.resources
    };
    new.keep_charged(size_in_use);
    let mut write_set = resize::charge(app, scope, old, &new).await?;
    write_set = write_set.and(scope.store.meter_change(old, &new, now_ms()).await?);
    if new.name != old.name {
        if let Some(existing) = scope.store.vm_by_name(old.project_id, &new.name).await? {
            return Err(vm_name_taken(&new.name, &old.project, existing.record.value.id));
        }
        write_set = write_set.and(rename_vm_writes(view, &new)?);
    }
    Ok((new.next_generation(), write_set))
}

/// Returns whether the change affects the node, as opposed to only the control plane.
fn affects_node(old: &VmRecord, new: &VmRecord) -> bool {
    // Deletion protection is the only setting that does not concern the node.
    let node_settings = |vm: &VmRecord| {
        let mut settings: VmSettings = vm.settings.clone();
        settings.deletion_protection = false;
        settings
    };
    node_settings(old) != node_settings(new)
        || old.name != new.name
        || old.ssh_keys != new.ssh_keys
        || old.user_data != new.user_data
        || old.resources != new.resources
        || old.volumes != new.volumes
        || old.disk_options != new.disk_options
        || old.generation_id != new.generation_id
        || old.ha != new.ha
        || old.restart != new.restart
        || old.cdroms != new.cdroms
        || old.ports() != new.ports()
        || old.nics.pending != new.nics.pending
}

fn changes_disks(old: &VmRecord, new: &VmRecord) -> bool {
    old.resources.disk_bytes != new.resources.disk_bytes || old.volumes != new.volumes
}

/// Rejects changes that the VM's node would ignore or could not apply.
async fn check_node(scope: &Scope<'_>, old: &VmRecord, new: &VmRecord) -> Result<(), ApiError> {
    if !affects_node(old, new) {
        return Ok(());
    }
    let name = &old.placement.node;
    let node = scope.store.node(name).await?;
    let features = node.as_ref().map(|node| node.view().features).unwrap_or_default();
    if let Some(node) = &node {
        platform::check_change(old, new, node)?;
    }
    let required_before = required_features(&old.settings);
    let required_after = required_features(&new.settings);
    let mut newly_required = required_after.difference(&required_before);
    if let Some(missing) = newly_required.find(|feature| !features.contains(*feature)) {
        return Err(precondition(format!(
            "node {name} lacks the feature `{missing}`, which these settings need"
        ))
        .hint("move the VM to a node that has it with `hearth vm migrate`"));
    }

    if new.ha && !old.ha {
        for volume in &new.volumes {
            crate::volume::actions::check_hypervisor_takes(scope, &new.hypervisor, new.ha, volume.class)
                .await?;
        }
        // Without a replica, a local volume ties the VM to its node.
        let has_local_volumes = new.local_volumes().next().is_some();
        if has_local_volumes && new.disks.replication.is_none() {
            return Err(volume_error(&VolumeRequestError::PinsHaVm));
        }
        // A node's *guard* is its fencing agent, which holds a lease while it runs.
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

/// Classifies the change as an activity, which decides whether other work on the VM delays or refuses it.
fn activity_of_change(old: &VmRecord, new: &VmRecord) -> Activity {
    if !affects_node(old, new) && !constraints::differ(old, new) {
        return Activity::Metadata;
    }
    // A VM that is being deleted accepts a `Resize` but refuses an `Update`. Its disks must not change any
    // more, so every change of such a VM counts as an `Update`.
    let is_being_deleted = old.desired == Desired::Deleted;
    if !changes_disks(old, new) || is_being_deleted {
        return Activity::Update;
    }
    // An unfinished import accepts a resize, which must not carry other changes along.
    if old.warm_import().is_some() {
        let mut unresized = new.clone();
        unresized.resources.disk_bytes = old.resources.disk_bytes;
        unresized.volumes.clone_from(&old.volumes);
        if affects_node(old, &unresized) || constraints::differ(old, new) {
            return Activity::Update;
        }
    }
    let keeps_sizes = old.resources.disk_bytes == new.resources.disk_bytes
        && old
            .volumes
            .iter()
            .zip(&new.volumes)
            .all(|(old, new)| old.size_bytes == new.size_bytes);
    if new.data_disks().count() < old.data_disks().count() {
        Activity::Detach
    } else if keeps_sizes {
        Activity::Attach
    } else {
        Activity::Resize
    }
}

/// Plans the transaction that stores the checked record `new`, together with `related_writes` and an
/// operation. The operation ends when the node has applied the change, or at once if the node is not
/// affected.
pub fn plan_record_change(
    cx: &Context<'_>,
    view: &VmView,
    mut new: VmRecord,
    related_writes: WriteSet,
) -> Result<PlannedChange, ApiError> {
    // `OperationKind` has no variant for updates, because older servers could not read one. The operation is
    // therefore stored as a `Start`, and shown to users as "update".
    let mut operation = cx
        .begin_operation(OperationKind::Start, &mut new)
        .with_display_kind("update");
    if view.is_off() {
        // The update does not start a guest that is off, so the operation must not wait for it to run.
        operation.goal.desired = Desired::Stopped;
    }

    let activity = activity_of_change(&view.record.value, &new);
    if !affects_node(&view.record.value, &new) {
        let failure = None;
        operation = operation.end(failure, now_ms());
    }
    cx.plan_vm_update(activity, operation, view, new, related_writes)
}
