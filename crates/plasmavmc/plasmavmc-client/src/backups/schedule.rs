//! REST types of backup schedules.

use hearth_types::Labels;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The VMs or databases that a schedule backs up. Give exactly one of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupSelection {
    /// All VMs of the project.
    #[serde(default)]
    pub all: bool,
    /// These VMs. The schedule follows a VM that is renamed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 500)]
    pub vms: Vec<String>,
    /// The VMs that have all of these labels.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
    /// These databases of the project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 500)]
    pub databases: Vec<String>,
}

/// How many of a schedule's backups to keep per VM. The options apply in this order, and each skips the periods that an
/// earlier one covers. Without any, all backups are kept. In an update, an omitted option is unchanged and 0 removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupRetention {
    /// The newest backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_last: Option<u32>,
    /// The newest backup of this many hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_hourly: Option<u32>,
    /// The newest backup of this many days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_daily: Option<u32>,
    /// The newest backup of this many ISO weeks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_weekly: Option<u32>,
    /// The newest backup of this many months.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 10_000)]
    pub keep_monthly: Option<u32>,
    /// The newest backup of this many years.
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
    /// When to run, in UTC: five cron fields, or `hourly`, `daily`, `weekly`, `monthly` or `yearly`. The last four take an
    /// optional time, as in `daily 02:30`.
    #[schema(min_length = 1, max_length = 200)]
    pub schedule: String,
    /// The VMs.
    pub selection: BackupSelection,
    /// The backups to keep.
    #[serde(default)]
    pub retention: BackupRetention,
    /// Verify each backup after it is taken, before older ones are deleted.
    #[serde(default)]
    pub verify: bool,
    /// Data volumes to leave out, by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 500)]
    pub exclude_volumes: Vec<String>,
    /// Take VM snapshots instead of backups. Such a schedule has no target, and needs a retention.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
}

/// Changes to a backup schedule. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupScheduleUpdate {
    /// Name of the target. Backups on the former target are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// When to run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 200)]
    pub schedule: Option<String>,
    /// The VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub selection: Option<BackupSelection>,
    /// The backups to keep, from the next run on.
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
}

/// A backup schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupSchedule {
    /// Name of the schedule.
    pub name: String,
    /// Name of the target.
    pub target: String,
    /// When it runs, in UTC.
    pub schedule: String,
    /// The VMs.
    pub selection: BackupSelection,
    /// The backups to keep.
    pub retention: BackupRetention,
    /// Whether each backup is verified.
    pub verify: bool,
    /// Whether the schedule runs.
    pub enabled: bool,
    /// Time of a restore of the cluster (RFC 3339). Nothing older is pruned until the retention is set again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_all_before: Option<String>,
    /// The next run (RFC 3339); absent while it is disabled.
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
    /// Take VM snapshots instead of backups. Such a schedule has no target, and needs a retention.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snapshot: bool,
}

/// One run of a schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupScheduleRun {
    /// `running`, `succeeded` or `failed`.
    pub state: String,
    /// VMs that were backed up.
    pub succeeded: u32,
    /// VMs whose backup failed.
    pub failed: u32,
    /// VMs that are still to be backed up.
    pub pending: u32,
    /// Earlier runs that were skipped, because the cluster was down or the previous run had not finished.
    pub missed_runs: u32,
    /// The first errors.
    pub errors: Vec<String>,
    /// Start time (RFC 3339).
    pub started_at: String,
}

/// Backup schedules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BackupScheduleList {
    /// Ordered by name.
    pub items: Vec<BackupSchedule>,
}
