//! Runs the node's storage tasks (`proto/hearth/agent/v1/storage.proto`), and collects their reports.
//!
//! Tasks are not journaled: the control plane sends all of them again in each new session, and each can
//! safely be interrupted at any point.

pub(crate) mod copies;
#[cfg(test)]
mod guard_tests;
mod move_volume;
pub(crate) mod replica;
pub(crate) mod replica_stream;
mod replica_target;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hearth_service::tasks::{self, chain};
use plasmavmc_client::agent::storage_task::Kind;
use plasmavmc_client::agent::{DiscardCopy, StoragePlan, StorageReport};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::VmError;
use crate::node::Node;

const FIRST_BACK_OFF: Duration = Duration::from_millis(100);
const MAX_BACK_OFF: Duration = Duration::from_secs(30);

type Reports = BTreeMap<String, StorageReport>;

#[derive(Debug, Default)]
pub(crate) struct Storage {
    /// The running tasks by ID. Dropping an entry cancels its task.
    tasks: Mutex<BTreeMap<String, (Kind, DropGuard)>>,
    reports: watch::Sender<Reports>,
    /// The volume and task IDs that are currently locked.
    locked: watch::Sender<BTreeSet<String>>,
}

/// Gives exclusive access, within this agent, to a volume's directories or to a task.
pub(crate) struct Lock<'a>(&'a Storage, &'a str);

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        self.0.locked.send_if_modified(|locked| locked.remove(self.1));
    }
}

impl Storage {
    /// Waits until no other caller holds the lock for `id`, and takes it.
    pub(crate) async fn lock<'a>(&'a self, id: &'a str) -> Lock<'a> {
        let mut changes = self.locked.subscribe();
        while !self
            .locked
            .send_if_modified(|locked| locked.insert(id.to_owned()))
        {
            // This cannot fail, because `self` holds the sender.
            let _ = changes.changed().await;
        }
        Lock(self, id)
    }

    /// Returns a receiver that is notified immediately, and then whenever a report changes.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Reports> {
        let mut changes = self.reports.subscribe();
        changes.mark_changed();
        changes
    }

    /// Returns the reports that differ from those in `sent`, and updates `sent`.
    pub(crate) fn unsent(&self, sent: &mut Reports) -> Vec<StorageReport> {
        let previous = std::mem::replace(sent, self.reports.borrow().clone());
        sent.values()
            .filter(|report| previous.get(&report.id) != Some(report))
            .cloned()
            .collect()
    }

    /// Returns the discard orders of the current plan.
    fn discard_orders(&self) -> Vec<DiscardCopy> {
        let tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        tasks
            .values()
            .filter_map(|(kind, _)| match kind {
                Kind::Discard(order) => Some(order.clone()),
                _ => None,
            })
            .collect()
    }
}

/// Publishes the report of one task, move or replication. Dropping it removes the report.
#[derive(Debug)]
pub(crate) struct Reporter {
    reports: watch::Sender<Reports>,
    id: String,
    vm_id: String,
}

impl Reporter {
    pub(crate) fn new(node: &Node, id: &str, vm_id: &str) -> Self {
        Self {
            reports: node.storage.reports.clone(),
            id: id.to_owned(),
            vm_id: vm_id.to_owned(),
        }
    }

    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    pub(crate) fn put(&self, report: StorageReport) {
        let report = StorageReport {
            id: self.id.clone(),
            vm_id: self.vm_id.clone(),
            ..report
        };
        self.reports
            .send_if_modified(|reports| reports.insert(self.id.clone(), report.clone()) != Some(report));
    }

    pub(crate) fn progress(&self, sent_bytes: u64, left_bytes: u64) {
        self.put(StorageReport {
            sent_bytes,
            left_bytes,
            ..Default::default()
        });
    }

    pub(crate) fn fail(&self, error: String) {
        tracing::warn!(task = self.id, error, "a storage task failed");
        self.put(StorageReport {
            error,
            ..Default::default()
        });
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.reports
            .send_if_modified(|reports| reports.remove(&self.id).is_some());
    }
}

/// Starts the tasks that are new or changed, and cancels those that are no longer in the plan.
pub(crate) fn apply(node: &Arc<Node>, plan: StoragePlan) {
    let desired: BTreeMap<_, _> = plan
        .tasks
        .into_iter()
        .filter_map(|task| Some((task.id, task.kind?)))
        .collect();
    let mut running = node.storage.tasks.lock().unwrap_or_else(PoisonError::into_inner);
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
    // Wait until a cancelled task with the same ID has been dropped, because that removes the report for this
    // ID.
    let _lock = node.storage.lock(id).await;
    let reporter = Reporter::new(node, id, "");
    let mut back_off = FIRST_BACK_OFF;
    loop {
        match (attempt(node, kind, &reporter).await, kind) {
            (Ok(()), _) => {
                break reporter.put(StorageReport {
                    done: true,
                    ..Default::default()
                });
            }
            (Err(error), Kind::MoveVolume(_)) => break reporter.fail(chain(&error)),
            // Retry without reporting an error at first: a guest closes its old copy shortly after the order
            // arrives.
            (Err(_), Kind::Discard(_)) if back_off < MAX_BACK_OFF => {}
            (Err(error), _) => reporter.fail(chain(&error)),
        }
        tokio::time::sleep(back_off).await;
        back_off = MAX_BACK_OFF.min(2 * back_off);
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
