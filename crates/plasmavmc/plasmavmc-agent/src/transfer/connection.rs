//! What every kind of transfer uses: the connection to the server, blocking work, and the watch on free space.

use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_client::agent::TransferFrame;
use plasmavmc_client::agent::transfer_frame::Kind as Frame;
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use super::TransferError;
use crate::node::Node;

/// A transfer fails if the server neither reads nor sends for this long.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
/// A transfer is cancelled when free space falls below this, so that it cannot fill a file system that guests
/// write to.
const MIN_FREE_BYTES: u64 = plasmavmc_hypervisor::space::RESERVE_BYTES;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The sending half of the connection.
#[derive(Clone, Debug)]
pub(super) struct Sender(pub(super) mpsc::Sender<TransferFrame>);

impl Sender {
    pub(super) async fn send(&self, frame: Frame) -> Result<(), TransferError> {
        let sent = self
            .0
            .send_timeout(TransferFrame { kind: Some(frame) }, IDLE_TIMEOUT);
        sent.await.map_err(|_| TransferError::Disconnected)
    }

    /// Sends empty frames at intervals, so that the server sees that a slow transfer is alive.
    pub(super) async fn heartbeat(&self) -> std::convert::Infallible {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            // If the queue is full, the queued frames serve as the heartbeat.
            let _ = self.0.try_send(TransferFrame::default());
        }
    }
}

pub(super) async fn receive(inbound: &mut Streaming<TransferFrame>) -> Result<Frame, TransferError> {
    match timeout(IDLE_TIMEOUT, inbound.message()).await {
        Ok(Ok(Some(frame))) => frame.kind.ok_or(TransferError::Protocol),
        _ => Err(TransferError::Disconnected),
    }
}

/// Runs `work` on the blocking thread pool and propagates its panics.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    task_output(tokio::task::spawn_blocking(work).await).await
}

/// Returns the output of a task that has ended, and propagates its panics.
pub(super) async fn task_output<T>(result: Result<T, JoinError>) -> T {
    match result {
        Ok(value) => value,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down and is about to drop this task.
        Err(_) => std::future::pending().await,
    }
}

/// Waits until the server has closed its side, and returns the error with which a transfer then ends.
pub(super) async fn wait_until_closed(inbound: &mut Streaming<TransferFrame>) -> TransferError {
    while let Ok(Some(_)) = inbound.message().await {}
    TransferError::Disconnected
}

/// Waits until one of the directories is about to run out of space, and returns the error with which the
/// transfer then ends.
pub(super) async fn wait_for_low_space(node: &Node, directories: Vec<PathBuf>) -> TransferError {
    loop {
        for directory in &directories {
            if !crate::trash::ensure_free_space(node, directory, MIN_FREE_BYTES).await {
                return TransferError::Refused(format!(
                    "the node's disk has less than {} MiB free in `{}`; free some space there",
                    MIN_FREE_BYTES >> 20,
                    directory.display()
                ));
            }
        }
        sleep(SPACE_CHECK_INTERVAL).await;
    }
}
