//! Serves a warm import: computes the digests of a disk, and overwrites the ranges that differ from its source.
//!
//! Writes go to the disk itself and are not atomic. That is safe because the VM cannot start before its
//! cutover, which compares every chunk again.

use std::time::Duration;

use plasmavmc_client::agent::transfer_extent::Content;
use plasmavmc_client::agent::{
    ChunkDigests, DigestPage, DigestRequest, TransferFrame, TransferItem, TransferRequest,
};
use plasmavmc_client::warm_import::MAX_PAGE_CHUNKS;
use plasmavmc_client::warm_import::digest::{CHUNK_BYTES, block_digests, chunk_digest};
use plasmavmc_hypervisor::export::{DiskEditor, DiskReader, Extent};
use tokio::time::Instant;
use tonic::Streaming;

use super::disks::Disk;
use super::{Frame, Lease, LeaseGrant, Sender, TransferError, blocking, receive, wait_for_low_space};
use crate::node::Node;

/// A page of digests ends after this time, so that a slow disk does not make its request time out.
const PAGE_DURATION: Duration = Duration::from_secs(2);

/// Leases the disks with the checks of an export, so that a missing or damaged disk is not created anew.
async fn acquire_lease(node: &Node, request: &TransferRequest) -> Result<Lease, TransferError> {
    let replaces_disks = false;
    Lease::acquire(node, request, replaces_disks).await
}

/// Returns the one disk of the grant. A request that was delayed until after the cutover must not reach the
/// guest's data.
fn unfinished_disk(grant: &LeaseGrant) -> Result<&TransferItem, TransferError> {
    if grant.running || !grant.spec.unfinished_import {
        return Err(TransferError::Refused("the VM is not being imported".to_owned()));
    }
    match grant.disks.as_slice() {
        [disk] => Ok(disk),
        _ => Err(TransferError::Protocol),
    }
}

pub(super) async fn send_digests(
    node: &Node,
    request: &DigestRequest,
    sender: &Sender,
) -> Result<(), TransferError> {
    let disk_request = request.disk.as_ref().ok_or(TransferError::Protocol)?;
    let lease = acquire_lease(node, disk_request).await?;
    let work = async {
        let grant = &lease.grant;
        let (disk, root) = Disk::of_stopped_vm(node, grant, unfinished_disk(grant)?).await?;
        sender.send(Frame::Ready(Default::default())).await?;
        let page = if request.chunks.is_empty() {
            digest_chunks(disk.read(node, root.as_ref()).await?, request.offset).await?
        } else {
            digest_blocks(disk.edit(node, root.as_ref()).await?, &request.chunks).await?
        };
        sender.send(Frame::Digests(page)).await
    };
    lease.run(Box::pin(work)).await
}

async fn digest_chunks(mut reader: DiskReader, start: u64) -> Result<DigestPage, TransferError> {
    let mut page = DigestPage::default();
    if start >= reader.size_bytes() {
        return Ok(page);
    }
    let deadline = Instant::now() + PAGE_DURATION;
    reader.seek(start);
    while let Some((extent_offset, extent)) = reader.next().await? {
        let Extent::Data(data) = extent else { continue };
        if extent_offset > start && Instant::now() > deadline {
            page.next_offset = Some(extent_offset);
            break;
        }
        let digests = blocking(move || Vec::from_iter(data.chunks(CHUNK_BYTES).map(chunk_digest))).await;
        for (offset, digest) in (extent_offset..).step_by(CHUNK_BYTES).zip(digests) {
            // The reader's first extent may begin before `start`.
            let Some(digest) = digest.filter(|_| offset >= start) else {
                continue;
            };
            if page.chunks.len() == MAX_PAGE_CHUNKS {
                page.next_offset = Some(offset);
                return Ok(page);
            }
            let digests = digest.to_vec();
            page.chunks.push(ChunkDigests { offset, digests });
        }
    }
    Ok(page)
}

async fn digest_blocks(mut disk: DiskEditor, chunks: &[u64]) -> Result<DigestPage, TransferError> {
    let mut page = DigestPage::default();
    let deadline = Instant::now() + PAGE_DURATION;
    for &offset in chunks {
        if !page.chunks.is_empty() && Instant::now() > deadline {
            page.next_offset = Some(offset);
            break;
        }
        let length = disk.size_bytes().saturating_sub(offset).min(CHUNK_BYTES as u64);
        let length = u32::try_from(length).map_err(|_| TransferError::Protocol)?;
        let data = disk.read(offset, length).await?;
        let digests = blocking(move || block_digests(&data)).await;
        page.chunks.push(ChunkDigests { offset, digests });
    }
    disk.close().await?;
    Ok(page)
}

pub(super) async fn patch(
    node: &Node,
    request: &TransferRequest,
    sender: &Sender,
    inbound: &mut Streaming<TransferFrame>,
) -> Result<(), TransferError> {
    let lease = acquire_lease(node, request).await?;
    let work = async {
        let grant = &lease.grant;
        let (disk, root) = Disk::of_stopped_vm(node, grant, unfinished_disk(grant)?).await?;
        let mut editor = disk.edit(node, root.as_ref()).await?;
        sender.send(Frame::Ready(Default::default())).await?;
        let directories = Vec::from_iter(disk.path().parent().map(ToOwned::to_owned));
        let outcome = tokio::select! {
            outcome = write_extents(node, &mut editor, inbound) => outcome,
            // A write may be half sent, so the editor cannot be used any more.
            error = wait_for_low_space(node, directories) => return Err(error),
        };
        // What has arrived is kept even if the connection was lost, so that the next sync need not send it.
        let closed = editor.close().await;
        outcome?;
        Ok(closed?)
    };
    lease.run(Box::pin(work)).await
}

/// Writes the received extents until the server sends `Commit`.
async fn write_extents(
    node: &Node,
    editor: &mut DiskEditor,
    inbound: &mut Streaming<TransferFrame>,
) -> Result<(), TransferError> {
    loop {
        let extent = match receive(inbound).await? {
            Frame::Commit(_) => return Ok(()),
            Frame::Extent(extent) => extent,
            _ => return Err(TransferError::Protocol),
        };
        let Some(Content::Data(data)) = extent.content else {
            return Err(TransferError::Protocol);
        };
        editor.write(extent.offset, &data).await?;
        node.fail_points.reach("agent.import.written").await;
    }
}

#[cfg(test)]
mod guard_tests {
    use plasmavmc_client::agent::VmSpec;
    use plasmavmc_hypervisor::kvm::layers::LayeredDisk;

    use super::*;

    #[test]
    fn only_a_stopped_vm_with_an_unfinished_import_is_written_in_place() {
        for (unfinished_import, running, is_allowed) in
            [(true, false, true), (false, false, false), (true, true, false)]
        {
            let grant = LeaseGrant {
                spec: VmSpec {
                    unfinished_import,
                    ..VmSpec::default()
                },
                disks: vec![TransferItem::default()],
                root: LayeredDisk {
                    volume: None,
                    active: "disk.qcow2".into(),
                },
                scratch_dirs: Vec::new(),
                running,
                cancelled: Default::default(),
                _release_signal: tokio::sync::mpsc::channel(1).1,
            };
            assert_eq!(unfinished_disk(&grant).is_ok(), is_allowed);
        }
    }
}
