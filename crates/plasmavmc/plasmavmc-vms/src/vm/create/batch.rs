//! Group commit for VM creations.
//!
//! Every creation writes its project's quota, so creations in one project cannot commit concurrently. A
//! creation that would have to wait for the project's lock is prepared and queued instead. One task per
//! project then checks the quota, places the queued VMs and writes them in one transaction.
//!
//! A batch never rejects a VM. A VM that does not fit is returned to its request, which then tries to create
//! it alone and reports the reason.

use std::collections::BTreeSet;

use hearth_api::audit::PendingRecord;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Kind;
use hearth_types::ProjectId;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm::create_batch::{BatchOutcome, MAX_OPS, NewVm};
use plasmavmc_store::{Store, Stored};
use tokio::sync::oneshot;

use super::record::report_vm_created;
use crate::app::creation_queue::{Outcome, PreparedVm, QueuedVm};
use crate::{App, wire};

/// Maximum number of attempts to commit a batch before its VMs are returned to their requests.
const MAX_ATTEMPTS: usize = 8;
/// Larger records are not batched: a full batch, with the stored responses, must fit into one request to
/// Chainfire.
const MAX_RECORD_BYTES: usize = 32 << 10;

/// Creates a VM in one transaction with the other VMs queued in its project. Returns `Ok(None)` if the
/// caller must create the VM on its own.
pub async fn create(app: &App, store: &Store, prepared: PreparedVm) -> Outcome {
    let is_small = serde_json::to_vec(&prepared.vm).is_ok_and(|record| record.len() <= MAX_RECORD_BYTES);
    // `ops` is the VM's share of the operations that one transaction may have.
    if !is_small || prepared.ops() > MAX_OPS {
        return Ok(None);
    }
    let project = prepared.vm.project_id;
    let (outcome, outcome_rx) = oneshot::channel();
    // A project has a queue exactly while its committer task runs.
    let needs_committer = {
        let mut queues = app.creation_queues().lock();
        let is_new_queue = !queues.contains_key(&project);
        let queue = queues.entry(project).or_default();
        queue.push_back(QueuedVm { prepared, outcome });
        is_new_queue
    };
    if needs_committer {
        // Use a separate task, so that a client that disconnects cannot cancel the transaction of the other
        // requests.
        spawn_committer(app, store.clone(), project);
    }
    outcome_rx.await.unwrap_or_else(|_| {
        let message = "the server is shutting down, so the request may or may not have taken effect";
        Err(ApiError::new(ErrorKind::Unavailable, message).hint("retry it with the same idempotency key"))
    })
}

/// Starts the task that commits the project's queued VMs in batches, until its queue is empty.
fn spawn_committer(app: &App, store: Store, project: ProjectId) {
    let task_app = app.clone();
    app.tasks().spawn("VM creations", Kind::Background, async move {
        loop {
            let _lock = task_app.project_locks().acquire(project).await?;
            let Some(batch) = task_app.creation_queues().take(project) else {
                return Ok(());
            };

            // Chainfire keeps a reserve of storage space. A spawned task may use it by default, but creating
            // VMs must not.
            let may_use_reserve = false;
            chainfire_client::with_reserve(
                may_use_reserve,
                Box::pin(commit(&task_app, &store, project, batch)),
            )
            .await;
        }
    });
}

/// Commits the batch, retrying after conflicts. Each request in it gets a result.
async fn commit(app: &App, store: &Store, project: ProjectId, mut batch: Vec<QueuedVm>) {
    for _ in 0..MAX_ATTEMPTS {
        if batch.is_empty() {
            return;
        }
        if let Err(error) = attempt(app, store, project, &mut batch).await {
            for queued in batch {
                let mut copy = ApiError::new(error.kind, error.message.clone());
                copy.hint.clone_from(&error.hint);
                queued.finish(Err(copy));
            }
            tracing::warn!(error = %hearth_service::tasks::chain(&error), "cannot create a batch of VMs");
            return;
        }
    }
    let every_vm = |_: &mut PreparedVm| true;
    return_to_requests(&mut batch, every_vm);
}

/// Removes the VMs that match the predicate from the batch, and tells their requests to create them on their
/// own.
fn return_to_requests(batch: &mut Vec<QueuedVm>, mut should_return: impl FnMut(&mut PreparedVm) -> bool) {
    for queued in batch.extract_if(.., |queued| should_return(&mut queued.prepared)) {
        queued.finish(Ok(None));
    }
}

/// Tries to commit the batch once. The VMs that should be retried remain in `batch`.
async fn attempt(
    app: &App,
    store: &Store,
    project: ProjectId,
    batch: &mut Vec<QueuedVm>,
) -> Result<(), ApiError> {
    let placement_groups = BTreeSet::new();
    let inputs = store.placement_inputs(project, &placement_groups).await?;
    let limits = inputs.limits;
    let mut used = inputs.quota.value.used;

    // Place each VM. A VM that exceeds the quota or fits on no node goes back to its request. The result has
    // the chosen nodes, with the new VMs' claims added.
    let nodes = app.nodes().plan(|plan| {
        let mut try_place = |prepared: &mut PreparedVm| {
            let PreparedVm { vm, placement, .. } = prepared;
            let Ok(new_usage) = limits.admit(used, vm.resources) else {
                return false;
            };
            let Some(node) = plan.claim(vm.id, vm.resources, placement) else {
                return false;
            };
            vm.placement.node = node;
            used = new_usage;
            true
        };
        return_to_requests(batch, |prepared| !try_place(prepared));
    });

    // Build each VM's response, and store it for retries if the request has an idempotency key.
    let mut vms = Vec::new();
    let mut responses = Vec::new();
    for QueuedVm { prepared, .. } in batch.iter() {
        let view = VmView::unobserved(Stored::absent(prepared.vm.clone()));
        let response = wire::vm(&view, &app.config().domain);
        let mut write_set = prepared.write_set.clone();
        if let Some(keyed) = &prepared.request {
            write_set = write_set.and(keyed.write_set(&response)?);
        }
        vms.push(NewVm {
            vm: &prepared.vm,
            request_key: prepared.request_key(),
            write_set,
        });
        responses.push(response);
    }
    // The audit records of the whole batch are written together, along with the first VM.
    if let Some(first) = vms.first_mut() {
        let records = batch.iter().filter_map(|queued| queued.prepared.audit.as_ref());
        first.write_set.writes.extend(PendingRecord::writes(records));
    }

    match store.create_vms(project, vms, &nodes, &inputs, used).await? {
        BatchOutcome::Created(revision) => {
            // Update the node cache, so that the next placement sees the new claims.
            for (name, node) in nodes {
                let value = node.alloc.value;
                app.nodes().observe_claims(&name, Stored { value, revision });
            }
            for (queued, response) in batch.drain(..).zip(responses) {
                report_vm_created(app, &queued.prepared.vm);
                queued.finish(Ok(Some(response)));
            }
        }
        BatchOutcome::Conflict {
            present,
            absent,
            revision,
        } => {
            app.metrics().placements_retried.inc();
            // `present` and `absent` tell which keys of the nodes and VMs exist. Refresh the node cache from
            // them for the next attempt.
            app.nodes().observe(&present);
            for key in &absent {
                app.nodes().observe_absent(key, revision);
            }
            // A VM cannot be created if a key that it needs for itself exists, such as the key of its name.
            let is_taken = |key: &String| present.iter().any(|kv| kv.key == key.as_bytes());
            return_to_requests(batch, |prepared| prepared.exclusive_keys().iter().any(is_taken));
        }
    }
    Ok(())
}
