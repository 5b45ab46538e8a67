//! The jobs that back up, verify and restore VMs.

pub mod attempt;
pub mod context;
mod copy;
mod history;
pub mod take;
pub mod verify;

use std::collections::BTreeSet;

use chainfire_client::Compare;
use hearth_backup::Manifest;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::backups::{BackupCreate, BackupJob};
use plasmavmc_core::admission::{Activity, Verdict};
use plasmavmc_store::WriteSet;
use plasmavmc_store::backups::{TargetRecord, target_key};
use plasmavmc_store::jobs::backup::BackupTask;
use plasmavmc_store::jobs::{JobRecord, Task};
use plasmavmc_store::records::VmRecord;
use plasmavmc_vms::Scope;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::change::Subject;
use plasmavmc_vms::change::admission::Admission;
use plasmavmc_vms::error::invalid;
use plasmavmc_vms::jobs::{self, MAX_JOBS};
use plasmavmc_vms::lookup::find_vm;

use crate::{Backups, target_lookup};

const MAX_DESCRIPTION_CHARS: usize = 1024;

/// Creates a job that operates on `backup`. If `backup` is `None`, the job takes a new backup, which gets the
/// job's id.
pub(super) fn new_job(
    scope: &Scope<'_>,
    target: &TargetRecord,
    backup: Option<&Manifest>,
    vm: Option<VmId>,
    task: Task,
) -> JobRecord {
    // `queue` fills in the requester.
    let requested_by = "";
    let job = jobs::new_job(&scope.project, requested_by, task);
    let namespace = match backup {
        Some(backup) => backup.namespace.clone(),
        None => scope.project.id.to_string(),
    };
    let backup_id = match backup {
        Some(backup) => backup.id.clone(),
        None => job.id.to_string(),
    };
    JobRecord {
        target: Some(target.name.clone()),
        namespace,
        backup: backup_id,
        vm,
        ..job
    }
}

/// Returns the writes that queue a job and begin its operation. They fail if the job's target has been
/// deleted.
pub fn queue(job: &JobRecord, actor: &str, vm_name: &Name) -> Result<WriteSet, ApiError> {
    let job = JobRecord {
        requested_by: actor.to_owned(),
        ..job.clone()
    };
    let mut change = job.queue(vm_name)?;
    if let Some(target) = &job.target {
        change.guards.push(Compare::exists(target_key(target)));
    }
    Ok(change)
}

/// Returns the response to the request that queued a job.
pub(super) fn accepted_response(job: &JobRecord, vm_name: &Name) -> BackupJob {
    let mut response = BackupJob::default();
    response.id = job.backup.clone();
    response.operation = job.id.to_string();
    response.target = job.target.as_ref().map(Name::to_string).unwrap_or_default();
    response.vm = vm_name.to_string();
    response
}

pub(super) async fn check_queue_capacity(scope: &Scope<'_>) -> Result<(), ApiError> {
    if scope.store.backup_jobs(Some(scope.project.id)).await?.len() < MAX_JOBS {
        return Ok(());
    }
    let message = format!(
        "project `{}` already has {MAX_JOBS} unfinished backup jobs",
        scope.project.name
    );
    Err(ApiError::new(ErrorKind::ResourceExhausted, message)
        .hint("wait for them; `hearth op list` shows them"))
}

/// Checks that each of `names` is a data volume of the VM, and returns them as a set.
fn excluded_volumes(vm: &VmRecord, names: &[String]) -> Result<BTreeSet<Name>, ApiError> {
    let mut excluded = BTreeSet::new();
    for name in names {
        let volume = vm
            .volumes
            .iter()
            .find(|volume| !volume.boot && volume.name.as_str() == name);
        let Some(volume) = volume else {
            return Err(invalid(format!(
                "VM `{}` has no data volume `{name:.70}` to exclude",
                vm.name
            ))
            .hint("see `hearth volume list`; the root disk is always backed up"));
        };
        excluded.insert(volume.name.clone());
    }
    Ok(excluded)
}

#[hearth_service::boxed]
pub async fn create_backup(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    request: &BackupCreate,
    key: &IdempotencyKey,
) -> Result<BackupJob, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.vm.backup", project)?;
    // A drill, a cluster that was restored as a test, may only read the repositories.
    app.repositories.check_not_drill()?;
    let idempotent = scope.idempotent_request(key, "create_backup", request)?;
    if request.description.chars().count() > MAX_DESCRIPTION_CHARS {
        return Err(invalid(format!(
            "a description is limited to {MAX_DESCRIPTION_CHARS} characters"
        )));
    }
    if let Some(database) = &request.database {
        return idempotent
            .run(|| crate::database::queue_backup(app, ctx, &scope, &idempotent, database, request))
            .await;
    }
    idempotent
        .run(|| async {
            // Refuse the backup if exporting the VM's disks conflicts with what the VM is doing or has
            // queued.
            let project_jobs = scope.store.jobs(Some(scope.project.id)).await?;
            let view = find_vm(&scope, &request.vm).await?;
            let existing_jobs: Vec<_> = project_jobs.records().collect();
            let admission = Admission::decide(
                scope.store,
                &Subject::of_vm(&view),
                &existing_jobs,
                Activity::Export,
            )
            .await?;
            admission.check(Verdict::Refuse, ErrorKind::FailedPrecondition)?;

            let vm = view.record.value;
            let target = target_lookup::choose(&scope, request.target.as_deref()).await?;
            check_queue_capacity(&scope).await?;
            crate::quota::precheck(app, &target.value, scope.project.id).await?;
            let task = BackupTask {
                description: request.description.clone(),
                full: request.full,
                excluded_volumes: excluded_volumes(&vm, &request.exclude_volumes)?,
                ..BackupTask::default()
            };
            let existing_backup = None;
            let job = new_job(
                &scope,
                &target.value,
                existing_backup,
                Some(vm.id),
                Task::Backup(task),
            );
            let response = accepted_response(&job, &vm.name);
            let change = idempotent
                .write_set(&response)?
                .and(queue(&job, ctx.actor().name(), &vm.name)?);

            // Commit only if the records that the admission was based on are unchanged. Otherwise `None`
            // makes `idempotent.run` try again.
            let guards = admission.guards.into_iter().chain(project_jobs.guards).collect();
            let change = change.and(WriteSet {
                guards,
                writes: Vec::new(),
            });
            let committed = scope.store.commit("queueing a backup", change).await?;
            Ok(committed.then_some(response))
        })
        .await
}
