//! Cancels operations: jobs, migrations and disk moves.
//!
//! An *operation* is the record through which a user follows a request. A *job* is work that the control
//! plane runs or has queued. The permission that cancelling needs depends on the kind of work.

use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef, Role};
use plasmavmc_client::types::Operation;
use plasmavmc_store::jobs::{CLUSTER, JobRecord, Task, stop_job_writes};
use plasmavmc_store::records::{OperationRecord, VmRecord, VolumeRecord};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{Store, Stored, retry};

use crate::error::precondition;
use crate::node::drain;
use crate::{App, operation, wire};

/// Cancels an operation and returns its state before the cancellation. The operation is marked as failed once
/// its work has stopped. If `project` is `None`, `id` refers to a cluster-wide operation.
pub async fn cancel(
    app: &App,
    ctx: &OpContext,
    project: Option<&str>,
    id: &str,
) -> Result<Operation, ApiError> {
    retry("cancelling an operation", || async {
        let (scope, operation) = operation::find(app, ctx, project, id).await?;
        let cancellation = Cancellation::plan(scope.store, ctx, &operation).await?;
        let committed = cancellation.commit(scope.store, ctx).await?;
        if !committed {
            // A record changed concurrently. `None` makes `retry` start over.
            return Ok(None);
        }
        Ok(Some(wire::operation(&operation, &scope.project.name)))
    })
    .await
}

/// Like [`cancel`], but returns `NotFound` unless the operation belongs to an unfinished job.
pub async fn cancel_job(app: &App, ctx: &OpContext, project: &str, id: &str) -> Result<Operation, ApiError> {
    let (scope, operation) = operation::find(app, ctx, Some(project), id).await?;
    if scope.store.job_of(&operation).await?.is_none() {
        let message = format!("operation `{id}` not found among the unfinished jobs");
        return Err(ApiError::new(ErrorKind::NotFound, message).hint("list operations with `hearth op list`"));
    }
    cancel(app, ctx, Some(project), id).await
}

fn is_moved_by(record: &VolumeRecord, operation: &OperationRecord) -> bool {
    let disk_move = record.volume.moving.as_ref();
    disk_move.is_some_and(|disk_move| disk_move.id == operation.id.to_string())
}

fn is_migrated_by(vm: &VmRecord, operation: &OperationRecord) -> bool {
    let migration = vm.migration.as_ref();
    migration.is_some_and(|migration| migration.operation == operation.id)
}

/// The work that a cancellation stops.
pub(crate) enum Cancellation {
    Job(Box<Stored<JobRecord>>),
    Move(Box<Stored<VolumeRecord>>),
    Migration(Box<Stored<VmRecord>>),
}

impl Cancellation {
    /// Finds the work behind an operation. Fails if it cannot be cancelled now or the caller lacks the
    /// permission.
    pub(crate) async fn plan(
        store: &Store,
        ctx: &OpContext,
        operation: &OperationRecord,
    ) -> Result<Self, ApiError> {
        let id = operation.id;
        let project = operation.project_id;
        // `CLUSTER` is the placeholder project of cluster-wide operations.
        let resource = if project == CLUSTER {
            ResourceRef::Root
        } else {
            ResourceRef::Project(project)
        };
        if let Some(job) = store.job_of(operation).await? {
            let (_, permission) = job.value.kind_and_permission();
            // The job stores its permission as text, but `check` needs a static name. The admin role serves
            // as the list of known permissions.
            let action = Role::Admin.actions().find(|action| action.name == permission);
            let action = action.ok_or_else(|| {
                precondition(format!("this server does not know the permission `{permission}`"))
                    .hint("upgrade it")
            })?;
            ctx.check(action.name, &resource)?;
            if let Some((reason, hint)) = job.value.cancel_blocker() {
                return Err(precondition(reason).hint(hint));
            }
            return Ok(Self::Job(Box::new(job)));
        }
        if !operation.is_open() {
            return Err(precondition(format!("operation {id} has already ended"))
                .hint("`hearth op show` shows its result"));
        }

        // Of the work that a node has already received, only disk moves and migrations can be cancelled.
        if let Some(target) = &operation.volume
            && let Some(volume) = store.volume(project, target.id).await?
            && is_moved_by(&volume.value, operation)
        {
            // Moving a volume has no permission of its own, and uses the one for resizing.
            ctx.check("vmc.volume.resize", &resource)?;
            return Ok(Self::Move(Box::new(volume)));
        }

        let vm = store.vm(project, operation.vm).await?.map(|view| view.record);
        let Some(vm) = vm.filter(|vm| is_migrated_by(&vm.value, operation)) else {
            let message = format!(
                "this `{}` cannot be cancelled, because it was already sent to the node",
                operation.kind_name()
            );
            return Err(precondition(message)
                .hint("wait for it to finish, or request the state that you want instead"));
        };
        if operation.requested_by == drain::ACTOR {
            // An administrator is emptying the node or moving its VMs back. A tenant must not prevent that.
            ctx.check("vmc.node.update", &ResourceRef::Root)?;
        } else {
            // Migrating a VM uses the permission for starting it.
            ctx.check("vmc.vm.start", &resource)?;
        }
        Ok(Self::Migration(Box::new(vm)))
    }

    /// Returns `false` if the record has changed since [`Self::plan`] read it.
    async fn commit(self, store: &Store, ctx: &OpContext) -> Result<bool, ApiError> {
        let reason = format!("cancelled by {}", ctx.actor().name());
        Ok(match self {
            Self::Job(job) => {
                let mut change = stop_job_writes(&job, Err(reason))?;
                // Also clear the node's `draining` flag, or the leader would queue another drain job.
                let is_unfinished = job.value.outcome.is_none();
                if is_unfinished && let Task::Drain { node } = &job.value.task {
                    change = change.and(drain::stop(store, node).await?);
                }
                store.commit("cancelling a job", change).await?
            }
            Self::Move(volume) => store.abort_move(&volume, &reason).await?,
            Self::Migration(vm) => {
                let reason = format!("{reason}; the VM stays on node {}", vm.value.placement.node);
                // Any server may cancel, not only the leader.
                let leader_guard = None;
                store
                    .abort_migration(&vm, &reason, leader_guard, now_ms())
                    .await?
            }
        })
    }
}
