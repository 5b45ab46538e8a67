//! Writes an upload to the disks of an imported VM, and updates the VM's record.
//!
//! The upload is read as one stream, in which each disk and each file of firmware state is a *part*. The node
//! calls the destination of a part an *item*.

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_hub::transfer::Item;
use plasmavmc_image::vm::Description;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::{Stored, WriteSet};

use super::upload::Upload;
use crate::error::invalid;
use crate::jobs::Job;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the node to report the new VM, and how long to retry a contended write.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The parts that an upload contains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Parts {
    All,
    FirmwareState,
}

/// Returns the state file that holds a VM's UEFI variables.
pub(crate) fn uefi_variables(secure_boot: bool) -> Item {
    let file_name = if secure_boot {
        "efivars-secure.fd"
    } else {
        "efivars.fd"
    };
    Item::State(file_name.to_owned())
}

/// Returns the VM's disks in the order of the source.
pub(super) fn disk_items(vm: &VmRecord) -> impl Iterator<Item = Item> {
    let volumes = vm.volumes.iter().filter(|volume| !volume.boot);
    [Item::Root]
        .into_iter()
        .chain(volumes.map(|volume| Item::Volume(volume.id)))
}

/// Returns the destination of each part of the upload, in the stream's order.
fn destinations(vm: &VmRecord, source: &Description) -> impl Iterator<Item = Item> {
    let state = [
        uefi_variables(source.secure_boot),
        Item::State("tpm2-00.permall".to_owned()),
    ];
    disk_items(vm).chain(state)
}

/// Writes the upload to the VM's disks and firmware state, and commits them all at once.
pub(super) async fn write_parts(
    job: &Job,
    vm: &VmRecord,
    source: &Description,
    mut upload: Upload<'_>,
    selection: Parts,
) -> Result<(), ApiError> {
    // The node gets the list `items`, and each write names an item by its index. `parts[index]` is where that
    // item lies in the stream.
    let mut items = Vec::new();
    let mut parts = Vec::new();
    for (item, part) in destinations(vm, source).zip(source.parts()) {
        let is_selected = selection == Parts::All || matches!(item, Item::State(_));
        if is_selected && part.size_bytes > 0 {
            items.push((item, part.size_bytes));
            parts.push(part);
        }
    }

    let mut import = job.app.hub().import_vm(vm, &items).await?;
    while let Some((offset, mut data)) = upload.next().await? {
        let target = parts
            .iter()
            .enumerate()
            .find(|(_, part)| (part.start..part.start + part.size_bytes).contains(&offset));
        let (index, part) = target.ok_or_else(|| {
            invalid(format!(
                "the data at byte {offset} of the stream belongs to no disk"
            ))
        })?;
        // Drop the bytes that lie beyond the end of this part.
        let bytes_left_in_part = part.start + part.size_bytes - offset;
        data.truncate(usize::try_from(bytes_left_in_part).unwrap_or(usize::MAX));
        job.progress("importing", offset, source.stream_bytes()).await;
        import.write(index, offset - part.start, data).await?;
    }
    job.begin_commit().await?;
    import.commit().await
}

/// Commits the writes that `prepare` derives from the job's VM, unless the job is cancelled. Tries again if the
/// VM has changed meanwhile, or if the outcome is unknown.
pub(super) async fn update_vm<'a, T>(
    job: &Job,
    prepare: impl Fn(Stored<VmRecord>) -> BoxFuture<'a, Result<(WriteSet, T), ApiError>>,
) -> Result<T, ApiError> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let (write_set, result) = prepare(job.vm().await?.record).await?;
        match job.update(write_set, &|_record, _operation| {}).await {
            Ok(_) => return Ok(result),
            Err(error) if error.kind == ErrorKind::Unavailable && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Err(error) => return Err(error),
        }
    }
}
