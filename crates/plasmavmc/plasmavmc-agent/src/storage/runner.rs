//! Starts, retries and cancels the storage tasks that the control plane's plan lists for this node.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use hearth_service::tasks::{self, chain};
use hearth_types::Backoff;
use plasmavmc_client::agent::storage_task::Kind;
use plasmavmc_client::agent::{StoragePlan, StorageReport};
use tokio_util::sync::CancellationToken;

use super::{Reporter, copies, move_volume, replica, replica_target};
use crate::error::VmError;
use crate::node::Node;

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Starts the tasks that are new or changed, and cancels those that are no longer in the plan.
pub(crate) fn apply(node: &Arc<Node>, plan: StoragePlan) {
    let mut desired = BTreeMap::new();
    for task in plan.tasks {
        if let Some(kind) = task.kind {
            desired.insert(task.id, kind);
        }
    }
    let mut running = node.storage.tasks.lock().unwrap_or_else(PoisonError::into_inner);
    // Each entry holds a guard that cancels its task when the entry is dropped.
    running.retain(|id, (kind, _)| desired.get(id) == Some(kind));
    for (id, kind) in desired {
        if running.contains_key(&id) {
            continue;
        }
        let cancel = CancellationToken::new();
        let task_node = node.clone();
        running.insert(id.clone(), (kind.clone(), cancel.clone().drop_guard()));
        node.tasks
            .spawn("storage task", tasks::Kind::Background, async move {
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => {}
                    () = task_node.tasks.stopping() => {}
                    () = Box::pin(run(&task_node, &id, &kind)) => {}
                }
                Ok(())
            });
    }
}

/// Runs a task, retrying with backoff unless it is a volume move. Never returns, so that the report stays
/// until the task is withdrawn.
async fn run(node: &Node, id: &str, kind: &Kind) {
    // A cancelled task with the same ID removes the report for this ID when it is dropped. Wait for its lock,
    // so that it cannot remove this task's report.
    let _lock = node.storage.lock(id).await;
    let no_vm = "";
    let reporter = Reporter::new(&node.storage, id, no_vm);
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let delay = backoff.next_delay();
        let Err(error) = attempt(node, kind, &reporter).await else {
            reporter.put(StorageReport {
                done: true,
                ..Default::default()
            });
            break;
        };
        // An order to discard a copy may fail at first, because a guest closes its old copy only shortly
        // after the order arrives. Such a failure is reported only once the backoff has reached its maximum.
        let is_expected = matches!(kind, Kind::Discard(_)) && delay < MAX_BACKOFF;
        if !is_expected {
            reporter.fail(chain(&error));
        }
        if matches!(kind, Kind::MoveVolume(_)) {
            break;
        }
        tokio::time::sleep(delay).await;
    }
    std::future::pending().await
}

async fn attempt(node: &Node, kind: &Kind, reporter: &Reporter) -> Result<(), VmError> {
    match kind {
        Kind::Discard(order) => Ok(copies::discard(node, order).await?),
        Kind::MoveVolume(task) => Box::pin(move_volume::run(node, task, reporter)).await,
        Kind::KeepReplica(task) => Box::pin(replica_target::serve(node, &task.source, reporter)).await,
        Kind::DeleteReplica(_) => replica::Replica::new(node, reporter.id())?.delete().await,
    }
}
