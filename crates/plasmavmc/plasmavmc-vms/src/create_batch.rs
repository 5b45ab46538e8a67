//! Group commit for VM creations.
//!
//! Every creation writes its project's quota, so creations in one project cannot commit concurrently. A
//! creation that would have to wait for the project's lock is prepared and queued instead. One task per
//! project then checks the quota, places the queued VMs and writes them in one transaction.
//!
//! A batch never rejects a VM. One that does not fit is returned to its request, which retries on its own and
//! reports the reason.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use hearth_api::audit::PendingRecord;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Kind;
use hearth_types::ProjectId;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_core::Placement;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::requests::WriteSet;
use plasmavmc_store::vm::VmView;
use plasmavmc_store::vm_batch::{BatchOutcome, MAX_OPS, NewVm, OPS_PER_VM, exclusive_keys};
use plasmavmc_store::{Store, Stored};
use tokio::sync::oneshot;

use crate::idempotency::Keyed;
use crate::{App, wire};

/// Maximum number of attempts to commit a batch before its VMs are returned to their requests.
const MAX_ATTEMPTS: usize = 8;
/// Larger records are not batched: a full batch, with the stored responses, must fit into one request to Chainfire.
const MAX_RECORD_BYTES: usize = 32 << 10;

/// A VM that is ready to be created once a node is chosen. It has no placement group and no volume.
#[derive(Debug)]
pub struct Prepared {
    pub vm: VmRecord,
    pub wanted: Placement,
    /// Must not write a key that the write set of another VM in the batch may also write.
    pub write_set: WriteSet,
    pub request: Option<Keyed>,
    pub audit: Option<PendingRecord>,
}

impl Prepared {
    fn request_key(&self) -> Option<&str> {
        self.request.as_ref().map(Keyed::at)
    }

    fn exclusive_keys(&self) -> Vec<String> {
        exclusive_keys(&self.vm, self.request_key())
    }

    fn ops(&self) -> usize {
        let guards = self.write_set.guards.len() + self.vm.security_groups.len();
        OPS_PER_VM + guards.max(self.write_set.writes.len() + usize::from(self.audit.is_some()))
    }
}

/// `Ok(None)` means that nothing was written and the request must create the VM on its own.
type Outcome = Result<Option<VmDetails>, ApiError>;

#[derive(Debug)]
struct Queued {
    prepared: Prepared,
    outcome: oneshot::Sender<Outcome>,
}

impl Queued {
    fn finish(self, outcome: Outcome) {
        // The request may have timed out and dropped the receiver.
        let _ = self.outcome.send(outcome);
    }
}

/// The queued creations by project. A project has an entry exactly while its batch task runs.
#[derive(Debug, Default)]
pub struct Queues(Mutex<HashMap<ProjectId, VecDeque<Queued>>>);

impl Queues {
    fn lock(&self) -> MutexGuard<'_, HashMap<ProjectId, VecDeque<Queued>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the next batch. If the queue is empty, removes it and returns `None`, which ends the batch task.
    fn take(&self, project: ProjectId) -> Option<Vec<Queued>> {
        let mut queues = self.lock();
        let queue = queues.get_mut(&project)?;
        if queue.is_empty() {
            queues.remove(&project);
            return None;
        }
        let mut batch = Vec::new();
        let mut keys = BTreeSet::new();
        let mut ops = 0;
        while let Some(next) = queue.pop_front_if(|next| ops + next.prepared.ops() <= MAX_OPS) {
            let own = next.prepared.exclusive_keys();
            if next.outcome.is_closed() || own.iter().any(|key| keys.contains(key)) {
                next.finish(Ok(None));
                continue;
            }
            ops += next.prepared.ops();
            keys.extend(own);
            batch.push(next);
        }
        Some(batch)
    }
}

/// Creates a VM in one transaction with the other VMs queued in its project.
pub async fn create(app: &App, store: &Store, prepared: Prepared) -> Outcome {
    let bytes = serde_json::to_vec(&prepared.vm).map_or(usize::MAX, |record| record.len());
    if bytes > MAX_RECORD_BYTES || prepared.ops() > MAX_OPS {
        return Ok(None);
    }
    let project = prepared.vm.project_id;
    let (outcome, finished) = oneshot::channel();
    let is_first = {
        let mut queues = app.0.creations.lock();
        let is_first = !queues.contains_key(&project);
        let queue = queues.entry(project).or_default();
        queue.push_back(Queued { prepared, outcome });
        is_first
    };
    if is_first {
        // Use a separate task, so that a client that disconnects cannot cancel the transaction of the other
        // requests.
        let own = app.clone();
        let store = store.clone();
        app.tasks().spawn("VM creations", Kind::Background, async move {
            loop {
                let _turn = own.project_locks().take(project).await?;
                let Some(batch) = own.0.creations.take(project) else {
                    return Ok(());
                };
                chainfire_client::with_reserve(false, Box::pin(commit(&own, &store, project, batch))).await;
            }
        });
    }
    finished.await.unwrap_or_else(|_| {
        let message = "the server is shutting down, so the request may or may not have taken effect";
        Err(ApiError::new(ErrorKind::Unavailable, message).hint("retry it with the same idempotency key"))
    })
}

async fn commit(app: &App, store: &Store, project: ProjectId, mut batch: Vec<Queued>) {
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
            return tracing::warn!(error = %hearth_service::tasks::chain(&error), "cannot create a batch of VMs");
        }
    }
    hand_back(&mut batch, |_| true);
}

/// Removes the VMs that match the predicate from the batch, and tells their requests to create them on their
/// own.
fn hand_back(batch: &mut Vec<Queued>, mut which: impl FnMut(&mut Prepared) -> bool) {
    for queued in batch.extract_if(.., |queued| which(&mut queued.prepared)) {
        queued.finish(Ok(None));
    }
}

/// Tries to commit the batch once. The VMs that should be retried remain in `batch`.
async fn attempt(
    app: &App,
    store: &Store,
    project: ProjectId,
    batch: &mut Vec<Queued>,
) -> Result<(), ApiError> {
    let basis = store.basis(project, &BTreeSet::new()).await?;
    let limits = basis.limits;
    let mut used = basis.quota.value.used;
    let nodes = app.nodes().plan(|plan| {
        hand_back(batch, |Prepared { vm, wanted, .. }| {
            let Ok(with_it) = limits.admit(used, vm.resources) else {
                return true;
            };
            let Some(node) = plan.claim(vm.id, vm.resources, wanted) else {
                return true;
            };
            vm.placed.node = node;
            used = with_it;
            false
        });
    });
    let mut vms = Vec::new();
    let mut answers = Vec::new();
    for Queued { prepared, .. } in batch.iter() {
        let view = VmView::unseen(Stored {
            value: prepared.vm.clone(),
            revision: 0,
        });
        let answer = wire::vm(&view, &app.config().domain);
        let request = prepared.request.as_ref().map(|keyed| keyed.write_set(&answer));
        vms.push(NewVm {
            vm: &prepared.vm,
            request: prepared.request_key(),
            write_set: prepared
                .write_set
                .clone()
                .and(request.transpose()?.unwrap_or_default()),
        });
        answers.push(answer);
    }
    if let Some(first) = vms.first_mut() {
        let records = batch.iter().filter_map(|queued| queued.prepared.audit.as_ref());
        first.write_set.writes.extend(PendingRecord::writes(records));
    }
    match store.create_vms(project, vms, &nodes, (&basis, used)).await? {
        BatchOutcome::Created(revision) => {
            for (name, node) in nodes {
                let value = node.alloc.value;
                app.nodes().learn_claims(&name, Stored { value, revision });
            }
            for (queued, answer) in batch.drain(..).zip(answers) {
                crate::create::note_created(app, &queued.prepared.vm);
                queued.finish(Ok(Some(answer)));
            }
        }
        BatchOutcome::Conflict {
            present,
            absent,
            revision,
        } => {
            app.metrics().placements_retried.inc();
            app.nodes().learn(&present);
            for key in &absent {
                app.nodes().learn_absent(key, revision);
            }
            let is_taken = |key: &String| present.iter().any(|kv| kv.key == key.as_bytes());
            hand_back(batch, |prepared| prepared.exclusive_keys().iter().any(is_taken));
        }
    }
    Ok(())
}
