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

/// Whether `ongoing` is a state that waiting cannot be expected to resolve.
fn is_permanent(ongoing: &OngoingActivity) -> bool {
    !ongoing.is_queued
        && matches!(
            ongoing.activity,
            Activity::Delete | Activity::DeleteVolume | Activity::Hold | Activity::Stalled
        )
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
    let Some(activity) = activity_of(job) else {
        return Ok(None);
    };
    // A provisioning job fills new disks, on which no earlier work can exist.
    if activity == Activity::Provision {
        return Ok(None);
    }
    let request = QueuedRequest::from_job(job);
    let ids = match &request {
        Some(request) => request.ids,
        None => SubjectIds {
            vm: job.vm,
            volume: job.volumes.first().copied(),
        },
    };
    let no_planned_changes = &[];
    let subject = Subject::read(store, job.project_id, ids, no_planned_changes).await?;
    let admission = Admission::decide(store, &subject, earlier_jobs, activity).await?;

    if let Some(blocker) = admission.first_with_verdict(Verdict::Queue) {
        return Ok(Some(describe_blocker(blocker)));
    }
    // The job has already been accepted, so it also waits for activities that would refuse a new request. If
    // such an activity is permanent, waiting would not help: the job starts, and fails with the reason.
    let refusing = admission
        .with_verdict(Verdict::Refuse)
        .find(|ongoing| !is_permanent(ongoing));
    if let Some(blocker) = refusing {
        return Ok(Some(describe_blocker(blocker)));
    }

    // A queued request waits for the previous operation instead of superseding it, unless it is a stop or a
    // deletion.
    let waits_for_open_operation =
        request.is_some() && !matches!(activity, Activity::Stop | Activity::Delete);
    if !waits_for_open_operation {
        return Ok(None);
    }
    Ok(admission.open_operation.map(|id| format!("operation {id}")))
}
