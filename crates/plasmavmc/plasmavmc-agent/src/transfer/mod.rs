//! Exports and imports disks for the control plane (`proto/hearth/agent/v1/transfer.proto`).
//!
//! Each transfer has its own task and connection. It acquires a [`Lease`] on a VM's disks from the VM's task,
//! which revokes the lease when the VM needs the disks. A detached volume is protected by an ordinary volume
//! claim instead.

mod decoder;
mod disks;
mod encoder;
mod error;
mod export;
#[cfg(test)]
mod guard_tests;
mod import;
mod lease;
mod lease_command;
mod rebuild;
mod replicate;
mod staging;
mod to_file;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::disk_transfer_client::DiskTransferClient;
use plasmavmc_client::agent::transfer_frame::Kind as Frame;
use plasmavmc_client::agent::{TransferFailure, TransferFrame, TransferRequest};
use plasmavmc_hypervisor::MachineId;
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

pub(crate) use disks::{item_volume, volumes_of};
pub(crate) use error::TransferError;
pub(crate) use lease::Lease;
pub(crate) use lease_command::{LeaseCommand, LeaseGrant};
pub(crate) use replicate::compare::{Comparison, ReplicatedDisk};
pub(crate) use replicate::replicate;
pub(crate) use staging::{Staging, discard_volume_imports};
pub(crate) use to_file::export_to_file;

use crate::hub_client::HUB_TIMEOUT;
use crate::node::Node;

/// Maximum number of frames waiting to be sent. Each holds up to 4 MiB.
const SEND_QUEUE_FRAMES: usize = 2;
const MAX_FRAME_BYTES: usize = 8 << 20;
/// A transfer fails if the server neither reads nor sends for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
/// A transfer is cancelled when free space falls below this, so that it cannot fill a file system that guests
/// write to.
const MIN_FREE_BYTES: u64 = plasmavmc_hypervisor::space::RESERVE_BYTES;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The sending half of the connection.
#[derive(Clone, Debug)]
struct Sender(mpsc::Sender<TransferFrame>);

impl Sender {
    async fn send(&self, frame: Frame) -> Result<(), TransferError> {
        let sent = self
            .0
            .send_timeout(TransferFrame { kind: Some(frame) }, IDLE_TIMEOUT);
        sent.await.map_err(|_| TransferError::Disconnected)
    }

    /// Sends empty frames at intervals, so that the server sees that a slow transfer is alive.
    async fn heartbeat(&self) -> std::convert::Infallible {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            // If the queue is full, the queued frames serve as the heartbeat.
            let _ = self.0.try_send(TransferFrame::default());
        }
    }
}

async fn receive(inbound: &mut Streaming<TransferFrame>) -> Result<Frame, TransferError> {
    match timeout(IDLE_TIMEOUT, inbound.message()).await {
        Ok(Ok(Some(frame))) => frame.kind.ok_or(TransferError::Protocol),
        _ => Err(TransferError::Disconnected),
    }
}

/// Runs `work` on the blocking thread pool and propagates its panics.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    task_output(tokio::task::spawn_blocking(work).await).await
}

/// Returns the output of a task that has ended, and propagates its panics.
async fn task_output<T>(result: Result<T, JoinError>) -> T {
    match result {
        Ok(value) => value,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down and is about to drop this task.
        Err(_) => std::future::pending().await,
    }
}

/// Waits until the server has closed its side, and returns the error with which a transfer then ends.
async fn wait_until_closed(inbound: &mut Streaming<TransferFrame>) -> TransferError {
    while let Ok(Some(_)) = inbound.message().await {}
    TransferError::Disconnected
}

/// Waits until one of the directories is about to run out of space, and returns the error with which the
/// transfer then ends.
async fn wait_for_low_space(node: &Node, directories: Vec<PathBuf>) -> TransferError {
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

/// Serves one transfer until it ends. Fails if the server does not accept the connection.
pub(crate) async fn serve(node: &Node, channel: Channel, id: String) -> Result<(), tonic::Status> {
    // Connect, and name the transfer in the first frame.
    let (sender, queue) = mpsc::channel(SEND_QUEUE_FRAMES);
    let sender = Sender(sender);
    let mut client = DiskTransferClient::new(channel.clone()).max_decoding_message_size(MAX_FRAME_BYTES);
    // This cannot fail or block: the queue is empty and its receiver is still alive.
    let _ = sender.send(Frame::Attach(id)).await;
    let attach_result = timeout(HUB_TIMEOUT, client.attach(ReceiverStream::new(queue))).await;
    let response = attach_result.map_err(|_| tonic::Status::deadline_exceeded("no response"))??;
    let mut inbound = response.into_inner();

    // The server replies with its request. Serve it, and send heartbeats meanwhile.
    let work = async {
        match receive(&mut inbound).await? {
            Frame::Export(request) => Box::pin(export::serve(node, &request, &sender, &mut inbound)).await,
            Frame::Import(request) => {
                Box::pin(import::serve(node, &request, &sender, &mut inbound)).await?;
                Box::pin(report_replaced_disks(node, channel, &request)).await;
                Ok(())
            }
            Frame::PrepareRebuild(request) => {
                sender.send(Frame::Ready(Default::default())).await?;
                tokio::select! {
                    prepared = Box::pin(rebuild::prepare(node, &request)) => prepared,
                    error = wait_until_closed(&mut inbound) => Err(error),
                }
            }
            _ => Err(TransferError::Protocol),
        }
    };
    let outcome = tokio::select! {
        outcome = work => outcome,
        never = sender.heartbeat() => match never {},
    };

    let final_frame = match outcome {
        Ok(()) => Frame::Done(true),
        Err(error) => {
            let message = chain(&error);
            let temporary = error.is_temporary();
            tracing::warn!(reason = message, "disk transfer failed");
            Frame::Failed(TransferFailure { message, temporary })
        }
    };
    if sender.send(final_frame).await.is_ok() {
        drop(sender);
        // Wait for the server to close the connection. Closing it first would discard frames that are still
        // in flight.
        let _ = timeout(IDLE_TIMEOUT, wait_until_closed(&mut inbound)).await;
    }
    Ok(())
}

/// Reports the trash entries of the replaced disks. This must happen before the import ends, while the
/// control plane still has the VM settings that belong to the old disks.
async fn report_replaced_disks(node: &Node, channel: Channel, request: &TransferRequest) {
    // The request has no valid VM ID if it is for a detached volume.
    let spec = match MachineId::try_from(request.vm_id.clone()) {
        Ok(id) => node.vms.spec(&id),
        Err(_) => None,
    };
    // The trash is reported for each storage class. A root disk is always in the class `local`.
    let mut classes = BTreeSet::from(["local"]);
    if let Some(spec) = &spec {
        classes.extend(volumes_of(spec).map(|volume| volume.class.as_str()));
    }
    if let Some(volume) = &request.volume {
        classes.insert(volume.class.as_str());
    }
    for class in classes {
        let purged_entries = Vec::new();
        let reply = crate::trash::sync(node, channel.clone(), class, purged_entries).await;
        // The reply lists entries to purge. The trash's own task carries that out, and also retries a failed
        // report.
        let is_settled = reply.is_ok_and(|purges| purges.is_empty());
        if !is_settled {
            node.trash.request_sync();
        }
    }
}
