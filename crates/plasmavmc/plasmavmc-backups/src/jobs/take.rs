//! Takes a backup: streams a VM's export into the repository, then applies its schedule's retention.
//!
//! An *export* is the stream in which the VM's node sends the disks and state files (its *items*). For an
//! incremental backup it has only the changes since an earlier backup, the *base*.

use hearth_backup::{BackupError, BackupWriter, Manifest, Repository};
use hearth_service::error::ApiError;
use hearth_text::format::rounded_size;
use hearth_types::VolumeId;
use plasmavmc_core::backup::Retention;
use plasmavmc_hub::transfer::{Checkpoint, Export, ExportOptions, Extent, Item};
use plasmavmc_store::jobs::backup::BackupTask;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_vms::error::precondition;
use uuid::Uuid;

use super::context::Job;
use super::history::{apply_retention, existing_backups, scheduled_backups};
use super::{copy, verify};
use crate::cluster;
use crate::export_reader::{ExportReader, write_extent};
use crate::metadata::{Metadata, file_name};
use crate::repositories::api_error;
use crate::retention::{self, Candidate};

/// Runs a backup job. If an earlier attempt has already committed the backup, only the verification,
/// copying and pruning are repeated.
pub(super) async fn run(job: &Job, task: &BackupTask) -> Result<String, ApiError> {
    let repository = job.repository().await?;
    let backup = match repository
        .manifest(&job.record.namespace, &job.record.backup)
        .await
    {
        Ok(committed_earlier) => committed_earlier,
        Err(BackupError::NotFound(_)) => write(job, task, &repository).await?,
        Err(error) => return Err(api_error(error)),
    };
    job.store().fail_points().reach("backup.committed").await;
    // The backup may have stored a chunk again that older ones have lost.
    job.store()
        .reassess_damaged_backups(&job.target, &backup.namespace)
        .await?;
    let metadata = Metadata::from_manifest(&backup)?;
    let kind = if metadata.incremental {
        "incremental"
    } else {
        "full"
    };
    let mut result = format!(
        "{kind} backup: read {}, added {} to the target",
        rounded_size(metadata.read_bytes),
        rounded_size(backup.added_bytes),
    );
    if let Some(schedule) = job.schedule(task).await? {
        if schedule.value.verify {
            let is_verified = metadata.verification.is_some() && !metadata.is_corrupt();
            if !is_verified {
                verify::check(job, &repository, &backup).await?;
            }
            result += ", verified";
        }
        // The copy comes first, because its base may expire now. Its failure does not stop the retention, or
        // an unreachable second target would fill the first.
        let copy_result = copy::run(job, task, &repository, &schedule.value).await;
        let deleted = apply_retention(job, task, &repository, &backup, &schedule.value).await?;
        result += &format!("; expired backups deleted: {deleted}");
        if let Some(summary) = copy_result? {
            result += &format!("; {summary}");
        }
    }
    Ok(result)
}

/// Returns the base for an incremental backup: the VM's newest backup, if all of its chunks still exist.
async fn find_base(
    job: &Job,
    repository: &Repository,
    writer: &BackupWriter,
) -> Result<Option<(Manifest, Metadata)>, ApiError> {
    let backups = existing_backups(job, repository).await?;
    let Some((backup, metadata)) = backups
        .into_iter()
        .max_by_key(|(_, metadata)| metadata.created_at_ms)
    else {
        return Ok(None);
    };
    match writer.check_base(&backup).await {
        Ok(()) => Ok(Some((backup, metadata))),
        Err(error @ BackupError::Damaged { .. }) => {
            tracing::warn!(backup = %backup.id, %error, "the previous backup is damaged; taking a full one");
            Ok(None)
        }
        Err(error) => Err(api_error(error)),
    }
}

/// Whether the schedule's retention will delete an older backup once this one is taken. A full quota must not
/// stop that rotation.
///
/// This ignores a [`retention::RestoreHold`], which suspends the deletion of backups from before a cluster restore.
/// Backups therefore continue during a hold, and exceed the quota by at most the number that retention keeps.
async fn replaces_older_backup(
    job: &Job,
    task: &BackupTask,
    repository: &Repository,
) -> Result<bool, ApiError> {
    let Some(schedule) = job.schedule(task).await? else {
        return Ok(false);
    };
    let retention = schedule.value.retention;
    let keeps_all_backups = retention == Retention::default();
    if keeps_all_backups {
        return Ok(false);
    }
    let mut backups = scheduled_backups(job, task, repository).await?;
    let Some((newest, _)) = backups.iter().max_by_key(|(_, metadata)| metadata.created_at_ms) else {
        return Ok(false);
    };

    // Simulate the retention with the new backup, assuming that it has the same files as the newest one.
    let now = now_ms();
    let next_backup = (
        newest.clone(),
        Metadata {
            created_at_ms: now,
            verification: None,
            ..Metadata::from_manifest(newest)?
        },
    );
    backups.push(next_backup);
    let expired = retention::expired(&Candidate::from_vm_backups(&backups), retention, now);
    Ok(!expired.is_empty())
}

/// Fails if the project's quota refuses another backup, unless this one replaces an older one.
async fn check_quota(job: &Job, task: &BackupTask, repository: &Repository) -> Result<(), ApiError> {
    let admission = crate::quota::admit(job.store(), repository, job.record.project_id).await;
    if let Err(error) = admission
        && !replaces_older_backup(job, task, repository).await?
    {
        return Err(error);
    }
    Ok(())
}

async fn write(job: &Job, task: &BackupTask, repository: &Repository) -> Result<Manifest, ApiError> {
    job.step("preparing", None).await?;
    check_quota(job, task, repository).await?;
    let mut writer = repository
        .begin(&job.record.namespace, &job.record.backup)
        .await
        .map_err(api_error)?;
    let integrity = job
        .store()
        .backup_integrity(&job.target, &job.record.namespace)
        .await?;
    writer.distrust(&integrity.suspects);
    if task.full {
        writer.verify_reused_chunks();
    }
    let metadata = match &task.database {
        Some(database) => crate::database::write_backup(job, task, database, &mut writer).await?,
        None => write_vm(job, task, repository, &mut writer).await?,
    };
    job.store().fail_points().reach("backup.copied").await;
    job.begin_commit().await?;
    writer
        .commit(serde_json::json!(metadata))
        .await
        .map_err(api_error)
}

async fn write_vm(
    job: &Job,
    task: &BackupTask,
    repository: &Repository,
    writer: &mut BackupWriter,
) -> Result<Metadata, ApiError> {
    let base = if task.full {
        None
    } else {
        find_base(job, repository, writer).await?
    };

    // The base is unusable if it excluded a volume that is now included. An older agent tracks the changes of
    // excluded volumes too, so it would send only the changes of a volume that the base does not have.
    let base = base.filter(|(_, metadata)| metadata.excluded_volumes.is_subset(&task.excluded_volumes));

    let vm = job.vm().await?.record.value;
    cluster::restore::check_has_disks(&vm)?;
    // The node tracks the changes of each disk, but they are applied to the base's file of the same name.
    let base = base.filter(|(_, metadata)| metadata.has_same_volume_names(&vm));

    // A checkpoint names the point in time from which the node tracks changes for the next backup.
    let checkpoint = Checkpoint {
        series: repository.id().to_owned(),
        // Each attempt captures a different point in time, so it needs its own checkpoint name.
        name: Uuid::now_v7().to_string(),
        since: base.as_ref().map(|(_, metadata)| metadata.checkpoint.clone()),
    };

    let mut metadata = Metadata::from_vm(job.store(), &vm, task).await?;
    metadata.checkpoint.clone_from(&checkpoint.name);
    let excluded: Vec<VolumeId> = vm
        .volumes
        .iter()
        .filter(|volume| metadata.excluded_volumes.contains(&volume.name))
        .map(|volume| volume.id)
        .collect();
    let options = ExportOptions {
        checkpoint: Some(checkpoint),
        excluded: excluded.clone(),
        backup: Some(writer.uploader()),
        ..ExportOptions::default()
    };
    let export = job.app.hub().export_vm(&vm, options).await?;
    metadata.record_export(&export);
    let base_backup = base.as_ref().map(|(backup, _)| backup);
    metadata.read_bytes = copy_export(job, &vm, &excluded, export, writer, base_backup).await?;
    Ok(metadata)
}

/// Writes the exported disks to the backup, skipping `excluded` volumes. Returns the number of data bytes
/// that were read.
async fn copy_export(
    job: &Job,
    vm: &VmRecord,
    excluded: &[VolumeId],
    export: Export,
    writer: &mut BackupWriter,
    base: Option<&Manifest>,
) -> Result<u64, ApiError> {
    let items = export.items.clone();
    let total_bytes = items.iter().map(|item| item.size_bytes).sum();
    let mut done_bytes = 0;
    let mut read_bytes = 0;
    let mut reader = ExportReader::new(export).await?;
    for (index, item) in items.iter().enumerate() {
        if matches!(&item.item, Item::Volume(id) if excluded.contains(id)) {
            // An older agent exports excluded volumes too.
            reader.skip_item(index).await?;
            continue;
        }

        let name = file_name(vm, &item.item)?;
        let base_file = match base {
            Some(base) if item.incremental => base.file(&name),
            _ => None,
        };
        if item.incremental && base_file.is_none() {
            return Err(precondition(format!(
                "the node sent only the changes of `{name}`, which the previous backup lacks"
            ))
            .hint("take a backup with --full"));
        }
        let mut file = writer
            .file(&name, item.size_bytes, base_file)
            .await
            .map_err(api_error)?;
        while let Some((offset, extent)) = reader.next_extent(index).await? {
            if matches!(extent, Extent::Chunk(..) | Extent::Data(_)) {
                read_bytes += extent.len();
            }
            write_extent(&mut file, offset, extent).await?;
            job.progress("copying", done_bytes + offset, total_bytes).await;
        }
        file.finish().await.map_err(api_error)?;
        done_bytes += item.size_bytes;
    }
    reader.finish()?;
    Ok(read_bytes)
}
