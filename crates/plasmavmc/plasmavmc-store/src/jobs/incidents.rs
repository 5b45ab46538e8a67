//! Failed jobs and HA restarts, which the monitor turns into notifications.
//!
//! An incident is written in the same transaction as its cause. It replaces the previous incident for the
//! same VM, or for the same project and kind of job.

use chainfire_client::Op;
use hearth_text::format::truncate;
use hearth_types::{Name, ProjectId, VmId};
use serde::{Deserialize, Serialize};

use super::{CLUSTER, JobRecord, Task};
use crate::db::codec::{Record, VERSION};
use crate::records::VmRecord;
use crate::time::now_ms;
use crate::{StoreError, encode};

pub const INCIDENTS: &str = "/plasmavmc/v1/incidents/";
/// How long incidents are kept. This is shorter than the time for which monitors remember the notifications
/// that they have sent.
pub const RETENTION_S: u64 = 12 * 3600;
const MAX_ERROR_CHARS: usize = 500;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IncidentRecord {
    version: u32,
    pub at_ms: i64,
    pub project_id: ProjectId,
    /// `None` for a cluster-wide job.
    pub project: Option<Name>,
    pub incident: Incident,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Incident {
    JobFailed {
        kind: String,
        operation: uuid::Uuid,
        subject: Name,
        error: String,
    },
    HaRestart {
        vm: VmId,
        name: Name,
        from: Name,
        to: Name,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replica_age_s: Option<u64>,
    },
}

impl Record for IncidentRecord {}

fn put(
    project_id: ProjectId,
    project: &Name,
    key_suffix: &str,
    incident: Incident,
) -> Result<Op, StoreError> {
    let project = (project_id != CLUSTER).then(|| project.clone());
    let record = IncidentRecord {
        version: VERSION,
        at_ms: now_ms(),
        project_id,
        project,
        incident,
    };
    encode(&format!("{INCIDENTS}{project_id}/{key_suffix}"), &record)
}

/// Returns the write that records an HA restart of `vm` on the node `to`.
pub(crate) fn ha_restart(vm: &VmRecord, to: &Name) -> Result<Op, StoreError> {
    let incident = Incident::HaRestart {
        vm: vm.id,
        name: vm.name.clone(),
        from: vm.placement.node.clone(),
        to: to.clone(),
        replica_age_s: vm
            .complete_replica()
            .map(|replica| replica.age_ms(now_ms()).unsigned_abs() / 1000),
    };
    put(vm.project_id, &vm.project, &vm.id.to_string(), incident)
}

/// Returns the write that records a job's failure.
///
/// Returns `None` for a cancelled job and for failures that are reported in another way: a transfer's client
/// receives the error, and a scheduled backup or snapshot produces a health finding.
pub fn job_failed(job: &JobRecord, subject: &Name, error: &str) -> Result<Option<Op>, StoreError> {
    let is_reported_elsewhere = match &job.task {
        Task::Transfer(_) => true,
        Task::Backup(task) => task.schedule.is_some(),
        Task::Request { kind, .. } => kind == "create_snapshot" && job.requested_by.starts_with("schedule/"),
        _ => false,
    };
    // A cancellation sets the job's `outcome`, but not its `error`.
    if is_reported_elsewhere || job.error.is_none() {
        return Ok(None);
    }
    let (kind, _) = job.kind_and_permission();
    let incident = Incident::JobFailed {
        kind: kind.to_owned(),
        operation: job.id,
        subject: subject.clone(),
        error: truncate(error, MAX_ERROR_CHARS),
    };
    put(job.project_id, &job.project, kind, incident).map(Some)
}
