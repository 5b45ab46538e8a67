//! Queued requests. Each is a job that plans and commits its change once nothing blocks it.
//!
//! The *subject* is the VM or volume that a request acts on. A *hold* keeps a VM stopped while a job fills
//! its disks. The *runner* starts each job when its turn has come. Chainfire is the cluster's database.

use chainfire_client::Op;
use hearth_api::references::NamedIds;
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_core::OperationState;
use plasmavmc_core::admission::{Activity, Verdict};
use plasmavmc_store::jobs::{JobRecord, Task};
use plasmavmc_store::vm::activity::OngoingActivity;
use plasmavmc_store::{WriteSet, retry};
use serde_json::json;

use crate::change::admission::{Admission, activity_of};
use crate::change::apply::apply;
use crate::change::blockers::describe_blocker;
use crate::change::queued::QueuedRequest;
use crate::change::{Change, Context, PlannedChange, Subject, SubjectIds};
use crate::error::precondition;
use crate::jobs::{Job, Success, new_job};
use crate::vm::rebuild;
use crate::volume::disk_move;

/// Maximum number of queued requests per VM or volume.
const MAX_QUEUED: usize = 32;

/// Returns the subject as it will be after its queued requests have run, or `None` if there are none that can
/// be planned.
pub(crate) async fn projected_subject(
    cx: &Context<'_>,
    ids: SubjectIds,
    current: &Subject,
    jobs: &[&JobRecord],
) -> Result<Option<Subject>, ApiError> {
    let store = cx.scope.store;
    let project = cx.scope.project.id;
    let mut planned = Vec::new();
    for job in jobs.iter().filter(|job| current.is_used_by(job)) {
        let Some(request) = QueuedRequest::from_job(job) else {
            continue;
        };
        let subject = Subject::read(store, project, request.ids, &planned).await?;
        let cx = Context {
            actor: &job.requested_by,
            caller: None,
            id: job.id,
            ..*cx
        };
        // A request that cannot be planned will fail, and so changes nothing.
        let plan = request.change.plan(&cx, &subject);
        if let Ok(change) = request.named_ids.scope(plan).await {
            planned.push(change);
        }
    }
    if planned.is_empty() {
        return Ok(None);
    }
    Subject::read(store, project, ids, &planned).await.map(Some)
}

/// Returns whether the change discards data without keeping it in the trash.
fn destroys_data(planned: &PlannedChange) -> bool {
    match planned.activity {
        Activity::Delete => planned
            .vm
            .as_ref()
            .is_some_and(|vm| vm.disks.trash_item.is_none()),
        Activity::DeleteVolume => planned
            .volume
            .as_ref()
            .is_some_and(|record| record.volume.trash_item.is_none()),
        Activity::Rollback => true,
        _ => false,
    }
}

/// Returns the writes that queue a request. Also adds a warning to the planned response if that is a JSON
/// object.
pub(crate) async fn enqueue(
    cx: &Context<'_>,
    change: &Change,
    ids: SubjectIds,
    subject: &Subject,
    jobs: &[&JobRecord],
    planned: &mut PlannedChange,
    blocker: &OngoingActivity,
) -> Result<WriteSet, ApiError> {
    let Some(planned_operation) = &planned.operation else {
        return Ok(WriteSet::default());
    };
    let cluster_id = cx.scope.store.cluster_record().await?.chainfire_cluster_id;
    let earlier_jobs = || jobs.iter().filter(|job| subject.is_used_by(job));
    let queued_count = earlier_jobs()
        .filter(|job| matches!(job.task, Task::Request { .. }))
        .count();
    if queued_count >= MAX_QUEUED {
        let message = format!(
            "`{}` already has {MAX_QUEUED} queued requests",
            planned_operation.vm_name
        );
        return Err(ApiError::new(ErrorKind::ResourceExhausted, message)
            .hint("wait for them, or cancel some with `hearth op cancel`"));
    }

    // A change that destroys data runs only if the earlier backups and exports succeed. A job that has ended
    // without an error, for example because it was cancelled, does not count.
    let mut required_exports = Vec::new();
    if destroys_data(planned) {
        for job in earlier_jobs() {
            let has_ended_without_error = job.outcome.is_some() && job.error.is_none();
            if activity_of(job) == Some(Activity::Export) && !has_ended_without_error {
                required_exports.push(job.id);
            }
        }
    }
    let request = QueuedRequest {
        activity: planned.activity,
        change: change.clone(),
        chainfire_cluster_id: cluster_id,
        ids,
        exports: required_exports,
        named_ids: NamedIds::current(),
    };
    let task = Task::Request {
        kind: planned_operation.kind_name().to_owned(),
        permission: change.permission().to_owned(),
        request: json!(request),
    };
    let job = JobRecord {
        id: cx.id,
        vm: subject.vm_id(),
        volumes: ids.volume.into_iter().collect(),
        ..new_job(&cx.scope.project, cx.actor, task)
    };

    let mut operation = job.operation(&planned_operation.vm_name);
    operation.volume.clone_from(&planned_operation.volume);
    operation.detail = Some(format!("waiting for {}", describe_blocker(blocker)));
    // The plan may refer to a migration that follows the change, but that plan is not committed.
    if let (Change::Update(_) | Change::Rebuild(_), Some(shown)) =
        (change, planned.response.get_mut("operation"))
    {
        *shown = json!(cx.id);
    }
    // Every rebuild is queued, so that alone deserves no warning.
    let waits_only_for_itself = matches!(change, Change::Rebuild(_)) && blocker.operation.is_none();
    if !waits_only_for_itself {
        let warning = format!("queued as operation {}, because {}", cx.id, blocker.message);
        add_warning(&mut planned.response, change, warning);
    }
    Ok(job.queue_as(&operation)?)
}

fn add_warning(response: &mut serde_json::Value, change: &Change, warning: String) {
    // The response to a restore from the trash has `notes` instead of `warnings`.
    let field = match change {
        Change::Overwrite { .. } => "notes",
        _ => "warnings",
    };
    if let Some(fields) = response.as_object_mut()
        && let Some(list) = fields.entry(field).or_insert(json!([])).as_array_mut()
    {
        list.push(warning.into());
    }
}

enum RunOutcome {
    /// The change is committed, and the job is deleted.
    Applied,
    /// The request changes nothing any more. The runner still has to end the job.
    NothingToDo,
}

/// Commits a queued request and deletes its job in one transaction, so the change is applied at most once.
/// The operation then continues like that of a request that was never queued.
///
/// Returns `None` if the change was applied, because the job is then already deleted. Otherwise returns the
/// result with which the runner ends the job.
#[hearth_service::boxed]
pub async fn run(job: &Job) -> Result<Option<Success>, ApiError> {
    let request = QueuedRequest::from_job(&job.record)
        .ok_or_else(|| precondition("a newer release queued this request").hint("repeat it"))?;
    check_still_valid(job, &request).await?;
    request.named_ids.clone().scope(commit(job, &request)).await
}

#[hearth_service::boxed]
async fn commit(job: &Job, request: &QueuedRequest) -> Result<Option<Success>, ApiError> {
    let store = job.store();
    let scope = job.scope();
    let record = &job.record;
    let cx = Context {
        app: &job.app,
        scope: &scope,
        actor: &record.requested_by,
        caller: None,
        id: record.id,
    };
    // A local volume must be on the VM's node before it can be attached.
    if request.activity == Activity::Attach {
        disk_move::move_to_vm_node(job, &cx, request.ids).await?;
    }
    if let Change::Rebuild(rebuild) = &request.change {
        rebuild::prepare(job, &cx, request.ids, rebuild).await?;
    }

    // An attempt returns `None` after a conflict, which makes `retry` start over.
    let outcome = retry("starting a queued request", || async {
        let delete_job = WriteSet {
            guards: job.guards().await?,
            writes: vec![Op::delete(record.key())],
        };
        let subject = Subject::read(store, record.project_id, request.ids, &[]).await?;
        let mut planned = request.change.plan(&cx, &subject).await?;
        let Some(operation) = &mut planned.operation else {
            return Ok(Some(RunOutcome::NothingToDo));
        };

        // The new operation replaces the queued one, and keeps its creation time and its first step.
        if let Some(queued) = store.operation(record.project_id, record.id).await? {
            operation.created_at_ms = queued.value.created_at_ms;
            if let Some(first_step) = queued.value.steps.into_iter().next() {
                operation.steps.insert(0, first_step);
            }
        }

        // The runner has already waited for the earlier jobs, so none are passed.
        let mut admission = Admission::decide(store, &subject, &[], planned.activity).await?;
        admission.wait_for_move(&subject);
        // A hold that did not exist when the request was admitted belongs to a later restore, which is itself
        // waiting for this request. Such a hold blocks only a start, so any other request ignores it.
        if planned.activity != Activity::Start {
            admission
                .current
                .retain(|ongoing| ongoing.activity != Activity::Hold);
        }
        admission.check(Verdict::Refuse, ErrorKind::FailedPrecondition)?;
        admission.check(Verdict::Queue, ErrorKind::Unavailable)?;
        let committed = apply(&job.app, &subject, planned, admission, delete_job).await?;
        Ok::<_, ApiError>(committed.then_some(RunOutcome::Applied))
    })
    .await?;
    Ok(match outcome {
        RunOutcome::Applied => None,
        RunOutcome::NothingToDo => Some(("nothing was left to do".to_owned(), WriteSet::default())),
    })
}

/// Fails if Chainfire was restored since the request was queued, or an export that it waited for has failed.
async fn check_still_valid(job: &Job, request: &QueuedRequest) -> Result<(), ApiError> {
    let store = job.store();
    let record = &job.record;
    if store.cluster_record().await?.chainfire_cluster_id != request.chainfire_cluster_id {
        // The request may already have run or been cancelled after Chainfire's backup was taken.
        return Err(
            precondition("Chainfire was restored after the request was queued")
                .hint("repeat it if it is still needed"),
        );
    }
    for id in &request.exports {
        let export = store.operation(record.project_id, *id).await?;
        let has_succeeded = export.is_some_and(|export| export.value.state == OperationState::Done);
        if !has_succeeded {
            return Err(precondition(format!(
                "the backup or export that it waited for has failed (operation {id})"
            ))
            .hint("repeat that first, or repeat this request to discard the data without a copy"));
        }
    }
    Ok(())
}
