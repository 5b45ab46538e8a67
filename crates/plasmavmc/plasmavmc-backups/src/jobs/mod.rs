//! Durable jobs: backups, verifications and restores.
//!
//! ```text
//!   queued --> running --result, error or cancellation--> outcome set --clean-up--> record deleted, operation ended
//!                ^  |
//!                '--' a transient error, or the runner died: started again
//! ```
//!
//! Every step can be repeated, and reads from the job's record how far an earlier attempt came.

pub mod attempt;
pub mod runner;
pub mod take;
pub mod verify;

use chainfire_client::{Compare, Retry};
use hearth_backup::Manifest;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use iam_client::OpContext;
use plasmavmc_client::backups::{BackupCreate, BackupJob};
use plasmavmc_client::types::Operation;
use plasmavmc_core::{Desired, Goal, OperationKind, OperationState};
use plasmavmc_store::backups::{
    BackupTask, JobRecord, Purpose, RestoreTask, Stage, TargetRecord, Task, job_key, target_key,
};
use plasmavmc_store::operation::{OperationRecord, StepRecord, beginning};
use plasmavmc_store::records::{VERSION, VERSION_2, VmRecord};
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{encode, unchanged};
use plasmavmc_vms::idempotency::{IdempotencyKey, Once};
use plasmavmc_vms::vm::{self, invalid};
use plasmavmc_vms::{Scope, wire};
use uuid::Uuid;

use crate::{Backups, contended, precondition, targets};

/// Jobs that a project may have queued or running.
const MAX_JOBS: usize = 100;
const MAX_DESCRIPTION_CHARS: usize = 1024;

/// A job on `backup`, or without one, a job that takes a backup with the job's id.
pub(super) fn new_job(
    scope: &Scope<'_>,
    target: &TargetRecord,
    backup: Option<&Manifest>,
    vm: VmId,
    task: Task,
) -> JobRecord {
    let id = Uuid::now_v7();
    JobRecord {
        version: VERSION,
        id,
        project_id: scope.project.id,
        project: scope.project.name.clone(),
        organisation: scope.project.organisation,
        target: target.name.clone(),
        namespace: backup.map_or_else(|| scope.project.id.to_string(), |backup| backup.namespace.clone()),
        backup: backup.map_or_else(|| id.to_string(), |backup| backup.id.clone()),
        vm,
        task,
        attempts: 0,
        outcome: None,
    }
}

/// The writes that queue a job and begin its operation.
pub(super) fn queue(job: &JobRecord, who: &str, vm_name: &Name) -> Result<WriteSet, ApiError> {
    let kind = match &job.task {
        Task::Backup(_) => OperationKind::Backup,
        Task::Verify
        | Task::Restore(RestoreTask {
            purpose: Purpose::BootTest { .. },
            ..
        }) => OperationKind::VerifyBackup,
        Task::Restore(_) => OperationKind::Restore,
    };
    let operation = OperationRecord {
        // Older servers do not know these kinds.
        version: VERSION_2,
        id: job.id,
        kind,
        shown_as: None,
        project_id: job.project_id,
        vm: job.vm,
        vm_name: vm_name.clone(),
        who: who.to_owned(),
        goal: Goal {
            desired: Desired::Stopped,
            paused: false,
            resets: 0,
            generation: 0,
        },
        volume: None,
        passage: None,
        detail: None,
        state: OperationState::Pending,
        steps: vec![StepRecord {
            name: "queued".to_owned(),
            at_ms: now_ms(),
        }],
        error: None,
        created_at_ms: now_ms(),
        ended_at_ms: None,
    };
    let mut change = beginning(&operation)?;
    change.guards.push(Compare::exists(target_key(&job.target)));
    change.writes.push(encode(&job.key(), job)?);
    Ok(change)
}

/// The response to the request that queued a job.
pub(super) fn accepted(job: &JobRecord, vm_name: &Name) -> BackupJob {
    let mut answer = BackupJob::default();
    (answer.id, answer.operation) = (job.backup.clone(), job.id.to_string());
    (answer.target, answer.vm) = (job.target.to_string(), vm_name.to_string());
    answer
}

pub(super) async fn check_queue(scope: &Scope<'_>) -> Result<(), ApiError> {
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

pub async fn create_backup(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    request: &BackupCreate,
    key: &IdempotencyKey,
) -> Result<BackupJob, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.backup", project)?;
    app.repositories.check_no_drill()?;
    let once = Once::new(scope.store, Some(scope.project.id), key, "create_backup", request)?;
    if request.description.chars().count() > MAX_DESCRIPTION_CHARS {
        return Err(invalid(format!(
            "a description is limited to {MAX_DESCRIPTION_CHARS} characters"
        )));
    }
    let mut retry = Retry::new();
    while retry.attempt().await.is_ok() {
        if let Some(earlier) = once.earlier().await? {
            return Ok(earlier);
        }
        let vm: VmRecord = vm::find(&scope, &request.vm).await?.record.value;
        if vm.desired == Desired::Deleted {
            return Err(precondition(format!("VM `{}` is being deleted", vm.name)));
        }
        let target = targets::choose(&scope, request.target.as_deref()).await?;
        check_queue(&scope).await?;
        let task = BackupTask {
            description: request.description.clone(),
            full: request.full,
            schedule: None,
        };
        let job = new_job(&scope, &target.value, None, vm.id, Task::Backup(task));
        let answer = accepted(&job, &vm.name);
        let change = once
            .write_set(&answer)?
            .and(queue(&job, ctx.actor().name(), &vm.name)?);
        if scope.store.commit("queueing a backup", change).await? {
            return Ok(answer);
        }
    }
    Err(contended())
}

pub async fn cancel(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    operation: &str,
) -> Result<Operation, ApiError> {
    let scope = app.in_project(ctx, "vmc.vm.get", project)?;
    let missing = || {
        ApiError::new(
            ErrorKind::NotFound,
            format!("operation `{operation}` not found among the unfinished backup jobs"),
        )
        .hint("list operations with `hearth op list`")
    };
    let id: Uuid = operation.parse().map_err(|_| missing())?;
    let key = job_key(scope.project.id, id);
    let mut retry = Retry::new();
    while retry.attempt().await.is_ok() {
        let mut job = scope.store.get::<JobRecord>(&key).await?.ok_or_else(missing)?;
        let operation = scope
            .store
            .operation(scope.project.id, id)
            .await?
            .ok_or_else(missing)?
            .value;
        let permission = match operation.kind {
            OperationKind::Backup => "vmc.vm.backup",
            OperationKind::VerifyBackup => "vmc.backup.verify",
            _ => "vmc.backup.restore",
        };
        app.in_project(ctx, permission, project)?;
        if let Task::Restore(RestoreTask {
            purpose: Purpose::InPlace { .. },
            stage: Stage::Committing | Stage::Committed,
            ..
        }) = job.value.task
        {
            return Err(
                precondition("the restore is already replacing the VM's disks").hint("wait for it to finish")
            );
        }
        job.value
            .outcome
            .get_or_insert_with(|| Err(format!("cancelled by {}", ctx.actor().name())));
        let change = WriteSet {
            guards: vec![unchanged(&key, job.revision)],
            writes: vec![encode(&key, &job.value)?],
        };
        if scope.store.commit("cancelling a job", change).await? {
            return Ok(wire::operation(&operation, &scope.project.name));
        }
    }
    Err(contended())
}
