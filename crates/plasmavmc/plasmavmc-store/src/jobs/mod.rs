//! Records of unfinished jobs. A job is long-running work of a server, such as a backup or an image download.
//! Users follow a job through its *operation*, a record with the same ID that remains after the job has
//! ended.
//!
//! VM backups, verifications and restores are stored under [`BACKUP_JOBS`], in a format that older servers
//! can run too. All other jobs are stored under [`JOBS`], which older servers do not read.

pub mod backup;
pub mod incidents;

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use hearth_service::error::ErrorKind;
use hearth_service::rest::Labeled;
use hearth_types::{Name, OrganisationId, ProjectId, VmId, VolumeId};
use plasmavmc_client::contents::ImageCreate;
use plasmavmc_client::image_catalog::ImageDownload;
use plasmavmc_core::{Desired, Goal, OperationKind, OperationState};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::backup::{BackupTask, Purpose, RestoreTask, Stage};
use crate::db::codec::{NEWEST_VERSION, Record, listings};
use crate::operation::create_operation_writes;
use crate::records::{OperationRecord, StepRecord};
use crate::time::now_ms;
use crate::{Store, StoreError, Stored, WriteSet, decode, encode, keys, unchanged};

pub const BACKUP_JOBS: &str = "/plasmavmc/v1/backups/jobs/";
pub const JOBS: &str = "/plasmavmc/v1/jobs/";
/// Holds an empty, leased key for each transfer whose HTTP request is still running. That request is the
/// transfer's *owner*.
pub const OWNERS: &str = "/plasmavmc/v1/jobowners/";

/// Placeholder project ID for cluster-wide jobs and operations.
pub const CLUSTER: ProjectId = ProjectId::from_uuid(Uuid::nil());

/// A generation counts the changes to a VM. No VM ever reaches this one.
const UNREACHABLE_GENERATION: u64 = u64::MAX;

/// A job's result or error as human-readable text.
pub type Outcome = Result<String, String>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobRecord {
    pub version: u32,
    pub id: Uuid,
    pub project_id: ProjectId,
    pub project: Name,
    pub organisation: OrganisationId,
    /// The requester. Empty if an older server wrote the record; the job's operation always has it.
    #[serde(default)]
    #[serde(rename = "who")]
    pub requested_by: String,
    pub vm: Option<VmId>,
    #[serde(default)]
    pub volumes: Vec<VolumeId>,
    /// The backup target, a registered repository, if the job creates or reads a VM backup.
    pub target: Option<Name>,
    /// The part of the target's repository that holds that backup.
    pub namespace: String,
    /// Identifies that backup within `namespace`.
    pub backup: String,
    pub task: Task,
    /// How often the job has been started; 0 while it is queued.
    pub attempts: u32,
    /// Whether the job has begun to make its result visible.
    #[serde(default)]
    pub committing: bool,
    /// Once this is set, only the job's cleanup remains.
    pub outcome: Option<Outcome>,
    /// The kind, message and hint of the job's error, for a request that is waiting for the job.
    pub error: Option<(ErrorKind, String, Option<String>)>,
}

/// The work that a job does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    Backup(BackupTask),
    Verify,
    Restore(RestoreTask),
    /// A queued API request. `kind` is the kind of its operation.
    Request {
        kind: String,
        permission: String,
        request: serde_json::Value,
    },
    /// Creates an image. `key` is the request's idempotency key, under which the job stores its response.
    CreateImage {
        request: ImageCreate,
        key: String,
    },
    DownloadImage {
        request: Labeled<ImageDownload>,
        key: String,
    },
    /// An upload or download, which its HTTP request carries out instead of the job runner.
    Transfer(TransferKind),
    Drain {
        node: Name,
    },
    /// Creates or verifies a backup of the whole cluster. The details are in the cluster backup's own record,
    /// which lists this run under the job's ID.
    ClusterBackup {
        verify_only: bool,
    },
    /// Restores the data of one VM or volume, `item`, from a cluster backup.
    ClusterRestore {
        item: Uuid,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferKind {
    UploadImage,
    UploadVolume,
    DownloadVolume,
    /// The download that `hearth vm backup` makes.
    DownloadDisk,
    ImportVm,
    /// Changes to one disk of a warm import.
    SyncImport,
    CutOverImport,
    ExportVm,
}

impl RestoreTask {
    /// Whether this restore overwrites an existing VM and has finished importing the backup's data.
    fn replaces_disks_now(&self) -> bool {
        matches!(self.purpose, Purpose::InPlace { .. }) && self.stage != Stage::Importing
    }
}

impl Task {
    /// Returns the task's operation kind if older servers can run the task too, and `None` otherwise.
    pub const fn legacy_operation_kind(&self) -> Option<OperationKind> {
        // Older servers know neither database backups nor restores from a cluster backup (`from_vm`).
        match self {
            Self::Backup(BackupTask { database: None, .. }) => Some(OperationKind::Backup),
            Self::Verify => Some(OperationKind::VerifyBackup),
            Self::Restore(RestoreTask {
                from_vm: None,
                purpose,
                ..
            }) => match purpose {
                Purpose::BootTest { .. } => Some(OperationKind::VerifyBackup),
                Purpose::NewVm | Purpose::InPlace { .. } => Some(OperationKind::Restore),
            },
            _ => None,
        }
    }

    fn key_prefix(&self) -> &'static str {
        let older_servers_can_run_it = self.legacy_operation_kind().is_some();
        if older_servers_can_run_it {
            BACKUP_JOBS
        } else {
            JOBS
        }
    }
}

/// The state of a failed job's data, which depends on whether the job had begun to commit.
struct FailureMessages {
    before_commit: &'static str,
    during_commit: &'static str,
}

impl Record for JobRecord {}

impl JobRecord {
    pub fn key(&self) -> String {
        let prefix = self.task.key_prefix();
        format!("{prefix}{}/{}", self.project_id, self.id)
    }

    pub fn owner_key(&self) -> String {
        format!("{OWNERS}{}/{}", self.project_id, self.id)
    }

    pub const fn has_started(&self) -> bool {
        self.attempts > 0
    }

    /// Returns the operation kind that users see, and the permission needed to start or cancel the job.
    pub fn kind_and_permission(&self) -> (&str, &str) {
        match &self.task {
            Task::Backup(task) if task.database.is_some() => ("backup_database", "vmc.vm.backup"),
            Task::Backup(_) => (OperationKind::Backup.as_str(), "vmc.vm.backup"),
            Task::Verify
            | Task::Restore(RestoreTask {
                purpose: Purpose::BootTest { .. },
                ..
            }) => (OperationKind::VerifyBackup.as_str(), "vmc.backup.verify"),
            Task::Restore(_) => (OperationKind::Restore.as_str(), "vmc.backup.restore"),
            Task::Request { kind, permission, .. } => (kind, permission),
            Task::CreateImage { .. } => ("create_image", "vmc.projectimage.import"),
            Task::DownloadImage { .. } => ("download_image", "vmc.projectimage.import"),
            Task::Transfer(TransferKind::UploadImage) if self.project_id == CLUSTER => {
                ("upload_image", "vmc.image.import")
            }
            Task::Transfer(TransferKind::UploadImage) => ("upload_image", "vmc.projectimage.import"),
            Task::Transfer(TransferKind::UploadVolume) => ("upload_volume", "vmc.volume.upload"),
            Task::Transfer(TransferKind::DownloadVolume) => ("download_volume", "vmc.volume.download"),
            Task::Transfer(TransferKind::ImportVm) => ("import_vm", "vmc.vm.create"),
            Task::Transfer(TransferKind::SyncImport) => ("sync_import", "vmc.vm.create"),
            Task::Transfer(TransferKind::CutOverImport) => ("cut_over_import", "vmc.vm.create"),
            Task::Transfer(TransferKind::ExportVm) => ("export_vm", "vmc.vm.backup"),
            Task::Transfer(TransferKind::DownloadDisk) => ("download_disk", "vmc.vm.backup"),
            Task::Drain { .. } => ("drain", "vmc.node.update"),
            Task::ClusterBackup { verify_only: false } => ("cluster_backup", "cluster.backup.create"),
            Task::ClusterBackup { verify_only: true } => ("cluster_verify", "cluster.backup.create"),
            Task::ClusterRestore { .. } => ("cluster_restore", "cluster.backup.create"),
        }
    }

    /// If the job cannot be cancelled now, returns the reason and a hint for the user.
    pub fn cancel_blocker(&self) -> Option<(&'static str, &'static str)> {
        let wait = "wait for it to finish";
        match &self.task {
            Task::Restore(task) if task.replaces_disks_now() => {
                Some(("the restore is already replacing the VM's disks", wait))
            }
            Task::ClusterRestore { .. } => Some((
                "a cluster restore cannot be cancelled",
                "delete the VMs and volumes whose data you do not need",
            )),
            // A backup stays cancellable because a long verification may follow its commit.
            Task::Backup(_) => None,
            _ if self.committing => Some(("the operation is already storing its result", wait)),
            _ => None,
        }
    }

    /// Returns a message that tells the user what state the data is in if the job fails now.
    pub fn data_after_failure(&self) -> Option<&'static str> {
        let messages = match &self.task {
            Task::Backup(_) => FailureMessages {
                before_commit: "no backup was stored",
                during_commit: "the backup may have been stored; see `hearth backup list`",
            },
            Task::CreateImage { .. }
            | Task::DownloadImage { .. }
            | Task::Transfer(TransferKind::UploadImage) => FailureMessages {
                before_commit: "no image was stored",
                during_commit: "the image may have been stored; see `hearth image list`",
            },
            Task::Transfer(TransferKind::UploadVolume) => FailureMessages {
                before_commit: "the volume is unchanged",
                during_commit: "the volume has either its old contents or the whole upload",
            },
            Task::Transfer(TransferKind::ImportVm) => FailureMessages {
                before_commit: "no VM was imported",
                during_commit: "the VM was imported whole or not at all; see `hearth vm list`",
            },
            Task::Transfer(TransferKind::SyncImport) => {
                return Some("the import is unfinished; the next sync or cutover continues it");
            }
            Task::Transfer(TransferKind::CutOverImport) => FailureMessages {
                before_commit: "the import is unfinished",
                during_commit: "the import may have finished; see `hearth vm show`",
            },
            Task::Transfer(
                TransferKind::DownloadVolume | TransferKind::DownloadDisk | TransferKind::ExportVm,
            ) => {
                return Some("the download is incomplete; the disk is unchanged");
            }
            Task::Request { .. } => return Some("nothing was changed"),
            Task::Drain { .. } => {
                return Some("migrations that have begun continue; the other VMs stay on the node");
            }
            _ => return None,
        };
        Some(if self.committing {
            messages.during_commit
        } else {
            messages.before_commit
        })
    }

    /// Returns the job's operation in its initial, queued state. `subject` names the VM, volume, image, node
    /// or backup target.
    pub fn operation(&self, subject: &Name) -> OperationRecord {
        let (kind_name, _) = self.kind_and_permission();
        // An older server cannot parse an operation kind that it does not know. Such a job is therefore
        // stored with the kind `Create`, and `display_kind` holds the kind that users see.
        let (kind, display_kind) = match self.task.legacy_operation_kind() {
            Some(kind) => (kind, None),
            None => (OperationKind::Create, Some(kind_name.to_owned())),
        };
        OperationRecord {
            version: NEWEST_VERSION,
            id: self.id,
            kind,
            display_kind,
            project_id: self.project_id,
            // The field is required, so a job without a VM stores the nil ID.
            vm: self.vm.unwrap_or_else(|| VmId::from_uuid(Uuid::nil())),
            vm_name: subject.clone(),
            requested_by: self.requested_by.clone(),
            // An older server ends an operation once its VM reaches the goal. This goal is unreachable, so only
            // the job ends the operation.
            goal: Goal {
                desired: Desired::Stopped,
                paused: false,
                resets: 0,
                generation: UNREACHABLE_GENERATION,
            },
            volume: None,
            migration: None,
            concurrent: Vec::new(),
            detail: None,
            state: OperationState::Pending,
            steps: vec![StepRecord {
                name: "queued".to_owned(),
                at_ms: now_ms(),
            }],
            error: None,
            created_at_ms: now_ms(),
            ended_at_ms: None,
        }
    }

    /// Returns the writes that queue the job and begin its operation.
    pub fn queue(&self, subject: &Name) -> Result<WriteSet, StoreError> {
        self.queue_as(&self.operation(subject))
    }

    /// Like [`Self::queue`], but with an operation that the caller has customized.
    pub fn queue_as(&self, operation: &OperationRecord) -> Result<WriteSet, StoreError> {
        let mut change = create_operation_writes(operation)?;
        change.guards.push(Compare::absent(self.key()));
        change.writes.push(encode(&self.key(), self)?);
        Ok(change)
    }
}

/// Returns the writes that stop a job with `outcome`. An existing outcome is kept.
pub fn stop_job_writes(job: &Stored<JobRecord>, outcome: Outcome) -> Result<WriteSet, StoreError> {
    let mut after = job.value.clone();
    if after.outcome.is_none() {
        after.outcome = Some(outcome);
    }
    Ok(WriteSet {
        guards: vec![unchanged(&after.key(), job.revision)],
        writes: vec![encode(&after.key(), &after)?],
    })
}

/// The jobs as read at one revision.
#[derive(Clone, Debug)]
pub struct Jobs {
    /// The jobs in the order in which they were accepted.
    pub all: Vec<Stored<JobRecord>>,
    /// Transaction conditions that fail if a job has been added since `revision`.
    pub guards: Vec<Compare>,
    /// The IDs of the transfers whose HTTP requests are still running.
    pub live_transfers: BTreeSet<Uuid>,
    pub revision: i64,
    /// The revision at which each of `all` was accepted.
    accepted_revisions: Vec<i64>,
}

impl Jobs {
    pub fn records(&self) -> impl Iterator<Item = &JobRecord> {
        self.all.iter().map(|job| &job.value)
    }

    /// Whether `job` already existed at `revision`.
    pub fn existed_at(&self, job: &JobRecord, revision: i64) -> bool {
        let mut jobs = self.records().zip(&self.accepted_revisions);
        jobs.any(|(other, accepted_at)| other.id == job.id && *accepted_at <= revision)
    }

    /// Returns the jobs of the same project that were accepted before `job`.
    pub fn before(&self, job: &JobRecord) -> Vec<&JobRecord> {
        let earlier = self.records().take_while(|other| other.id != job.id);
        earlier
            .filter(|other| other.project_id == job.project_id)
            .collect()
    }
}

impl Store {
    /// Returns the jobs of `project`, or of all projects for `None`.
    pub async fn jobs(&self, project: Option<ProjectId>) -> Result<Jobs, StoreError> {
        let project_suffix = project.map(|project| format!("{project}/")).unwrap_or_default();
        let backup_prefix = format!("{BACKUP_JOBS}{project_suffix}");
        let other_prefix = format!("{JOBS}{project_suffix}");
        let owners_prefix = format!("{OWNERS}{project_suffix}");
        let txn = Txn::new().then([&backup_prefix, &other_prefix, &owners_prefix].map(Op::list));
        let outcome = self.txn("listing jobs", txn).await?;
        let [backup_jobs, other_jobs, owners] = listings(&outcome);

        let mut records: Vec<_> = backup_jobs.iter().chain(other_jobs).collect();
        records.sort_by_key(|kv| kv.create_revision);
        // This guard holds while every key under the prefix was created no later than this read.
        let none_added = |prefix: &String| {
            Compare::create_revision(prefix)
                .with_prefix()
                .less(outcome.revision + 1)
        };
        Ok(Jobs {
            accepted_revisions: records.iter().map(|kv| kv.create_revision).collect(),
            all: records.into_iter().map(decode).collect::<Result<_, _>>()?,
            guards: vec![none_added(&backup_prefix), none_added(&other_prefix)],
            live_transfers: owners
                .iter()
                .filter_map(|kv| keys::parse_last_segment(&kv.key))
                .collect(),
            revision: outcome.revision,
        })
    }

    /// Returns the job that belongs to `operation`, if it has not ended.
    pub async fn job_of(&self, operation: &OperationRecord) -> Result<Option<Stored<JobRecord>>, StoreError> {
        let prefix = if operation.kind.is_backup_job() {
            BACKUP_JOBS
        } else {
            JOBS
        };
        self.get(&format!("{prefix}{}/{}", operation.project_id, operation.id))
            .await
    }
}
