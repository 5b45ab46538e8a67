//! Helpers shared by the jobs that create an image. The job stores its response under an idempotency key, and
//! the HTTP request waits for the job and then reads that response.

use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::Labeled;
use hearth_text::format::rounded_size;
use plasmavmc_client::images::{ImageName, ProjectImage};
use plasmavmc_store::jobs::{JobRecord, Task};
use plasmavmc_store::{Store, retry};
use uuid::Uuid;

use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::error::{contended, invalid};
use crate::jobs::{MAX_JOBS, wait};

/// Returns the client's idempotency key, or generates one if the client sent none.
pub(crate) fn key_or_generate(key: &IdempotencyKey) -> String {
    key.0
        .as_deref()
        .map_or_else(|| Uuid::now_v7().to_string(), str::to_owned)
}

pub(crate) fn parse_name(name: &str) -> Result<ImageName, ApiError> {
    name.parse().map_err(|error| invalid(format!("{error}")))
}

pub(crate) fn result_message(image: &ProjectImage) -> String {
    format!(
        "stored image `{}` ({})",
        image.name,
        rounded_size(image.size_bytes)
    )
}

/// Queues the job and waits for its image. If a job with the same request and key exists, waits for that job
/// instead.
pub(crate) async fn submit(
    store: &Store,
    idempotent: &IdempotentRequest<'_>,
    job: &JobRecord,
    name: &ImageName,
) -> Result<Labeled<ProjectImage>, ApiError> {
    let is_image_job =
        |job: &&JobRecord| matches!(job.task, Task::CreateImage { .. } | Task::DownloadImage { .. });
    retry("queueing an image job", || async {
        let jobs = store.jobs(Some(job.project_id)).await?;
        let existing = jobs.records().find(|other| other.task == job.task);
        if existing.is_none() {
            if jobs.records().filter(is_image_job).count() >= MAX_JOBS {
                let message = format!(
                    "project `{}` already has {MAX_JOBS} unfinished image jobs",
                    job.project
                );
                return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
                    .hint("wait for them; `hearth op list` shows them"));
            }

            // The guards of `jobs` fail if another job has been queued since the checks above.
            let mut change = job.queue(name.label())?;
            change.guards.extend(jobs.guards.clone());
            if !store.commit("queueing an image job", change).await? {
                // `None` makes `retry` start over.
                return Ok(None);
            }
        }

        // No state of the job ends the wait early, so it lasts until the job's record is deleted.
        let awaited_job = existing.unwrap_or(job);
        wait(store, awaited_job, jobs.revision, |_| false).await?;
        let image: Labeled<ProjectImage> = idempotent.stored_response().await?.ok_or_else(contended)?;
        Ok(Some(image))
    })
    .await
}
