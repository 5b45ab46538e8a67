//! Sends the disks and state files of a VM, or a detached volume.
//!
//! State files hold UEFI variables and TPM state. A VM's disks are read under a lease from the VM's task, and
//! the lease's *grant* describes them.

use plasmavmc_client::agent::transfer_item::Kind;
use plasmavmc_client::agent::{TransferFrame, TransferItem, TransferReady, TransferRequest, VmSpec};
use plasmavmc_hypervisor::export::{CHUNK_BYTES, Checkpoint, CheckpointOwner, DiskReader};
use plasmavmc_hypervisor::kvm::state_files;
use tonic::Streaming;
use uuid::Uuid;

use super::disks::Disk;
use super::encoder::Encoder;
use super::{Frame, Lease, Sender, TransferError, wait_for_low_space};
use crate::guest::Consistency;
use crate::node::Node;

/// The name and contents of each state file.
type StateFiles = Vec<(&'static str, Vec<u8>)>;

/// The disks and state files to send, captured at one point in time.
#[derive(Default)]
struct ExportContents {
    /// The disks. `send` fills in their sizes.
    items: Vec<TransferItem>,
    readers: Vec<DiskReader>,
    state: StateFiles,
    running: bool,
    /// Whether the guest's file systems were frozen when the export started.
    frozen: bool,
    /// Declared after `readers`, so that the readers are closed before the claims are released.
    claimed_disks: Vec<Disk>,
}

/// Serves an export until it is complete or the server closes the connection.
pub(super) async fn serve(
    node: &Node,
    request: &TransferRequest,
    sender: &Sender,
    inbound: &mut Streaming<TransferFrame>,
) -> Result<(), TransferError> {
    let sender = &Encoder::new(request, sender)?;
    let work = async {
        if let Some(volume) = &request.volume {
            let disk = Disk::of_volume(node, volume).await?;
            let contents = ExportContents {
                items: vec![TransferItem {
                    kind: Some(Kind::VolumeId(volume.volume_id.clone())),
                    ..TransferItem::default()
                }],
                readers: vec![disk.read(node, None).await?],
                claimed_disks: vec![disk],
                ..ExportContents::default()
            };
            return contents.send(node, sender).await;
        }
        let importing = false;
        let lease = Lease::acquire(node, request, importing).await?;
        lease
            .run(Box::pin(export_vm(node, request, &lease, sender)))
            .await
    };
    tokio::select! {
        outcome = work => outcome,
        error = sender.receive_answers(inbound) => Err(error),
    }
}

/// Whether the VM's bitmaps have all changes since the checkpoint `name`. A server names a checkpoint with a
/// UUID that contains its time.
fn is_usable_base(node: &Node, spec: &VmSpec, name: &str) -> bool {
    let timestamp = Uuid::try_parse(name).ok().and_then(|id| id.get_timestamp());
    let (seconds, nanoseconds) = timestamp.map_or((0, 0), |timestamp| timestamp.to_unix());
    let taken_at_ms = seconds.cast_signed() * 1000 + i64::from(nanoseconds / 1_000_000);
    let image = spec.image.as_ref();
    let is_repaired =
        image.is_some_and(|image| node.integrity.is_image_repaired_since(&image.sha256, taken_at_ms));
    !name.is_empty() && !is_repaired
}

async fn export_vm(
    node: &Node,
    request: &TransferRequest,
    lease: &Lease,
    sender: &Encoder,
) -> Result<(), TransferError> {
    let grant = &lease.grant;
    // Only an export of the whole VM, which lists no items, includes the UEFI and TPM state files.
    let read_state = || match request.items.as_slice() {
        [] => state_files::read(grant.root.dir()),
        _ => Ok(Vec::new()),
    };
    let mut contents = ExportContents {
        items: grant.disks.clone(),
        running: grant.running,
        ..ExportContents::default()
    };

    // A checkpoint names this point in time, so that a later export can send only the changes since then.
    let checkpoint = request.checkpoint.clone().map(|requested| Checkpoint {
        granularity_bytes: CHUNK_BYTES,
        series: requested.series,
        name: requested.name,
        since: Some(requested.since).filter(|since| is_usable_base(node, &grant.spec, since)),
    });

    // A stopped VM's disks are read directly.
    if !grant.running {
        let owner = CheckpointOwner {
            vm: lease.id.clone(),
            epoch: request.epoch,
        };
        for item in &grant.disks {
            let (disk, root_spec) = Disk::of_stopped_vm(node, grant, item).await?;
            let mut reader = disk.read(node, root_spec.as_ref()).await?;
            if let Some(checkpoint) = &checkpoint {
                Box::pin(disk.track_changes(node, &mut reader, &owner, checkpoint)).await?;
            }
            contents.readers.push(reader);
            contents.claimed_disks.push(disk);
        }
        contents.state = read_state()?;
        contents.send(node, sender).await?;
        return lease.complete().await;
    }

    // A running guest is frozen only while the export's point in time is fixed.
    let freeze = node.guests.freeze(&lease.id).await;
    contents.readers = lease.start(checkpoint).await?;
    contents.state = read_state()?;
    let consistency = freeze.thaw().await;
    contents.frozen = consistency == Consistency::FileSystem;
    tokio::select! {
        sent = contents.send(node, sender) => sent?,
        // The export saves old data before the guest overwrites it. Without free space for that, the guest's
        // writes would fail.
        error = wait_for_low_space(node, grant.scratch_dirs.clone()) => return Err(error),
    }
    lease.complete().await
}

impl ExportContents {
    /// Sends the list of items, and then their contents: first the disks, then the state files. An extent
    /// refers to its item by the index in that list.
    async fn send(mut self, node: &Node, sender: &Encoder) -> Result<(), TransferError> {
        for (item, reader) in self.items.iter_mut().zip(&self.readers) {
            item.size_bytes = reader.size_bytes();
            item.incremental = reader.is_incremental();
        }
        self.items
            .extend(self.state.iter().map(|(name, bytes)| TransferItem {
                kind: Some(Kind::StateFile((*name).to_owned())),
                size_bytes: bytes.len() as u64,
                incremental: false,
            }));
        let ready = TransferReady {
            items: self.items.clone(),
            running: self.running,
            frozen: self.frozen,
            ..TransferReady::default()
        };
        sender.send(Frame::Ready(ready)).await?;

        let mut item_index = 0;
        for reader in &mut self.readers {
            sender.send_disk(node, item_index, reader).await?;
            item_index += 1;
        }
        for (_, bytes) in std::mem::take(&mut self.state) {
            sender.send_state_file(item_index, bytes).await?;
            item_index += 1;
        }
        Ok(())
    }
}
