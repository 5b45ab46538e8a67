//! Records of backup targets, schedules and jobs. The backups themselves are only in their repositories.
//!
//! A *target* is a registered repository. A *namespace* is a part of a repository whose garbage is collected
//! separately.

use std::collections::BTreeSet;
use std::path::PathBuf;

use chainfire_client::{Op, Txn};
use hearth_text::format::truncate;
use hearth_types::{Labels, Name, ProjectId, VmId};
use plasmavmc_client::backups::BackupS3Bucket;
use plasmavmc_core::backup::Retention;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::db::codec::Record;
use crate::jobs::{JobRecord, Task};
use crate::{Store, StoreError, Stored};

pub const BACKUPS_PREFIX: &str = "/plasmavmc/v1/backups/";
pub const TARGETS: &str = "/plasmavmc/v1/backups/targets/";
pub const SCHEDULES: &str = "/plasmavmc/v1/backups/schedules/";
/// Snapshot and database schedules. They have their own prefix so that older servers do not run them as VM
/// backups.
pub const OTHER_SCHEDULES: &str = "/plasmavmc/v1/backups/otherschedules/";
/// Holds an empty key `TARGET/NAMESPACE` for each namespace that may need garbage collection.
pub const GARBAGE: &str = "/plasmavmc/v1/backups/garbage/";
/// Shared-directory checks that are in progress.
pub const PROBES: &str = "/plasmavmc/v1/backupprobes/";

pub fn target_key(target: &Name) -> String {
    format!("{TARGETS}{target}")
}

/// Returns the key of a target's [`CollectionRecord`].
pub fn collection_key(target: &Name) -> String {
    format!("{BACKUPS_PREFIX}collections/{target}")
}

pub fn garbage_key(target: &Name, namespace: &str) -> String {
    format!("{GARBAGE}{target}/{namespace}")
}

/// A backup target: the location of a repository and the secrets that open it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetRecord {
    pub version: u32,
    pub name: Name,
    /// The ID of the repository that was at `location` when the target was added.
    pub repository: String,
    pub location: TargetLocation,
    /// The passphrase and the S3 credentials, encrypted with the seal key.
    pub secrets: String,
    /// The projects that may use the target; `None` means all.
    pub projects: Option<BTreeSet<ProjectId>>,
    pub created_at_ms: i64,
    /// Rate limit in bytes per second; 0 means unlimited. The same applies to `download_limit`.
    #[serde(default)]
    pub upload_limit: u64,
    #[serde(default)]
    pub download_limit: u64,
}

impl TargetRecord {
    pub fn is_offered_to(&self, project: ProjectId) -> bool {
        self.projects
            .as_ref()
            .is_none_or(|projects| projects.contains(&project))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetLocation {
    Directory(PathBuf),
    S3(BackupS3Bucket),
}

/// The last garbage collection of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectionRecord {
    pub version: u32,
    pub ended_at_ms: i64,
    pub freed_bytes: u64,
    pub error: Option<String>,
}

/// A schedule that takes backups or snapshots in one project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRecord {
    pub version: u32,
    pub project_id: ProjectId,
    pub name: Name,
    /// The backup target, or `None` if the schedule takes snapshots.
    pub target: Option<Name>,
    /// The target to which the backups are copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_target: Option<Name>,
    pub cron: String,
    pub selection: Selection,
    pub retention: Retention,
    pub verify: bool,
    pub enabled: bool,
    /// Every run that was due up to this time has been started or skipped.
    pub handled_at_ms: i64,
    pub run: Option<ScheduleRun>,
    pub created_at_ms: i64,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub excluded_volumes: BTreeSet<Name>,
    /// The time of the cluster's last restore, as it was known when the retention was last set. If the
    /// cluster has been restored since, backups from before that restore are not pruned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed_restore_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// What a schedule backs up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selection {
    All,
    Labels(Labels),
    /// Each VM's ID, and its name at the time it was selected.
    Vms(Vec<(VmId, Name)>),
    Databases(BTreeSet<String>),
}

/// The progress of one run of a schedule. A run backs up one VM at a time, in order of ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRun {
    pub started_at_ms: i64,
    pub finished: bool,
    /// The number of earlier runs that were due but skipped.
    pub missed: u32,
    /// The last VM whose backup was started.
    pub cursor: Option<VmId>,
    /// The last database whose backup was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database_cursor: Option<String>,
    /// The job of the current backup or snapshot, until it ends.
    pub job: Option<Uuid>,
    pub succeeded: u32,
    pub failed: u32,
    pub pending: u32,
    pub errors: Vec<String>,
}

impl ScheduleRun {
    const MAX_ERRORS: usize = 10;
    const MAX_ERROR_CHARS: usize = 1000;

    pub fn record_failure(&mut self, error: &str) {
        self.failed += 1;
        if self.errors.len() < Self::MAX_ERRORS {
            self.errors.push(truncate(error, Self::MAX_ERROR_CHARS));
        }
    }
}

impl ScheduleRecord {
    pub fn key(&self) -> String {
        let is_vm_backup = self.target.is_some() && !matches!(self.selection, Selection::Databases(_));
        let prefix = if is_vm_backup { SCHEDULES } else { OTHER_SCHEDULES };
        format!("{prefix}{}/{}", self.project_id, self.name)
    }

    /// Returns the targets that the schedule writes to.
    pub fn targets(&self) -> impl Iterator<Item = &Name> {
        self.target.iter().chain(&self.copy_target)
    }

    /// Returns the requester name that is recorded in this schedule's operations.
    pub fn actor(&self) -> String {
        format!("schedule/{}", self.name)
    }

    pub fn is_running(&self) -> bool {
        self.run.as_ref().is_some_and(|run| !run.finished)
    }
}

impl JobRecord {
    /// Returns the backup targets that the job reads or writes.
    pub fn targets(&self) -> impl Iterator<Item = &Name> {
        let copy_target = match &self.task {
            Task::Backup(task) => task.copy_target.as_ref(),
            _ => None,
        };
        self.target.iter().chain(copy_target)
    }
}

impl Record for TargetRecord {}

impl Record for CollectionRecord {}

impl Record for ScheduleRecord {}

impl Store {
    pub async fn backup_targets(&self) -> Result<Vec<Stored<TargetRecord>>, StoreError> {
        self.list_all(TARGETS).await
    }

    /// Returns the schedules of `project`, or of all projects for `None`, sorted by project and name.
    pub async fn backup_schedules(
        &self,
        project: Option<ProjectId>,
    ) -> Result<Vec<Stored<ScheduleRecord>>, StoreError> {
        let mut schedules: Vec<Stored<ScheduleRecord>> =
            self.list_all(&project_prefix(SCHEDULES, project)).await?;
        schedules.extend(self.list_all(&project_prefix(OTHER_SCHEDULES, project)).await?);
        schedules.sort_by_cached_key(|stored| (stored.value.project_id, stored.value.name.clone()));
        Ok(schedules)
    }

    /// Looks a schedule up under both schedule prefixes.
    pub async fn backup_schedule(
        &self,
        project: ProjectId,
        name: &Name,
    ) -> Result<Option<Stored<ScheduleRecord>>, StoreError> {
        match self.get(&format!("{SCHEDULES}{project}/{name}")).await? {
            None => self.get(&format!("{OTHER_SCHEDULES}{project}/{name}")).await,
            schedule => Ok(schedule),
        }
    }

    /// Returns the unfinished backup, verification and restore jobs of `project`, or of all projects for
    /// `None`.
    pub async fn backup_jobs(&self, project: Option<ProjectId>) -> Result<Vec<JobRecord>, StoreError> {
        let records = self.jobs(project).await?.all.into_iter().map(|job| job.value);
        Ok(records
            .filter(|job| matches!(job.task, Task::Backup(_) | Task::Verify | Task::Restore(_)))
            .collect())
    }

    pub async fn request_garbage_collection(&self, target: &Name, namespace: &str) -> Result<(), StoreError> {
        let txn = Txn::new().then([Op::put(garbage_key(target, namespace), "")]);
        self.txn("requesting garbage collection", txn).await.map(drop)
    }
}

fn project_prefix(base: &str, project: Option<ProjectId>) -> String {
    project.map_or_else(|| base.to_owned(), |project| format!("{base}{project}/"))
}
