//! Exports and imports disks for the control plane (`proto/hearth/agent/v1/transfer.proto`).
//!
//! Each transfer has its own task and connection. It acquires a [`Lease`] on a VM's disks from the VM's task,
//! which revokes the lease when the VM needs the disks. A detached volume is protected by an ordinary volume
//! claim instead.

mod connection;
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
mod warm_import;

use std::collections::BTreeSet;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::disk_transfer_client::DiskTransferClient;
use plasmavmc_client::agent::transfer_frame::Kind as Frame;
use plasmavmc_client::agent::{TransferFailure, TransferRequest};
use plasmavmc_hypervisor::MachineId;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use connection::{
    IDLE_TIMEOUT, Sender, blocking, receive, task_output, wait_for_low_space, wait_until_closed,
};
pub(crate) use disks::{item_volume, volumes_of};
pub(crate) use error::TransferError;
pub(crate) use lease::Lease;
pub(crate) use lease_command::{LeaseCommand, LeaseGrant};
pub(crate) use replicate::compare::{Comparison, ReplicatedDisk};
pub(crate) use replicate::last_run::LastRun;
pub(crate) use replicate::replicate;
pub(crate) use staging::{Staging, discard_volume_imports};
pub(crate) use to_file::export_to_file;

use crate::hub_client::HUB_TIMEOUT;
use crate::node::Node;

/// Maximum number of frames waiting to be sent. Each holds up to 4 MiB.
const SEND_QUEUE_FRAMES: usize = 2;
const MAX_FRAME_BYTES: usize = 8 << 20;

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
            Frame::Digest(request) => Box::pin(warm_import::send_digests(node, &request, &sender)).await,
            Frame::Patch(request) => {
                Box::pin(warm_import::patch(node, &request, &sender, &mut inbound)).await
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
