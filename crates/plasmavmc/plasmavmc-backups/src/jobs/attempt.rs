//! Runs the backups, verifications and restores of VMs for the job runner.

use std::ops::Deref;

use chainfire_client::Op;
use hearth_backup::{Manifest, Repository};
use hearth_service::error::ApiError;
use hearth_types::Name;
use plasmavmc_store::backups::{ScheduleRecord, garbage_key};
use plasmavmc_store::jobs::backup::BackupTask;
use plasmavmc_store::jobs::{Outcome, Task};
use plasmavmc_store::{Stored, WriteSet, encode, unchanged};
use plasmavmc_vms::jobs::{self, Success};

use super::{take, verify};
use crate::repositories::api_error;
use crate::{Backups, precondition, restore, targets};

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

    #[hearth_service::boxed]
    pub async fn attempt(&self) -> Result<Success, ApiError> {
        match &self.record.task {
            Task::Backup(task) => Ok((take::run(self, task).await?, WriteSet::default())),
            Task::Restore(task) => restore::job::run(self, task).await,
            _ => Ok((verify::run(self).await?, WriteSet::default())),
        }
    }

    /// Cleans up after the job has ended. For a backup, returns the writes that update its schedule's run
    /// and, after a failed or repeated attempt, request garbage collection of leftover chunks.
    #[hearth_service::boxed]
    pub async fn clean_up(&self, outcome: &mut Outcome) -> Result<WriteSet, ApiError> {
        if let Task::Restore(task) = &self.record.task {
            restore::clean_up::run(self, task, outcome).await?;
        }
        self.store().fail_points().reach("backup.cleaned").await;
        let Task::Backup(task) = &self.record.task else {
            return Ok(WriteSet::default());
        };
        let mut change = self.record_in_schedule_run(task, outcome).await?;
        if outcome.is_err() || self.record.attempts > 1 {
            change
                .writes
                .push(Op::put(garbage_key(&self.target, &self.record.namespace), ""));
        }
        Ok(change)
    }

    pub(crate) async fn repository(&self) -> Result<Repository, ApiError> {
        let target = targets::find(self.store(), self.target.as_str()).await?;
        self.app.repositories.open(&target.value).await
    }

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

    /// Returns the write that records a finished backup in its schedule's run.
    async fn record_in_schedule_run(
        &self,
        task: &BackupTask,
        outcome: &Outcome,
    ) -> Result<WriteSet, ApiError> {
        let Some(Stored {
            value: mut schedule,
            revision,
        }) = self.schedule(task).await?
        else {
            return Ok(WriteSet::default());
        };
        if let Some(run) = &mut schedule.run {
            run.job = None;
            run.pending = run.pending.saturating_sub(1);
            let operation = self
                .store()
                .operation(self.record.project_id, self.record.id)
                .await?;
            match (outcome, operation) {
                (Ok(_), _) => run.succeeded += 1,
                (Err(error), Some(operation)) => {
                    run.record_failure(&format!("{}: {error}", operation.value.vm_name))
                }
                (Err(error), None) => run.record_failure(error),
            }
        }
        Ok(WriteSet {
            guards: vec![unchanged(&schedule.key(), revision)],
            writes: vec![encode(&schedule.key(), &schedule)?],
        })
    }
}
