//! The queue of lease renewals that wait for the next batch.

use chainfire_core::OpError;
use tokio::sync::{mpsc, oneshot};

/// Maximum number of renewals that wait for the next batch. When the queue is full, senders wait.
const QUEUE_CAPACITY: usize = 8192;

/// A request to renew one lease, with the channel for its result.
pub(super) struct RenewalRequest {
    pub(super) id: i64,
    pub(super) result_tx: oneshot::Sender<Result<i64, OpError>>,
}

/// The receiving end of the renewal queue.
pub(crate) struct Renewals(pub(super) mpsc::Receiver<RenewalRequest>);

impl Renewals {
    pub(super) fn channel() -> (mpsc::Sender<RenewalRequest>, Renewals) {
        let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
        (sender, Renewals(queue))
    }
}

/// The future result of a queued renewal.
pub(crate) struct PendingRenewal(pub(super) oneshot::Receiver<Result<i64, OpError>>);

impl PendingRenewal {
    /// A renewal that has already failed, without being queued.
    pub(crate) fn failed(error: OpError) -> PendingRenewal {
        let (sender, receiver) = oneshot::channel();
        let _ = sender.send(Err(error));
        PendingRenewal(receiver)
    }

    /// Waits for the granted TTL in seconds, which is 0 if the lease does not exist.
    pub(crate) async fn wait(self) -> Result<i64, OpError> {
        self.0.await.unwrap_or(Err(OpError::Stopped))
    }
}
