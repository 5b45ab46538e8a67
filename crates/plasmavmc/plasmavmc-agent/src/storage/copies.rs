//! Prepares the location of a new copy of a volume, fills it from a disk on this node, and discards obsolete
//! copies. A discard order is the control plane's request to remove one copy, identified by its epoch.
//!
//! Each copy is made in its own epoch, a number that rises over the life of the volume. To retire a copy is
//! to either destroy it or move it to the trash. A new copy has a marker file until it has become the volume.

use std::ops::RangeBounds;
use std::path::Path;

use hearth_disk::durable;
use plasmavmc_client::agent::{DiscardCopy, Volume, VolumeCopy};
use plasmavmc_client::trash::TrashReason;
use plasmavmc_core::fence::OpenRefused;
use plasmavmc_hypervisor::kvm::layers::{self, LayeredDisk};
use plasmavmc_hypervisor::kvm::volume_file;
use plasmavmc_hypervisor::rbd::RbdImage;
use plasmavmc_hypervisor::space::Reserve;
use plasmavmc_hypervisor::{DiskSpec, ImageFormat, VolumeDisk};

use crate::ceph::CephError;
use crate::copy::ProgressCallback;
use crate::copy::files::Manifest;
use crate::error::{MigrationError, VmError};
use crate::node::Node;
use crate::trash::{self, Disposal};
use crate::volumes::{INCOMING_MARKER_FILE, ReadyVolume, VolumeError};

/// Name of the temporary RBD snapshot from which an image is exported.
const SNAPSHOT: &str = "move";
/// The content of a marker file until a task has completed the copy.
const UNFINISHED_MARKER: &str = "";

/// Describes a copy as a volume, so that it can be claimed and retired like one.
pub(super) fn volume(copy: &VolumeCopy) -> Volume {
    Volume {
        volume_id: copy.volume_id.clone(),
        class: copy.class.clone(),
        pool: copy.pool.clone(),
        epoch: copy.epoch,
        size_bytes: copy.size_bytes,
        exists: true,
        ..Volume::default()
    }
}

/// Returns the qcow2 layers of a volume that is stored in files.
pub(crate) fn layered(disk: &VolumeDisk) -> LayeredDisk {
    LayeredDisk {
        volume: Some(disk.id.clone()),
        active: disk.path.clone(),
    }
}

/// Carries out a discard order under the volume's lock. The copy is moved to the trash if the order names a
/// trash item, and destroyed otherwise.
pub(super) async fn discard(node: &Node, order: &DiscardCopy) -> Result<(), VolumeError> {
    let Some(copy) = &order.copy else { return Ok(()) };
    let _lock = node.storage.lock(&copy.volume_id).await;
    node.storage.note_removal(&volume(copy));
    // The location may still hold an older copy that another order sends to the trash.
    carry_out_orders(node, &volume(copy), ..copy.epoch).await?;
    discard_locked(node, copy, &order.trash_item).await
}

/// Retires a deleted volume under its lock. The volume may be the copy of an aborted move of a root disk.
pub(crate) async fn delete(node: &Node, volume: &Volume) -> Result<(), VolumeError> {
    let _lock = node.storage.lock(&volume.volume_id).await;
    node.storage.note_removal(volume);
    Box::pin(node.volumes.remove(volume)).await
}

async fn discard_locked(node: &Node, copy: &VolumeCopy, trash_item: &str) -> Result<(), VolumeError> {
    let disposal = match trash_item {
        "" => Disposal::Destroy,
        item => Disposal::Trash(trash::item_id(item), TrashReason::Superseded),
    };
    match Box::pin(node.volumes.retire(&volume(copy), disposal)).await {
        // A copy with a later epoch has replaced the one to discard, and must not be touched.
        Err(
            VolumeError::Refused(OpenRefused::Stale { .. })
            | VolumeError::Ceph(CephError::Refused(OpenRefused::Stale { .. })),
        ) => Ok(()),
        result => result,
    }
}

/// Carries out the pending discard orders for the location of `copy` whose epoch is in `epochs`, lowest first.
async fn carry_out_orders(
    node: &Node,
    copy: &Volume,
    epochs: impl RangeBounds<u64>,
) -> Result<(), VolumeError> {
    let mut orders = node.storage.discard_orders();
    orders.sort_by_key(|order| order.copy.as_ref().map(|copy| copy.epoch));
    for order in orders {
        if let Some(old) = order.copy
            && old.volume_id == copy.volume_id
            && old.class == copy.class
            && old.pool == copy.pool
            && epochs.contains(&old.epoch)
        {
            discard_locked(node, &old, &order.trash_item).await?;
        }
    }
    Ok(())
}

/// Retires whatever occupies the location of a new copy. The caller must hold the volume's lock.
///
/// Pending discard orders for that location are carried out first. Any data that remains
/// goes to the trash, unless it is an unfinished copy.
pub(super) async fn clear(node: &Node, new: &Volume) -> Result<(), VolumeError> {
    carry_out_orders(node, new, ..).await?;

    // An empty marker means that the copy is unfinished. A marker that names a task belongs to a complete
    // copy, which may be the only one by now. Without a marker, the data is an ordinary volume.
    let marker = node.volumes.disk(new)?.path.with_file_name(INCOMING_MARKER_FILE);
    let is_unfinished = std::fs::read(marker).is_ok_and(|task| task.is_empty());
    let disposal = if is_unfinished {
        Disposal::Destroy
    } else {
        Disposal::Trash(uuid::Uuid::now_v7(), TrashReason::Replaced)
    };
    Box::pin(node.volumes.retire(new, disposal)).await
}

/// Claims an empty directory for a new copy, and marks the copy as unfinished.
#[hearth_service::boxed]
pub(crate) async fn begin(node: &Node, copy: &VolumeCopy) -> Result<ReadyVolume, VolumeError> {
    let _lock = node.storage.lock(&copy.volume_id).await;
    let volume = volume(copy);
    // The order to remove the copy of an aborted move may overtake the task that creates the copy. Nothing
    // would remove it later.
    if node.storage.was_removed(&volume) {
        return Err(VolumeError::Withdrawn);
    }
    clear(node, &volume).await?;
    let target = node.volumes.claim_for_import(&volume).await?;
    write_marker(&target.disk, UNFINISHED_MARKER)?;
    Ok(target)
}

/// Durably writes the marker file of a new copy. `task` is the ID of the task that completed the copy, or
/// [`UNFINISHED_MARKER`].
pub(super) fn write_marker(disk: &VolumeDisk, task: &str) -> Result<(), VolumeError> {
    let path = disk.path.with_file_name(INCOMING_MARKER_FILE);
    durable::write(&path, task.as_bytes(), 0o600).map_err(VolumeError::io("write", &path))
}

/// Runs `work`, but aborts it if the free space in any new copy's pool falls to the reserve.
/// The reserve is the space that must stay free for running guests.
pub(crate) async fn within_reserve<T>(
    node: &Node,
    copies: &[VolumeCopy],
    work: impl Future<Output = Result<T, VmError>>,
) -> Result<T, VmError> {
    let mut exhaustions = futures::stream::FuturesUnordered::new();
    for copy in copies {
        let reserve = Reserve::new(&node.volumes.pool_root(&copy.class, &copy.pool)?);
        exhaustions.push(async move { reserve.wait_until_exhausted().await });
    }
    tokio::select! {
        result = work => result,
        Some(error) = futures::StreamExt::next(&mut exhaustions) => Err(error.into()),
    }
}

/// The source of a disk move within this node.
pub(crate) struct SourceDisk {
    pub(crate) files: LayeredDisk,
    /// The Ceph image that holds the data, if the disk is not stored in `files`.
    pub(crate) rbd: Option<RbdImage>,
    /// For a root disk, how it was created, including the base image on which its layers rest.
    pub(crate) image: Option<DiskSpec>,
    /// Whether a guest has the disk open. The guest then mirrors the active layer itself.
    pub(crate) is_open: bool,
}

impl SourceDisk {
    pub(crate) fn of_volume(disk: VolumeDisk) -> Self {
        Self {
            files: layered(&disk),
            rbd: disk.rbd,
            image: None,
            is_open: false,
        }
    }

    /// Durably fills the new copy. Returns the total length of the copied files, or 0 if either side is an
    /// RBD image.
    #[hearth_service::boxed]
    pub(crate) async fn copy_to(
        &self,
        to: &VolumeDisk,
        copy: &VolumeCopy,
        progress: ProgressCallback<'_>,
    ) -> Result<u64, VmError> {
        if self.rbd.is_none() && to.rbd.is_none() {
            return self.copy_files(to, progress).await;
        }
        // Only a copy from file to file works while a guest has the disk open.
        if self.is_open {
            return Err(MigrationError::NotStopped.into());
        }
        if let Some(source) = &self.rbd {
            export_from_ceph(source, &to.path).await?;
        } else if let Some(target) = &to.rbd {
            self.import_into_ceph(target, copy).await?;
        }
        Ok(0)
    }

    async fn copy_files(&self, to: &VolumeDisk, progress: ProgressCallback<'_>) -> Result<u64, VmError> {
        let copied_bytes = Manifest::for_volume(&self.files, self.is_open)?
            .copy(&self.files, &layered(to), self.image.as_ref(), progress)
            .await?;
        // The copied layers still refer to the base image in this node's cache. A volume must not depend on
        // that file, so merge the image's data into the copy.
        let has_base_image = self.image.as_ref().is_some_and(|image| image.base().is_some());
        if has_base_image {
            layered(to).absorb_image().await?;
        }
        Ok(copied_bytes)
    }

    async fn import_into_ceph(&self, target: &RbdImage, copy: &VolumeCopy) -> Result<(), VmError> {
        let base_image = match &self.image {
            Some(image) => image.base().map(|path| (path, image.format)),
            None => None,
        };
        let mut graph = layers::blockdev("source", &self.files.active, base_image)?;
        graph["read-only"] = true.into();
        // QEMU's tools accept a description of the layers in place of a file name.
        let source = format!("json:{graph}");
        let contents = Some((Path::new(&source), ImageFormat::Qcow2));
        target.create(copy.size_bytes, contents, copy.epoch).await?;
        Ok(())
    }
}

/// Exports a Ceph image to the file `path`, through a temporary snapshot.
async fn export_from_ceph(image: &RbdImage, path: &Path) -> Result<(), VmError> {
    let partial = path.with_extension("part");
    // An interrupted attempt may have left its snapshot.
    image.remove_snapshot(SNAPSHOT).await?;
    image.create_snapshot(SNAPSHOT).await?;
    // The snapshot is removed even if the export fails.
    let exported = image.export(SNAPSHOT, &partial).await;
    let removed = image.remove_snapshot(SNAPSHOT).await;
    exported.and(removed)?;
    volume_file::rename_into_place(&partial, path)?;
    Ok(())
}
