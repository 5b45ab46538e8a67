//! The requests of the scrub job to a replica's task.

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::replica_queues::ReplicaQueues;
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
pub(crate) struct SliceRequest {
    pub(super) position: Option<ScrubPosition>,
    /// Gets the result, and the time at which the reading began.
    pub(super) reply: oneshot::Sender<(SliceResult, Instant)>,
}

impl ReplicaQueues<SliceRequest> {
    /// Waits for a run in progress to end. Returns `None` if the replica has no task, or the check has failed.
    pub(crate) async fn check_slice(
        &self,
        replica: &str,
        position: Option<ScrubPosition>,
    ) -> Option<(SliceResult, Instant)> {
        let (reply, result) = oneshot::channel();
        self.send(replica, SliceRequest { position, reply }).await?;
        result.await.ok()
    }
}
