//! Grows, adds and detaches the data disks of an existing VM.
//!
//! A *data disk* is a volume that is deleted with its VM, other than the root volume. The disks are identified
//! by their order in the VM's record, so their names and the VM's may change.

use hearth_service::error::ApiError;
use hearth_text::format::exact_size;
use hearth_types::Name;
use plasmavmc_client::hardware::{DataDisk, MAX_DATA_DISKS};
use plasmavmc_core::StorageClass;
use plasmavmc_store::WriteSet;
use plasmavmc_store::records::{VmRecord, VmVolume};
use plasmavmc_store::vm::VmView;
use plasmavmc_store::volume::VolumeWrite;

use super::create::media::{Disk, volume_size};
use crate::Scope;
use crate::change::Context;
use crate::error::{invalid, precondition};
use crate::image::contents::data_disk_name;
use crate::volume::actions::{check_attachable, detach};
use crate::volume::replica::check_volume_replica_not_last_copy;

/// Maximum number of names that are tried for a new disk. Detached disks keep theirs.
const MAX_NAME_ATTEMPTS: usize = 100;

/// Makes the data disks in `vm`, the changed record of `view`, match `requested`. Returns the writes for the
/// volumes that are added or detached. The caller charges for the new sizes, and stores them.
pub(super) async fn apply(
    cx: &Context<'_>,
    view: &VmView,
    vm: &mut VmRecord,
    requested: &[DataDisk],
) -> Result<WriteSet, ApiError> {
    if requested.len() > MAX_DATA_DISKS {
        return Err(invalid(format!("a VM has at most {MAX_DATA_DISKS} data disks"))
            .hint("use fewer and larger disks"));
    }
    let existing: Vec<VmVolume> = vm.data_disks().cloned().collect();
    let mut write_set = WriteSet::default();
    for (disk, request) in existing.iter().zip(requested) {
        grow(cx, vm, disk, request).await?;
    }
    for disk in existing.iter().skip(requested.len()) {
        write_set = write_set.and(remove(cx, view, vm, disk).await?);
    }
    for request in requested.iter().skip(existing.len()) {
        write_set = write_set.and(add(cx, vm, request).await?);
    }
    Ok(write_set)
}

async fn grow(
    cx: &Context<'_>,
    vm: &mut VmRecord,
    disk: &VmVolume,
    request: &DataDisk,
) -> Result<(), ApiError> {
    // As at creation, the size of a disk with an image is a minimum.
    let requested_bytes = match &request.image {
        Some(image) => {
            check_same_image(cx.scope, disk, image).await?;
            request.size_bytes.max(disk.size_bytes)
        }
        None => request.size_bytes,
    };
    let size_bytes = volume_size(requested_bytes)?;
    // An imported disk may have a size that is not a whole number of MiB.
    if requested_bytes == disk.size_bytes || size_bytes == disk.size_bytes {
        return Ok(());
    }
    if size_bytes < disk.size_bytes {
        let message = format!(
            "the data disk `{}` has {} and cannot shrink",
            disk.name,
            exact_size(disk.size_bytes)
        );
        return Err(
            invalid(message).hint("list the disks in their current order, each with at least its size")
        );
    }
    cx.authorize("vmc.volume.resize")?;
    for volume in vm.volumes.iter_mut().filter(|volume| volume.id == disk.id) {
        volume.size_bytes = size_bytes;
    }
    Ok(())
}

async fn check_same_image(scope: &Scope<'_>, disk: &VmVolume, image: &str) -> Result<(), ApiError> {
    let stored = scope.store.volume(scope.project.id, disk.id).await?;
    let origin = stored
        .and_then(|stored| stored.value.image)
        .or_else(|| disk.image.clone());
    if origin.is_some_and(|origin| origin.display_name() == image) {
        return Ok(());
    }
    let message = format!(
        "the data disk `{}` was not created from image `{image:.70}`",
        disk.name
    );
    Err(invalid(message).hint("an existing disk keeps its contents; omit the image, or add another disk"))
}

async fn remove(
    cx: &Context<'_>,
    view: &VmView,
    vm: &mut VmRecord,
    disk: &VmVolume,
) -> Result<WriteSet, ApiError> {
    cx.authorize("vmc.volume.detach")?;
    check_volume_replica_not_last_copy(view, disk.id)?;
    let Some(before) = cx.scope.store.volume(vm.project_id, disk.id).await? else {
        let message = format!("a queued request has yet to create the data disk `{}`", disk.name);
        return Err(precondition(message).hint("try again when that has finished"));
    };
    let mut after = before.value.clone();
    let next_generation = vm.generation + 1;
    detach(&mut after, vm, next_generation)?;
    let volume_write = VolumeWrite {
        before: Some(&before),
        after: &after,
    };
    Ok(volume_write.write_set()?)
}

async fn add(cx: &Context<'_>, vm: &mut VmRecord, request: &DataDisk) -> Result<WriteSet, ApiError> {
    cx.authorize("vmc.volume.create")?;
    vm.check_has_data()?;
    let name = free_name(cx.scope, vm).await?;
    let (disk, image_guard) = Disk::from_request(cx.scope, name, request).await?;
    let (class, pool) = storage_for_new_disk(vm);
    let record = disk.record(vm, class, pool);
    check_attachable(cx.scope, vm, &record).await?;
    vm.volumes.push(VmVolume {
        is_root_disk: true,
        ..record.new_attachment(vm.generation + 1)
    });
    vm.assign_mount(record.id);
    let volume_write = VolumeWrite {
        before: None,
        after: &record,
    };
    Ok(image_guard.and(volume_write.write_set()?))
}

/// Returns the class and pool of the VM's newest own volume, or else the storage that a new VM would use.
fn storage_for_new_disk(vm: &VmRecord) -> (StorageClass, Option<String>) {
    match vm.volumes.iter().rfind(|volume| volume.is_root_disk) {
        Some(volume) => (volume.class, volume.pool.clone()),
        None if vm.ha && vm.disks.replication.is_none() => (StorageClass::Shared, None),
        None => (StorageClass::Local, None),
    }
}

async fn free_name(scope: &Scope<'_>, vm: &VmRecord) -> Result<Name, ApiError> {
    for index in (vm.data_disks().count()..).take(MAX_NAME_ATTEMPTS) {
        let text = data_disk_name(vm.name.as_str(), index);
        let name: Name = text.parse().map_err(|_| {
            invalid(format!(
                "the VM's data disk would be named `{text}`, which is too long"
            ))
            .hint("give the VM a shorter name")
        })?;
        let is_planned = vm.volumes.iter().any(|volume| volume.name == name);
        if !is_planned && scope.store.volume_by_name(vm.project_id, &name).await?.is_none() {
            return Ok(name);
        }
    }
    Err(precondition(format!(
        "no name is free for another data disk of VM `{}`",
        vm.name
    ))
    .hint("rename or delete the volumes that were detached from it"))
}
