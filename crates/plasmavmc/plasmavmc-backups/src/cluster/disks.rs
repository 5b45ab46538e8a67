//! Copies VM disks and volumes into a cluster backup.
//!
//! A volume's file name contains only the volume's id and not its VM, because the backup's snapshot of
//! Chainfire may show the volume attached to another VM.

use std::collections::BTreeSet;
use std::time::Duration;

use hearth_backup::{BackupWriter, Uploader};
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_core::Desired;
use plasmavmc_hub::transfer::{Export, ExportOptions, Item};
use plasmavmc_store::jobs::backup::BackupTask;
use plasmavmc_store::keys;
use plasmavmc_store::records::{VmRecord, VolumeRecord};
use plasmavmc_vms::Scope;
use plasmavmc_vms::change::admission::check_transferable;
use plasmavmc_vms::error::precondition;
use plasmavmc_vms::volume::contents::{Opener, open};
use tokio::time::{Instant, sleep};

use super::job::Attempt;
use super::manifest::{item_file, volume_file};
use super::restore;
use super::single_vm::{VmEntry, entry_file};
use crate::Backups;
use crate::export_reader::{ExportReader, write_extent};
use crate::metadata::Metadata;
use crate::repositories::api_error;

/// How long to wait for a VM whose disks another backup or a migration is using.
const BUSY_TIMEOUT: Duration = Duration::from_secs(1800);
const BUSY_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn vm_label(vm: &VmRecord) -> String {
    format!("VM {}/{}", vm.project, vm.name)
}

pub(super) fn volume_label(volume: &VolumeRecord) -> String {
    format!("volume {}/{}", volume.project, volume.name)
}

/// Returns the volume's current record, and the node or VM through which its data can be accessed.
pub(super) async fn open_volume(
    app: &Backups,
    volume: &VolumeRecord,
) -> Result<(VolumeRecord, Opener), ApiError> {
    let project = app.authorizer().project_by_id(volume.project_id);
    let project = project.ok_or_else(|| precondition("its project was not found"))?;
    let scope = Scope {
        store: app.store(),
        project,
    };
    let (current, opener) = open(&scope, volume.name.as_str()).await?;
    if current.id != volume.id {
        return Err(precondition("it was deleted, and another volume has its name"));
    }
    Ok((current, opener))
}

/// Adds the disks of all VMs to the backup, then the remaining volumes. Disks that cannot be exported are
/// listed in `omitted`.
pub(super) async fn add_all_disks(
    attempt: &Attempt<'_>,
    writer: &mut BackupWriter,
    omitted: &mut Vec<String>,
) -> Result<(), ApiError> {
    // The files that are in the backup, or whose omission has been reported.
    let mut handled_files = BTreeSet::new();
    add_vms(attempt, writer, &mut handled_files, omitted).await?;
    add_remaining_volumes(attempt, writer, &mut handled_files, omitted).await
}

async fn add_vms(
    attempt: &Attempt<'_>,
    writer: &mut BackupWriter,
    handled_files: &mut BTreeSet<String>,
    omitted: &mut Vec<String>,
) -> Result<(), ApiError> {
    let app = attempt.app;
    let store = app.store();
    for stored in store.list_all::<VmRecord>(keys::VMS).await? {
        let vm = stored.value;
        attempt.step(&format!("copying {}", vm_label(&vm))).await?;
        let (vm, export) = match export_vm(app, &vm, writer.uploader()).await {
            Ok(Some(started)) => started,
            // A VM that was deleted in the meantime is left out silently.
            Ok(None) => continue,
            Err(_) if is_vm_deleted(app, &vm).await? => continue,
            Err(error) => {
                omitted.push(format!("the disks of {}: {}", vm_label(&vm), error.message));
                handled_files.extend(vm.volumes.iter().map(|volume| volume_file(volume.id)));
                continue;
            }
        };

        // The VM's entry holds its settings, so that it can be restored on its own. The entry's file is named
        // after the VM. If that name passes to another VM during the backup, only the first VM gets an entry.
        let metadata = Metadata::from_vm(store, &vm, &BackupTask::default()).await?;
        let entry = VmEntry::new(&vm, metadata, &export)?;
        if handled_files.insert(entry_file(&vm)) {
            entry.write(&entry_file(&vm), writer).await?;
        }

        let file_names = export
            .items
            .iter()
            .map(|info| item_file(&vm, &info.item))
            .collect();
        if let Err(error) = copy_export(export, file_names, writer, handled_files).await {
            let is_deleted = is_vm_deleted(app, &vm).await?;
            return Err(retry_if_deleted(is_deleted, error));
        }
    }
    Ok(())
}

async fn add_remaining_volumes(
    attempt: &Attempt<'_>,
    writer: &mut BackupWriter,
    handled_files: &mut BTreeSet<String>,
    omitted: &mut Vec<String>,
) -> Result<(), ApiError> {
    let app = attempt.app;
    for stored in app.store().list_all::<VolumeRecord>(keys::VOLUMES).await? {
        let volume = stored.value;
        let has_data = volume.volume.provisioned && !volume.volume.deleting;
        if !has_data || handled_files.contains(&volume_file(volume.id)) {
            continue;
        }
        attempt
            .step(&format!("copying {}", volume_label(&volume)))
            .await?;
        match export_volume(app, &volume, writer.uploader()).await {
            Ok(export) => {
                let file_names = vec![volume_file(volume.id)];
                if let Err(error) = copy_export(export, file_names, writer, handled_files).await {
                    let is_deleted = is_volume_deleted(app, &volume).await?;
                    return Err(retry_if_deleted(is_deleted, error));
                }
            }
            Err(_) if is_volume_deleted(app, &volume).await? => {}
            Err(error) => omitted.push(format!("{}: {}", volume_label(&volume), error.message)),
        }
    }
    Ok(())
}

async fn is_vm_deleted(app: &Backups, vm: &VmRecord) -> Result<bool, ApiError> {
    let current = app.store().vm(vm.project_id, vm.id).await?;
    Ok(current.is_none_or(|current| current.record.value.desired == Desired::Deleted))
}

async fn is_volume_deleted(app: &Backups, volume: &VolumeRecord) -> Result<bool, ApiError> {
    let current = app.store().volume(volume.project_id, volume.id).await?;
    Ok(current.is_none_or(|current| current.value.volume.deleting))
}

/// Turns the failed copy of a deleted disk into a retryable error, so that the backup starts again without
/// that disk.
fn retry_if_deleted(is_deleted: bool, error: ApiError) -> ApiError {
    if is_deleted {
        ApiError::new(
            ErrorKind::Unavailable,
            "a disk was deleted while it was being copied",
        )
    } else {
        error
    }
}

/// Starts an export of the VM's disks, waiting while they are busy. Returns `None` if the VM was deleted.
async fn export_vm(
    app: &Backups,
    listed_vm: &VmRecord,
    backup: Uploader,
) -> Result<Option<(VmRecord, Export)>, ApiError> {
    let options = ExportOptions {
        backup: Some(backup),
        ..ExportOptions::default()
    };
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        let view = app.store().vm(listed_vm.project_id, listed_vm.id).await?;
        let Some(view) = view.filter(|view| view.record.value.desired != Desired::Deleted) else {
            return Ok(None);
        };
        let vm = view.record.value;
        check_transferable(app.store(), &vm).await?;
        if !view.node_alive {
            return Err(precondition(format!("node {} is down", vm.placement.node)));
        }
        match app.hub().export_vm(&vm, options.clone()).await {
            Err(error) if error.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                sleep(BUSY_POLL_INTERVAL).await
            }
            Ok(export) => return Ok(Some((vm, export))),
            Err(error) => return Err(error),
        }
    }
}

async fn export_volume(app: &Backups, volume: &VolumeRecord, backup: Uploader) -> Result<Export, ApiError> {
    if restore::is_pending(app.store(), *volume.id.as_uuid()).await? {
        return Err(precondition("its data has not been restored yet"));
    }
    match open_volume(app, volume).await? {
        (volume, Opener::Node(node)) => app.hub().export_volume(&volume, &node, Some(backup)).await,
        (volume, Opener::Vm(vm)) => {
            let options = ExportOptions {
                only: Some(Item::Volume(volume.id)),
                backup: Some(backup),
                ..ExportOptions::default()
            };
            app.hub().export_vm(&vm, options).await
        }
    }
}

/// Stores each item (disk or state file) of an export under its name in `file_names`. Skips a file that is
/// already in the backup, as when a volume moved from another VM during the backup.
async fn copy_export(
    export: Export,
    file_names: Vec<String>,
    writer: &mut BackupWriter,
    handled_files: &mut BTreeSet<String>,
) -> Result<(), ApiError> {
    let items = export.items.clone();
    let mut reader = ExportReader::new(export).await?;
    for (index, (name, item)) in file_names.into_iter().zip(items).enumerate() {
        let is_new = handled_files.insert(name.clone());
        if !is_new {
            reader.skip_item(index).await?;
            continue;
        }
        let base_file = None;
        let mut file = writer
            .file(&name, item.size_bytes, base_file)
            .await
            .map_err(api_error)?;
        while let Some((offset, extent)) = reader.next_extent(index).await? {
            write_extent(&mut file, offset, extent).await?;
        }
        file.finish().await.map_err(api_error)?;
    }
    reader.finish()
}
