//! Runs the backups, verifications and restores of VMs for the job runner.

use chainfire_client::Op;
use hearth_service::error::ApiError;
use plasmavmc_store::backups::garbage_key;
use plasmavmc_store::jobs::backup::BackupTask;
use plasmavmc_store::jobs::{Outcome, Task};
use plasmavmc_store::{Stored, WriteSet, encode, unchanged};
use plasmavmc_vms::jobs::Success;

use super::context::Job;
use super::{take, verify};
use crate::restore;

impl Job {
    /// Makes one attempt. Returns the result message, and the writes to commit together with it.
    #[hearth_service::boxed]
    pub async fn attempt(&self) -> Result<Success, ApiError> {
        match &self.record.task {
            Task::Backup(task) => Ok((take::run(self, task).await?, WriteSet::default())),
            Task::Restore(task) => restore::job::run(self, task).await,
            // The runner passes only one other task to this job: `Task::Verify`.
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
        let may_have_left_chunks = outcome.is_err() || self.record.attempts > 1;
        if may_have_left_chunks {
            for target in self.record.targets() {
                let garbage_mark = garbage_key(target, &self.record.namespace);
                change.writes.push(Op::put(garbage_mark, ""));
            }
        }
        Ok(change)
    }

    /// Returns the write that records a finished backup in its schedule's run. A run is one pass of the
    /// schedule over its VMs, with one job at a time.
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
            // The job's operation, its user-visible record, has the VM's name for the error message.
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
