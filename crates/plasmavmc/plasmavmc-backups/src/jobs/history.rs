//! Lists and prunes the backups that a job's VM or database has on the job's target.

use std::collections::BTreeSet;

use hearth_backup::{Manifest, Repository};
use hearth_service::error::ApiError;
use plasmavmc_core::backup::Retention;
use plasmavmc_store::backups::ScheduleRecord;
use plasmavmc_store::jobs::Task;
use plasmavmc_store::jobs::backup::BackupTask;
use plasmavmc_store::time::now_ms;

use super::context::Job;
use super::verify;
use crate::integrity;
use crate::metadata::Metadata;
use crate::repositories::api_error;
use crate::retention::{self, Candidate, RestoreHold};

/// The backups of the job's VM or database that are not known to be corrupt.
pub(super) async fn existing_backups(
    job: &Job,
    repository: &Repository,
) -> Result<Vec<(Manifest, Metadata)>, ApiError> {
    let listing = repository.list(&job.record.namespace).await.map_err(api_error)?;
    let has_same_source = |metadata: &Metadata| match &job.record.task {
        Task::Backup(task) if task.database.is_some() => metadata.database == task.database,
        _ => Some(metadata.vm_id) == job.record.vm,
    };
    let record = job
        .store()
        .backup_integrity(&job.target, &job.record.namespace)
        .await?;
    let mut backups = Vec::new();
    for backup in listing.backups {
        let Ok(mut metadata) = Metadata::from_manifest(&backup) else {
            continue;
        };
        integrity::apply_to_backup(&record, &backup.id, &mut metadata);
        if has_same_source(&metadata) && !metadata.is_corrupt() {
            backups.push((backup, metadata));
        }
    }
    Ok(backups)
}

/// Those of the [`existing_backups`] that the task's schedule took.
pub(super) async fn scheduled_backups(
    job: &Job,
    task: &BackupTask,
    repository: &Repository,
) -> Result<Vec<(Manifest, Metadata)>, ApiError> {
    let mut backups = existing_backups(job, repository).await?;
    backups.retain(|(_, metadata)| metadata.schedule == task.schedule);
    Ok(backups)
}

/// Applies the schedule's retention after `newest` was taken. Returns how many backups were deleted.
pub(super) async fn apply_retention(
    job: &Job,
    task: &BackupTask,
    repository: &Repository,
    newest: &Manifest,
    schedule: &ScheduleRecord,
) -> Result<usize, ApiError> {
    let keeps_all_backups = schedule.retention == Retention::default();
    if keeps_all_backups {
        return Ok(0);
    }
    job.step("pruning", None).await?;
    let backups = scheduled_backups(job, task, repository).await?;
    prune(job, repository, &backups, newest, schedule).await
}

/// Deletes the expired ones among `backups`, which are the [`scheduled_backups`] of the job's target, except
/// those that a job is using. Returns how many were deleted.
///
/// Before anything is deleted, the chunks by which `newest` differs from the expired backups are read back,
/// so that a damaged backup never replaces an intact one.
pub(super) async fn prune(
    job: &Job,
    repository: &Repository,
    backups: &[(Manifest, Metadata)],
    newest: &Manifest,
    schedule: &ScheduleRecord,
) -> Result<usize, ApiError> {
    let in_use: BTreeSet<String> = job
        .store()
        .backup_jobs(None)
        .await?
        .into_iter()
        .map(|job| job.backup)
        .collect();
    let hold = RestoreHold::load(job.store(), schedule.confirmed_restore_ms).await?;
    let candidates = Candidate::from_vm_backups(backups);
    let mut expired = Vec::new();
    for index in retention::expired(&candidates, schedule.retention, now_ms()) {
        if let Some((backup, metadata)) = backups.get(index)
            && !hold.protects(metadata.created_at_ms)
            && !in_use.contains(&backup.id)
        {
            expired.push(backup);
        }
    }

    if !expired.is_empty() {
        let report = repository
            .verify_replacement(newest, &expired)
            .await
            .map_err(api_error)?;
        if report.damaged_chunks > 0 {
            // The full check records the damage in the backup and fails the job.
            verify::check(job, repository, newest).await?;
        }

        // Request garbage collection before deleting, so that a crash cannot lose the request. The collection
        // waits until this job has ended.
        job.store()
            .request_garbage_collection(&job.target, &job.record.namespace)
            .await?;
    }
    for backup in &expired {
        repository
            .delete(&backup.namespace, &backup.id)
            .await
            .map_err(api_error)?;
    }
    Ok(expired.len())
}
