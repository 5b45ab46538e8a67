//! Gives a running backup, verification or restore access to its repository, backup and schedule.

use std::ops::Deref;

use hearth_backup::{Manifest, Repository};
use hearth_service::error::ApiError;
use hearth_types::Name;
use plasmavmc_store::Stored;
use plasmavmc_store::backups::ScheduleRecord;
use plasmavmc_store::jobs::Task;
use plasmavmc_store::jobs::backup::BackupTask;
use plasmavmc_vms::error::precondition;
use plasmavmc_vms::jobs;

use crate::repositories::api_error;
use crate::{Backups, target_lookup};

/// A job with its backup target.
pub struct Job {
    inner: jobs::Job,
    pub app: Backups,
    pub target: Name,
}

impl Deref for Job {
    type Target = jobs::Job;

    fn deref(&self) -> &jobs::Job {
        &self.inner
    }
}

impl Job {
    pub fn new(app: &Backups, job: &jobs::Job) -> Result<Self, ApiError> {
        let target = job
            .record
            .target
            .clone()
            .ok_or_else(|| precondition("the job has no backup target"))?;
        Ok(Self {
            inner: job.clone(),
            app: app.clone(),
            target,
        })
    }

    /// Returns the same job, working on another target.
    pub(super) fn on_target(&self, target: &Name) -> Self {
        Self {
            inner: self.inner.clone(),
            app: self.app.clone(),
            target: target.clone(),
        }
    }

    pub(crate) async fn repository(&self) -> Result<Repository, ApiError> {
        let target = target_lookup::find(self.store(), self.target.as_str()).await?;
        self.app.repositories.open(&target.value).await
    }

    /// Opens the job's backup. For a restore from a cluster backup, the manifest covers only the selected VM.
    pub async fn backup(&self) -> Result<(Repository, Manifest), ApiError> {
        let repository = self.repository().await?;
        let manifest = repository
            .manifest(&self.record.namespace, &self.record.backup)
            .await;
        let mut manifest = manifest.map_err(api_error)?;
        if let Task::Restore(task) = &self.record.task
            && let Some(vm) = &task.from_vm
        {
            manifest = crate::cluster::single_vm::select_vm(&repository, manifest, vm).await?;
        }
        Ok((repository, manifest))
    }

    /// The schedule whose current run this job belongs to.
    pub(super) async fn schedule(
        &self,
        task: &BackupTask,
    ) -> Result<Option<Stored<ScheduleRecord>>, ApiError> {
        let Some(name) = &task.schedule else {
            return Ok(None);
        };
        let stored = self.store().backup_schedule(self.record.project_id, name).await?;
        Ok(stored.filter(|schedule| {
            schedule
                .value
                .run
                .as_ref()
                .is_some_and(|run| run.job == Some(self.record.id))
        }))
    }
}
