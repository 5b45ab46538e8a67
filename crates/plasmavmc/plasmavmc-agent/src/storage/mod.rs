//! Runs the node's storage tasks (`proto/hearth/agent/v1/storage.proto`), and collects their reports.
//!
//! Tasks are not journaled: the control plane sends all of them again in each new session, and each can
//! safely be interrupted at any point.

pub(crate) mod checksums;
pub(crate) mod copies;
#[cfg(test)]
mod guard_tests;
mod move_volume;
pub(crate) mod replica;
mod replica_check;
mod replica_freeze;
pub(crate) mod replica_link;
#[cfg(test)]
#[path = "replica_migration_tests.rs"]
mod replica_migration_guards;
mod replica_queues;
pub(crate) mod replica_scrub;
pub(crate) mod replica_seed;
pub(crate) mod replica_stream;
mod replica_target;
mod runner;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, PoisonError};

use plasmavmc_client::agent::storage_task::Kind;
use plasmavmc_client::agent::{DiscardCopy, StorageReport, Volume};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

pub(crate) use runner::apply;

/// Maximum number of removed copies that are remembered. A late task is only moments behind the removal.
const MAX_REMOVED_COPIES: usize = 256;

/// The latest report of each task, by task ID.
type Reports = BTreeMap<String, StorageReport>;

#[derive(Debug, Default)]
pub(crate) struct Storage {
    /// The running tasks by ID. Dropping an entry cancels its task.
    tasks: Mutex<BTreeMap<String, (Kind, DropGuard)>>,
    reports: watch::Sender<Reports>,
    /// The volume, task and VM IDs that are currently locked.
    locked: watch::Sender<BTreeSet<String>>,
    /// The volume ID and epoch of the copies that were last ordered to be removed, newest first.
    removed_copies: Mutex<VecDeque<(String, u64)>>,
    pub(crate) replica_scrubs: replica_queues::ReplicaQueues<replica_scrub::SliceRequest>,
    pub(crate) replica_links: replica_queues::ReplicaQueues<replica_link::LinkRequest>,
}

/// Gives exclusive access, within this agent, to a volume's directories, a task or a VM's replication.
pub(crate) struct Lock<'a> {
    storage: &'a Storage,
    id: &'a str,
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        self.storage
            .locked
            .send_if_modified(|locked| locked.remove(self.id));
    }
}

impl Storage {
    /// Waits until no other caller holds the lock for `id`, and takes it.
    pub(crate) async fn lock<'a>(&'a self, id: &'a str) -> Lock<'a> {
        let mut changes = self.locked.subscribe();
        // The closure's result, whether `id` was inserted, is also the result of `send_if_modified`.
        let try_lock = || {
            self.locked
                .send_if_modified(|locked| locked.insert(id.to_owned()))
        };
        while !try_lock() {
            // This cannot fail, because `self` holds the sender.
            let _ = changes.changed().await;
        }
        Lock { storage: self, id }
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

    fn note_removal(&self, copy: &Volume) {
        let mut removed = self.removed_copies.lock().unwrap_or_else(PoisonError::into_inner);
        removed.push_front((copy.volume_id.clone(), copy.epoch));
        removed.truncate(MAX_REMOVED_COPIES);
    }

    fn was_removed(&self, copy: &Volume) -> bool {
        let removed = self.removed_copies.lock().unwrap_or_else(PoisonError::into_inner);
        removed
            .iter()
            .any(|(id, epoch)| *id == copy.volume_id && *epoch == copy.epoch)
    }

    /// Returns the tasks that ask this node to discard a copy of a volume.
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
    /// `vm_id` is empty for a storage task, and set for the disk move or replication of a VM.
    pub(crate) fn new(storage: &Storage, id: &str, vm_id: &str) -> Self {
        Self {
            reports: storage.reports.clone(),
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
        self.reports.send_if_modified(|reports| {
            let previous = reports.insert(self.id.clone(), report.clone());
            previous != Some(report)
        });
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
