//! Copies a schedule's backups of one VM or database to its second target, and applies the retention there.
//!
//! A copy has the id of its original. Nothing records what was copied: each run compares the two targets, and
//! copies the backups that the second one lacks and would keep. That makes up for a failed or interrupted run.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use futures::FutureExt;
use hearth_backup::{CopyBase, CopySource, Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::rounded_size;
use plasmavmc_store::backups::ScheduleRecord;
use plasmavmc_store::jobs::backup::BackupTask;
use plasmavmc_store::time::now_ms;
use plasmavmc_vms::error::precondition;

use super::context::Job;
use super::history::{prune, scheduled_backups};
use super::verify;
use crate::metadata::Metadata;
use crate::repositories::api_error;
use crate::retention::{self, Candidate};
use crate::{quota, target_lookup};

const STEP: &str = "copying to the second target";

type Backup = (Manifest, Metadata);

/// Brings the task's second target up to date, if it has one. Returns a summary for the job's result.
#[hearth_service::boxed]
pub(super) async fn run(
    job: &Job,
    task: &BackupTask,
    source: &Repository,
    schedule: &ScheduleRecord,
) -> Result<Option<String>, ApiError> {
    let Some(target) = &task.copy_target else {
        return Ok(None);
    };
    let synced = async {
        let copier = Copier::open(job, job.on_target(target), task, source, schedule).await?;
        copier.sync().await
    };
    match synced.await {
        Ok(summary) => Ok(Some(summary)),
        Err(mut error) => {
            // The next run makes up for this copy. Retries would delay the backups of the run's other VMs.
            if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded) {
                error.kind = ErrorKind::FailedPrecondition;
            }
            error.message = format!(
                "the backup was taken, but copying to `{target}` failed: {}",
                error.message
            );
            Err(error)
        }
    }
}

/// One run's work on the second target.
struct Copier<'a> {
    /// The job, working on the second target.
    job: Job,
    task: &'a BackupTask,
    schedule: &'a ScheduleRecord,
    source: &'a Repository,
    destination: Repository,
    /// The schedule's backups on the first target that are not known to be corrupt, newest first.
    originals: Vec<Backup>,
}

/// What a run copies.
struct Plan<'a> {
    /// The originals to copy, newest first.
    missing: Vec<&'a Backup>,
    /// How many of the existing copies expire once those are copied. A full quota must not stop that
    /// rotation, so this many copies are admitted beyond it.
    replaced_count: usize,
}

impl<'a> Copier<'a> {
    async fn open(
        source_job: &Job,
        job: Job,
        task: &'a BackupTask,
        source: &'a Repository,
        schedule: &'a ScheduleRecord,
    ) -> Result<Self, ApiError> {
        job.step(STEP, None).await?;
        let target = target_lookup::find(job.store(), job.target.as_str()).await?.value;
        if !target.is_offered_to(job.record.project_id) {
            return Err(precondition("that target is no longer offered to the project")
                .hint("give the schedule another with `hearth backup schedule update --copy-target`"));
        }
        let destination = job.app.repositories.open(&target).await?;
        let mut originals = scheduled_backups(source_job, task, source).await?;
        originals.sort_by_key(|(_, metadata)| Reverse(metadata.created_at_ms));
        if !originals.iter().any(|(backup, _)| backup.id == job.record.backup) {
            return Err(
                ApiError::new(ErrorKind::DataLoss, "the backup is corrupt").hint("run the schedule again")
            );
        }
        Ok(Self {
            job,
            task,
            schedule,
            source,
            destination,
            originals,
        })
    }

    async fn sync(&self) -> Result<String, ApiError> {
        let mut copies = self.copies().await?;
        let mut plan = self.plan(&copies).await?;
        let mut copied_count = 0;
        let mut read_bytes = 0;
        let mut added_bytes = 0;
        // A backup that cannot be copied must not keep the others from being copied.
        let mut first_error = None;
        for original in plan.missing {
            let copied = async {
                self.admit(&mut plan.replaced_count).await?;
                self.copy(original, &copies).await
            };
            match copied.await {
                Ok((copy, bytes)) => {
                    copied_count += 1;
                    read_bytes += bytes;
                    added_bytes += copy.added_bytes;
                    copies.push((copy, original.1.clone()));
                }
                Err(error) if matches!(error.kind, ErrorKind::DataLoss | ErrorKind::ResourceExhausted) => {
                    first_error.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        // A copy may have stored a chunk again that older ones have lost.
        let record = &self.job.record;
        let store = self.job.store();
        store
            .reassess_damaged_backups(&self.job.target, &record.namespace)
            .await?;

        // Nothing expires unless this run's backup is there to replace it.
        let copies = self.copies().await?;
        let Some((newest, _)) = copies.iter().find(|(copy, _)| copy.id == record.backup) else {
            return Err(
                first_error.unwrap_or_else(|| ApiError::new(ErrorKind::DataLoss, "the copy is corrupt"))
            );
        };
        if self.schedule.verify {
            verify::check(&self.job, &self.destination, newest).await?;
        }
        let deleted = prune(&self.job, &self.destination, &copies, newest, self.schedule).await?;
        if let Some(error) = first_error {
            return Err(error);
        }
        Ok(format!(
            "backups copied to `{}`: {copied_count} (read {}, added {}); expired copies deleted: {deleted}",
            self.job.target,
            rounded_size(read_bytes),
            rounded_size(added_bytes),
        ))
    }

    fn original(&self, id: &str) -> Option<&Backup> {
        self.originals.iter().find(|(original, _)| original.id == id)
    }

    /// Returns the schedule's backups on the second target that are not known to be corrupt. A copy gets the
    /// boot test of its original, so that the retention keeps the last one that booted on both targets.
    async fn copies(&self) -> Result<Vec<Backup>, ApiError> {
        let mut copies = scheduled_backups(&self.job, self.task, &self.destination).await?;
        for (copy, metadata) in &mut copies {
            let original = self.original(&copy.id);
            let verification = original.and_then(|(_, metadata)| metadata.verification.as_ref());
            if let Some(boot_test) = verification.filter(|last| last.booted.is_some()) {
                metadata.verification = Some(boot_test.clone());
            }
        }
        Ok(copies)
    }

    async fn plan(&self, copies: &[Backup]) -> Result<Plan<'_>, ApiError> {
        // Corrupt copies are among these. They stay until a later copy repairs them or a user deletes them.
        let present = self.destination.ids(&self.job.record.namespace).await;
        let present = BTreeSet::from_iter(present.map_err(api_error)?);
        let is_missing = |(original, _): &&Backup| !present.contains(&original.id);
        let missing: Vec<&Backup> = self.originals.iter().filter(is_missing).collect();

        // Simulate the retention, so that no backup is copied only to be deleted.
        let all: Vec<Backup> = copies.iter().chain(missing.iter().copied()).cloned().collect();
        let expired = retention::expired(
            &Candidate::from_vm_backups(&all),
            self.schedule.retention,
            now_ms(),
        );
        let expired = BTreeSet::from_iter(expired);
        let kept = missing
            .into_iter()
            .zip(copies.len()..)
            .filter(|((original, _), index)| {
                original.id == self.job.record.backup || !expired.contains(index)
            });
        Ok(Plan {
            missing: kept.map(|(original, _)| original).collect(),
            replaced_count: expired.range(..copies.len()).count(),
        })
    }

    /// Checks the project's quota on the second target for one more copy.
    async fn admit(&self, replaced_count: &mut usize) -> Result<(), ApiError> {
        match quota::admit(self.job.store(), &self.destination, self.job.record.project_id).await {
            Err(error) if error.kind == ErrorKind::ResourceExhausted && *replaced_count > 0 => {
                *replaced_count -= 1;
                Ok(())
            }
            admission => admission,
        }
    }

    /// Returns the copy that is closest in time to `created_at_ms`, among those whose original still exists.
    fn nearest_base<'b>(&'b self, copies: &'b [Backup], created_at_ms: i64) -> Option<CopyBase<'b>> {
        let bases = copies.iter().filter_map(|(copy, metadata)| {
            let (original, _) = self.original(&copy.id)?;
            let distance_ms = metadata.created_at_ms.abs_diff(created_at_ms);
            Some((distance_ms, CopyBase { original, copy }))
        });
        let (_, base) = bases.min_by_key(|(distance_ms, _)| *distance_ms)?;
        Some(base)
    }

    /// Copies one backup. Returns the copy, and the number of bytes that were read for it.
    async fn copy(&self, original: &Backup, copies: &[Backup]) -> Result<(Manifest, u64), ApiError> {
        let (backup, metadata) = original;
        let job = &self.job;
        let writer = self.destination.begin(&backup.namespace, &backup.id).await;
        let mut writer = writer.map_err(api_error)?;
        let integrity = job
            .store()
            .backup_integrity(&job.target, &backup.namespace)
            .await?;
        writer.distrust(&integrity.suspects);

        let source = CopySource {
            repository: self.source,
            backup,
            base: self.nearest_base(copies, metadata.created_at_ms),
        };
        let total_bytes = backup.files.iter().map(|file| file.size_bytes).sum();
        let progress = |done_bytes| job.progress(STEP, done_bytes, total_bytes).boxed();
        let read_bytes = writer.copy_files(source, &progress).await.map_err(api_error)?;
        let copy = writer.commit(Metadata::for_copy_of(backup)).await;
        Ok((copy.map_err(api_error)?, read_bytes))
    }
}
