//! The two halves of a warm import's sync: the digests of a disk go to the client, and changed blocks come back.
//!
//! The changes are a sparse stream whose extents begin at block boundaries. An extent that ends inside a block
//! is padded with zeros. All other ranges stay as they are.

use axum::body::BodyDataStream;
use bytes::Bytes;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_text::format::rounded_size;
use iam_client::OpContext;
use plasmavmc_client::warm_import::digest::{BLOCK_BYTES, CHUNK_BYTES};
use plasmavmc_client::warm_import::{DiskChanges, DiskDigests, DiskDigestsRequest, MAX_PAGE_CHUNKS};
use plasmavmc_hub::transfer::Item;
use plasmavmc_store::jobs::TransferKind;
use plasmavmc_store::records::VmRecord;

use super::{warm, write};
use crate::App;
use crate::error::invalid;
use crate::jobs::Job;
use crate::lookup::find_vm;
use crate::volume::contents::body::BlockReader;

/// Returns a disk of an unfinished import and its size. `index` is unparsed from the URL path.
fn find_disk(vm: &VmRecord, index: &str) -> Result<(Item, u64), ApiError> {
    warm::unfinished_import(vm)?;
    let sizes = vm.disk_list().into_iter().map(|disk| disk.size_bytes);
    let mut disks = write::disk_items(vm).zip(sizes);
    let disk = index.parse().ok().and_then(|index| disks.nth(index));
    disk.ok_or_else(|| {
        ApiError::new(
            ErrorKind::NotFound,
            format!("VM `{}` has no disk `{index:.20}`", vm.name),
        )
        .hint("disks are numbered from 0, as `hearth vm show` lists them")
    })
}

fn check_selection(request: &DiskDigestsRequest, size_bytes: u64) -> Result<(), ApiError> {
    let is_chunk = |offset: &u64| offset.is_multiple_of(CHUNK_BYTES as u64) && *offset < size_bytes;
    let is_valid = is_chunk(&request.offset)
        && request.chunks.len() <= MAX_PAGE_CHUNKS
        && request.chunks.iter().all(is_chunk)
        && request.chunks.is_sorted();
    if !is_valid {
        return Err(
            invalid("the offsets do not select chunks of the disk").hint(format!(
                "give at most {MAX_PAGE_CHUNKS} ascending multiples of {CHUNK_BYTES} below {size_bytes}"
            )),
        );
    }
    Ok(())
}

pub async fn digests(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    index: &str,
    request: &DiskDigestsRequest,
) -> Result<DiskDigests, ApiError> {
    let scope = warm::authorize(app, ctx, project)?;
    let vm = find_vm(&scope, name).await?.record.value;
    let (disk, size_bytes) = find_disk(&vm, index)?;
    check_selection(request, size_bytes)?;
    Ok(app.hub().disk_digests(&vm, &disk, request).await?.into())
}

#[hearth_service::boxed]
pub async fn apply(
    app: &App,
    ctx: &OpContext,
    project: &str,
    name: &str,
    index: &str,
    body: &mut BodyDataStream,
) -> Result<DiskChanges, ApiError> {
    let scope = warm::authorize(app, ctx, project)?;
    let is_sparse = true;
    let expected_sha256 = None;
    let mut reader = BlockReader::new(body, is_sparse, expected_sha256);
    let first_extent = next_extent(&mut reader).await?;
    let vm = find_vm(&scope, name).await?.record.value;
    find_disk(&vm, index)?;

    let transfer = warm::begin_job(app, ctx, &scope, &vm, TransferKind::SyncImport).await?;
    let work = write_changes(&transfer.job, index, first_extent, &mut reader);
    let mut changes = DiskChanges::default();
    changes.written_bytes = transfer.run(Box::pin(work)).await?;
    let outcome = format!("wrote {} to disk {index}", rounded_size(changes.written_bytes));
    transfer.end(Ok(outcome)).await;
    Ok(changes)
}

async fn next_extent(reader: &mut BlockReader<'_>) -> Result<Option<(u64, Bytes)>, ApiError> {
    let extent = reader.next_extent().await;
    extent.map_err(|error| error.hint("run the import again; it continues with what is missing"))
}

/// Returns the number of bytes written.
async fn write_changes(
    job: &Job,
    index: &str,
    mut extent: Option<(u64, Bytes)>,
    reader: &mut BlockReader<'_>,
) -> Result<u64, ApiError> {
    let vm = job.vm().await?.record.value;
    let (disk, size_bytes) = find_disk(&vm, index)?;
    if reader.size_bytes() != size_bytes {
        return Err(invalid(format!(
            "the changes are for a disk of {} bytes, but the disk has {size_bytes}",
            reader.size_bytes()
        )));
    }

    let mut patch = job.app.hub().patch_disk(&vm, &disk).await?;
    let mut written_bytes = 0;
    while let Some((offset, data)) = extent {
        let data = padded_to_blocks(offset, data, size_bytes)?;
        written_bytes += data.len() as u64;
        job.progress("syncing", offset, size_bytes).await;
        patch.write(0, offset, data).await?;
        extent = next_extent(reader).await?;
    }
    job.begin_commit().await?;
    patch.commit().await?;
    Ok(written_bytes)
}

/// Extends `data` with zeros to the end of its last block, or of the disk.
fn padded_to_blocks(offset: u64, data: Bytes, disk_bytes: u64) -> Result<Bytes, ApiError> {
    if !offset.is_multiple_of(BLOCK_BYTES as u64) {
        return Err(invalid(format!(
            "the change at byte {offset} does not begin at a multiple of {BLOCK_BYTES}"
        )));
    }
    let remaining_bytes = usize::try_from(disk_bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
    let length = data.len().next_multiple_of(BLOCK_BYTES).min(remaining_bytes);
    let mut padded = Vec::from(data);
    padded.resize(length, 0);
    Ok(padded.into())
}
