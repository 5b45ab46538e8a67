//! Reads and replaces the disks of a transfer while no guest has them open.

use std::path::{Path, PathBuf};

use plasmavmc_client::agent::transfer_item::Kind;
use plasmavmc_client::agent::{TransferItem, VmSpec, Volume};
use plasmavmc_hypervisor::DiskSpec;
use plasmavmc_hypervisor::export::{Checkpoint, CheckpointOwner, DiskEditor, DiskReader, SavedCheckpoints};
use plasmavmc_hypervisor::kvm::{layers, volume_file};
use plasmavmc_hypervisor::rbd::RbdImage;

use super::{LeaseGrant, TransferError};
use crate::disks::{prepare_volume, root_disk};
use crate::error::VmError;
use crate::node::Node;
use crate::trash::{self, Disposal, GuestDisk};
use crate::volumes::{DISK_FILE, ReadyVolume, VolumeError};

const SECTOR_BYTES: u64 = 512;

/// Returns the VM's boot volume, if any, followed by its other volumes.
pub(crate) fn volumes_of(spec: &VmSpec) -> impl Iterator<Item = &Volume> {
    spec.boot_volume.iter().chain(&spec.volumes)
}

/// Returns the volume that `item` refers to, or `None` for a root disk in the VM's directory.
pub(crate) fn item_volume<'a>(
    spec: &'a VmSpec,
    item: &TransferItem,
) -> Result<Option<&'a Volume>, TransferError> {
    match &item.kind {
        Some(Kind::Root(_)) => Ok(spec.boot_volume.as_ref()),
        Some(Kind::VolumeId(id)) => {
            let missing = || TransferError::Refused(format!("volume {id} is not attached to the VM"));
            let volume = volumes_of(spec)
                .find(|volume| volume.volume_id == *id)
                .ok_or_else(missing)?;
            Ok(Some(volume))
        }
        Some(Kind::StateFile(_)) | None => Err(TransferError::Protocol),
    }
}

/// A disk to which the transfer has exclusive access for as long as this value exists.
#[derive(Debug)]
pub(super) enum Disk {
    /// The root disk in the given VM directory, protected by the lease on the VM's disks.
    Root(PathBuf),
    /// A volume, protected by the claim in its `ReadyVolume`. The second field is the control plane's
    /// description of it.
    Volume(Box<ReadyVolume>, Box<Volume>),
}

impl Disk {
    /// Claims a volume.
    pub(super) async fn of_volume(node: &Node, volume: &Volume) -> Result<Self, TransferError> {
        let ready = Box::pin(prepare_volume(node, volume)).await?;
        Ok(Self::Volume(Box::new(ready), Box::new(volume.clone())))
    }

    /// Claims `volume`, or returns the root disk in the VM's `directory` if `volume` is `None`.
    pub(super) async fn of_vm(
        node: &Node,
        volume: Option<&Volume>,
        directory: &Path,
    ) -> Result<Self, TransferError> {
        match volume {
            Some(volume) => Self::of_volume(node, volume).await,
            None => Ok(Self::Root(directory.to_owned())),
        }
    }

    /// Like [`Self::of_volume`], but accepts a volume whose data is lost. The volume is not recreated until
    /// the import is committed.
    pub(super) async fn of_volume_for_import(node: &Node, volume: &Volume) -> Result<Self, TransferError> {
        match Self::of_volume(node, volume).await {
            Err(TransferError::Vm(VmError::Volume(error))) if error.is_lost() => {
                let ready = node
                    .volumes
                    .claim_for_import(volume)
                    .await
                    .map_err(VmError::from)?;
                Ok(Self::Volume(Box::new(ready), Box::new(volume.clone())))
            }
            disk => disk,
        }
    }

    /// Like [`Self::of_vm`], but accepts a volume whose data is lost.
    pub(super) async fn of_vm_for_import(
        node: &Node,
        volume: Option<&Volume>,
        directory: &Path,
    ) -> Result<Self, TransferError> {
        match volume {
            Some(volume) => Self::of_volume_for_import(node, volume).await,
            None => Ok(Self::Root(directory.to_owned())),
        }
    }

    pub(super) fn volume_id(&self) -> Option<&str> {
        match self {
            Self::Root(_) => None,
            Self::Volume(ready, _) => Some(ready.disk.id.as_str()),
        }
    }

    pub(super) fn path(&self) -> PathBuf {
        match self {
            Self::Root(directory) => directory.join(DISK_FILE),
            Self::Volume(ready, _) => ready.disk.path.clone(),
        }
    }

    fn rbd(&self) -> Option<&RbdImage> {
        match self {
            Self::Root(_) => None,
            Self::Volume(ready, _) => ready.disk.rbd.as_ref(),
        }
    }

    /// Claims the disk `item` of a stopped VM. For a root disk, also returns its description.
    pub(super) async fn of_stopped_vm(
        node: &Node,
        grant: &LeaseGrant,
        item: &TransferItem,
    ) -> Result<(Self, Option<DiskSpec>), TransferError> {
        let disk = Self::of_vm(node, item_volume(&grant.spec, item)?, grant.root.dir()).await?;
        if disk.volume_id().is_some() {
            return Ok((disk, None));
        }
        // Create the root disk if the VM has never run, and fetch its image if it was evicted from the cache.
        let (spec, _) = Box::pin(root_disk(node, &grant.spec)).await?;
        grant.root.create_root(&spec).await?;
        Ok((disk, Some(spec)))
    }

    /// Opens the disk for reading. `root` describes a root disk, and is `None` for a volume.
    pub(super) async fn read(
        &self,
        node: &Node,
        root: Option<&DiskSpec>,
    ) -> Result<DiskReader, TransferError> {
        let graph = self.block_graph(root).await?;
        Ok(DiskReader::open(graph, &super::staging::imports_dir(node)?).await?)
    }

    /// Like [`Self::read`], for writing in place.
    pub(super) async fn edit(
        &self,
        node: &Node,
        root: Option<&DiskSpec>,
    ) -> Result<DiskEditor, TransferError> {
        let graph = self.block_graph(root).await?;
        Ok(DiskEditor::open(&graph, &super::staging::imports_dir(node)?).await?)
    }

    /// The base image is taken from `root`, because a backing file name in a qcow2 header is never followed.
    async fn block_graph(&self, root: Option<&DiskSpec>) -> Result<serde_json::Value, TransferError> {
        let base_image = match root {
            Some(root) => root.base().map(|path| (path, root.format)),
            None => None,
        };
        let graph = match self.rbd() {
            Some(rbd) => rbd.blockdev("disk", None)?,
            None => layers::blockdev("disk", &self.path(), base_image)?,
        };
        // A root disk that was enlarged while its VM was stopped still has its old size, so grow it now. The
        // size is rounded up because an image need not be a whole number of sectors.
        if let Some(root) = root {
            let size_bytes = root.size_bytes.next_multiple_of(SECTOR_BYTES);
            if layers::Chain::read(&self.path())?.size_bytes < size_bytes {
                volume_file::grow(Path::new(&format!("json:{graph}")), size_bytes).await?;
            }
        }
        Ok(graph)
    }

    /// Creates `checkpoint` on the disk that `reader` reads, and makes the reader incremental if the changes since
    /// the earlier checkpoint are known. After a failure the whole disk is exported.
    pub(super) async fn track_changes(
        &self,
        node: &Node,
        reader: &mut DiskReader,
        owner: &CheckpointOwner,
        checkpoint: &Checkpoint,
    ) -> Result<(), TransferError> {
        // Nothing shows whether an RBD image has been written since.
        if self.rbd().is_some() {
            return Ok(());
        }
        let saved = SavedCheckpoints::of(&self.path());
        let socket_dir = super::staging::imports_dir(node)?;
        if let Err(error) = reader.track_changes(&saved, owner, checkpoint, &socket_dir).await {
            tracing::warn!(vm = %owner.vm, %error, "cannot track a disk's changes; exporting all of it");
        }
        Ok(())
    }

    /// Replaces the disk's contents with `staged`, a self-contained qcow2 file in the same directory as
    /// [`Self::path`]. The staged file no longer exists afterwards.
    pub(super) async fn replace(&self, node: &Node, staged: &Path) -> Result<(), TransferError> {
        let Some(rbd) = self.rbd() else {
            let active = self.path();
            volume_file::rename_into_place(staged, &active)?;
            // QEMU opens layers through symbolic links, and the link to the replaced file is now obsolete.
            let files = layers::LayeredDisk { volume: None, active };
            return Ok(files.repair_aliases()?);
        };

        // The disk is a volume in Ceph.
        if let (Self::Volume(_, volume), Some(ceph)) = (self, &node.volumes.ceph) {
            // Claim the image again: the lock is local to this node, and the volume may have been assigned to
            // another node since it was claimed.
            ceph.claim(volume)
                .await
                .map_err(|error| VmError::Volume(error.into()))?;
        }
        let image_exists = rbd.size().await?.is_some();
        if !image_exists && let Self::Volume(ready, volume) = self {
            let contents = Some((staged, plasmavmc_hypervisor::ImageFormat::Qcow2));
            rbd.create(ready.size_bytes, contents, volume.epoch).await?;
        } else {
            rbd.overwrite(staged).await?;
        }
        super::staging::remove(staged)
    }
}

/// Saves the disks that an import is about to replace as a single trash item. Blank disks are not saved.
/// `vm_directory` is set if the import replaces the VM's root disk or boot volume.
pub(super) async fn retire_replaced(
    node: &Node,
    vm_directory: Option<&Path>,
    disks: &[Disk],
) -> Result<(), VolumeError> {
    let mut replaced = Vec::new();
    for disk in disks {
        if let Disk::Volume(ready, volume) = disk {
            let disk = node.volumes.guest_disk(volume, &ready.disk.path)?;
            if !trash::is_blank(disk).await? {
                replaced.push(disk);
            }
        }
    }
    if let Some(directory) = vm_directory.map(GuestDisk::Directory) {
        // The directory's entry represents the VM in the trash. If the VM boots from a volume, the directory
        // is therefore saved along with the volumes even though it is blank.
        let boots_from_volume = disks.iter().all(|disk| disk.volume_id().is_some());
        let represents_volumes = boots_from_volume && !replaced.is_empty();
        if represents_volumes || !trash::is_blank(directory).await? {
            replaced.push(directory);
        }
    }
    let item = uuid::Uuid::now_v7();
    for disk in replaced {
        trash::retire(disk, Disposal::Overwrite(item)).await?;
    }
    Ok(())
}
