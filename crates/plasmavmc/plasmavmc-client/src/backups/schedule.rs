//! REST types of backup schedules.

use std::collections::BTreeMap;

use hearth_types::Labels;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The VMs or databases that a schedule backs up. Set exactly one of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupSelection {
    /// All VMs of the project.
    #[serde(default)]
    pub all: bool,
    /// Names of VMs. A VM stays selected if it is renamed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 500)]
    pub vms: Vec<String>,
    /// The VMs that have all of these labels.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
    /// Names of databases in the project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 500)]
    pub databases: Vec<String>,
}

/// How many of a schedule's backups to keep per VM. The options apply in the order listed, and each skips the
/// periods that an earlier option covers. If no option is set, all backups are kept. In an update, an omitted
/// option is unchanged and 0 removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupRetention {
    /// Number of most recent backups to keep.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_last: Option<u32>,
    /// Number of hours for which the newest backup of each hour is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_hourly: Option<u32>,
    /// Number of days for which the newest backup of each day is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_daily: Option<u32>,
    /// Number of ISO weeks for which the newest backup of each week is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_weekly: Option<u32>,
    /// Number of months for which the newest backup of each month is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_monthly: Option<u32>,
    /// Number of years for which the newest backup of each year is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_yearly: Option<u32>,
}

/// Parameters for creating a backup schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupScheduleCreate {
    /// Name of the schedule.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: String,
    /// Name of the target. Default: the project's only target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Name of a second target, to which the backups are copied. The retention applies to each target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_target: Option<String>,
    /// When to run, in UTC: five cron fields, or `hourly`, `daily`, `weekly`, `monthly` or `yearly`. The last four take an
    /// optional time, as in `daily 02:30`.
    #[schema(min_length = 1, max_length = 200)]
    pub schedule: String,
    /// The VMs or databases to back up.
    pub selection: BackupSelection,
    /// The retention policy.
    #[serde(default)]
    pub retention: BackupRetention,
    /// Verify each backup after it is taken, before older ones are deleted.
    #[serde(default)]
    pub verify: bool,
    /// Data volumes to leave out, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 500)]
    pub exclude_volumes: Vec<String>,
    /// Take VM snapshots instead of backups. Such a schedule has no target and requires a retention policy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

/// Changes to a backup schedule. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupScheduleUpdate {
    /// Name of the target. Backups on the former target are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Name of a second target, to which the backups are copied. An empty name ends the copying. Existing
    /// copies are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_target: Option<String>,
    /// When to run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 200)]
    pub schedule: Option<String>,
    /// The VMs or databases to back up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub selection: Option<BackupSelection>,
    /// The retention policy, which applies from the next run.
    #[serde(default)]
    pub retention: BackupRetention,
    /// Verify each backup after it is taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<bool>,
    /// Whether the schedule runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// Data volumes to leave out, by name. Replaces the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 500)]
    pub exclude_volumes: Option<Vec<String>>,
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// A backup schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupSchedule {
    /// Name of the schedule.
    pub name: String,
    /// Name of the target.
    pub target: String,
    /// Name of the second target, to which the backups are copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_target: Option<String>,
    /// When the schedule runs, in UTC.
    pub schedule: String,
    /// The VMs or databases to back up.
    pub selection: BackupSelection,
    /// The retention policy.
    pub retention: BackupRetention,
    /// Whether each backup is verified.
    pub verify: bool,
    /// Whether the schedule runs.
    pub enabled: bool,
    /// Time at which the cluster was restored (RFC 3339). Older backups are not pruned until the retention
    /// policy is set again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_all_before: Option<String>,
    /// Time of the next run (RFC 3339); absent while the schedule is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_run_at: Option<String>,
    /// The current or last run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub last_run: Option<BackupScheduleRun>,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Data volumes to leave out, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 500)]
    pub exclude_volumes: Vec<String>,
    /// Whether the schedule takes VM snapshots instead of backups. Such a schedule has no target and requires
    /// a retention policy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

/// One run of a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupScheduleRun {
    /// `running`, `succeeded` or `failed`.
    pub state: String,
    /// Number of VMs that were backed up.
    pub succeeded: u32,
    /// Number of VMs whose backup failed.
    pub failed: u32,
    /// Number of VMs that are still to be backed up.
    pub pending: u32,
    /// Number of earlier runs that were skipped because the cluster was down or the previous run had not
    /// finished.
    pub missed_runs: u32,
    /// The first few error messages of the run.
    pub errors: Vec<String>,
    /// Start time (RFC 3339).
    pub started_at: String,
}

/// A list of backup schedules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupScheduleList {
    /// The schedules, ordered by name.
    pub items: Vec<BackupSchedule>,
}
