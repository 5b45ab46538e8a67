//! The node's trash for guest disks. Every removal of a disk from its VM or volume goes through [`retire`];
//! [`restore`] undoes it.
//!
//! ```text
//!   PARENT/ID ──retire──> PARENT/.trash/ITEM.ID.REASON ──space is short──> ITEM.ID.purged (empty)
//!       ^─────restore────────────┘        └──────the control plane orders it──────┴──> gone
//! ```
//!
//! Each step is a single rename on the disk's own file system or in its Ceph pool. The control plane stores
//! each item's owner and settings, and decides when it expires.
//!
//! An *entry* is one disk in the trash. An *item* groups the entries of one deletion or replacement. In the
//! diagram, `ID` is the id of a VM or volume, and `ITEM` is the id of the item.

mod files;
#[cfg(test)]
mod guard_tests;
mod shares;
mod space;
mod state;
mod sync;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use hearth_disk::durable;
use plasmavmc_client::agent::{TrashSource, Volume};
use plasmavmc_client::trash::{EntryName, TrashReason};
use plasmavmc_hypervisor::MachineId;
use uuid::Uuid;

pub(crate) use space::{ensure_free_space, headroom_bytes, is_pool_full};
pub(crate) use state::Trash;
pub(crate) use sync::{start, sync};

use crate::ceph::Ceph;
use crate::node::Node;
use crate::volumes::VolumeError;

/// A disk and its snapshots. No guest may have it open. If it is a volume, the caller must have claimed it,
/// that is, recorded this node as its owner.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GuestDisk<'a> {
    /// The directory of a VM or volume.
    Directory(&'a Path),
    Rbd(&'a Ceph, &'a Volume),
}

/// What happens to the data of a retired disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposal {
    /// Delete the data, because a user requested it or a migration has created another copy.
    Destroy,
    /// Move the disk into the given trash item.
    Trash(Uuid, TrashReason),
    /// Copy the disk's current contents into the given trash item and leave the disk in place, because the
    /// caller is about to overwrite it.
    Overwrite(Uuid),
}

impl Disposal {
    /// Returns the disposal for a user's delete request. An empty `trash_item` means permanent deletion.
    pub(crate) fn of_deletion(trash_item: &str) -> Self {
        match trash_item {
            "" => Self::Destroy,
            item => Self::Trash(item_id(item), TrashReason::Deleted),
        }
    }
}

/// Parses the item id that the control plane chose. If it is not valid, generates a new id, which the control
/// plane learns from the next report.
pub(crate) fn item_id(text: &str) -> Uuid {
    text.parse().unwrap_or_else(|_| Uuid::now_v7())
}

/// Signals that a trash directory may have a new entry. It is global so that [`retire`] can signal it without
/// help from its callers.
static DISK_RETIRED: tokio::sync::Notify = tokio::sync::Notify::const_new();

/// Deletes a disk or saves it in the trash. Does nothing if the disk does not exist, so it can be repeated
/// after a crash.
pub(crate) async fn retire(disk: GuestDisk<'_>, disposal: Disposal) -> Result<(), VolumeError> {
    match disk {
        GuestDisk::Directory(directory) => retire_directory(directory, disposal).await,
        GuestDisk::Rbd(ceph, volume) => retire_rbd_image(ceph, volume, disposal).await,
    }
}

async fn retire_directory(directory: &Path, disposal: Disposal) -> Result<(), VolumeError> {
    let path = directory.to_owned();
    let task = blocking(move || {
        let outcome = match disposal {
            Disposal::Trash(item, reason) if files::has_data(&path)? => {
                files::move_to_trash(&path, item, reason)
            }
            // A directory without guest data is not worth a trash entry.
            Disposal::Destroy | Disposal::Trash(..) => files::remove(&path),
            Disposal::Overwrite(item) => files::link_into_trash(&path, item),
        };
        DISK_RETIRED.notify_waiters();
        outcome
    });
    task.await.map_err(VolumeError::io("retire", directory))
}

async fn retire_rbd_image(ceph: &Ceph, volume: &Volume, disposal: Disposal) -> Result<(), VolumeError> {
    // Lock out all Ceph clients that may still have the image open.
    ceph.fence(volume).await?;
    let image = ceph.image(&volume.volume_id)?;
    let entry_image = |item, reason| {
        let disk = volume.volume_id.clone();
        let reason = Some(reason);
        ceph.pool
            .trash_image(&EntryName { item, disk, reason }.to_string())
    };
    let exists = image.size().await?.is_some();
    match disposal {
        Disposal::Trash(item, reason) if exists => image.rename(&entry_image(item, reason)).await?,
        // A missing image has nothing to put in the trash, and removing it succeeds.
        Disposal::Destroy | Disposal::Trash(..) => image.remove(volume.epoch).await?,
        Disposal::Overwrite(item) if exists => {
            // The entry is a clone of a temporary snapshot. An interrupted attempt may have left one.
            const SNAPSHOT: &str = "replaced";
            image.remove_snapshot(SNAPSHOT).await?;
            image.create_snapshot(SNAPSHOT).await?;
            entry_image(item, TrashReason::Replaced)
                .create_clone(&image, SNAPSHOT, volume.epoch)
                .await?;
            image.remove_snapshot(SNAPSHOT).await?;
        }
        Disposal::Overwrite(_) => {}
    }
    Ok(())
}

/// Destroys the root disk in a VM's directory once it has moved into a volume.
pub(crate) async fn remove_moved_root(directory: &Path) -> Result<(), VolumeError> {
    let path = directory.to_owned();
    blocking(move || files::remove_layers(&path))
        .await
        .map_err(VolumeError::io("retire", directory))
}

/// Returns whether the disk is empty, so that overwriting it would lose no data.
pub(crate) async fn is_blank(disk: GuestDisk<'_>) -> Result<bool, VolumeError> {
    match disk {
        GuestDisk::Directory(path) => files::is_blank(path).map_err(VolumeError::io("read", path)),
        GuestDisk::Rbd(ceph, volume) => {
            let image = ceph.image(&volume.volume_id)?;
            Ok(image.size().await?.is_none() || image.is_blank().await?)
        }
    }
}

/// Returns the entry that `source` names if it is still in the trash, which means that the restore has not
/// happened yet.
pub(crate) async fn pending_restore(
    disk: GuestDisk<'_>,
    source: &TrashSource,
) -> Result<Option<EntryName>, VolumeError> {
    let Some(name) = EntryName::parse(&source.entry) else {
        return Ok(None);
    };
    let exists = match disk {
        GuestDisk::Directory(path) => files::entry_path(path, &name)
            .try_exists()
            .map_err(VolumeError::io("restore", path))?,
        GuestDisk::Rbd(ceph, _) => ceph.pool.trash_image(&source.entry).size().await?.is_some(),
    };
    Ok(exists.then_some(name))
}

/// Moves a trash entry to the disk's location, after moving the disk that is there to the trash. The restored
/// snapshots are reassigned to `vm`.
pub(crate) async fn restore(
    disk: GuestDisk<'_>,
    source: &TrashSource,
    vm: Option<&MachineId>,
) -> Result<(), VolumeError> {
    let Some(name) = pending_restore(disk, source).await? else {
        return Ok(());
    };
    let replaced = Disposal::Trash(item_id(&source.replaced_item), TrashReason::Replaced);
    match disk {
        GuestDisk::Directory(directory) => {
            let entry = files::entry_path(directory, &name);
            let vm = vm.cloned();
            let entry_to_prepare = entry.clone();
            blocking(move || files::prepare_restore(&entry_to_prepare, vm.as_ref()))
                .await
                .map_err(VolumeError::io("restore", directory))?;
            retire(disk, replaced).await?;
            durable::rename(&entry, directory).map_err(VolumeError::io("restore", directory))?;
        }
        GuestDisk::Rbd(ceph, volume) => {
            retire(disk, replaced).await?;
            ceph.pool
                .trash_image(&source.entry)
                .rename(&ceph.image(&volume.volume_id)?)
                .await?;
        }
    }
    tracing::info!(entry = source.entry, "restored from the trash");
    Ok(())
}

/// Returns the trash directories of a storage class, whether or not they exist. Does no I/O.
fn directories(node: &Node, class: &str) -> Vec<PathBuf> {
    let mut parents = Vec::from_iter(node.volumes.directory_of(class));
    if class == "local"
        && let Ok(placeholder_id) = MachineId::try_from("any".to_owned())
    {
        parents.extend(node.volumes.pool_directories());
        // The root disks of VMs are local too. Each is at `PARENT/ID/FILE`, so the path for any VM id reveals
        // the hypervisor's parent directory.
        for hypervisor in node.registry.iter() {
            if let Some(root_file) = hypervisor.root_file(&placeholder_id)
                && let Some(vm_directory) = root_file.parent()
                && let Some(parent) = vm_directory.parent()
            {
                parents.push(parent.to_owned());
            }
        }
    }
    parents
        .iter()
        .map(|parent| parent.join(files::TRASH_DIR))
        .collect()
}

/// Returns the digests of the base images of all VM disks, including those in the trash. The control plane
/// may have deleted the image of a trashed disk, in which case the node's cache has the only copy.
pub(crate) fn images_in_use(node: &Node) -> BTreeSet<String> {
    let mut images = node.vms.images_in_use();
    for trash in directories(node, "local") {
        for (_, entry) in files::list(&trash).unwrap_or_default() {
            images.extend(files::base_images(&entry));
        }
    }
    // Query the VMs again, in case one was restored while the trash was being listed.
    images.extend(node.vms.images_in_use());
    images
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
