//! The simulated agent's side of disk transfers. Disk contents are held in memory.
//!
//! A transfer is an export or an import of several items. An item is a root disk, a volume, or a state file
//! such as a VM's UEFI variables. Its contents travel as extents, which name the item by its index.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use plasmavmc_client::agent::disk_transfer_client::DiskTransferClient;
use plasmavmc_client::agent::transfer_extent::Content;
use plasmavmc_client::agent::transfer_frame::Kind as Frame;
use plasmavmc_client::agent::transfer_item::Kind as ItemKind;
use plasmavmc_client::agent::{
    TransferExtent, TransferFailure, TransferFrame, TransferItem, TransferReady, TransferRequest, VmState,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::agent::SimAgentState;

const CHUNK_BYTES: usize = 4 << 20;
const EXTENT_ALIGNMENT_BYTES: u64 = 64 << 10;

/// The contents of disks and state files, by `VM_ID/root`, `VM_ID/state/NAME` or `VOLUME_ID`. An unknown disk
/// is 1 MiB of zeros.
pub(crate) type Disks = BTreeMap<String, Vec<u8>>;

fn disk_key(request: &TransferRequest, kind: &ItemKind) -> String {
    match kind {
        ItemKind::Root(_) => format!("{}/root", request.vm_id),
        ItemKind::StateFile(name) => format!("{}/state/{name}", request.vm_id),
        ItemKind::VolumeId(id) => id.clone(),
    }
}

/// Returns the items that an export covers: one volume, the listed items, or by default all of the VM's disks
/// and state files.
fn exported_kinds(agent_state: &SimAgentState, request: &TransferRequest) -> Vec<ItemKind> {
    if let Some(volume) = &request.volume {
        return vec![ItemKind::VolumeId(volume.volume_id.clone())];
    }
    if !request.items.is_empty() {
        return request
            .items
            .iter()
            .filter_map(|item| item.kind.clone())
            .collect();
    }

    let spec = agent_state.guests[&request.vm_id]
        .assignment
        .spec
        .clone()
        .unwrap();
    let volumes = spec
        .volumes
        .into_iter()
        .map(|volume| ItemKind::VolumeId(volume.volume_id));
    let state_file_prefix = format!("{}/state/", request.vm_id);
    let state_files = agent_state
        .disks
        .keys()
        .filter_map(|key| key.strip_prefix(&state_file_prefix))
        .map(|name| ItemKind::StateFile(name.to_owned()));
    std::iter::once(ItemKind::Root(true))
        .chain(volumes)
        .chain(state_files)
        .collect()
}

/// Records the export's checkpoint, and returns the disks as they were at the previous one.
fn record_checkpoint(agent_state: &mut SimAgentState, request: &TransferRequest) -> Option<Disks> {
    let checkpoint = request.checkpoint.as_ref()?;
    let checkpoints = agent_state.checkpoints.as_mut()?;
    checkpoints.insert(checkpoint.name.clone(), agent_state.disks.clone());
    checkpoints.get(&checkpoint.since).cloned()
}

/// Returns all frames of an export: `Ready` with the list of items, their extents, and `Done`.
fn export_frames(agent_state: &mut SimAgentState, request: &TransferRequest) -> Vec<Frame> {
    let base = record_checkpoint(agent_state, request).unwrap_or_default();
    let guest = agent_state.guests.get(&request.vm_id);
    let mut ready = TransferReady {
        running: guest.is_some_and(|guest| guest.state == VmState::Running),
        ..TransferReady::default()
    };
    let mut frames = Vec::new();
    for (item_index, kind) in (0..).zip(exported_kinds(agent_state, request)) {
        let bytes = agent_state.disks.get(&disk_key(request, &kind)).cloned();
        let bytes = bytes.unwrap_or_else(|| vec![0; 1 << 20]);
        let is_unchanged = base.get(&disk_key(request, &kind)) == Some(&bytes);
        for (offset, chunk) in (0..).step_by(CHUNK_BYTES).zip(bytes.chunks(CHUNK_BYTES)) {
            let is_zero = chunk == vec![0; chunk.len()];
            let content = if is_unchanged {
                Content::UnchangedBytes(chunk.len() as u64)
            } else if is_zero {
                Content::ZeroBytes(chunk.len() as u64)
            } else {
                Content::Data(chunk.to_vec())
            };
            frames.push(Frame::Extent(TransferExtent {
                item: item_index,
                offset,
                content: Some(content),
            }));
        }
        ready.items.push(TransferItem {
            kind: Some(kind),
            size_bytes: bytes.len() as u64,
            incremental: is_unchanged,
        });
    }
    frames.insert(0, Frame::Ready(ready));
    frames.push(Frame::Done(true));
    frames
}

/// Returns the server's next frame, or `None` if the stream has ended or failed.
async fn next_frame(inbound: &mut Streaming<TransferFrame>) -> Option<Frame> {
    match inbound.message().await {
        Ok(Some(frame)) => frame.kind,
        Ok(None) | Err(_) => None,
    }
}

/// Serves the export or import that the server has announced as `id`. Returns `None` if the server closed the
/// stream early.
pub(crate) async fn serve(hub: Channel, agent_state: Arc<Mutex<SimAgentState>>, id: String) -> Option<()> {
    let (outbound, queue) = mpsc::channel(2);
    let send = |frame| outbound.send(TransferFrame { kind: Some(frame) });
    send(Frame::Attach(id)).await.ok()?;
    let mut client = DiskTransferClient::new(hub).max_decoding_message_size(2 * CHUNK_BYTES);
    let mut inbound = client.attach(ReceiverStream::new(queue)).await.ok()?.into_inner();

    // The server's first frame says whether this is an export or an import.
    match next_frame(&mut inbound).await? {
        Frame::Export(request) => {
            let frames = export_frames(&mut agent_state.lock().unwrap(), &request);
            for frame in frames {
                send(frame).await.ok()?;
            }
        }
        Frame::Import(request) => {
            // Write into zeroed copies, which replace the disks only when the server commits.
            let blank = |item: &TransferItem| vec![0; usize::try_from(item.size_bytes).unwrap()];
            let mut staged: Vec<_> = request.items.iter().map(blank).collect();
            send(Frame::Ready(TransferReady::default())).await.ok()?;
            loop {
                match next_frame(&mut inbound).await? {
                    Frame::Extent(TransferExtent {
                        item: item_index,
                        offset,
                        content: Some(Content::Data(data)),
                    }) => {
                        assert_eq!(offset % EXTENT_ALIGNMENT_BYTES, 0, "a misaligned extent");
                        let offset = usize::try_from(offset).unwrap();
                        let disk = &mut staged[item_index as usize];
                        disk[offset..offset + data.len()].copy_from_slice(&data);
                    }
                    Frame::Commit(_) => break,
                    other => panic!("unexpected in an import: {other:?}"),
                }
            }
            let keys = request
                .items
                .iter()
                .map(|item| disk_key(&request, item.kind.as_ref().unwrap()));
            agent_state.lock().unwrap().disks.extend(keys.zip(staged));
            send(Frame::Done(true)).await.ok()?;
        }
        Frame::PrepareRebuild(_) => {
            send(Frame::Ready(TransferReady::default())).await.ok()?;
            let outcome = match agent_state.lock().unwrap().image_fetch_error.clone() {
                Some(message) => Frame::Failed(TransferFailure {
                    message,
                    temporary: false,
                }),
                None => Frame::Done(true),
            };
            send(outcome).await.ok()?;
        }
        other => panic!("unexpected as a request: {other:?}"),
    }

    // Close this side, and wait for the server to close its own.
    drop(outbound);
    inbound.message().await.ok()?;
    Some(())
}
