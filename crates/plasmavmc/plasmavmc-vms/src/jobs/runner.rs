//! The job runner, a background task on the leader. It starts a worker for each job that is ready, and stops
//! the workers of cancelled jobs.
//!
//! A job gets two workers in turn. The first runs it until its record has an *outcome*: a result, an error or
//! a cancellation. The second cleans up and deletes the record.
//!
//! A *transfer* is an upload or download. Its HTTP request executes it, so the runner only cleans up after a
//! transfer whose request has died.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Kind, chain};
use hearth_types::Backoff;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, RESYNC_INTERVAL, Term};
use plasmavmc_store::jobs::{BACKUP_JOBS, JOBS, JobRecord, Jobs, OWNERS, Outcome, Task};
use plasmavmc_store::{WriteSet, keys};
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};
use uuid::Uuid;

use super::{Job, Success, stale, transfer};
use crate::App;
use crate::change::blockers::wait_reason;
use crate::error::{describe_error, precondition};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const ERROR_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Number of transient errors after which a job fails. The delays between them add up to about three minutes.
const MAX_ERRORS: u32 = 10;
/// Cluster backups get fewer attempts, because each attempt copies everything again.
const MAX_CLUSTER_BACKUP_ERRORS: u32 = 6;
/// Image jobs get fewer attempts, because a request is waiting. The delays add up to half a minute.
const MAX_IMAGE_ERRORS: u32 = 6;
/// A job's record counts its starts in `attempts`. This is the count during its first attempt.
const FIRST_START: u32 = 1;
/// Maximum number of starts of a job that copies everything again each time. Such a job may itself be what
/// crashes the server.
const MAX_STARTS: u32 = 6;
/// Maximum number of concurrent backups. Restores and verifications share a separate limit of the same size,
/// so that they never wait for backups or vice versa.
const MAX_RUNNING: usize = 3;

/// Executes jobs of every kind. Both futures may be dropped at any await point, and are then started again.
pub trait Executor: Send + Sync {
    /// Makes one attempt at the job. Returns `None` if the executor has deleted the job's record itself; the
    /// operation is then ended elsewhere.
    fn attempt<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<Option<Success>, ApiError>>;

    /// Releases the resources of a job that has an outcome. Returns the writes to commit when the job is
    /// ended.
    fn clean_up<'a>(
        &'a self,
        job: &'a Job,
        outcome: &'a mut Outcome,
    ) -> BoxFuture<'a, Result<WriteSet, ApiError>>;
}

struct Runner {
    app: App,
    /// This server's time as the leader. Its guard makes a transaction fail once another server leads.
    term: Term,
    shared: Arc<Shared>,
    running: BTreeMap<Uuid, Worker>,
}

/// What [`Runner::advance`] found a job to need.
enum JobStatus {
    /// The job waits for other work, so it is checked again when a VM or operation changes.
    Blocked,
    /// Nothing is left to do until the job's records change or its worker ends.
    Handled,
}

/// The state that the runner shares with its workers.
struct Shared {
    executor: Box<dyn Executor>,
    backup_slots: Semaphore,
    restore_slots: Semaphore,
    worker_ended: watch::Sender<()>,
}

struct Worker {
    is_clean_up: bool,
    cancel_on_drop: Option<DropGuard>,
    /// Signals, by being cancelled, that the worker's task has ended.
    end_signal: CancellationToken,
}

impl Worker {
    fn cancel(&mut self) {
        self.cancel_on_drop = None;
    }

    fn has_ended(&self) -> bool {
        self.end_signal.is_cancelled()
    }
}

pub fn task(app: &App, term: &Term, executor: Box<dyn Executor>) -> BackgroundTask {
    let (worker_ended, worker_ended_rx) = watch::channel(());
    let shared = Shared {
        executor,
        backup_slots: Semaphore::new(MAX_RUNNING),
        restore_slots: Semaphore::new(MAX_RUNNING),
        worker_ended,
    };
    let runner = Runner {
        app: app.clone(),
        term: term.clone(),
        shared: Arc::new(shared),
        running: BTreeMap::new(),
    };
    BackgroundTask::new("job runner", runner, |runner| Box::pin(runner.pass()))
        .on_keys(&[BACKUP_JOBS, JOBS, OWNERS])
        .on_signal(worker_ended_rx)
        .every(RESYNC_INTERVAL)
}

impl Runner {
    async fn pass(&mut self) -> PassResult {
        // Remove finished workers before reading the records, so that the records include everything those
        // workers wrote.
        self.running.retain(|_, worker| !worker.has_ended());
        let any_project = None;
        let jobs = self.app.store().jobs(any_project).await?;
        let restored_revision = self.app.store().cluster_record().await?.restored_revision;

        // An error in one job must not hold up the others, so it is returned only at the end.
        let mut next = Next::Idle;
        let mut failure = None;
        for job in &jobs.all {
            match self.advance(&job.value, &jobs, restored_revision).await {
                Ok(JobStatus::Blocked) => next = Next::OnChange(keys::CHANGES, jobs.revision),
                Ok(JobStatus::Handled) => {}
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) => Err(error),
            None => Ok(next),
        }
    }

    /// Starts, stops or cleans up one job as its record requires. `restored_revision` is the revision at
    /// which Chainfire was last restored from a backup.
    async fn advance(
        &mut self,
        record: &JobRecord,
        jobs: &Jobs,
        restored_revision: i64,
    ) -> Result<JobStatus, ApiError> {
        if let Some(worker) = self.running.get_mut(&record.id) {
            if record.outcome.is_some() && !worker.is_clean_up {
                // The job was cancelled or has finished. Stop its worker, so that the clean-up can start.
                worker.cancel();
            }
            return Ok(JobStatus::Handled);
        }
        // A transfer whose HTTP request is still alive is executed by that request.
        if jobs.live_transfers.contains(&record.id) {
            return Ok(JobStatus::Handled);
        }

        let mut job = Job::new(&self.app, self.term.guard.clone(), record.clone());
        // A job that came out of a backup of Chainfire may have finished after that backup was taken, and
        // must not overwrite disks again.
        let is_from_backup = jobs.existed_at(record, restored_revision);
        if is_from_backup && stale::is_destructive(record) {
            stale::abandon(&job).await?;
            return Ok(JobStatus::Handled);
        }
        // A transfer that gets here has lost its HTTP request. Give it an outcome, so that its worker only
        // cleans up.
        if matches!(record.task, Task::Transfer(_)) && record.outcome.is_none() {
            job.record.outcome = Some(Err(transfer::INTERRUPTED.to_owned()));
        }
        let is_queued = job.record.outcome.is_none() && !record.has_started();
        if is_queued && let Some(reason) = wait_reason(job.store(), record, &jobs.before(record)).await? {
            return match job.report_waiting(&reason).await {
                Ok(()) => Ok(JobStatus::Blocked),
                // The job was cancelled concurrently. That write wakes the runner again.
                Err(error) if error.kind == ErrorKind::FailedPrecondition => Ok(JobStatus::Handled),
                Err(error) => Err(error),
            };
        }
        self.spawn(job);
        Ok(JobStatus::Handled)
    }

    fn spawn(&mut self, job: Job) {
        let stop = CancellationToken::new();
        let end_signal = CancellationToken::new();
        let shared = self.shared.clone();
        let worker = Worker {
            is_clean_up: job.record.outcome.is_some(),
            cancel_on_drop: Some(stop.clone().drop_guard()),
            end_signal: end_signal.clone(),
        };
        self.running.insert(job.record.id, worker);
        self.app.tasks().spawn("job", Kind::Background, async move {
            // The guard marks the worker as ended even after a panic. It is dropped before the runner is
            // woken, so that the next pass sees the mark.
            let ended_guard = end_signal.drop_guard();
            stop.run_until_cancelled(shared.work(job)).await;
            drop(ended_guard);
            shared.worker_ended.send_replace(());
            Ok(())
        });
    }
}

impl Shared {
    async fn work(&self, mut job: Job) {
        let result = match job.record.outcome.clone() {
            Some(outcome) => self.clean_up(&job, outcome).await,
            None => self.run(&mut job).await,
        };
        if let Err(error) = result {
            tracing::warn!(
                operation = %job.record.id,
                error = %chain(&error),
                "a job was interrupted; retrying"
            );
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn clean_up(&self, job: &Job, mut outcome: Outcome) -> Result<(), ApiError> {
        let extra = self.executor.clean_up(job, &mut outcome).await?;
        job.finish(outcome, extra).await
    }

    /// Runs the job until it has an outcome.
    async fn run(&self, job: &mut Job) -> Result<(), ApiError> {
        let mut error_count = 0;
        let mut start_count = job.record.attempts + 1;
        loop {
            let Err(error) = self.attempt(job, start_count).await else {
                return Ok(());
            };
            let Some(delay) = retry_after(&job.record, error.kind, &mut error_count) else {
                return record_failure(job, &error).await;
            };
            job.step("retrying", Some(error.message)).await?;
            sleep(delay).await;
            // The record must show that the first attempt is over, so the first retry counts as a start.
            // Later retries do not, because `MAX_STARTS` is meant to limit only the starts of new workers.
            if start_count == FIRST_START {
                start_count += 1;
            }
        }
    }

    /// Stores `start_count` in the job's record and executes the job once. Stores a success as its outcome.
    async fn attempt(&self, job: &mut Job, start_count: u32) -> Result<(), ApiError> {
        let copies_everything_again = matches!(
            job.record.task,
            Task::CreateImage { .. } | Task::DownloadImage { .. } | Task::ClusterBackup { .. }
        );
        if copies_everything_again && start_count > MAX_STARTS {
            return Err(precondition("the job was interrupted too often").hint("see PlasmaVMC's log"));
        }

        let slots = match job.record.task {
            Task::Backup(_) => Some(&self.backup_slots),
            Task::Verify | Task::Restore(_) | Task::ClusterRestore { .. } => Some(&self.restore_slots),
            _ => None,
        };
        let _slot = match slots {
            Some(slots) => Some(slots.acquire().await),
            None => None,
        };

        job.record = job
            .update(WriteSet::default(), &|record, _| record.attempts = start_count)
            .await?;
        if let Some((result, extra)) = self.executor.attempt(job).await? {
            job.update(extra, &|record, _| record.outcome = Some(Ok(result.clone())))
                .await?;
        }
        Ok(())
    }
}

/// Stores `error` as the job's outcome.
async fn record_failure(job: &Job, error: &ApiError) -> Result<(), ApiError> {
    if error.source.is_some() {
        tracing::warn!(operation = %job.record.id, error = %chain(error), "a job's last attempt failed");
    }
    job.update(WriteSet::default(), &|record, _| {
        record.outcome = Some(Err(describe_error(error)));
        record.error = Some((error.kind, error.message.clone(), error.hint.clone()));
    })
    .await?;
    Ok(())
}

/// How often a failed job is tried again.
enum RetryLimit {
    Never,
    /// The error is not counted, and the job is tried again after `RETRY_INTERVAL`.
    Unlimited,
    /// Only transient errors are retried, until this many have occurred.
    MaxErrors(u32),
}

fn retry_limit(job: &JobRecord, error: ErrorKind) -> RetryLimit {
    let is_data_lost = error == ErrorKind::DataLoss;
    let is_drain_stopped = error == ErrorKind::FailedPrecondition;
    let is_repository_locked = error == ErrorKind::Conflict;
    match job.task {
        Task::ClusterRestore { .. } if is_data_lost => RetryLimit::Never,
        Task::Drain { .. } if is_drain_stopped => RetryLimit::Never,
        Task::ClusterRestore { .. } | Task::Drain { .. } => RetryLimit::Unlimited,
        Task::Backup(_) | Task::Verify | Task::Restore(_) | Task::ClusterBackup { .. }
            if is_repository_locked =>
        {
            RetryLimit::Unlimited
        }
        // A download's first attempt is not retried, because its request is still waiting for the response.
        Task::DownloadImage { .. } if job.attempts == FIRST_START => RetryLimit::Never,
        Task::CreateImage { .. } => RetryLimit::MaxErrors(MAX_IMAGE_ERRORS),
        Task::ClusterBackup { .. } => RetryLimit::MaxErrors(MAX_CLUSTER_BACKUP_ERRORS),
        _ => RetryLimit::MaxErrors(MAX_ERRORS),
    }
}

/// Counts an error and returns the delay before the next attempt, or `None` if the job should fail.
fn retry_after(job: &JobRecord, error: ErrorKind, error_count: &mut u32) -> Option<Duration> {
    let max_errors = match retry_limit(job, error) {
        RetryLimit::Never => return None,
        RetryLimit::Unlimited => return Some(RETRY_INTERVAL),
        RetryLimit::MaxErrors(max_errors) => max_errors,
    };
    let delay = ERROR_BACKOFF.delay(*error_count);
    *error_count += 1;
    let is_transient = matches!(error, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded);
    if is_transient && *error_count < max_errors {
        Some(delay)
    } else {
        None
    }
}
