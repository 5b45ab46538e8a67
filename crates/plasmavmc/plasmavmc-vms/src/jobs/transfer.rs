//! Uploads and downloads: jobs that are executed by their HTTP request instead of the runner.
//!
//! The request keeps an owner key alive under a lease. If the key disappears before the job has ended, for
//! example because the server crashed, the runner fails the job as interrupted.

use std::time::Duration;

use chainfire_client::{Compare, Op};
use futures::future::BoxFuture;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::{Kind, chain};
use hearth_types::Name;
use plasmavmc_core::OperationState;
use plasmavmc_store::jobs::JobRecord;
use plasmavmc_store::{WriteSet, while_doing};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Job, wait};
use crate::App;
use crate::change::blockers::wait_reason;
use crate::error::{contended, describe_error};

pub(super) const INTERRUPTED: &str = "interrupted: the client disconnected, or its server stopped";
const LEASE_TTL_S: i64 = 15;
const RENEWAL_PERIOD: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub struct Transfer {
    pub job: Job,
    /// A revision at which the job had no outcome yet. The watch for cancellation starts here.
    revision: i64,
    _lease: DropGuard,
}

impl Transfer {
    /// Queues the job and waits until nothing blocks it. `subject` names the VM, volume or image for users.
    #[hearth_service::boxed]
    pub async fn begin(app: &App, record: JobRecord, subject: &Name) -> Result<Self, ApiError> {
        let store = app.store();
        let (lease, lease_guard) = hold_lease(app).await?;
        let mut change = record.queue(subject)?;
        change
            .writes
            .push(Op::put_with_lease(record.owner_key(), "", lease));
        if !store.commit("registering a transfer", change).await? {
            return Err(contended());
        }
        // The job's writes succeed only while the owner key exists.
        let job = Job::new(app, Compare::exists(record.owner_key()), record);

        let revision = loop {
            let jobs = store.jobs(Some(job.record.project_id)).await?;
            match wait_reason(store, &job.record, &jobs.before(&job.record)).await? {
                Some(reason) => job.report_waiting(&reason).await?,
                None => break jobs.revision,
            }
            sleep(POLL_INTERVAL).await;
        };

        job.update(WriteSet::default(), &|job, operation| {
            // This marks the job as started.
            job.attempts = 1;
            operation.state = OperationState::Running;
            operation.detail = None;
        })
        .await?;
        Ok(Self {
            job,
            revision,
            _lease: lease_guard,
        })
    }

    /// Waits until the job is cancelled or loses its lease, and returns the corresponding error.
    #[hearth_service::boxed]
    pub async fn cancelled(&self) -> ApiError {
        let has_outcome = |job: &JobRecord| job.outcome.is_some();
        match wait(self.job.store(), &self.job.record, self.revision, has_outcome).await {
            Err(error) => error,
            // The record vanished without an error: the runner ended the job after its lease expired.
            Ok(()) => ApiError::new(
                ErrorKind::Unavailable,
                "the server lost contact with Chainfire during the transfer",
            )
            .hint("try again"),
        }
    }

    /// Runs one part of the transfer. Ends the job with an error if the work fails or the job is cancelled.
    pub async fn run<T>(&self, work: BoxFuture<'_, Result<T, ApiError>>) -> Result<T, ApiError> {
        let error = tokio::select! {
            result = work => match result {
                Ok(value) => return Ok(value),
                Err(error) => error,
            },
            error = self.cancelled() => error,
        };
        self.end(Err(describe_error(&error))).await;
        Err(error)
    }

    /// Ends the job with `outcome`. Retries for long enough to outlast a Chainfire leader election, which
    /// would otherwise make a finished transfer count as interrupted.
    #[hearth_service::boxed]
    pub async fn end(&self, outcome: Result<String, String>) {
        let deadline = Instant::now() + Duration::from_secs(LEASE_TTL_S.unsigned_abs());
        while let Err(error) = self.job.finish(outcome.clone(), WriteSet::default()).await {
            let is_transient = matches!(error.kind, ErrorKind::Unavailable | ErrorKind::DeadlineExceeded);
            if !is_transient || Instant::now() > deadline {
                tracing::warn!(
                    operation = %self.job.record.id,
                    error = %chain(&error),
                    "cannot record the end of a transfer"
                );
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Acquires a lease that is renewed until the returned guard is dropped.
async fn hold_lease(app: &App) -> Result<(i64, DropGuard), ApiError> {
    let client = app.store().client().clone();
    let lease = client
        .lease_grant(LEASE_TTL_S)
        .await
        .map_err(while_doing("taking a lease"))?
        .id();
    let stop = CancellationToken::new();
    let guard = stop.clone().drop_guard();
    app.tasks().spawn("transfer lease", Kind::Background, async move {
        // The sleep returns `None` when the guard has been dropped.
        while stop.run_until_cancelled(sleep(RENEWAL_PERIOD)).await.is_some() {
            // If the renewals keep failing, the lease expires.
            let _ = client.lease_keep_alive_once(lease).await;
        }
        let _ = client.lease_revoke(lease).await;
        Ok(())
    });
    Ok((lease, guard))
}
