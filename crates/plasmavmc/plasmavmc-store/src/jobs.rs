//! Records of unfinished jobs. A job's operation has the same id, and outlives it.
//!
//! Backups, verifications and restores of VMs are below [`BACKUP_JOBS`], in the form in which older servers run them too. All
//! other jobs are below [`JOBS`], which older servers do not read.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op, Txn};
use hearth_service::error::ErrorKind;
use hearth_types::{Name, OrganisationId, ProjectId, VmId, VolumeId};
use plasmavmc_client::contents::ImageCreate;
use plasmavmc_client::image_catalog::ImageDownload;
use plasmavmc_core::{Desired, Goal, OperationKind, OperationState};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::backups::{BackupTask, Purpose, RestoreTask, Stage};
use crate::operation::{OperationRecord, StepRecord, beginning};
use crate::records::{NEWEST_VERSION, Record};
use crate::requests::WriteSet;
use crate::time::now_ms;
use crate::{Store, StoreError, Stored, decode, encode, keys, pairs, unchanged};

pub const BACKUP_JOBS: &str = "/plasmavmc/v1/backups/jobs/";
pub const JOBS: &str = "/plasmavmc/v1/jobs/";
/// An empty key under a lease for each transfer whose request is alive.
pub const OWNERS: &str = "/plasmavmc/v1/jobowners/";

/// Takes the place of the project in jobs and operations of the whole cluster.
pub const CLUSTER: ProjectId = ProjectId::from_uuid(Uuid::nil());

/// A job's result or error, for people.
pub type Outcome = Result<String, String>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JobRecord {
    pub version: u32,
    pub id: Uuid,
    pub project_id: ProjectId,
    pub project: Name,
    pub organisation: OrganisationId,
    /// Empty if an older server wrote the record; the operation always has it.
    #[serde(default)]
    pub who: String,
    pub vm: Option<VmId>,
    #[serde(default)]
    pub volumes: Vec<VolumeId>,
    /// The target, namespace and id of the VM backup that the job takes or reads, if any.
    pub target: Option<Name>,
    pub namespace: String,
    pub backup: String,
    pub task: Task,
    /// 0 while it is queued, and above 1 once it was started again.
    pub attempts: u32,
    /// It has begun to make its result visible.
    #[serde(default)]
    pub committing: bool,
    /// Once this is set, only the clean-up is left.
    pub outcome: Option<Outcome>,
    /// The kind, message and hint of its error, for a request that waits for it.
    pub error: Option<(ErrorKind, String, Option<String>)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    Backup(BackupTask),
    Verify,
    Restore(RestoreTask),
    /// A request that waits for its turn. `kind` is that of its operation.
    Request {
        kind: String,
        permission: String,
        request: serde_json::Value,
    },
    /// The image is stored as the response to the idempotency key.
    CreateImage {
        request: ImageCreate,
        key: String,
    },
    DownloadImage {
        request: ImageDownload,
        key: String,
    },
    /// Carried out by its HTTP request instead of the runner.
    Transfer(TransferKind),
    Drain {
        node: Name,
    },
    /// The run with the job's id in the record of cluster backups.
    ClusterBackup {
        verify_only: bool,
    },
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
    /// `hearth vm backup`.
    DownloadDisk,
    ImportVm,
    ExportVm,
}

impl Task {
    /// The kind of its operation, if older servers know this task.
    pub const fn backup_kind(&self) -> Option<OperationKind> {
        match self {
            Self::Restore(RestoreTask { from_vm: Some(_), .. }) => None,
            Self::Backup(BackupTask { database: None, .. }) => Some(OperationKind::Backup),
            Self::Verify
            | Self::Restore(RestoreTask {
                purpose: Purpose::BootTest { .. },
                ..
            }) => Some(OperationKind::VerifyBackup),
            Self::Restore(_) => Some(OperationKind::Restore),
            _ => None,
        }
    }
}

impl Record for JobRecord {}

impl JobRecord {
    pub fn key(&self) -> String {
        let prefix = self.task.backup_kind().map_or(JOBS, |_| BACKUP_JOBS);
        format!("{prefix}{}/{}", self.project_id, self.id)
    }

    pub fn owner_key(&self) -> String {
        format!("{OWNERS}{}/{}", self.project_id, self.id)
    }

    pub const fn has_started(&self) -> bool {
        self.attempts > 0
    }

    /// The kind of operation that users see, and the permission that starts and cancels it.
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
            Task::Transfer(TransferKind::ExportVm) => ("export_vm", "vmc.vm.backup"),
            Task::Transfer(TransferKind::DownloadDisk) => ("download_disk", "vmc.vm.backup"),
            Task::Drain { .. } => ("drain", "vmc.node.update"),
            Task::ClusterBackup { verify_only: false } => ("cluster_backup", "cluster.backup.create"),
            Task::ClusterBackup { verify_only: true } => ("cluster_verify", "cluster.backup.create"),
            Task::ClusterRestore { .. } => ("cluster_restore", "cluster.backup.create"),
        }
    }

    /// Why it cannot be cancelled now, and what to do instead.
    pub fn uncancellable(&self) -> Option<(&'static str, &'static str)> {
        let wait = "wait for it to finish";
        match &self.task {
            Task::Restore(task)
                if matches!(task.purpose, Purpose::InPlace { .. }) && task.stage != Stage::Importing =>
            {
                Some(("the restore is already replacing the VM's disks", wait))
            }
            Task::ClusterRestore { .. } => Some((
                "a cluster restore cannot be cancelled",
                "delete the VMs and volumes whose data you do not need",
            )),
            // A long verification may follow its commit.
            Task::Backup(_) => None,
            _ => self
                .committing
                .then_some(("the operation is already storing its result", wait)),
        }
    }

    /// What a failure at this point means for the data.
    pub fn data_after_failure(&self) -> Option<&'static str> {
        let (before, during) = match &self.task {
            Task::Backup(_) => (
                "no backup was stored",
                "the backup may have been stored; see `hearth backup list`",
            ),
            Task::CreateImage { .. }
            | Task::DownloadImage { .. }
            | Task::Transfer(TransferKind::UploadImage) => (
                "no image was stored",
                "the image may have been stored; see `hearth image list`",
            ),
            Task::Transfer(TransferKind::UploadVolume) => (
                "the volume is unchanged",
                "the volume has either its old contents or the whole upload",
            ),
            Task::Transfer(TransferKind::ImportVm) => (
                "no VM was imported",
                "the VM was imported whole or not at all; see `hearth vm list`",
            ),
            Task::Transfer(_) => return Some("the download is incomplete; the disk is unchanged"),
            Task::Request { .. } => return Some("nothing was changed"),
            Task::Drain { .. } => {
                return Some("migrations that have begun continue; the other VMs stay on the node");
            }
            _ => return None,
        };
        Some(if self.committing { during } else { before })
    }

    /// Its operation while it is queued. `subject` names the VM, volume, image, node or backup target.
    pub fn operation(&self, subject: &Name) -> OperationRecord {
        let known = self.task.backup_kind();
        OperationRecord {
            version: NEWEST_VERSION,
            id: self.id,
            kind: known.unwrap_or(OperationKind::Create),
            shown_as: known.is_none().then(|| self.kind_and_permission().0.to_owned()),
            project_id: self.project_id,
            vm: self.vm.unwrap_or_else(|| VmId::from_uuid(Uuid::nil())),
            vm_name: subject.clone(),
            who: self.who.clone(),
            // No VM reaches this goal, so an older server never reports the operation as done.
            goal: Goal {
                desired: Desired::Stopped,
                paused: false,
                resets: 0,
                generation: u64::MAX,
            },
            volume: None,
            passage: None,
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

    /// The writes that queue it and begin its operation.
    pub fn queue(&self, subject: &Name) -> Result<WriteSet, StoreError> {
        self.queue_as(&self.operation(subject))
    }

    /// [`Self::queue`] with an amended operation.
    pub fn queue_as(&self, operation: &OperationRecord) -> Result<WriteSet, StoreError> {
        let mut change = beginning(operation)?;
        change.guards.push(Compare::absent(self.key()));
        change.writes.push(encode(&self.key(), self)?);
        Ok(change)
    }
}

/// The writes that stop a job with `outcome`, unless it has one already.
pub fn stopping(job: &Stored<JobRecord>, outcome: Outcome) -> Result<WriteSet, StoreError> {
    let mut after = job.value.clone();
    after.outcome.get_or_insert(outcome);
    Ok(WriteSet {
        guards: vec![unchanged(&after.key(), job.revision)],
        writes: vec![encode(&after.key(), &after)?],
    })
}

/// The jobs at one revision.
#[derive(Clone, Debug)]
pub struct Jobs {
    /// In the order in which they were accepted.
    pub all: Vec<Stored<JobRecord>>,
    /// These fail if a job was added since.
    pub guards: Vec<Compare>,
    /// The transfers whose requests are alive.
    pub owned: BTreeSet<Uuid>,
    pub revision: i64,
    /// The revision at which each of `all` was accepted.
    accepted: Vec<i64>,
}

impl Jobs {
    pub fn records(&self) -> impl Iterator<Item = &JobRecord> {
        self.all.iter().map(|job| &job.value)
    }

    /// Whether `job` already existed at `revision`.
    pub fn existed_at(&self, job: &JobRecord, revision: i64) -> bool {
        let count = self.accepted.partition_point(|accepted| *accepted <= revision);
        self.records().take(count).any(|other| other.id == job.id)
    }

    /// The jobs of the same project that were accepted before `job`.
    pub fn before(&self, job: &JobRecord) -> Vec<&JobRecord> {
        let earlier = self.records().take_while(|other| other.id != job.id);
        earlier
            .filter(|other| other.project_id == job.project_id)
            .collect()
    }
}

impl Store {
    /// The jobs of one project, or of all.
    pub async fn jobs(&self, project: Option<ProjectId>) -> Result<Jobs, StoreError> {
        let below = project.map(|project| format!("{project}/")).unwrap_or_default();
        let prefixes = [BACKUP_JOBS, JOBS, OWNERS].map(|prefix| format!("{prefix}{below}"));
        let txn = Txn::new().then(prefixes.iter().map(Op::list));
        let read = self.txn("listing jobs", txn).await?;
        let mut records: Vec<_> = pairs(&read, 0).iter().chain(pairs(&read, 1)).collect();
        records.sort_by_key(|kv| kv.create_revision);
        let none_added = |prefix| {
            Compare::create_revision(prefix)
                .of_prefix()
                .less(read.revision + 1)
        };
        Ok(Jobs {
            accepted: records.iter().map(|kv| kv.create_revision).collect(),
            all: records.into_iter().map(decode).collect::<Result<_, _>>()?,
            guards: prefixes.iter().take(2).map(none_added).collect(),
            owned: pairs(&read, 2)
                .iter()
                .filter_map(|kv| keys::last(&kv.key))
                .collect(),
            revision: read.revision,
        })
    }

    /// The job behind an operation.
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
