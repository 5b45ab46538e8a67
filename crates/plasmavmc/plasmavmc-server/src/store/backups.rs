//! Records of backup targets, schedules and jobs. The backups themselves are only in their repositories.

use std::collections::BTreeSet;
use std::path::PathBuf;

use chainfire_client::{Op, Txn};
use hearth_types::{Labels, Name, OrganisationId, ProjectId, VmId, VolumeId};
use plasmavmc_client::backups::BackupS3Bucket;
use plasmavmc_core::StorageClass;
use plasmavmc_core::backup::Retention;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::records::Record;
use super::{Store, StoreError, Stored};

/// Covers everything that the job runner acts on.
pub(crate) const ALL: &str = "/plasmavmc/v1/backups/";
pub(crate) const TARGETS: &str = "/plasmavmc/v1/backups/targets/";
pub(crate) const SCHEDULES: &str = "/plasmavmc/v1/backups/schedules/";
pub(crate) const JOBS: &str = "/plasmavmc/v1/backups/jobs/";
/// Empty keys `TARGET/NAMESPACE`: that namespace may hold garbage.
pub(crate) const GARBAGE: &str = "/plasmavmc/v1/backups/garbage/";
/// Checks of a shared directory that are in progress.
pub(crate) const PROBES: &str = "/plasmavmc/v1/backupprobes/";
/// The election of the job runner.
pub(crate) const LEADER: &str = "/plasmavmc/v1/backupleader";

pub(crate) fn target_key(target: &Name) -> String {
    format!("{TARGETS}{target}")
}

pub(crate) fn collection_key(target: &Name) -> String {
    format!("{ALL}collections/{target}")
}

pub(crate) fn garbage_key(target: &Name, namespace: &str) -> String {
    format!("{GARBAGE}{target}/{namespace}")
}

pub(crate) fn schedule_key(project: ProjectId, schedule: &Name) -> String {
    format!("{SCHEDULES}{project}/{schedule}")
}

pub(crate) fn job_key(project: ProjectId, job: Uuid) -> String {
    format!("{JOBS}{project}/{job}")
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TargetRecord {
    pub(crate) version: u32,
    pub(crate) name: Name,
    /// The id of the repository that was there when the target was added.
    pub(crate) repository: String,
    pub(crate) location: TargetLocation,
    /// The passphrase and the S3 credentials, sealed.
    pub(crate) secrets: String,
    /// `None`: all projects.
    pub(crate) projects: Option<BTreeSet<ProjectId>>,
    pub(crate) created_at_ms: i64,
}

impl TargetRecord {
    pub(crate) fn is_offered_to(&self, project: ProjectId) -> bool {
        self.projects
            .as_ref()
            .is_none_or(|projects| projects.contains(&project))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TargetLocation {
    Directory(PathBuf),
    S3(BackupS3Bucket),
}

/// The last garbage collection of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CollectionRecord {
    pub(crate) version: u32,
    pub(crate) ended_at_ms: i64,
    pub(crate) freed_bytes: u64,
    pub(crate) error: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScheduleRecord {
    pub(crate) version: u32,
    pub(crate) project_id: ProjectId,
    pub(crate) name: Name,
    pub(crate) target: Name,
    pub(crate) cron: String,
    pub(crate) selection: Selection,
    pub(crate) retention: Retention,
    pub(crate) verify: bool,
    pub(crate) enabled: bool,
    /// Every run up to this time was started or skipped.
    pub(crate) handled_at_ms: i64,
    pub(crate) run: Option<ScheduleRun>,
    pub(crate) created_at_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Selection {
    All,
    Labels(Labels),
    /// With the names that they had when they were selected.
    Vms(Vec<(VmId, Name)>),
}

/// A run backs up one VM at a time, in the order of their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScheduleRun {
    pub(crate) started_at_ms: i64,
    pub(crate) finished: bool,
    pub(crate) missed: u32,
    /// The last VM whose backup was started.
    pub(crate) cursor: Option<VmId>,
    /// The job of that backup, until it ends.
    pub(crate) job: Option<Uuid>,
    pub(crate) succeeded: u32,
    pub(crate) failed: u32,
    pub(crate) pending: u32,
    pub(crate) errors: Vec<String>,
}

impl ScheduleRun {
    const MAX_ERRORS: usize = 10;

    pub(crate) fn fail(&mut self, error: &str) {
        self.failed += 1;
        if self.errors.len() < Self::MAX_ERRORS {
            self.errors.push(format!("{error:.1000}"));
        }
    }
}

impl ScheduleRecord {
    pub(crate) fn key(&self) -> String {
        schedule_key(self.project_id, &self.name)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.run.as_ref().is_some_and(|run| !run.finished)
    }
}

/// A job that has not ended. Its operation has the same id, and outlives it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobRecord {
    pub(crate) version: u32,
    pub(crate) id: Uuid,
    pub(crate) project_id: ProjectId,
    pub(crate) project: Name,
    pub(crate) organisation: OrganisationId,
    pub(crate) target: Name,
    /// The backup's namespace in the repository: the id of the project that took it.
    pub(crate) namespace: String,
    pub(crate) backup: String,
    pub(crate) vm: VmId,
    pub(crate) task: Task,
    /// How often it was started.
    pub(crate) attempts: u32,
    /// Its result or error. Once this is set, only the clean-up is left.
    pub(crate) outcome: Option<Result<String, String>>,
}

impl JobRecord {
    pub(crate) fn key(&self) -> String {
        job_key(self.project_id, self.id)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Task {
    Backup(BackupTask),
    Verify,
    Restore(RestoreTask),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupTask {
    pub(crate) description: String,
    pub(crate) full: bool,
    pub(crate) schedule: Option<Name>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreTask {
    /// What the VM takes over, with the volumes under their new names. `None`: it has its own.
    pub(crate) identity: Option<Box<super::identity::Identity>>,
    pub(crate) purpose: Purpose,
    /// Whether the VM is started after a successful restore.
    pub(crate) start: bool,
    pub(crate) volumes: Vec<RestoredVolume>,
    pub(crate) stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Purpose {
    NewVm,
    InPlace { was_running: bool },
    BootTest { timeout_s: u32 },
}

/// How far the VM's disks have been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// Not at all.
    Importing,
    /// Either all of them or none.
    Committing,
    Committed,
}

/// Where a volume of a backup is restored to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoredVolume {
    /// Its file in the backup.
    pub(crate) file: String,
    pub(crate) id: VolumeId,
    pub(crate) name: Name,
    pub(crate) class: StorageClass,
    pub(crate) size_bytes: u64,
    /// The job creates it, and deletes it again if the restore fails.
    pub(crate) new: bool,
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

impl Record for JobRecord {
    fn version(&self) -> u32 {
        self.version
    }
}

impl Store {
    pub(crate) async fn backup_targets(&self) -> Result<Vec<Stored<TargetRecord>>, StoreError> {
        self.list_all(TARGETS).await
    }

    /// The schedules of one project, or of all.
    pub(crate) async fn backup_schedules(
        &self,
        project: Option<ProjectId>,
    ) -> Result<Vec<Stored<ScheduleRecord>>, StoreError> {
        self.list_all(&prefix(SCHEDULES, project)).await
    }

    /// The jobs of one project, or of all; oldest first.
    pub(crate) async fn backup_jobs(&self, project: Option<ProjectId>) -> Result<Vec<JobRecord>, StoreError> {
        let stored = self.list_all::<JobRecord>(&prefix(JOBS, project)).await?;
        let mut jobs: Vec<_> = stored.into_iter().map(|job| job.value).collect();
        jobs.sort_by_key(|job| job.id);
        Ok(jobs)
    }

    /// Requests garbage collection of a namespace.
    pub(crate) async fn note_garbage(&self, target: &Name, namespace: &str) -> Result<(), StoreError> {
        let txn = Txn::new().then([Op::put(garbage_key(target, namespace), "")]);
        self.txn("requesting garbage collection", txn).await.map(drop)
    }
}

fn prefix(kind: &str, project: Option<ProjectId>) -> String {
    project.map_or_else(|| kind.to_owned(), |project| format!("{kind}{project}/"))
}
