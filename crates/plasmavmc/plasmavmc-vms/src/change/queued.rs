//! The stored form of a request that waits in the queue of its VM or volume.

use hearth_api::references::NamedIds;
use hearth_service::error::ApiError;
use plasmavmc_core::admission::Activity;
use plasmavmc_store::jobs::{JobRecord, Task};
use serde::{Deserialize, Serialize};
use serde_json::json;
use uuid::Uuid;

use super::{Change, SubjectIds};
use crate::Scope;
use crate::jobs::new_job;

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
    /// The images, snapshots and other resources that `change` has by name, but the caller gave by ID.
    #[serde(default, skip_serializing_if = "NamedIds::is_empty")]
    pub(crate) named_ids: NamedIds,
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

/// Builds the job for a VM change that the cluster itself requests. The change is planned and validated only
/// when the job runs.
pub async fn system_job(
    scope: &Scope<'_>,
    actor: &str,
    vm: hearth_types::VmId,
    kind: &str,
    activity: Activity,
    change: Change,
) -> Result<JobRecord, ApiError> {
    let chainfire_cluster_id = scope.store.cluster_record().await?.chainfire_cluster_id;
    let permission = change.permission().to_owned();
    let request = QueuedRequest {
        activity,
        change,
        chainfire_cluster_id,
        ids: SubjectIds {
            vm: Some(vm),
            volume: None,
        },
        exports: Vec::new(),
        named_ids: NamedIds::default(),
    };
    let task = Task::Request {
        kind: kind.to_owned(),
        permission,
        request: json!(request),
    };
    Ok(JobRecord {
        vm: Some(vm),
        ..new_job(&scope.project, actor, task)
    })
}
