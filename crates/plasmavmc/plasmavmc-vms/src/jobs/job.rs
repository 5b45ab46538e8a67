//! The handle through which an executor reports a job's progress, guards its writes and ends it.
//!
//! A job has two records: its own, which is deleted when it ends, and an *operation*, which users see. A
//! *guard* is a condition of a transaction. A *hold* keeps a VM stopped while the job fills its disks.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use chainfire_client::{Compare, Op};
use hearth_service::error::ApiError;
use hearth_text::format::rounded_size;
use iam_client::ProjectRef;
use plasmavmc_core::{Desired, OperationState};
use plasmavmc_store::jobs::{JobRecord, Outcome, Task, incidents};
use plasmavmc_store::operation::{create_operation_writes, replace_operation_writes};
use plasmavmc_store::records::{OperationRecord, VmRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::{Store, Stored, WriteSet, encode, keys, unchanged};

use super::failed_import::discard_unfinished;
use crate::error::{contended, precondition};
use crate::{App, Scope};

const PROGRESS_PERIOD_MS: u64 = 2000;

/// A successful job's result message, and the writes that are committed together with it.
pub type Success = (String, WriteSet);

/// A function that modifies a job's record and its operation.
type Update<'a> = dyn Fn(&mut JobRecord, &mut OperationRecord) + Sync + 'a;

#[derive(Clone)]
pub struct Job {
    pub app: App,
    /// A guard that holds only while this server is responsible for the job.
    pub leader: Compare,
    /// The job's record as of the start of the current attempt.
    pub record: JobRecord,
    /// When [`Self::progress`] last wrote to the operation.
    reported_at_ms: Arc<AtomicI64>,
}

impl Job {
    /// The `total_bytes` of a copy whose size is not known in advance.
    pub const UNKNOWN_TOTAL: u64 = 0;

    pub(super) fn new(app: &App, leader: Compare, record: JobRecord) -> Self {
        Self {
            app: app.clone(),
            leader,
            record,
            reported_at_ms: Arc::default(),
        }
    }

    pub fn store(&self) -> &Store {
        self.app.store()
    }

    pub fn scope(&self) -> Scope<'_> {
        let project = ProjectRef {
            id: self.record.project_id,
            name: self.record.project.clone(),
            organisation: self.record.organisation,
        };
        Scope {
            store: self.store(),
            project,
        }
    }

    /// Returns the job's VM, if it exists.
    pub async fn find_vm(&self) -> Result<Option<VmView>, ApiError> {
        let Some(vm) = self.record.vm else { return Ok(None) };
        Ok(self.store().vm(self.record.project_id, vm).await?)
    }

    /// Returns the job's VM, or an error if it no longer exists or is being deleted.
    pub async fn vm(&self) -> Result<VmView, ApiError> {
        let view = self.find_vm().await?;
        view.filter(|view| view.record.value.desired != Desired::Deleted)
            .ok_or_else(|| precondition("the VM was deleted"))
    }

    /// Returns the VM on which the job has a hold, unless it is being deleted. This searches by hold because
    /// an import creates its VM before the job's record refers to it.
    pub(crate) async fn held_vm(&self) -> Result<Option<Stored<VmRecord>>, ApiError> {
        let vms = self
            .store()
            .list_all::<VmRecord>(&keys::vms_of(self.record.project_id))
            .await?;
        let is_held_by_job = |vm: &VmRecord| vm.hold.as_ref().is_some_and(|hold| hold.id == self.record.id);
        Ok(vms
            .into_iter()
            .find(|vm| vm.value.desired != Desired::Deleted && is_held_by_job(&vm.value)))
    }

    /// Reads the current records of the job and its operation.
    async fn records(&self) -> Result<(Stored<JobRecord>, Stored<OperationRecord>), ApiError> {
        let store = self.store();
        let record = &self.record;
        let key = self.record.key();
        let (job, operation) =
            tokio::try_join!(store.get(&key), store.operation(record.project_id, record.id))?;
        let job = job.ok_or_else(|| precondition("the job has already ended"))?;
        // A server of an older release may have ended the operation and deleted its record. A new operation
        // then takes its place, with the project's name as its subject.
        let operation = operation.unwrap_or_else(|| Stored::absent(record.operation(&record.project)));
        Ok((job, operation))
    }

    /// Returns guards under which a transaction succeeds only while this server runs the job and the job has
    /// not been cancelled.
    pub async fn guards(&self) -> Result<Vec<Compare>, ApiError> {
        let (job, _) = self.records().await?;
        self.guards_at(&job)
    }

    /// Like [`Self::guards`], for a record that was already read. Any outcome, even a success, forbids more
    /// writes.
    fn guards_at(&self, job: &Stored<JobRecord>) -> Result<Vec<Compare>, ApiError> {
        match &job.value.outcome {
            Some(Ok(outcome) | Err(outcome)) => Err(precondition(outcome)),
            None => Ok(vec![
                self.leader.clone(),
                unchanged(&job.value.key(), job.revision),
            ]),
        }
    }

    /// Applies `change` to the job and its operation, and commits them together with `extra`. Returns the new
    /// job record. Fails if the job already has an outcome.
    #[hearth_service::boxed]
    pub async fn update(&self, extra: WriteSet, change: &Update<'_>) -> Result<JobRecord, ApiError> {
        let (stored_job, stored_operation) = self.records().await?;
        let mut job = stored_job.value.clone();
        let mut operation = stored_operation.value.clone();
        // A server of an older release ends an operation whose kind it does not know, although the job lives
        // on.
        if !operation.is_open() {
            if matches!(job.task, Task::Request { .. }) {
                // The user has already seen the operation end, so the queued request must not run later.
                job.outcome = Some(Err(
                    "an older server ended the queued request; repeat it".to_owned()
                ));
            } else {
                // Any other job continues, so reopen its operation.
                operation.state = OperationState::Pending;
                operation.error = None;
                operation.ended_at_ms = None;
            }
        }
        change(&mut job, &mut operation);

        let mut write_set = extra.and(replace_operation_writes(&stored_operation, &operation)?);
        write_set.guards.extend(self.guards_at(&stored_job)?);
        // An unchanged record is not written, because each write wakes the runner.
        if job != stored_job.value {
            write_set.writes.push(encode(&job.key(), &job)?);
        }
        if !write_set.writes.is_empty() && !self.store().commit("updating a job", write_set).await? {
            // If the job was cancelled, `guards` fails with that reason, which says more than `contended`.
            self.guards().await?;
            return Err(contended());
        }
        Ok(job)
    }

    pub(super) async fn report_waiting(&self, reason: &str) -> Result<(), ApiError> {
        let detail = Some(format!("waiting for {reason}"));
        self.update(WriteSet::default(), &|_, operation| {
            operation.detail.clone_from(&detail)
        })
        .await
        .map(drop)
    }

    /// Shows in the operation that the job has reached the step `name`.
    pub async fn step(&self, name: &str, detail: Option<String>) -> Result<(), ApiError> {
        let change = |_: &mut JobRecord, operation: &mut OperationRecord| {
            operation.state = OperationState::Running;
            operation.record_step(name, now_ms());
            operation.detail.clone_from(&detail);
        };
        self.update(WriteSet::default(), &change).await.map(drop)
    }

    /// Reports the progress of a copy, at most once per `PROGRESS_PERIOD_MS`. `total_bytes` may be
    /// [`Self::UNKNOWN_TOTAL`]. Errors are ignored so that they do not interrupt the copy.
    pub async fn progress(&self, step: &str, done_bytes: u64, total_bytes: u64) {
        let elapsed_ms = now_ms().abs_diff(self.reported_at_ms.load(Ordering::Relaxed));
        if elapsed_ms < PROGRESS_PERIOD_MS {
            return;
        }
        let detail = match done_bytes.saturating_mul(100).checked_div(total_bytes) {
            Some(percent) => format!("{percent}% of {}", rounded_size(total_bytes)),
            None => rounded_size(done_bytes),
        };
        let _ = self.step(step, Some(detail)).await;
        self.reported_at_ms.store(now_ms(), Ordering::Relaxed);
    }

    /// Marks the job as committing. Call this before the step that makes the result visible. Fails if the job
    /// was cancelled.
    pub async fn begin_commit(&self) -> Result<(), ApiError> {
        self.store().fail_points().reach("job.copied").await;
        self.update(WriteSet::default(), &|job, _| job.committing = true)
            .await?;
        self.store().fail_points().reach("job.committing").await;
        Ok(())
    }

    /// Clears the committing mark, after a commit was rejected without changing anything.
    pub(crate) async fn abandon_commit(&self) -> Result<(), ApiError> {
        self.update(WriteSet::default(), &|job, _| job.committing = false)
            .await
            .map(drop)
    }

    /// Ends the job, commits `extra`, and deletes the VM of an unfinished import.
    pub(super) async fn finish(&self, outcome: Outcome, extra: WriteSet) -> Result<(), ApiError> {
        let extra = extra.and(discard_unfinished(self).await?);
        self.end(outcome, JobRecord::data_after_failure, extra).await
    }

    /// Deletes the job's record, ends its operation and commits `extra`, in one transaction. If the job has
    /// failed, `failure_detail` tells the user what state the data is in.
    pub(super) async fn end(
        &self,
        outcome: Outcome,
        failure_detail: fn(&JobRecord) -> Option<&'static str>,
        extra: WriteSet,
    ) -> Result<(), ApiError> {
        let (Stored { value: job, .. }, operation) = self.records().await?;
        let error = outcome.clone().err();
        let mut ended = operation.value.end(error, now_ms());
        ended.detail = match &outcome {
            Ok(result) => Some(result.clone()),
            Err(_) => failure_detail(&job).map(str::to_owned),
        };

        let mut change = extra.and(create_operation_writes(&ended)?);
        change
            .guards
            .extend([self.leader.clone(), Compare::exists(job.key())]);
        change
            .writes
            .extend([Op::delete(job.key()), Op::delete(job.owner_key())]);
        if let Err(error) = &outcome {
            change
                .writes
                .extend(incidents::job_failed(&job, &ended.vm_name, error)?);
        }
        if !self.store().commit("ending a job", change).await? {
            return Err(contended());
        }
        match outcome {
            Ok(result) => tracing::info!(operation = %job.id, kind = ended.kind_name(), result, "job done"),
            Err(error) => tracing::warn!(operation = %job.id, kind = ended.kind_name(), error, "job failed"),
        }
        Ok(())
    }
}
