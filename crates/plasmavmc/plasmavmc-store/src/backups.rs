//! Records of backup targets, schedules and jobs. The backups themselves are only in their repositories.

use std::collections::BTreeSet;
use std::path::PathBuf;

use chainfire_client::{Op, Txn};
use hearth_types::{Labels, Name, ProjectId, VmId, VolumeId};
use plasmavmc_client::backups::BackupS3Bucket;
use plasmavmc_core::StorageClass;
use plasmavmc_core::backup::Retention;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::jobs::{BACKUP_JOBS, JobRecord};
use crate::records::Record;
use crate::{Store, StoreError, Stored};

pub const ALL: &str = "/plasmavmc/v1/backups/";
pub const TARGETS: &str = "/plasmavmc/v1/backups/targets/";
pub const SCHEDULES: &str = "/plasmavmc/v1/backups/schedules/";
/// Empty keys `TARGET/NAMESPACE`: that namespace may hold garbage.
pub const GARBAGE: &str = "/plasmavmc/v1/backups/garbage/";
/// Checks of a shared directory that are in progress.
pub const PROBES: &str = "/plasmavmc/v1/backupprobes/";

pub fn target_key(target: &Name) -> String {
    format!("{TARGETS}{target}")
}

pub fn collection_key(target: &Name) -> String {
    format!("{ALL}collections/{target}")
}

pub fn garbage_key(target: &Name, namespace: &str) -> String {
    format!("{GARBAGE}{target}/{namespace}")
}

pub fn schedule_key(project: ProjectId, schedule: &Name) -> String {
    format!("{SCHEDULES}{project}/{schedule}")
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetRecord {
    pub version: u32,
    pub name: Name,
    /// The id of the repository that was there when the target was added.
    pub repository: String,
    pub location: TargetLocation,
    /// The passphrase and the S3 credentials, sealed.
    pub secrets: String,
    /// `None`: all projects.
    pub projects: Option<BTreeSet<ProjectId>>,
    pub created_at_ms: i64,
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRecord {
    pub version: u32,
    pub project_id: ProjectId,
    pub name: Name,
    pub target: Name,
    pub cron: String,
    pub selection: Selection,
    pub retention: Retention,
    pub verify: bool,
    pub enabled: bool,
    /// Every run up to this time was started or skipped.
    pub handled_at_ms: i64,
    pub run: Option<ScheduleRun>,
    pub created_at_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selection {
    All,
    Labels(Labels),
    /// With the names that they had when they were selected.
    Vms(Vec<(VmId, Name)>),
}

/// A run backs up one VM at a time, in the order of their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRun {
    pub started_at_ms: i64,
    pub finished: bool,
    pub missed: u32,
    /// The last VM whose backup was started.
    pub cursor: Option<VmId>,
    /// The job of that backup, until it ends.
    pub job: Option<Uuid>,
    pub succeeded: u32,
    pub failed: u32,
    pub pending: u32,
    pub errors: Vec<String>,
}

impl ScheduleRun {
    const MAX_ERRORS: usize = 10;

    pub fn fail(&mut self, error: &str) {
        self.failed += 1;
        if self.errors.len() < Self::MAX_ERRORS {
            self.errors.push(format!("{error:.1000}"));
        }
    }
}

impl ScheduleRecord {
    pub fn key(&self) -> String {
        schedule_key(self.project_id, &self.name)
    }

    pub fn is_running(&self) -> bool {
        self.run.as_ref().is_some_and(|run| !run.finished)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTask {
    pub description: String,
    pub full: bool,
    pub schedule: Option<Name>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTask {
    /// What the VM takes over, with the volumes under their new names. `None`: it has its own.
    pub identity: Option<Box<crate::identity::Identity>>,
    pub purpose: Purpose,
    /// Whether the VM is started after a successful restore.
    pub start: bool,
    pub volumes: Vec<RestoredVolume>,
    pub stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    NewVm,
    InPlace { was_running: bool },
    BootTest { timeout_s: u32 },
}

/// How far the VM's disks have been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Not at all.
    Importing,
    /// Either all of them or none.
    Committing,
    Committed,
}

/// Where a volume of a backup is restored to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredVolume {
    /// Its file in the backup.
    pub file: String,
    pub id: VolumeId,
    pub name: Name,
    pub class: StorageClass,
    pub size_bytes: u64,
    /// The job creates it, and deletes it again if the restore fails.
    pub new: bool,
}

impl Record for TargetRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

impl Record for CollectionRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

impl Record for ScheduleRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

impl Store {
    pub async fn backup_targets(&self) -> Result<Vec<Stored<TargetRecord>>, StoreError> {
        self.list_all(TARGETS).await
    }

    /// The schedules of one project, or of all.
    pub async fn backup_schedules(
        &self,
        project: Option<ProjectId>,
    ) -> Result<Vec<Stored<ScheduleRecord>>, StoreError> {
        self.list_all(&prefix(SCHEDULES, project)).await
    }

    /// The backups, verifications and restores of VMs that have not ended, of one project or of all.
    pub async fn backup_jobs(&self, project: Option<ProjectId>) -> Result<Vec<JobRecord>, StoreError> {
        let stored = self.list_all::<JobRecord>(&prefix(BACKUP_JOBS, project)).await?;
        Ok(stored.into_iter().map(|job| job.value).collect())
    }

    /// Requests garbage collection of a namespace.
    pub async fn note_garbage(&self, target: &Name, namespace: &str) -> Result<(), StoreError> {
        let txn = Txn::new().then([Op::put(garbage_key(target, namespace), "")]);
        self.txn("requesting garbage collection", txn).await.map(drop)
    }
}

fn prefix(kind: &str, project: Option<ProjectId>) -> String {
    project.map_or_else(|| kind.to_owned(), |project| format!("{kind}{project}/"))
}
