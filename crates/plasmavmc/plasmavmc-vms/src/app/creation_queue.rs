//! The queues in which new VMs wait to be created together in one transaction. `vm::create::batch` empties
//! them.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use hearth_api::audit::PendingRecord;
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_core::Placement;
use plasmavmc_store::WriteSet;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::vm::create_batch::{MAX_OPS, OPS_PER_VM, exclusive_keys};
use tokio::sync::oneshot;

use super::idempotency::KeyedRequest;

/// A VM that is ready to be created once a node is chosen. It has no placement group and no volume.
#[derive(Debug)]
pub struct PreparedVm {
    pub vm: VmRecord,
    pub placement: Placement,
    /// Must not write a key that the write set of another VM in the batch may also write.
    pub write_set: WriteSet,
    /// Set if the request has an idempotency key.
    pub request: Option<KeyedRequest>,
    pub audit: Option<PendingRecord>,
}

impl PreparedVm {
    pub(crate) fn request_key(&self) -> Option<&str> {
        self.request.as_ref().map(KeyedRequest::record_key)
    }

    /// Returns the keys that must not exist yet for this VM, such as the claims on its name and address.
    pub(crate) fn exclusive_keys(&self) -> Vec<String> {
        exclusive_keys(&self.vm, self.request_key())
    }

    /// Returns how much of a transaction's size limit this VM uses. The limit applies to guards and writes
    /// separately, so the larger number counts. Each security group adds a guard.
    pub(crate) fn ops(&self) -> usize {
        let guards = self.write_set.guards.len() + self.vm.security_groups.len();
        let mut writes = self.write_set.writes.len();
        if self.audit.is_some() {
            writes += 1;
        }
        OPS_PER_VM + guards.max(writes)
    }
}

/// `Ok(None)` means that nothing was written and the request must create the VM on its own.
pub(crate) type Outcome = Result<Option<VmDetails>, ApiError>;

#[derive(Debug)]
pub(crate) struct QueuedVm {
    pub(crate) prepared: PreparedVm,
    pub(crate) outcome: oneshot::Sender<Outcome>,
}

impl QueuedVm {
    pub(crate) fn finish(self, outcome: Outcome) {
        // The request may have timed out and dropped the receiver.
        let _ = self.outcome.send(outcome);
    }
}

/// The queued creations by project. A project has an entry exactly while its batch task runs.
#[derive(Debug, Default)]
pub struct CreationQueues(Mutex<HashMap<ProjectId, VecDeque<QueuedVm>>>);

impl CreationQueues {
    pub(crate) fn lock(&self) -> MutexGuard<'_, HashMap<ProjectId, VecDeque<QueuedVm>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the next batch. If the queue is empty, removes it and returns `None`, which ends the batch task.
    pub(crate) fn take(&self, project: ProjectId) -> Option<Vec<QueuedVm>> {
        let mut queues = self.lock();
        let queue = queues.get_mut(&project)?;
        if queue.is_empty() {
            queues.remove(&project);
            return None;
        }
        let mut batch = Vec::new();
        let mut batch_keys = BTreeSet::new();
        let mut batch_ops = 0;
        // Take VMs from the front for as long as they fit into one transaction.
        while let Some(next) = queue.pop_front_if(|next| batch_ops + next.prepared.ops() <= MAX_OPS) {
            let vm_keys = next.prepared.exclusive_keys();

            let has_request_ended = next.outcome.is_closed();
            let competes_with_batch = vm_keys.iter().any(|key| batch_keys.contains(key));
            if has_request_ended || competes_with_batch {
                // Leave the VM out. A request that still waits creates it on its own.
                next.finish(Ok(None));
                continue;
            }
            batch_ops += next.prepared.ops();
            batch_keys.extend(vm_keys);
            batch.push(next);
        }
        Some(batch)
    }
}
