//! The common path of all requests that change an existing VM or a volume.
//!
//! ```text
//!   permission --> idempotency --> plan --> admission --run, supersede--> one transaction
//!                                   ^          |--refuse--> error
//!                                   |          '--queue--> a job --its turn--.
//!                                   '----------------------------------------'
//! ```
//!
//! Planning only reads. A request is validated against the state that the requests queued before it will
//! produce, and is validated again when it leaves the queue.
//!
//! The *subject* is the VM or volume that the request acts on. *Admission* compares the request with the work
//! in progress on the subject. The *projected* subject is the state that its queued requests will produce.

mod planners;
pub mod queue;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_core::admission::Verdict;
use plasmavmc_store::WriteSet;
use plasmavmc_store::node::unsupported_agent_message;
use serde::de::DeserializeOwned;
use serde_json::Value;
use uuid::Uuid;

use crate::app::idempotency::{IdempotencyKey, IdempotentRequest};
use crate::change::admission::Admission;
use crate::change::apply::apply;
use crate::change::{Change, Context, PlannedChange, PowerAction, Subject};
use crate::{App, Scope};

/// Submits a change of the VM or volume `name`. The response shows the resource as it will be after the
/// change.
pub async fn request<T: DeserializeOwned>(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    change: Change,
    key: &IdempotencyKey,
) -> Result<T, ApiError> {
    let scope = app.authorize_in_project(ctx, change.permission(), project)?;
    for permission in change.further_permissions() {
        app.authorize_in_project(ctx, permission, project)?;
    }
    let idempotent = change.idempotent_request(&scope, key, name)?;
    let response = submit(app, ctx, &scope, name, &change, &idempotent).await?;
    serde_json::from_value(response).map_err(|error| ApiError::internal("reading a response", error))
}

/// Plans the change, and then commits or queues it according to the admission table. Starts over if a record
/// changed concurrently.
#[hearth_service::boxed]
async fn submit(
    app: &App,
    ctx: &OpContext,
    scope: &Scope<'_>,
    name: &str,
    change: &Change,
    idempotent: &IdempotentRequest<'_>,
) -> Result<Value, ApiError> {
    // A clone creates a VM. The lock only reduces its conflicts with the project's other creations, so the
    // clone goes ahead even if it cannot get the lock.
    let _lock = match change {
        Change::Clone(_) => app.project_locks().acquire(scope.project.id).await.ok(),
        _ => None,
    };
    idempotent
        .run(|| try_submit(app, ctx, scope, name, change, idempotent))
        .await
}

/// Makes one attempt at [`submit`]. Returns the response, or `None` if a record changed concurrently and the
/// attempt must be repeated.
async fn try_submit(
    app: &App,
    ctx: &OpContext,
    scope: &Scope<'_>,
    name: &str,
    change: &Change,
    idempotent: &IdempotentRequest<'_>,
) -> Result<Option<Value>, ApiError> {
    let store = scope.store;
    let cx = Context {
        app,
        scope,
        actor: ctx.actor().name(),
        caller: Some(ctx),
        id: Uuid::now_v7(),
    };

    // Read the jobs before the records. If a job leaves the queue in between, its change is then visible in
    // the records instead of being missed.
    let jobs = store.jobs(Some(scope.project.id)).await?;
    let earlier_jobs: Vec<_> = jobs.records().collect();
    let (ids, current) = change.find_subject(scope, name).await?;
    let projected = queue::projected_subject(&cx, ids, &current, &earlier_jobs).await?;
    let has_queued_requests = projected.is_some();
    let after_queue = projected.as_ref().unwrap_or(&current);
    let mut planned = change.plan(&cx, after_queue).await?;
    // A plan without an operation changes nothing, so only its response has to be stored.
    let Some(operation) = &planned.operation else {
        let is_stored = idempotent
            .store_response(&planned.response, current.guards())
            .await?;
        return Ok(is_stored.then_some(planned.response));
    };

    // Fail if the request is refused.
    refuse_unsupported_agent(scope, &current).await?;
    let mut admission = Admission::decide(store, &current, &earlier_jobs, planned.activity).await?;
    admission.wait_for_move(&current);
    if matches!(change, Change::Rebuild(_)) {
        admission.wait_for_preparation();
    }
    admission.check(Verdict::Refuse, ErrorKind::FailedPrecondition)?;

    // Either transaction below stores the response for retries. It also has the guards of `jobs`, which fail
    // if another job was queued after the admission decision.
    let complete_transaction = |mut write_set: WriteSet, response: &Value| -> Result<WriteSet, ApiError> {
        write_set.guards.extend(jobs.guards.iter().cloned());
        Ok(write_set.and(idempotent.write_set(response)?))
    };

    // Queue the request if it has to wait. Jobs do not run in a dry run, so a dry run never queues.
    if !store.is_dry_run()
        && let Some(blocker) = admission.first_with_verdict(Verdict::Queue)
    {
        let job_writes = queue::enqueue(
            &cx,
            change,
            ids,
            after_queue,
            &earlier_jobs,
            &mut planned,
            blocker,
        )
        .await?;
        let write_set = complete_transaction(job_writes, &planned.response)?;
        let committed = store.commit("queueing a request", write_set).await?;
        return Ok(committed.then_some(planned.response));
    }

    // Otherwise apply it now.
    let cancellations = admission.cancel_superseded(&jobs, operation)?;
    if has_queued_requests {
        planned = plan_ahead_of_queue(&cx, change, &current).await?;
    }
    let write_set = complete_transaction(cancellations, &planned.response)?;
    let response = planned.response.take();
    let committed = apply(app, &current, planned, admission, write_set).await?;
    Ok(committed.then_some(response))
}

/// Plans a change again, against the current state. Its first plan assumed that the queued requests run
/// first, but the change overtakes them.
async fn plan_ahead_of_queue(
    cx: &Context<'_>,
    change: &Change,
    current: &Subject,
) -> Result<PlannedChange, ApiError> {
    match change.plan(cx, current).await {
        Err(_) if cx.scope.store.is_dry_run() => Err(ApiError::new(
            ErrorKind::Unimplemented,
            "a request that depends on queued ones has no dry run",
        )),
        result => result,
    }
}

/// Returns the node of the subject's VM or, without a VM, the node that holds its volume.
fn node_of(subject: &Subject) -> Option<Name> {
    if let Some(vm) = &subject.vm {
        return Some(vm.record.value.placement.node.clone());
    }
    let volume = &subject.volume.as_ref()?.value.volume;
    volume.holder_node()?.parse().ok()
}

/// Rejects the change if the subject's node runs an agent of an unsupported release.
///
/// During a live upgrade from such a release, a server that has not been upgraded yet would forward the
/// change to that agent. The agent would ignore parts of the change, or destroy a disk that belongs in the
/// trash.
async fn refuse_unsupported_agent(scope: &Scope<'_>, subject: &Subject) -> Result<(), ApiError> {
    let Some(name) = node_of(subject) else {
        return Ok(());
    };
    let node = scope.store.node(&name).await?;
    let has_unsupported_agent = node.is_some_and(|node| node.has_unsupported_agent());
    if has_unsupported_agent {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            unsupported_agent_message(&name),
        ));
    }
    Ok(())
}

/// Hard-resets the VM, like the reset button of a physical machine.
pub async fn reset(
    app: &App,
    ctx: &OpContext,
    project: &str,
    vm: &str,
    key: &IdempotencyKey,
) -> Result<VmDetails, ApiError> {
    request(app, ctx, project, vm, Change::Power(PowerAction::Reset), key).await
}
