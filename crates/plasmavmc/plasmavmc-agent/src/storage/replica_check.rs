//! Compares a replica's disks with their checksums, one slice at a time, and records the damage.

use hearth_scrub::drop_from_cache;
use plasmavmc_hypervisor::HypervisorError;
use plasmavmc_hypervisor::export::DiskReader;
use plasmavmc_hypervisor::kvm::layers::{self, LayeredDisk};

use super::checksums::{Slice, SliceComparison};
use super::replica::{DiskHealth, Record, Replica};
use super::replica_scrub::SliceResult;
use super::replica_stream::{Message, RunDisk, Writer};
use crate::error::VmError;
use crate::integrity::ledger::ScrubPosition;

/// Checks the whole replica, and tells `source` the progress. Fails if the replica is missing or damaged.
///
/// A replica without checksums passes, because its next run compares all data with the source.
pub(super) async fn verify(
    replica: &Replica<'_>,
    record: Option<Record>,
    source: Writer<'_>,
) -> Result<Record, VmError> {
    let mut record = record.ok_or_else(|| VmError::Spec("it has no complete replica".to_owned()))?;
    let mut position = None;
    while let SliceResult::Continue { disk: name, offset } =
        check_next_slice(replica, &mut record, position).await?
    {
        let unchecked = record.run.disks.iter().skip_while(|disk| disk.name != name);
        let unchecked_bytes: u64 = unchecked.map(|disk| disk.size_bytes).sum();
        let left_bytes = unchecked_bytes.saturating_sub(offset);
        Message::Verifying { left_bytes }.send(source, &[]).await?;
        position = Some(ScrubPosition::Reading { name, offset });
    }
    match record.damage() {
        Some(damage) => Err(VmError::Spec(format!("its replica is damaged: {damage}"))),
        None => Ok(record),
    }
}

/// Checks the slice at `position`, or the replica's first slice.
pub(super) async fn check_next_slice(
    replica: &Replica<'_>,
    record: &mut Record,
    position: Option<ScrubPosition>,
) -> Result<SliceResult, VmError> {
    let disks = record.run.disks.clone();
    // The replica of an older release gets its checksums from a run that compares it with the source.
    if disks.iter().any(|disk| !record.health.contains_key(&disk.name)) {
        for disk in &disks {
            record
                .health
                .entry(disk.name.clone())
                .or_insert(DiskHealth::ComparisonDue);
        }
        replica.write(record)?;
    }
    if record.needs_comparison() {
        return Ok(SliceResult::NeedsRun);
    }

    let resumed = match position {
        Some(ScrubPosition::Reading { name, offset }) => {
            let index = disks.iter().position(|disk| disk.name == name);
            index.map(|index| (index, offset))
        }
        _ => None,
    };
    let (index, offset) = resumed.unwrap_or_default();
    let Some(disk) = disks.get(index) else {
        return Ok(SliceResult::Complete);
    };
    let Some(comparison) = check_slice(replica, record, disk, offset).await? else {
        return Ok(SliceResult::NeedsRun);
    };
    if let Some(offset) = comparison.next_offset {
        let disk = disk.name.clone();
        return Ok(SliceResult::Continue { disk, offset });
    }
    if record.health.get(&disk.name) == Some(&DiskHealth::Repaired) {
        record.health.insert(disk.name.clone(), DiskHealth::Checksummed);
        replica.write(record)?;
    }
    Ok(match disks.get(index + 1) {
        Some(next) => SliceResult::Continue {
            disk: next.name.clone(),
            offset: 0,
        },
        None => SliceResult::Complete,
    })
}

/// Checks one slice of a disk that has checksums. Returns `None` after it has recorded damage.
pub(super) async fn check_slice(
    replica: &Replica<'_>,
    record: &mut Record,
    disk: &RunDisk,
    offset: u64,
) -> Result<Option<SliceComparison>, VmError> {
    let files = replica.disk(&disk.name, &disk.pool)?;
    let path = files.active.display();
    let health = match Slice::read(files.dir(), offset) {
        Err(error) => DiskHealth::Mismatch(format!("cannot read the checksums of `{path}`: {error}")),
        Ok(slice) => match compare(&files, disk, &slice).await {
            Ok(comparison) => {
                let Some(offset) = comparison.mismatches.first() else {
                    return Ok(Some(comparison));
                };
                let detail = format!("`{path}` does not match its checksum at byte {offset} of the disk");
                // If a repair has not helped, the file's tables are damaged, and only a new file helps.
                match record.health.get(&disk.name) {
                    Some(DiskHealth::Repaired) => DiskHealth::Unusable(detail),
                    _ => DiskHealth::Mismatch(detail),
                }
            }
            Err(error @ (HypervisorError::Program { .. } | HypervisorError::BadImage { .. })) => {
                DiskHealth::Unusable(format!("cannot read `{path}`: {error}"))
            }
            Err(error) => return Err(error.into()),
        },
    };
    record.health.insert(disk.name.clone(), health);
    replica.write(record)?;
    Ok(None)
}

async fn compare(
    files: &LayeredDisk,
    disk: &RunDisk,
    slice: &Slice,
) -> Result<SliceComparison, HypervisorError> {
    // Cached pages would hide damage on the disk, and nothing needs them afterwards.
    drop_from_cache(&files.active);
    let mut reader = DiskReader::open(layers::blockdev("replica", &files.active, None)?, files.dir()).await?;
    if reader.size_bytes() != disk.size_bytes {
        return Err(HypervisorError::BadImage {
            path: files.active.clone(),
            reason: format!("its size is not {} bytes", disk.size_bytes),
        });
    }
    let comparison = slice.compare(&mut reader).await;
    drop_from_cache(&files.active);
    comparison
}
