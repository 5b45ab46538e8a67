//! Prepares the location of a new copy of a volume, fills it from a disk on this node, and discards obsolete
//! copies. A discard order is the control plane's request to remove one copy, identified by its epoch.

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
    discard_locked(node, copy, &order.trash_item).await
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

/// Retires whatever occupies the location of a new copy. The caller must hold the volume's lock.
///
/// Pending discard orders for that location are carried out first, lowest epoch first. Any data that remains
/// goes to the trash, unless it is an unfinished copy.
pub(super) async fn clear(node: &Node, new: &Volume) -> Result<(), VolumeError> {
    let mut orders = node.storage.discard_orders();
    orders.sort_by_key(|order| order.copy.as_ref().map(|copy| copy.epoch));
    for order in orders {
        if let Some(old) = order.copy
            && old.volume_id == new.volume_id
            && old.class == new.class
            && old.pool == new.pool
        {
            discard_locked(node, &old, &order.trash_item).await?;
        }
    }
    // An empty marker means that the copy is unfinished. A marker that names a task belongs to a complete
    // copy, which may be the only one by now.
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
    clear(node, &volume).await?;
    let target = node.volumes.claim_for_import(&volume).await?;
    write_marker(&target.disk, "").map(|()| target)
}

/// Durably writes the marker file of a new copy. `task` is the task that completed the copy, or empty while
/// it is unfinished.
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
    let mut reserves = futures::stream::FuturesUnordered::new();
    for copy in copies {
        let reserve = Reserve::new(&node.volumes.pool_root(&copy.class, &copy.pool)?);
        reserves.push(async move { reserve.wait_until_exhausted().await });
    }
    tokio::select! {
        result = work => result,
        Some(error) = futures::StreamExt::next(&mut reserves) => Err(error.into()),
    }
}

/// The source of a disk move within this node.
pub(crate) struct SourceDisk {
    pub(crate) files: LayeredDisk,
    pub(crate) rbd: Option<RbdImage>,
    /// The image from which a root disk was created.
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
        match (&self.rbd, &to.rbd) {
            (None, None) => {
                let copied = Manifest::for_volume(&self.files, self.is_open)?
                    .copy(&self.files, &layered(to), self.image.as_ref(), progress)
                    .await?;
                // The copied headers refer to this node's image file only if the disk has a base image. Merge
                // that image's data into the copy, so that it can be a volume.
                if self.image.as_ref().is_some_and(|image| image.base().is_some()) {
                    layered(to).absorb_image().await?;
                }
                return Ok(copied);
            }
            // Only a copy from file to file works while a guest has the disk open.
            _ if self.is_open => return Err(MigrationError::NotStopped.into()),
            (Some(image), _) => {
                // From Ceph to a file. An interrupted attempt may have left its snapshot.
                let part = to.path.with_extension("part");
                image.remove_snapshot(SNAPSHOT).await?;
                image.create_snapshot(SNAPSHOT).await?;
                let exported = image.export(SNAPSHOT, &part).await;
                exported.and(image.remove_snapshot(SNAPSHOT).await)?;
                volume_file::rename_into_place(&part, &to.path)?;
            }
            (None, Some(image)) => {
                // From files to Ceph.
                let base = self
                    .image
                    .as_ref()
                    .and_then(|image| Some((image.base()?, image.format)));
                let mut graph = layers::blockdev("source", &self.files.active, base)?;
                graph["read-only"] = true.into();
                image
                    .create(
                        copy.size_bytes,
                        Some((Path::new(&format!("json:{graph}")), ImageFormat::Qcow2)),
                        copy.epoch,
                    )
                    .await?;
            }
        }
        Ok(0)
    }
}
