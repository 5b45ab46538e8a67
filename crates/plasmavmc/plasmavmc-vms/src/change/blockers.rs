//! Decides whether a queued job may start, and describes what it is waiting for.
//!
//! An *activity* is a kind of work on a VM or volume. *Admission* compares the job's activity with those in
//! progress, and gives a verdict for each.

use hearth_service::error::ApiError;
use plasmavmc_core::admission::{Activity, Verdict};
use plasmavmc_store::Store;
use plasmavmc_store::jobs::JobRecord;
use plasmavmc_store::vm::activity::OngoingActivity;

use super::admission::{Admission, activity_of};
use super::queued::QueuedRequest;
use super::{Subject, SubjectIds};

/// Describes a blocking activity, as text that follows "waiting for".
pub(crate) fn describe_blocker(ongoing: &OngoingActivity) -> String {
    let blocker = ongoing
        .operation
        .map_or_else(|| "other work".to_owned(), |id| format!("operation {id}"));
    format!("{blocker}: {}", ongoing.message)
}

/// Describes what a job of any kind is waiting for, as text that follows "waiting for". Returns `None` if the
/// job may start.
///
/// A job waits only for earlier jobs and for work that is already on the node, so jobs cannot deadlock.
#[hearth_service::boxed]
pub(crate) async fn wait_reason(
    store: &Store,
    job: &JobRecord,
    earlier_jobs: &[&JobRecord],
) -> Result<Option<String>, ApiError> {
    // A provisioning job fills new disks, on which no earlier work can exist.
    let Some(activity) = activity_of(job).filter(|activity| *activity != Activity::Provision) else {
        return Ok(None);
    };
    let request = QueuedRequest::from_job(job);
    let ids = match &request {
        Some(request) => request.ids,
        None => SubjectIds {
            vm: job.vm,
            volume: job.volumes.first().copied(),
        },
    };
    let subject = Subject::read(store, job.project_id, ids, &[]).await?;
    let admission = Admission::decide(store, &subject, earlier_jobs, activity).await?;

    // Waiting for these activities would not help, so let the job start and fail with the reason.
    let is_permanent = |ongoing: &&OngoingActivity| {
        !ongoing.is_queued
            && matches!(
                ongoing.activity,
                Activity::Delete | Activity::DeleteVolume | Activity::Hold | Activity::Stalled
            )
    };
    let blocker = admission.first_with_verdict(Verdict::Queue).or_else(|| {
        admission
            .with_verdict(Verdict::Refuse)
            .find(|ongoing| !is_permanent(ongoing))
    });
    if let Some(blocker) = blocker {
        return Ok(Some(describe_blocker(blocker)));
    }

    // A queued request waits for the previous operation instead of superseding it, unless it is a stop or a
    // deletion.
    if request.is_none() || matches!(activity, Activity::Stop | Activity::Delete) {
        return Ok(None);
    }
    Ok(admission.open_operation.map(|id| format!("operation {id}")))
}
