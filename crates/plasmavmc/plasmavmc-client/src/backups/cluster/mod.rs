//! Backups of the whole cluster: REST types, client calls and the stored format.

pub mod format;
mod rest;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::backups::BackupRetention;

/// Parameters for creating a cluster backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterBackupCreate {
    /// Name of the backup target. Default: the cluster's only target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Whether to include the disks of all VMs, and all volumes.
    pub disks: bool,
    /// A free-form description.
    #[schema(max_length = 1024)]
    pub description: String,
}

/// A backup of the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterBackup {
    /// Id of the backup.
    pub id: String,
    /// Name of the target that stores the backup.
    pub target: String,
    /// Start time (RFC 3339).
    pub created_at: String,
    /// A free-form description.
    pub description: String,
    /// Whether the schedule took the backup. Retention deletes only scheduled backups.
    pub scheduled: bool,
    /// Whether the backup includes VM disks and volumes.
    pub disks: bool,
    /// The control-plane nodes whose specs are included.
    pub nodes: Vec<String>,
    /// The databases that are included.
    pub databases: Vec<String>,
    /// Compressed size, including data shared with other backups.
    pub stored_bytes: u64,
    /// What could not be backed up, and why.
    pub omitted: Vec<String>,
    /// `unverified`, `ok`, `partial` (intact, but something is omitted) or `corrupt`.
    pub state: String,
    /// Time of the last verification (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_at: Option<String>,
    /// The last check of the backup's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub integrity: Option<crate::integrity::Integrity>,
    /// The VMs that can be restored individually from the backup, as `PROJECT/NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
}

/// Cluster backups, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterBackupList {
    /// The backups.
    pub items: Vec<ClusterBackup>,
    /// Targets and backups that could not be read.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Pass this as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// One run that takes or verifies a cluster backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterBackupRun {
    /// Id of the run.
    pub id: String,
    /// `backup` or `verify`.
    pub kind: String,
    /// The id of the backup.
    pub backup: String,
    /// Name of the target.
    pub target: String,
    /// `running`, `succeeded`, `partial` (the backup omits something) or `failed`.
    pub state: String,
    /// The current step, or the last step of a finished run.
    pub step: String,
    /// Start time (RFC 3339).
    pub started_at: String,
    /// Why the run failed, or what the backup omits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The schedule of cluster backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterBackupSchedule {
    /// A cron expression in UTC, or a word such as `daily`.
    #[schema(max_length = 256)]
    pub schedule: String,
    /// Name of the backup target. Default: the cluster's only target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Whether to include the disks of all VMs, and all volumes.
    #[serde(default)]
    pub disks: bool,
    /// How many scheduled backups to keep. Default: all.
    #[serde(default)]
    pub retention: BackupRetention,
}

/// The schedule and the recent runs of cluster backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterBackupStatus {
    /// The schedule, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ClusterBackupSchedule>,
    /// Time at which the cluster was restored (RFC 3339). Older backups are not pruned until the retention
    /// policy is set again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_all_before: Option<String>,
    /// The next scheduled run, in RFC 3339 format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_run_at: Option<String>,
    /// When the last complete backup was started, in RFC 3339 format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_success_at: Option<String>,
    /// Whether a scheduled backup has failed since `last_success_at`, or is more than six hours late.
    pub overdue: bool,
    /// The last ten runs, newest first.
    pub runs: Vec<ClusterBackupRun>,
}

/// The progress and result of `hearth cluster restore`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClusterRestore {
    /// Whether `not_restored` includes the data of a VM, volume or database.
    #[serde(default)]
    pub data_missing: bool,
    /// The id of the backup.
    pub backup: String,
    /// Images, VMs and volumes whose data is still to be restored.
    pub pending: Vec<PendingRestore>,
    /// What could not be restored, and why.
    pub not_restored: Vec<String>,
}

/// A resource whose data has not been restored yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PendingRestore {
    /// Kind and name of the resource, such as `VM default/web`.
    pub name: String,
    /// The node that must be up to restore the resource. Absent if any node can be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Why the last attempt failed. The restore is retried automatically.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
