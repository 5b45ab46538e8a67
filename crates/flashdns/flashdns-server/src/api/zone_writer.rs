//! This server's write state for each primary zone: a lock, and the batch that is collecting changes. The
//! module `batch` fills and commits the batches.

use std::{
    collections::HashMap,
    sync::{Arc, PoisonError, Weak},
};

use flashdns_nameserver::{
    model::Names,
    store::primary::{PrimaryZone, write::Commit},
};
use hearth_api::audit::PendingRecord;
use hearth_service::error::ApiError;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use super::ledger::Growth;

/// One lock per zone that is being changed. Changes on this server queue instead of failing each other's commits.
#[derive(Debug, Default)]
pub(crate) struct ZoneLocks(std::sync::Mutex<HashMap<String, Weak<ZoneWriter>>>);

impl ZoneLocks {
    /// Waits until no other change of the zone is in progress on this server. The caller must keep the writer
    /// as well as the guard, because the map holds only a weak reference to the writer.
    pub(super) async fn lock(&self, id: &str) -> (OwnedMutexGuard<()>, Arc<ZoneWriter>) {
        let writer = self.get(id);
        (writer.write_lock.clone().lock_owned().await, writer)
    }

    /// Returns the zone's writer, and creates it if no change of the zone is in progress.
    pub(super) fn get(&self, id: &str) -> Arc<ZoneWriter> {
        let mut writers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        writers.retain(|_, writer| writer.strong_count() > 0);
        let writer = writers.get(id).and_then(Weak::upgrade).unwrap_or_default();
        writers.insert(id.to_owned(), Arc::downgrade(&writer));
        writer
    }
}

/// Serializes this server's writes to one zone. Lock order: `open_batch` before `write_lock`.
#[derive(Default)]
pub(super) struct ZoneWriter {
    /// Held from reading the zone until the commit has finished.
    pub(super) write_lock: Arc<Mutex<()>>,
    /// The batch that currently accepts changes.
    pub(super) open_batch: Mutex<Option<Batch>>,
}

/// The result of a batch's commit, which all of its changes receive.
#[derive(Clone)]
pub(super) enum Outcome {
    /// The batch was written at this Chainfire revision.
    Committed(i64),
    /// The zone had changed; nothing was written.
    Stale,
    /// The batch exceeded a quota or Chainfire's capacity; nothing was written.
    TooLarge,
    Failed(ApiError),
}

/// Changes to one zone that will be committed in one transaction.
pub(super) struct Batch {
    pub(super) zone: Arc<PrimaryZone>,
    pub(super) commit: Commit,
    /// The data of the names that the batch has changed so far.
    pub(super) edited: Names,
    /// The number of names in the zone, with the changes so far applied.
    pub(super) name_count: usize,
    /// The number of changes in the batch.
    pub(super) changes: usize,
    pub(super) growth: Growth,
    pub(super) audit: Vec<PendingRecord>,
    /// Holds `None` until the commit has finished.
    pub(super) outcome: watch::Sender<Option<Outcome>>,
    pub(super) _write_guard: OwnedMutexGuard<()>,
}
