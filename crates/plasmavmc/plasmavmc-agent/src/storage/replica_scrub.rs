//! Passes the requests of the scrub job to the task of each replica, which alone may open its files.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::integrity::ledger::ScrubPosition;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SliceResult {
    Continue {
        disk: String,
        offset: u64,
    },
    /// The last slice has matched.
    Complete,
    /// The replica is damaged, or has no checksums. Its next run changes that.
    NeedsRun,
}

#[derive(Debug)]
pub(super) struct SliceRequest {
    pub(super) position: Option<ScrubPosition>,
    /// Gets the result, and the time at which the reading began.
    pub(super) reply: oneshot::Sender<(SliceResult, Instant)>,
}

/// The request queue of each replica's task.
#[derive(Debug, Default)]
pub(crate) struct ReplicaScrubs(Mutex<BTreeMap<String, mpsc::Sender<SliceRequest>>>);

impl ReplicaScrubs {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, mpsc::Sender<SliceRequest>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn register(&self, replica: &str) -> mpsc::Receiver<SliceRequest> {
        let (sender, requests) = mpsc::channel(1);
        let mut queues = self.lock();
        queues.retain(|_, queue| !queue.is_closed());
        queues.insert(replica.to_owned(), sender);
        requests
    }

    /// Waits for a run in progress to end. Returns `None` if the replica has no task, or the check has failed.
    pub(crate) async fn check_slice(
        &self,
        replica: &str,
        position: Option<ScrubPosition>,
    ) -> Option<(SliceResult, Instant)> {
        let queue = self.lock().get(replica)?.clone();
        let (reply, result) = oneshot::channel();
        queue.send(SliceRequest { position, reply }).await.ok()?;
        result.await.ok()
    }
}
