//! Restores a backup into a new VM, an existing VM, or a temporary VM for a boot test.
//!
//! The request handler checks permissions and quotas. In one transaction it then queues the job and puts a
//! hold on the VM, which prevents it from being started. The job creates missing volumes, imports all disks
//! atomically, and releases the hold. An existing VM keeps its disks and settings until that import commits.

pub mod boot_test;
pub mod clean_up;
pub mod identity;
pub mod in_place;
pub mod job;
pub mod lost_disks;
pub mod new_vm;
mod salvage;
pub mod volumes;

use hearth_backup::Manifest;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};
use plasmavmc_client::backups::{BackupJob, BackupLocator, BackupRestore};
use plasmavmc_client::settings::VmConfig;
use plasmavmc_store::WriteSet;
use plasmavmc_store::backups::TargetRecord;
use plasmavmc_store::jobs::Task;
use plasmavmc_store::jobs::backup::{Purpose, RestoreTask, RestoredVolume, Stage};
use plasmavmc_store::records::{StartHold, VmRecord};
use plasmavmc_store::vm::identity::Identity;
use plasmavmc_vms::Scope;
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::precondition;

use crate::catalog::{Catalog, LocatedBackup};
use crate::metadata::{Metadata, ROOT_FILE};
use crate::name::parse_name;
use crate::{Backups, jobs};

/// Restored disks are rounded up to a whole number of sectors.
const DISK_SIZE_UNIT_BYTES: u64 = 512;

/// Validates a restore request and queues its job.
pub async fn request(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    backup_id: &str,
    locator: &BackupLocator,
    options: &BackupRestore,
    key: &IdempotencyKey,
) -> Result<BackupJob, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backup.restore", project)?;
    let idempotent = scope.idempotent_request(key, "restore_backup", &(backup_id, locator, options))?;
    if let Some(previous_response) = idempotent.stored_response().await? {
        return Ok(previous_response);
    }

    let entry = Catalog::new(app, ctx, &scope).find(backup_id, locator).await?;
    jobs::check_queue_capacity(&scope).await?;
    let request = RestoreRequest::new(app, ctx, &scope, &idempotent, &entry)?;

    // A cluster backup holds the VMs of all projects, so the selected VM can be from another project.
    let is_from_cluster_backup = locator.from_vm.is_some();
    let source_project = &request.metadata.project;
    if is_from_cluster_backup && *source_project != scope.project.name && options.name.is_none() {
        return Err(precondition(format!(
            "the VM was in project `{source_project}`, but would be restored into `{project}`"
        ))
        .hint(format!(
            "add --project {source_project}, or confirm the other project by giving --name"
        )));
    }
    let name = match &options.name {
        Some(name) => parse_name(name)?,
        None => request.metadata.vm.clone(),
    };

    // An attempt returns `None` if it lost a race, and is then repeated.
    idempotent
        .run(|| async {
            let existing = scope.store.vm_by_name(scope.project.id, &name).await?;
            let Some(existing) = existing else {
                return request.new_vm(&name, options).await.map(Some);
            };
            if !options.overwrite {
                return Err(ApiError::new(
                ErrorKind::AlreadyExists,
                format!("VM `{name}` already exists in project `{project}`"),
            )
            .hint(
                "restore under another name with --name, or replace its disks and settings with --overwrite",
            ));
            }
            request.in_place(&existing, options).await
        })
        .await
}

/// A request to restore a backup that the caller may read.
pub struct RestoreRequest<'a> {
    app: &'a Backups,
    ctx: &'a OpContext,
    scope: &'a Scope<'a>,
    idempotent: &'a IdempotentRequest<'a>,
    target: &'a TargetRecord,
    backup: &'a Manifest,
    metadata: Metadata,
    /// The VM's settings as saved in the backup.
    config: VmConfig,
    /// The size of the backup's root disk.
    root_bytes: u64,
    /// `PROJECT/NAME` of the VM, if it is taken from a backup of the whole cluster.
    from_vm: Option<String>,
}

/// What the restore job will do, with warnings for the caller.
struct RestorePlan {
    purpose: Purpose,
    /// Whether the VM is started after the restore.
    start: bool,
    skip_damaged: bool,
    /// The guest identity (UUID, addresses and disk serials) that the VM inherits. With `None` it keeps its
    /// own.
    identity: Option<Identity>,
    volumes: Vec<RestoredVolume>,
    warnings: Vec<String>,
    /// The lost addresses that `warnings` already mentions.
    reported_losses: Vec<LostAddress>,
}

/// An address that the NIC with this index had in the backup, but does not get back.
#[derive(Debug, PartialEq, Eq)]
enum LostAddress {
    Ip(u8),
    Mac(u8),
}

impl<'a> RestoreRequest<'a> {
    pub(super) fn new(
        app: &'a Backups,
        ctx: &'a OpContext,
        scope: &'a Scope<'a>,
        idempotent: &'a IdempotentRequest<'a>,
        entry: &'a LocatedBackup,
    ) -> Result<Self, ApiError> {
        let (backup, metadata) = entry.manifest_and_metadata()?;
        if let Some(database) = &metadata.database {
            return Err(precondition(format!(
                "`{}` is a backup of database `{}`, not of a VM",
                backup.id, database.name
            ))
            .hint("fetch it with `hearth backup download`, and restore that file with `hearth db restore`"));
        }
        let root = backup
            .file(ROOT_FILE)
            .ok_or_else(|| precondition("the backup has no root disk"))?;
        let config = metadata.config()?;
        let root_bytes = root.size_bytes;
        Ok(Self {
            app,
            ctx,
            scope,
            idempotent,
            target: &entry.target.value,
            backup,
            metadata,
            config,
            root_bytes,
            from_vm: entry.from_vm.clone(),
        })
    }

    fn require_permission(&self, permission: &'static str) -> Result<(), ApiError> {
        self.ctx
            .check(permission, &ResourceRef::Project(self.scope.project.id))?;
        Ok(())
    }

    /// Returns the response, the hold to put on the VM, and the writes that queue the job.
    fn queue(&self, plan: &RestorePlan, vm: &VmRecord) -> Result<(BackupJob, StartHold, WriteSet), ApiError> {
        let name = &vm.name;
        let task = RestoreTask {
            purpose: plan.purpose,
            start: plan.start,
            identity: plan.identity.clone().map(Box::new),
            volumes: plan.volumes.clone(),
            stage: Stage::Importing,
            from_vm: self.from_vm.clone(),
            skip_damaged: plan.skip_damaged,
            losses: None,
            skipped_files: Vec::new(),
            replaces_lost_disks: false,
        };
        let job = jobs::new_job(
            self.scope,
            self.target,
            Some(self.backup),
            Some(vm.id),
            Task::Restore(task),
        );

        let mut response = jobs::accepted_response(&job, name);
        response.warnings = plan.warnings_for(vm);
        response.warnings.extend(
            self.metadata
                .omitted
                .iter()
                .map(|omitted_item| format!("the backup does not hold {omitted_item}")),
        );

        let reason = match plan.purpose {
            Purpose::BootTest { .. } => {
                format!("a temporary copy for the boot test of backup {}", job.backup)
            }
            _ => format!("being restored from backup {}", job.backup),
        };
        let idempotency_writes = self.idempotent.write_set(&response)?;
        let job_writes = jobs::queue(&job, self.ctx.actor().name(), name)?;
        let change = idempotency_writes.and(job_writes);
        let hold = StartHold {
            id: job.id,
            reason,
            keep_stopped: false,
            warm_import: None,
        };
        Ok((response, hold, change))
    }
}
