//! Reads and writes the disks and state files of VMs and volumes, through the agent of their node.
//!
//! Entry points: [`Hub::export_vm`] and [`Hub::import_vm`], and their counterparts for a detached volume.
//! They work on any server. Callers must check permissions. A VM has one transfer at a time. Starting,
//! stopping, migrating or deleting the VM cancels the transfer, and so does dropping the handle. The protocol
//! is defined in `proto/hearth/agent/v1/transfer.proto`.

pub mod export;
pub mod import;
mod queries;

use std::time::Duration;

use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VolumeId};
use plasmavmc_client::agent::transfer_frame::Kind as Frame;
use plasmavmc_client::agent::{
    DigestPage, DigestRequest, PrepareRebuild, TransferFrame, TransferItem, TransferReady, TransferRequest,
    transfer_item,
};
use plasmavmc_client::warm_import::DiskDigestsRequest;
use plasmavmc_core::admission::{Activity, Verdict, admit};
use plasmavmc_store::records::{ImageReference, VmRecord, VolumeRecord};
use tokio::time::timeout;

use crate::convert::image_ref;
use crate::{Hub, TransferPipe, volume_task};

pub use export::{Checkpoint, Export, ExportOptions, Extent};
pub use import::Import;

/// Exported extents start at multiples of this size, and no extent carries more data than this.
pub const CHUNK_BYTES: u64 = hearth_backup::CHUNK_BYTES as u64;
/// A transfer fails if the agent neither sends nor reads for this long. A busy agent sends heartbeats.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);

/// A disk or state file of a VM.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Item {
    /// The disk that the VM boots from, even if it is a volume.
    Root,
    Volume(VolumeId),
    /// UEFI variables or TPM state, by file name.
    State(String),
}

/// Describes one item of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ItemInfo {
    pub item: Item,
    pub size_bytes: u64,
    /// Whether the item may contain [`Extent::Unchanged`] extents. If so, its size is the same as at the
    /// earlier checkpoint.
    pub incremental: bool,
}

impl Item {
    fn to_wire(&self, size_bytes: u64) -> TransferItem {
        let kind = match self {
            Self::Root => transfer_item::Kind::Root(true),
            Self::Volume(id) => transfer_item::Kind::VolumeId(id.to_string()),
            Self::State(name) => transfer_item::Kind::StateFile(name.clone()),
        };
        TransferItem {
            kind: Some(kind),
            size_bytes,
            incremental: false,
        }
    }
}

impl ItemInfo {
    fn from_wire(wire: TransferItem) -> Option<Self> {
        let item = match wire.kind? {
            transfer_item::Kind::Root(_) => Item::Root,
            transfer_item::Kind::VolumeId(id) => Item::Volume(id.parse().ok()?),
            transfer_item::Kind::StateFile(name) => Item::State(name),
        };
        Some(Self {
            item,
            size_bytes: wire.size_bytes,
            incremental: wire.incremental,
        })
    }
}

/// Builds the request for a transfer of a VM's disks. Fails if the transfer would have to wait for another
/// operation (*activity*) on the VM.
fn vm_request(vm: &VmRecord) -> Result<TransferRequest, ApiError> {
    // During an unfinished clone or rollback, the disks do not hold the VM's data yet. These operations
    // finish on their own, so the error is one that callers may retry.
    let activities = vm.activities();
    let blocker = activities
        .iter()
        .find(|current| admit(current.activity, Activity::Export) == Verdict::Queue);
    if let Some(blocker) = blocker {
        return Err(blocker.error(ErrorKind::Unavailable));
    }
    Ok(TransferRequest {
        vm_id: vm.id.to_string(),
        epoch: vm.placement.epoch,
        generation: vm.generation,
        ..TransferRequest::default()
    })
}

fn disk_request(vm: &VmRecord, disk: &Item) -> Result<TransferRequest, ApiError> {
    // The agent knows the disk's size.
    let size_bytes = 0;
    Ok(TransferRequest {
        items: vec![disk.to_wire(size_bytes)],
        ..vm_request(vm)?
    })
}

fn volume_request(volume: &VolumeRecord) -> TransferRequest {
    TransferRequest {
        volume: volume_task(volume).volume,
        ..TransferRequest::default()
    }
}

impl Hub {
    /// Waits until the VM's node has an intact copy of `image`, and the space for a new root disk.
    pub async fn prepare_rebuild(
        &self,
        vm: &VmRecord,
        image: Option<&ImageReference>,
    ) -> Result<(), ApiError> {
        let request = Frame::PrepareRebuild(PrepareRebuild {
            vm_id: vm.id.to_string(),
            image: image.map(image_ref),
            boot_volume: vm.root_volume().is_some(),
        });
        let (mut connection, _) = Connection::open(self, &vm.placement.node, request).await?;
        connection.wait_until_done().await
    }

    /// Returns a page of the digests of a disk of a warm import.
    pub async fn disk_digests(
        &self,
        vm: &VmRecord,
        disk: &Item,
        selection: &DiskDigestsRequest,
    ) -> Result<DigestPage, ApiError> {
        let request = Frame::Digest(DigestRequest {
            disk: Some(disk_request(vm, disk)?),
            offset: selection.offset,
            chunks: selection.chunks.clone(),
        });
        let (mut connection, _) = Connection::open(self, &vm.placement.node, request).await?;
        let Frame::Digests(page) = connection.receive().await? else {
            return Err(connection.protocol_error("it sent no digests"));
        };
        connection.wait_until_done().await?;
        Ok(page)
    }
}

/// An open transfer.
struct Connection {
    pipe: TransferPipe,
    node: Name,
}

impl Connection {
    /// Sends the request and waits until the agent is ready.
    async fn open(hub: &Hub, node: &Name, request: Frame) -> Result<(Self, TransferReady), ApiError> {
        let mut connection = Self {
            pipe: hub.open_transfer(node).await?,
            node: node.clone(),
        };
        connection.send(request).await?;
        match connection.receive().await? {
            Frame::Ready(ready) => Ok((connection, ready)),
            _ => Err(connection.protocol_error("it did not accept the request")),
        }
    }

    async fn send(&mut self, frame: Frame) -> Result<(), ApiError> {
        let to_agent = self.pipe.to_agent.clone();
        let send_future = to_agent.send(TransferFrame { kind: Some(frame) });
        // If the stream is closed, the first branch does not match, and the second waits for the reason. An
        // agent sends a frame out of turn only to report a failure, which explains more than "the stream was
        // closed".
        tokio::select! {
            biased;
            Ok(()) = send_future => Ok(()),
            received = self.receive() => Err(match received {
                Ok(_) => self.protocol_error("it sent a frame out of turn"),
                Err(error) => error,
            }),
            () = tokio::time::sleep(IDLE_TIMEOUT) => Err(self.interrupted_error("the agent is not reading")),
        }
    }

    /// Returns the next frame. Heartbeats are skipped, and a `Failed` frame becomes an error.
    async fn receive(&mut self) -> Result<Frame, ApiError> {
        loop {
            let frame = match timeout(IDLE_TIMEOUT, self.pipe.from_agent.message()).await {
                Ok(Ok(Some(frame))) => frame,
                Ok(Ok(None) | Err(_)) => {
                    return Err(self.interrupted_error("the connection to the agent was lost"));
                }
                Err(_) => return Err(self.interrupted_error("the agent stopped responding")),
            };
            match frame.kind {
                // An empty frame is a heartbeat.
                None => {}
                Some(Frame::Failed(failure)) if failure.temporary => {
                    return Err(self.interrupted_error(&failure.message));
                }
                Some(Frame::Failed(failure)) => {
                    let message = format!(
                        "the disk transfer on node {} failed: {}",
                        self.node, failure.message
                    );
                    return Err(ApiError::new(ErrorKind::FailedPrecondition, message));
                }
                Some(frame) => return Ok(frame),
            }
        }
    }

    async fn wait_until_done(&mut self) -> Result<(), ApiError> {
        match self.receive().await? {
            Frame::Done(_) => Ok(()),
            _ => Err(self.protocol_error("it sent a frame out of turn")),
        }
    }

    fn interrupted_error(&self, reason: &str) -> ApiError {
        let message = format!(
            "the disk transfer on node {} did not complete: {reason}",
            self.node
        );
        ApiError::new(ErrorKind::Unavailable, message).hint("try again")
    }

    fn protocol_error(&self, detail: &str) -> ApiError {
        let cause = format!("the agent of node {} broke the protocol: {detail}", self.node);
        ApiError::internal("transferring a disk", std::io::Error::other(cause))
    }
}
