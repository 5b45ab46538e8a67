//! Replaces a VM's root disk in one operation. The VM keeps its ID, name, NICs and other volumes.
//!
//! ```text
//!   checks ──> queued job: fetch the image, or ──> checks again, ──> the node moves the old disk to the
//!              move the boot volume to the node    one transaction   trash, and creates the new one
//!              '──── the VM is untouched; can be cancelled ────'
//! ```
//!
//! `plasmavmc_store::vm::rebuild` describes the steps after the transaction.

use feature_tables::tables::plasmavmc::REBUILDS;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::exact_size;
use plasmavmc_client::settings::VmSettings;
use plasmavmc_client::update::{REBUILD_FEATURE, VmRebuild};
use plasmavmc_core::admission::{Activity, Verdict};
use plasmavmc_core::{Desired, Hypervisor, MAX_DISK_BYTES, OperationKind};
use plasmavmc_store::records::{CloneSource, ImageReference, Rebuild, VmRecord};
use plasmavmc_store::trash::TrashRecord;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::power::{BootFrom, DesiredState};
use plasmavmc_store::vm::snapshot::SNAPSHOTS_FEATURE;
use plasmavmc_store::volume::VolumeWrite;
use plasmavmc_store::{WriteSet, encode, keys, unchanged};
use uuid::Uuid;

use super::{constraints, nic, settings, snapshot, update, validate};
use crate::change::admission::Admission;
use crate::change::subject::required_destination;
use crate::change::{Context, PlannedChange, Subject, SubjectIds};
use crate::error::{invalid, precondition};
use crate::image::contents::defaults_of_vm;
use crate::image::usable::{usable_disk, usable_kernel};
use crate::jobs::Job;
use crate::lookup::find_vm;
use crate::volume::replica::check_replica_not_last_copy;
use crate::volume::{actions, disk_move, protection};

const MIB: u64 = 1 << 20;

/// Validates a rebuild and plans its transaction. The subject's volume is the new boot volume, if any.
#[hearth_service::boxed]
pub async fn plan(
    cx: &Context<'_>,
    subject: &Subject,
    request: &VmRebuild,
) -> Result<PlannedChange, ApiError> {
    let view = subject.vm()?;
    check_request(request)?;
    super::container::check_not_container(&view.record.value, "be rebuilt")?;
    let protection_guards = check_rebuildable(cx, view).await?;

    // Build the new record, and charge for it.
    let mut changes = request.update.clone();
    changes.disk_bytes = None;
    let (mut vm, update_writes) = update::apply(cx, view, &changes).await?;
    let source = use_source(cx, subject, request, &mut vm).await?;
    validate::changed_record(cx.app, &vm)?;
    let placement = constraints::plan(cx, view, &vm).await?;
    vm.snapshots.clone_source = source.clone_of;
    vm.snapshots.mark_lost_by_rebuild();
    let mut vm = with_power_state(view, &vm, request.start);
    let nic_writes = nic::apply_pending(cx.scope, &mut vm).await?;
    let (mut vm, charges) = update::check_and_charge(cx.app, cx.scope, view, vm).await?;

    // Tell the node to retire the old disk.
    let trash_item = Uuid::now_v7();
    vm.disks.rebuild = Some(Box::new(Rebuild {
        generation: vm.generation,
        trash_item,
        boot_volume: subject.volume.as_ref().map(|volume| volume.value.id),
    }));
    let mut write_set = trash_item_writes(cx, view, trash_item)
        .await?
        .and(protection_guards)
        .and(update_writes)
        .and(source.write_set)
        .and(placement.write_set)
        .and(nic_writes)
        .and(charges);
    write_set.writes.extend(vm.restart_replication()?);

    // Older servers cannot read a new kind of operation, so it is stored as a `Start`.
    let operation = cx
        .begin_operation(OperationKind::Start, &mut vm)
        .with_display_kind("rebuild");
    let mut rebuilt = vm.clone();
    rebuilt.switch_root_disk();
    Ok(PlannedChange {
        response: cx.vm_response(view, &rebuilt),
        ..cx.plan_vm_update(Activity::Restore, operation, view, vm, write_set)?
    })
}

/// Brings the contents of the new root disk to the VM's node, which checks that it can create the disk. The VM
/// is not changed, and keeps running.
#[hearth_service::boxed]
pub(crate) async fn prepare(
    job: &Job,
    cx: &Context<'_>,
    ids: SubjectIds,
    request: &VmRebuild,
) -> Result<(), ApiError> {
    disk_move::move_to_vm_node(job, cx, ids).await?;
    if request.boot_volume.is_none() {
        let image = match &request.image {
            Some(name) => Some(ImageReference::from(&usable_disk(cx.scope, name).await?.value)),
            None => None,
        };
        let vm = job.vm().await?.record.value;
        let detail = format!("on node {}", vm.placement.node);
        job.step("preparing the new disk", Some(detail)).await?;
        cx.app.hub().prepare_rebuild(&vm, image.as_ref()).await?;
    }
    job.store().fail_points().reach("rebuild.prepared").await;
    Ok(())
}

fn requested_size(request: &VmRebuild) -> Option<u64> {
    request.disk_bytes.or(request.update.disk_bytes)
}

fn check_request(request: &VmRebuild) -> Result<(), ApiError> {
    let sources = [&request.image, &request.boot_volume, &request.clone];
    let source_count = sources.into_iter().flatten().count();
    if source_count > 1 || (source_count == 0 && request.disk_bytes.is_none()) {
        return Err(
            invalid("a rebuild needs exactly one source for the new root disk")
                .hint("give `image`, `boot_volume` or `clone`, or only `disk_bytes` for an empty disk"),
        );
    }
    if request.clone_snapshot.is_some() && request.clone.is_none() {
        return Err(invalid("`clone_snapshot` needs `clone`").hint("name the VM that has the snapshot"));
    }
    if request.boot_volume.is_some() && requested_size(request).is_some() {
        return Err(invalid("a boot volume cannot be combined with a disk size")
            .hint("resize the volume with `hearth volume resize`"));
    }
    if request
        .update
        .disk_bytes
        .is_some_and(|bytes| requested_size(request) != Some(bytes))
    {
        return Err(invalid("`disk_bytes` and `update.disk_bytes` differ").hint("give one of them"));
    }
    Ok(())
}

/// Checks that the old root disk may be given up. Returns guards on the protection of a root volume.
async fn check_rebuildable(cx: &Context<'_>, view: &VmView) -> Result<WriteSet, ApiError> {
    let vm = &view.record.value;
    let store = cx.scope.store;
    cx.scope.require(&REBUILDS).await?;
    settings::check_unprotected(vm)?;
    // A boot volume that the VM does not own is detached, and its next VM would delete the snapshots in it.
    if let Some(volume) = vm.boot_volume().filter(|volume| !volume.is_root_disk)
        && let Some(snapshot) = vm.snapshots.entries.first()
    {
        let message = format!(
            "the boot volume `{}` cannot be detached, because it is part of the snapshot `{}`",
            volume.name, snapshot.name
        );
        return Err(precondition(message).hint("delete the VM's snapshots first"));
    }
    let name = &vm.placement.node;
    let Some(node) = store.node(name).await?.filter(|node| node.alive) else {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("node {name} of VM `{}` is unreachable", vm.name),
        )
        .hint("check `hearth node list` and try again when the node is ready"));
    };
    if !node.view().features.contains(REBUILD_FEATURE) {
        return Err(
            precondition(format!("the agent of node {name} cannot rebuild a VM")).hint("upgrade that node"),
        );
    }
    check_replica_not_last_copy(view)?;
    protection::check_volumes_of(store, vm, |volume| volume.boot && volume.is_root_disk).await
}

/// What a new root disk needs besides the changes to the VM's record.
#[derive(Default)]
struct Source {
    clone_of: Option<CloneSource>,
    write_set: WriteSet,
}

/// Gives `vm` the image and size of its new root disk.
async fn use_source(
    cx: &Context<'_>,
    subject: &Subject,
    request: &VmRebuild,
    vm: &mut VmRecord,
) -> Result<Source, ApiError> {
    if request.boot_volume.is_some() {
        return use_boot_volume(cx, subject, vm).await;
    }
    if let Some(name) = &request.clone {
        return use_clone(cx, request, name, vm).await;
    }
    let Some(name) = &request.image else {
        vm.image = None;
        set_size(vm, requested_size(request), MIB)?;
        return Ok(Source::default());
    };
    let image = usable_disk(cx.scope, name).await?;
    vm.image = Some(ImageReference::from(&image.value));
    inherit_hardware(vm, &image.value.defaults.settings);
    set_size(vm, requested_size(request), image.value.virtual_size_bytes)?;
    let mut guards = vec![unchanged(&image.value.key(), image.revision)];
    if let Some(name) = &image.value.defaults.kernel
        && vm.hypervisor != Hypervisor::KVM
    {
        let kernel = usable_kernel(cx.scope, name).await?;
        vm.microvm.kernel = Some(ImageReference::from(&kernel.value));
        guards.push(unchanged(&kernel.value.key(), kernel.revision));
    }
    Ok(Source {
        clone_of: None,
        write_set: WriteSet::from_guards(guards),
    })
}

/// As for a new VM, the firmware and devices that the new system needs fill in the unset settings.
fn inherit_hardware(vm: &mut VmRecord, defaults: &VmSettings) {
    if vm.hypervisor == Hypervisor::KVM {
        vm.settings.inherit_hardware(defaults);
    }
}

/// Sets the size of the new root disk, which is in the VM's root volume if it owns one, and else a file.
fn set_size(vm: &mut VmRecord, requested_bytes: Option<u64>, min_bytes: u64) -> Result<(), ApiError> {
    let old_bytes = vm
        .root_volume()
        .map_or(vm.resources.disk_bytes, |volume| volume.size_bytes);
    let size_bytes = requested_bytes.unwrap_or(old_bytes.max(min_bytes));
    if size_bytes < min_bytes {
        let message = format!("the new root disk needs at least {}", exact_size(min_bytes));
        return Err(invalid(message).hint("give a larger `disk_bytes`"));
    }
    // A disk that has the size of its image need not be a whole number of MiB.
    let is_inherited = size_bytes == old_bytes || size_bytes == min_bytes;
    if size_bytes > MAX_DISK_BYTES || !(is_inherited || size_bytes.is_multiple_of(MIB)) {
        return Err(
            invalid(format!("invalid disk size of {size_bytes} bytes")).hint(format!(
                "use a whole number of MiB, at most {}",
                exact_size(MAX_DISK_BYTES)
            )),
        );
    }
    match vm
        .volumes
        .iter_mut()
        .find(|volume| volume.boot && volume.is_root_disk)
    {
        Some(volume) => volume.size_bytes = size_bytes.next_multiple_of(MIB),
        None => vm.resources.disk_bytes = size_bytes,
    }
    Ok(())
}

/// Attaches the subject's volume. It becomes the boot volume when the old root disk is in the trash.
async fn use_boot_volume(cx: &Context<'_>, subject: &Subject, vm: &mut VmRecord) -> Result<Source, ApiError> {
    let before = subject.volume()?;
    let mut after = before.value.clone();
    if !after.volume.provisioned {
        return Err(
            precondition(format!("volume `{}` is still being created", after.name))
                .hint("try again when `hearth volume show` shows it as available"),
        );
    }
    if let Some(vm_node) = required_destination(subject) {
        // The job moves the volume first. Planning that move checks that it is possible.
        disk_move::plan_to_node(cx, before, vm_node).await?;
        after.volume.node = Some(vm_node.to_string());
    }
    actions::attach(cx.scope, &mut after, vm).await?;
    vm.image.clone_from(&after.image);
    vm.resources.disk_bytes = 0;
    let volume_write = VolumeWrite {
        before: Some(before),
        after: &after,
    };
    Ok(Source {
        clone_of: None,
        write_set: volume_write.write_set()?,
    })
}

/// Makes the new root disk a linked clone of the root disk of the VM `name`.
async fn use_clone(
    cx: &Context<'_>,
    request: &VmRebuild,
    name: &str,
    vm: &mut VmRecord,
) -> Result<Source, ApiError> {
    let view = find_vm(cx.scope, name).await?;
    let source = &view.record.value;
    let snapshot = request.clone_snapshot.as_deref();
    let snapshot = snapshot
        .map(|name| snapshot::find_ready(source, name))
        .transpose()?;
    snapshot::check_can_snapshot(&view)?;
    view.check_disks_present()?;
    check_linkable(source, vm)?;
    let no_earlier_jobs = &[];
    let admission = Admission::decide(
        cx.scope.store,
        &Subject::of_vm(&view),
        no_earlier_jobs,
        Activity::Clone,
    )
    .await?;
    admission.check(Verdict::Refuse, ErrorKind::FailedPrecondition)?;
    admission.check(Verdict::Queue, ErrorKind::Unavailable)?;

    vm.image.clone_from(&source.image);
    vm.node_requirements.features.insert(SNAPSHOTS_FEATURE.to_owned());
    inherit_hardware(vm, &defaults_of_vm(&source.settings).settings);
    let source_bytes = source
        .boot_volume()
        .map_or(source.resources.disk_bytes, |volume| volume.size_bytes);
    set_size(vm, requested_size(request), source_bytes)?;

    // The source lists the clone until its disk exists, which keeps the source and its snapshot from being
    // deleted.
    let mut updated_source = source.clone();
    updated_source.snapshots.clones.push(vm.id);
    Ok(Source {
        clone_of: Some(CloneSource {
            vm: source.id,
            snapshot: snapshot.map(|snapshot| snapshot.id),
            volumes: Default::default(),
        }),
        write_set: WriteSet {
            guards: admission.guards,
            writes: vec![encode(&keys::vm(source.project_id, source.id), &updated_source)?],
        },
    })
}

/// Fails unless the two root disks can share their data.
fn check_linkable(source: &VmRecord, vm: &VmRecord) -> Result<(), ApiError> {
    let name = &vm.name;
    if source.id == vm.id {
        return Err(invalid(format!("VM `{name}` cannot be rebuilt from itself"))
            .hint("go back to a snapshot with `hearth vm snapshot rollback`"));
    }
    let image_hint = format!(
        "or rebuild from an image that you create from VM `{}`",
        source.name
    );
    let node = &source.placement.node;
    if *node != vm.placement.node {
        let message = format!(
            "VM `{}` is on node {node}, and a clone starts on its source's node",
            source.name
        );
        return Err(precondition(message).hint(format!(
            "run `hearth vm migrate {name} --to {node}` first, {image_hint}"
        )));
    }
    let source_storage = source.boot_volume().map(|volume| (volume.class, &volume.pool));
    let own_storage = vm.root_volume().map(|volume| (volume.class, &volume.pool));
    if source_storage != own_storage || source.hypervisor != vm.hypervisor {
        let message = format!(
            "VMs `{}` and `{name}` differ in their hypervisor or the storage of their root disk",
            source.name
        );
        return Err(
            precondition(message).hint(format!("move one disk with `hearth vm move-disk`, {image_hint}"))
        );
    }
    Ok(())
}

/// Returns the record in the power state that the VM has after the rebuild.
fn with_power_state(view: &VmView, vm: &VmRecord, start: Option<bool>) -> VmRecord {
    let was_on = vm.desired == Desired::Running && !view.is_off();
    let desired = if start.unwrap_or(was_on) {
        Desired::Running
    } else {
        Desired::Stopped
    };
    let forced = false;
    let state = DesiredState {
        boot: Some(BootFrom::RootDisk),
        stop_timeout_s: settings::shutdown_timeout_s(&vm.settings),
        ..DesiredState::power_change(vm, desired, forced)
    };
    state.apply_to(vm)
}

/// Returns the write that creates the trash item for the old root disk. The item holds the VM's old record,
/// because the disk can be read only together with the old image.
async fn trash_item_writes(cx: &Context<'_>, view: &VmView, id: Uuid) -> Result<WriteSet, ApiError> {
    let vm = &view.record.value;
    let store = cx.scope.store;
    let root_volume = match vm.root_volume() {
        Some(volume) => store.volume(vm.project_id, volume.id).await?,
        None => None,
    };
    let mut write_set = WriteSet::default();
    if let Some(item) =
        TrashRecord::for_rebuilt_vm(id, view, root_volume.as_ref().map(|stored| &stored.value))
    {
        store.admit_trash_item(vm.project_id).await?;
        write_set.writes.push(item.put()?);
    }
    Ok(write_set)
}
