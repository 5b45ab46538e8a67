//! The stored form of a request that waits in the queue of its VM or volume.

use plasmavmc_core::admission::Activity;
use plasmavmc_store::jobs::{JobRecord, Task};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Change, SubjectIds};

#[derive(Serialize, Deserialize)]
pub(crate) struct QueuedRequest {
    pub(crate) activity: Activity,
    pub(crate) change: Change,
    pub(crate) ids: SubjectIds,
    /// Chainfire's cluster id when the request was queued. Restoring Chainfire from a backup changes it.
    #[serde(rename = "chainfire")]
    pub(crate) chainfire_cluster_id: u64,
    /// The exports that must succeed first, because the change destroys data.
    pub(crate) exports: Vec<Uuid>,
}

impl QueuedRequest {
    /// Parses the request of a job. Returns `None` if the job is of another kind, was cancelled, or was
    /// written by a newer release.
    pub(crate) fn from_job(job: &JobRecord) -> Option<Self> {
        match (&job.task, &job.outcome) {
            (Task::Request { request, .. }, None) => serde_json::from_value(request.clone()).ok(),
            _ => None,
        }
    }
}
