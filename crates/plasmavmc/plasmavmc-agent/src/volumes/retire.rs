//! Deletes volumes, and restores them from the trash.
//!
//! To *retire* a volume is to destroy it or to move it to the trash.
//!
//! To *claim* a volume is to lock its directory and to write this node and the volume's epoch, a fencing
//! token, to its owner record. A claim in an earlier epoch than the recorded one fails.

use std::path::Path;

use plasmavmc_client::agent::Volume;
use plasmavmc_hypervisor::HypervisorError;
use plasmavmc_hypervisor::MachineId;
use plasmavmc_hypervisor::kvm::volume_file;

use super::{DISK_FILE, VolumeError, Volumes};
use crate::trash::{self, Disposal, GuestDisk};

impl Volumes {
    /// Returns the location of a volume's data. `file` is the volume's path according to [`Self::disk`].
    pub(crate) fn guest_disk<'a>(
        &'a self,
        volume: &'a Volume,
        file: &'a Path,
    ) -> Result<GuestDisk<'a>, VolumeError> {
        Ok(match self.ceph_for(&volume.class)? {
            Some(ceph) => GuestDisk::Rbd(ceph, volume),
            None => GuestDisk::Directory(file.parent().unwrap_or(file)),
        })
    }

    /// Retires a deleted volume. Succeeds if the volume has no data on this node.
    pub(crate) async fn remove(&self, volume: &Volume) -> Result<(), VolumeError> {
        self.remove_copy_snapshot(volume).await?;
        // Finish a pending restore first, so that the deletion applies to the restored data.
        self.restore(volume, None).await?;
        self.retire(volume, Disposal::of_deletion(&volume.trash_item))
            .await
    }

    /// Retires one copy of a volume, unless it was claimed in a later epoch.
    pub(crate) async fn retire(&self, volume: &Volume, disposal: Disposal) -> Result<(), VolumeError> {
        let file = self.disk(volume)?.path;
        let disk = self.guest_disk(volume, &file)?;
        if matches!(disk, GuestDisk::Directory(directory) if !directory.exists()) {
            return Ok(());
        }
        let _claim = match self.claim_directory(volume).await {
            // The epoch was accepted but cannot be recorded. Continue without the claim, because deleting a
            // volume must work on a full file system.
            Err(VolumeError::Io {
                action: "write",
                source,
                ..
            }) if source.kind() == std::io::ErrorKind::StorageFull => None,
            claim => Some(claim?),
        };
        let directory = file.parent().unwrap_or(&file);
        check_not_open(directory).await?;
        trash::retire(disk, disposal).await?;
        self.fail_points.reach("agent.volume.removing").await;
        if let GuestDisk::Rbd(ceph, _) = disk {
            // Release the owner record last, so that stale owners are rejected for as long as any data
            // exists.
            ceph.release(volume).await?;
            std::fs::remove_dir_all(directory).map_err(VolumeError::io("remove", directory))?;
        }
        Ok(())
    }

    /// Performs a pending restore from the trash, and returns whether there was one. The restored snapshots
    /// are reassigned to `vm`. No guest may have the volume open.
    pub(crate) async fn restore(&self, volume: &Volume, vm: Option<&MachineId>) -> Result<bool, VolumeError> {
        let Some(source) = &volume.restore else {
            return Ok(false);
        };
        let file = self.disk(volume)?.path;
        let disk = self.guest_disk(volume, &file)?;
        if trash::pending_restore(disk, source).await?.is_none() {
            return Ok(false);
        }
        let claim = self.claim_directory(volume).await?;
        check_not_open(&claim.dir).await?;
        Box::pin(trash::restore(disk, source, vm)).await?;
        drop(claim);
        // Claim the volume again, because the owner record was moved away with the old directory.
        self.claim_directory(volume).await?;
        Ok(true)
    }
}

/// Fails if a QEMU process has the disk open, which `qemu-img` detects through the image lock. Other errors,
/// such as a damaged file, are ignored.
async fn check_not_open(directory: &Path) -> Result<(), VolumeError> {
    match volume_file::size(&directory.join(DISK_FILE)).await {
        Err(error @ HypervisorError::ImageLocked { .. }) => Err(error.into()),
        _ => Ok(()),
    }
}
