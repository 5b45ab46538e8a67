//! Creates, grows and deletes detached volumes. Each volume has one level-triggered task: a newer request
//! replaces an older one, and failures are retried until the control plane withdraws the request.
//!
//! In the agent protocol, a request is a `VolumeTask`, and an update to the set of requests is a `VolumeWork`.
//!
//! Nothing is journaled. The control plane repeats all requests on a new session, and every step is
//! idempotent.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hearth_service::tasks::{Kind, chain};
use hearth_types::Backoff;
use plasmavmc_client::agent::{Volume, VolumeTask, VolumeWork, VolumeWorkResult};
use tokio::sync::{Semaphore, watch};

use crate::error::VmError;
use crate::node::Node;
use crate::storage::copies;
use crate::{ceph, disks};

/// Maximum number of volume tasks.
const MAX_TASKS: usize = 4096;
/// Maximum number of volume tasks that run at once, counted separately for Ceph and for other storage.
const MAX_CONCURRENT: usize = 4;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The volume tasks of this node and their results.
#[derive(Debug)]
pub(crate) struct VolumeReconciler {
    node: Arc<Node>,
    /// Passes the latest request to each task, by volume id. Dropping a sender ends its task.
    tasks: Mutex<BTreeMap<String, watch::Sender<VolumeTask>>>,
    results: Mutex<BTreeMap<String, VolumeWorkResult>>,
    /// Incremented whenever a result is stored, to wake subscribers.
    version: watch::Sender<u64>,
    slots: Semaphore,
    /// Ceph volumes have their own semaphore, so that an unreachable Ceph cluster does not block other
    /// volumes.
    ceph_slots: Semaphore,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl VolumeReconciler {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self {
            node,
            tasks: Mutex::default(),
            results: Mutex::default(),
            version: watch::channel(0).0,
            slots: Semaphore::new(MAX_CONCURRENT),
            ceph_slots: Semaphore::new(MAX_CONCURRENT),
        }
    }

    /// Applies an update from the control plane. A full update cancels every task that it does not name.
    pub(crate) fn apply(self: &Arc<Self>, update: VolumeWork) {
        let mut tasks = lock(&self.tasks);
        let listed_ids: Vec<&str> = update.tasks.iter().filter_map(id_of).collect();
        if update.full {
            tasks.retain(|id, _| listed_ids.contains(&id.as_str()));
        }
        for id in &update.removed_volume_ids {
            tasks.remove(id);
        }
        lock(&self.results).retain(|id, _| tasks.contains_key(id) || listed_ids.contains(&id.as_str()));
        for request in update.tasks {
            let Some(id) = id_of(&request).map(str::to_owned) else {
                continue;
            };
            if let Some(sender) = tasks.get(&id) {
                // This wakes the task even for an identical request, which is executed and reported again.
                sender.send_replace(request);
            } else if tasks.len() < MAX_TASKS {
                let (new_sender, receiver) = watch::channel(request);
                tasks.insert(id, new_sender);
                let reconciler = self.clone();
                self.node.tasks.spawn("volume", Kind::Background, async move {
                    reconcile(&reconciler, receiver).await;
                    Ok(())
                });
            }
        }
    }

    /// Returns the semaphore that limits how many requests like this one run at once.
    fn slots_for(&self, request: &VolumeTask) -> &Semaphore {
        let uses_ceph = |volume: &Volume| volume.class == ceph::CLASS || volume.source_class == ceph::CLASS;
        if request.volume.as_ref().is_some_and(uses_ceph) {
            &self.ceph_slots
        } else {
            &self.slots
        }
    }

    fn store_result(&self, result: VolumeWorkResult) {
        lock(&self.results).insert(result.volume_id.clone(), result);
        self.version.send_modify(|version| *version += 1);
    }

    /// The last result of each volume.
    pub(crate) fn results(&self) -> BTreeMap<String, VolumeWorkResult> {
        lock(&self.results).clone()
    }

    /// Returns a receiver that is notified whenever a result is stored.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }
}

fn id_of(request: &VolumeTask) -> Option<&str> {
    request.volume.as_ref().map(|volume| volume.volume_id.as_str())
}

/// Reconciles one volume until its request is withdrawn or the agent stops.
async fn reconcile(reconciler: &VolumeReconciler, mut desired: watch::Receiver<VolumeTask>) {
    let node = &reconciler.node;
    let mut backoff = RETRY_BACKOFF;
    loop {
        let request = desired.borrow_and_update().clone();
        let run_attempt = async {
            let _slot = reconciler.slots_for(&request).acquire().await;
            attempt(node, &request).await
        };
        let result = tokio::select! {
            result = run_attempt => result,
            // A newer request cancels this attempt. The next attempt continues from whatever state it left.
            changed = desired.changed() => {
                let is_withdrawn = changed.is_err();
                if is_withdrawn {
                    return;
                }
                desired.mark_changed();
                continue;
            }
            () = node.tasks.stopping() => return,
        };
        // `trouble` is the error message, which is empty after a success.
        let failed = result.as_ref().is_some_and(|result| !result.trouble.is_empty());
        if let Some(result) = result {
            reconciler.store_result(result);
        }

        // Wait for the next request. After a failure, the same request is also retried when the backoff ends.
        tokio::select! {
            () = tokio::time::sleep(backoff.next_delay()), if failed => {}
            changed = desired.changed() => {
                let is_withdrawn = changed.is_err();
                if is_withdrawn {
                    return;
                }
                backoff.reset();
            }
            () = node.tasks.stopping() => return,
        }
    }
}

/// The state of a volume after a successful request.
struct VolumeOutcome {
    gone: bool,
    size_bytes: u64,
}

async fn delete_or_prepare(
    node: &Node,
    request: &VolumeTask,
    volume: &Volume,
) -> Result<VolumeOutcome, VmError> {
    if request.delete {
        copies::delete(node, volume).await?;
        return Ok(VolumeOutcome {
            gone: true,
            size_bytes: 0,
        });
    }
    let ready = disks::prepare_volume(node, volume).await?;
    Ok(VolumeOutcome {
        gone: false,
        size_bytes: ready.size_bytes,
    })
}

/// Executes the request once. A failure is reported inside the result. Returns `None` only if the request
/// names no volume.
async fn attempt(node: &Node, request: &VolumeTask) -> Option<VolumeWorkResult> {
    let volume = request.volume.as_ref()?;
    let mut result = VolumeWorkResult {
        volume_id: volume.volume_id.clone(),
        epoch: volume.epoch,
        generation: request.generation,
        ..Default::default()
    };
    match delete_or_prepare(node, request, volume).await {
        Ok(VolumeOutcome { gone, size_bytes }) => {
            tracing::info!(
                volume = volume.volume_id,
                epoch = volume.epoch,
                gone,
                size_bytes,
                "volume reconciled"
            );
            node.fail_points.reach("agent.volume.worked").await;
            result.gone = gone;
            result.size_bytes = size_bytes;
        }
        Err(error) => {
            result.trouble = chain(&error);
            tracing::warn!(
                volume = volume.volume_id,
                why = result.trouble,
                "reconciliation failed; retrying"
            );
        }
    }
    Some(result)
}
