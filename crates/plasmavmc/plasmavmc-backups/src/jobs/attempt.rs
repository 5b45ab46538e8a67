//! One job in the runner: its attempts, its progress, and its end.

use std::time::{Duration, Instant};

use chainfire_client::{Compare, Op, Retry};
use hearth_backup::{Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::ProjectRef;
use plasmavmc_core::{Desired, OperationState};
use plasmavmc_store::backups::{BackupTask, JobRecord, ScheduleRecord, Task, garbage_key, schedule_key};
use plasmavmc_store::operation::{OperationRecord, replacing};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, Stored, encode, unchanged};
use plasmavmc_vms::Scope;

use super::{take, verify};
use crate::repositories::api_error;
use crate::{Backups, contended, describe, precondition, restore, size_text, targets};

/// Transient errors after which a job fails. The pauses between them add up to about three minutes.
const MAX_ERRORS: u32 = 10;
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
const PROGRESS_PERIOD: Duration = Duration::from_secs(2);

/// A job's result, and the changes that take effect together with it.
pub type Success = (String, WriteSet);

pub struct Job {
    pub app: Backups,
    pub leader: Compare,
    pub record: JobRecord,
    reported_at: Option<Instant>,
}

impl Job {
    pub(super) const fn new(app: Backups, leader: Compare, record: JobRecord) -> Self {
        Self {
            app,
            leader,
            record,
            reported_at: None,
        }
    }

    pub fn store(&self) -> &Store {
        self.app.store()
    }

    pub fn scope(&self) -> Scope<'_> {
        let JobRecord {
            project_id: id,
            organisation,
            ..
        } = self.record;
        Scope {
            store: self.store(),
            project: ProjectRef {
                id,
                name: self.record.project.clone(),
                organisation,
            },
        }
    }

    pub async fn repository(&self) -> Result<Repository, ApiError> {
        let target = targets::find(self.store(), self.record.target.as_str()).await?;
        self.app.repositories.open(&target.value).await
    }

    pub async fn backup(&self) -> Result<(Repository, Manifest), ApiError> {
        let repository = self.repository().await?;
        let manifest = repository
            .manifest(&self.record.namespace, &self.record.backup)
            .await;
        Ok((repository, manifest.map_err(api_error)?))
    }

    /// The job's VM; an error if it is being deleted.
    pub async fn vm(&self) -> Result<VmView, ApiError> {
        let view = self.store().vm(self.record.project_id, self.record.vm).await?;
        view.filter(|view| view.record.value.desired != Desired::Deleted)
            .ok_or_else(|| precondition("the VM was deleted"))
    }

    async fn records(&self) -> Result<(Stored<JobRecord>, Stored<OperationRecord>), ApiError> {
        let job = self.store().get(&self.record.key()).await?;
        let operation = self
            .store()
            .operation(self.record.project_id, self.record.id)
            .await?;
        job.zip(operation)
            .ok_or_else(|| precondition("the job has already ended"))
    }

    /// Guards that let a transaction pass only while this server runs the job and nobody has cancelled it.
    pub async fn guards(&self) -> Result<Vec<Compare>, ApiError> {
        self.guards_at(&self.records().await?.0)
    }

    fn guards_at(&self, job: &Stored<JobRecord>) -> Result<Vec<Compare>, ApiError> {
        if job.value.outcome.is_some() {
            return Err(precondition("the job was cancelled"));
        }
        Ok(vec![
            self.leader.clone(),
            unchanged(&job.value.key(), job.revision),
        ])
    }

    /// Changes the job and its operation together with `along`, unless the job has an outcome by now.
    pub async fn update(
        &mut self,
        write_set: WriteSet,
        change: &(dyn Fn(&mut JobRecord, &mut OperationRecord) + Sync),
    ) -> Result<(), ApiError> {
        let (before, operation) = self.records().await?;
        let (mut job, mut next) = (before.value.clone(), operation.value.clone());
        change(&mut job, &mut next);
        let mut all = write_set.and(replacing(&operation, &next)?);
        all.guards.extend(self.guards_at(&before)?);
        // An unchanged record is not written, because each write wakes the runner.
        if job != before.value {
            all.writes.push(encode(&job.key(), &job)?);
        }
        if !all.writes.is_empty() && !self.store().commit("updating a backup job", all).await? {
            return Err(contended());
        }
        self.record = job;
        Ok(())
    }

    pub async fn step(&mut self, name: &str, detail: Option<String>) -> Result<(), ApiError> {
        let change = |_: &mut JobRecord, operation: &mut OperationRecord| {
            operation.state = OperationState::Running;
            operation.step(name, now_ms());
            operation.detail.clone_from(&detail);
        };
        self.update(WriteSet::default(), &change).await
    }

    /// Reports a transfer's progress now and then. A failure to do so does not interrupt the transfer.
    pub async fn progress(&mut self, step: &str, done_bytes: u64, total_bytes: u64) {
        if self.reported_at.is_none_or(|at| at.elapsed() >= PROGRESS_PERIOD) {
            let percent = u128::from(done_bytes) * 100 / u128::from(total_bytes.max(1));
            let _ = self
                .step(step, Some(format!("{percent}% of {}", size_text(total_bytes))))
                .await;
            self.reported_at = Some(Instant::now());
        }
    }

    /// Runs the job until it has an outcome.
    pub(super) async fn run(mut self) -> Result<(), ApiError> {
        let (mut errors, mut pause) = (0, Duration::from_secs(1));
        loop {
            self.update(WriteSet::default(), &|job, _| job.attempts += 1)
                .await?;
            let Err(error) = self.attempt().await else {
                return Ok(());
            };
            let text = describe(&error);
            // Waiting for a lock is not an error, however long it takes.
            errors += u32::from(error.kind != ErrorKind::Conflict);
            let transient = matches!(
                error.kind,
                ErrorKind::Unavailable | ErrorKind::DeadlineExceeded | ErrorKind::Conflict
            );
            if !transient || errors >= MAX_ERRORS {
                return self
                    .update(WriteSet::default(), &|job, _| {
                        job.outcome = Some(Err(text.clone()))
                    })
                    .await;
            }
            self.step("retrying", Some(error.message)).await?;
            tokio::time::sleep(pause).await;
            (pause, self.reported_at) = (LONGEST_PAUSE.min(pause * 2), None);
        }
    }

    async fn attempt(&mut self) -> Result<(), ApiError> {
        let (result, write_set) = match self.record.task.clone() {
            Task::Backup(task) => (take::run(self, &task).await?, WriteSet::default()),
            Task::Verify => (verify::run(self).await?, WriteSet::default()),
            Task::Restore(task) => restore::job::run(self, &task).await?,
        };
        self.update(write_set, &|job, _| job.outcome = Some(Ok(result.clone())))
            .await
    }

    /// Removes what the job no longer needs, then deletes its record and ends its operation.
    pub(super) async fn clean_up(self) -> Result<(), ApiError> {
        let Some(mut outcome) = self.record.outcome.clone() else {
            return Ok(());
        };
        if let Task::Restore(task) = &self.record.task {
            restore::clean_up::run(&self, task, &mut outcome).await?;
        }
        self.store().fail_points().reach("backup.cleaned").await;
        let mut retry = Retry::new();
        while retry.attempt().await.is_ok() {
            let (job, operation) = self.records().await?;
            let mut ended = operation.value.clone().end(outcome.clone().err(), now_ms());
            ended.detail = outcome.clone().ok();
            let mut change = replacing(&operation, &ended)?;
            change
                .guards
                .extend([self.leader.clone(), unchanged(&job.value.key(), job.revision)]);
            change.writes.push(Op::delete(job.value.key()));
            if let Task::Backup(task) = &job.value.task {
                if outcome.is_err() || job.value.attempts > 1 {
                    change
                        .writes
                        .push(Op::put(garbage_key(&job.value.target, &job.value.namespace), ""));
                }
                change = change.and(self.tally(task, &ended).await?);
            }
            if self.store().commit("ending a backup job", change).await? {
                let JobRecord {
                    id, target, backup, ..
                } = &job.value;
                match &outcome {
                    Ok(result) => {
                        tracing::info!(operation = %id, %target, %backup, %result, "backup job done")
                    }
                    Err(error) => {
                        tracing::warn!(operation = %id, %target, %backup, %error, "backup job failed")
                    }
                }
                return Ok(());
            }
        }
        Err(contended())
    }

    /// The schedule whose current run this job belongs to.
    pub(super) async fn schedule(
        &self,
        task: &BackupTask,
    ) -> Result<Option<Stored<ScheduleRecord>>, ApiError> {
        let Some(name) = &task.schedule else {
            return Ok(None);
        };
        let found = self
            .store()
            .get::<ScheduleRecord>(&schedule_key(self.record.project_id, name))
            .await?;
        Ok(found.filter(|schedule| {
            schedule
                .value
                .run
                .as_ref()
                .is_some_and(|run| run.job == Some(self.record.id))
        }))
    }

    /// Counts an ended backup in its schedule's run.
    async fn tally(&self, task: &BackupTask, ended: &OperationRecord) -> Result<WriteSet, ApiError> {
        let Some(Stored {
            value: mut schedule,
            revision,
        }) = self.schedule(task).await?
        else {
            return Ok(WriteSet::default());
        };
        if let Some(run) = &mut schedule.run {
            (run.job, run.pending) = (None, run.pending.saturating_sub(1));
            match &ended.error {
                None => run.succeeded += 1,
                Some(error) => run.fail(&format!("{}: {error}", ended.vm_name)),
            }
        }
        Ok(WriteSet {
            guards: vec![unchanged(&schedule.key(), revision)],
            writes: vec![encode(&schedule.key(), &schedule)?],
        })
    }
}
