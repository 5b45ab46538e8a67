//! The queue of lease renewals that wait for the next batch.

use chainfire_core::OpError;
use tokio::sync::{mpsc, oneshot};

/// Renewals that wait for the next batch; who asks for more waits.
const QUEUE: usize = 8192;

/// One renewal.
pub(super) struct RenewalRequest {
    pub(super) id: i64,
    pub(super) done: oneshot::Sender<Result<i64, OpError>>,
}

/// Renewals that wait.
pub(crate) struct Renewals(pub(super) mpsc::Receiver<RenewalRequest>);

impl Renewals {
    pub(super) fn channel() -> (mpsc::Sender<RenewalRequest>, Renewals) {
        let (sender, queue) = mpsc::channel(QUEUE);
        (sender, Renewals(queue))
    }
}

/// The answer to a renewal, when there is one.
pub(crate) struct PendingRenewal(pub(super) oneshot::Receiver<Result<i64, OpError>>);

impl PendingRenewal {
    /// An ask that is not handed on.
    pub(crate) fn refused(error: OpError) -> PendingRenewal {
        let (done, answer) = oneshot::channel();
        let _ = done.send(Err(error));
        PendingRenewal(answer)
    }

    /// The seconds granted, 0 when there is no such lease.
    pub(crate) async fn answer(self) -> Result<i64, OpError> {
        self.0.await.unwrap_or(Err(OpError::Stopped))
    }
}
