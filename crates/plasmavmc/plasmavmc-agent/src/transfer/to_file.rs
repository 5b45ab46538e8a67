//! Exports one disk of a running guest into a qcow2 file, for `hearth vm backup`.
//!
//! The export runs under a *lease*: the task that manages the VM lends out its disks, and can take them back
//! at any time, which cancels the export.

use std::fs::File;
use std::path::Path;

use plasmavmc_client::agent::transfer_item::Kind;
use plasmavmc_client::agent::{Backup, OpenConsole, TransferItem, TransferRequest};
use plasmavmc_hypervisor::export::{Checkpoint, DiskReader, Extent};
use plasmavmc_image::Qcow2Writer;
use sha2::{Digest, Sha256};

use super::{Lease, TransferError, blocking, staging, wait_for_low_space};
use crate::node::Node;

/// Granularity of the dirty bitmap; equal to the cluster size of the qcow2 file.
const GRANULARITY_BYTES: u32 = 64 << 10;

/// Exports the disk into an unnamed temporary file. If the changes since the backup `backup.since` are known,
/// the file holds only those changes and has that backup as its backing file.
pub(crate) async fn export_to_file(
    node: &Node,
    open: &OpenConsole,
    backup: &Backup,
) -> Result<File, TransferError> {
    check_backup_name(&backup.name)?;
    let disk = if backup.volume_id.is_empty() {
        Kind::Root(true)
    } else {
        Kind::VolumeId(backup.volume_id.clone())
    };
    let Some((_, assignment)) = node.vms.task(&open.vm_id.clone().try_into()?) else {
        return Err(TransferError::Busy("the VM is not on this node"));
    };
    let request = TransferRequest {
        vm_id: open.vm_id.clone(),
        epoch: assignment.epoch,
        items: vec![TransferItem {
            kind: Some(disk),
            ..TransferItem::default()
        }],
        ..TransferRequest::default()
    };
    let importing = false;
    let lease = Lease::acquire(node, &request, importing).await?;
    if !lease.grant.running {
        return Err(TransferError::Refused("the VM is not running".to_owned()));
    }

    // A checkpoint marks the moment from which the next backup tracks changes. Backup names can be too long
    // for checkpoint names, so their hashes are used.
    let checkpoint = Checkpoint {
        series: "file".to_owned(),
        name: hex::encode(Sha256::digest(&backup.name)),
        since: Some(hex::encode(Sha256::digest(&backup.since))),
        granularity_bytes: GRANULARITY_BYTES,
    };
    let directory = staging::imports_dir(node)?;
    let file = tempfile::tempfile_in(&directory).map_err(TransferError::write(&directory))?;
    let export = async {
        // The request names a single disk, so there is a single reader.
        let mut readers = lease.start(Some(checkpoint)).await?;
        let reader = readers.pop().ok_or(TransferError::Cancelled)?;
        let mut watched_dirs = lease.grant.scratch_dirs.clone();
        watched_dirs.push(directory.clone());
        tokio::select! {
            copied = copy_to_qcow2(reader, &backup.since, &file, &directory) => copied?,
            error = wait_for_low_space(node, watched_dirs) => return Err(error),
        }
        lease.complete().await
    };
    lease.run(Box::pin(export)).await?;
    Ok(file)
}

fn check_backup_name(name: &str) -> Result<(), TransferError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    if !(1..=200).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(TransferError::Refused(
            "a backup name must be 1 to 200 letters, digits, `-` and `.`".to_owned(),
        ));
    }
    Ok(())
}

/// Writes the disk into `file`. The file has no name, so errors name its `directory`.
async fn copy_to_qcow2(
    mut reader: DiskReader,
    previous_backup: &str,
    file: &File,
    directory: &Path,
) -> Result<(), TransferError> {
    let writer = file
        .try_clone()
        .and_then(|file| Qcow2Writer::new(file, reader.size_bytes()));
    let mut writer = writer.map_err(TransferError::write(directory))?;
    if reader.is_incremental() {
        writer = writer.backed_by(previous_backup.to_owned());
    }
    while let Some((offset, extent)) = reader.next().await? {
        // The writer moves to a blocking thread for each extent, and is handed back afterwards.
        let write_result = blocking(move || match extent {
            Extent::Data(data) => writer.write(offset, &data).map(|()| writer),
            Extent::Zero(length) => writer.write_zeros(offset, length).map(|()| writer),
            Extent::Unchanged(_) => Ok(writer),
        });
        writer = write_result.await.map_err(TransferError::write(directory))?;
    }
    blocking(|| writer.finish())
        .await
        .map_err(TransferError::write(directory))
}
