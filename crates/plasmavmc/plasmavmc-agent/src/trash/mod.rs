//! The only place where guest disks leave their VM or volume: [`retire`]. [`restore`] brings them back.
//!
//! ```text
//!   PARENT/ID ──retire──> PARENT/.trash/ITEM.ID.REASON ──space is short──> ITEM.ID.purged (empty)
//!       ^─────restore────────────┘        └──────the control plane orders it──────┴──> gone
//! ```
//!
//! Each step is one rename on the disk's own file system, or in its Ceph pool. The control plane has the items' owners and
//! settings, and decides when they expire.

mod files;
#[cfg(test)]
mod guard_tests;
mod space;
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

pub(crate) use space::make_room;
pub(crate) use sync::{Trash, start, sync};

use crate::ceph::Ceph;
use crate::node::Node;
use crate::volumes::VolumeError;

/// A disk with its snapshots. No guest has it open, and a volume is claimed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GuestDisk<'a> {
    /// The directory of a VM or volume.
    Directory(&'a Path),
    Rbd(&'a Ceph, &'a Volume),
}

/// What becomes of a retired disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposal {
    /// A user asked for that, or a migration has left another copy.
    Destroy,
    /// It moves into this trash item.
    Trash(Uuid, TrashReason),
    /// The caller is about to replace its contents. This trash item gets the present ones.
    Overwrite(Uuid),
}

impl Disposal {
    /// For a user's deletion, from the protocol's `trash_item`.
    pub(crate) fn of_deletion(trash_item: &str) -> Self {
        match trash_item {
            "" => Self::Destroy,
            item => Self::Trash(item_id(item), TrashReason::Deleted),
        }
    }
}

/// The id that the control plane chose, or a new one, which it learns from the next report.
pub(crate) fn item_id(text: &str) -> Uuid {
    text.parse().unwrap_or_else(|_| Uuid::now_v7())
}

/// Signals that a trash directory may have a new entry. Process-wide, so that no caller of [`retire`] can forget it.
static RETIRED: tokio::sync::Notify = tokio::sync::Notify::const_new();

/// Retires a disk. Does nothing if it does not exist, so it can be repeated after a crash.
pub(crate) async fn retire(disk: GuestDisk<'_>, disposal: Disposal) -> Result<(), VolumeError> {
    match disk {
        GuestDisk::Directory(directory) => {
            let path = directory.to_owned();
            let retired = blocking(move || {
                let outcome = match disposal {
                    Disposal::Trash(item, reason) if files::has_data(&path)? => {
                        files::move_to_trash(&path, item, reason)
                    }
                    Disposal::Destroy | Disposal::Trash(..) => files::remove(&path),
                    Disposal::Overwrite(item) => files::link_into_trash(&path, item),
                };
                RETIRED.notify_waiters();
                outcome
            });
            retired.await.map_err(VolumeError::io("retire", directory))
        }
        GuestDisk::Rbd(ceph, volume) => {
            ceph.fence(volume).await?;
            let image = ceph.image(&volume.volume_id)?;
            let entry = |item, reason| {
                let disk = volume.volume_id.clone();
                let reason = Some(reason);
                ceph.pool.trashed(&EntryName { item, disk, reason }.to_string())
            };
            match (disposal, image.size().await?) {
                (Disposal::Trash(item, reason), Some(_)) => image.rename(&entry(item, reason)).await?,
                (Disposal::Destroy | Disposal::Trash(..), _) => image.remove(volume.epoch).await?,
                (Disposal::Overwrite(item), Some(_)) => {
                    const SNAPSHOT: &str = "replaced";
                    image.remove_snapshot(SNAPSHOT).await?;
                    image.create_snapshot(SNAPSHOT).await?;
                    entry(item, TrashReason::Replaced)
                        .create_clone(&image, SNAPSHOT, volume.epoch)
                        .await?;
                    image.remove_snapshot(SNAPSHOT).await?;
                }
                (Disposal::Overwrite(_), None) => {}
            }
            Ok(())
        }
    }
}

/// Destroys the root disk in a VM's directory once it has moved into a volume.
pub(crate) async fn remove_moved_root(directory: &Path) -> Result<(), VolumeError> {
    let path = directory.to_owned();
    blocking(move || files::remove_layers(&path))
        .await
        .map_err(VolumeError::io("retire", directory))
}

/// Whether an overwrite of the disk would lose nothing.
pub(crate) async fn is_blank(disk: GuestDisk<'_>) -> Result<bool, VolumeError> {
    match disk {
        GuestDisk::Directory(path) => files::is_blank(path).map_err(VolumeError::io("read", path)),
        GuestDisk::Rbd(ceph, volume) => {
            let image = ceph.image(&volume.volume_id)?;
            Ok(image.size().await?.is_none() || image.is_blank().await?)
        }
    }
}

/// The source's entry, while it is in the trash.
pub(crate) async fn pending(
    disk: GuestDisk<'_>,
    source: &TrashSource,
) -> Result<Option<EntryName>, VolumeError> {
    let Some(name) = EntryName::parse(&source.entry) else {
        return Ok(None);
    };
    let exists = match disk {
        GuestDisk::Directory(path) => files::entry_beside(path, &name)
            .try_exists()
            .map_err(VolumeError::io("restore", path))?,
        GuestDisk::Rbd(ceph, _) => ceph.pool.trashed(&source.entry).size().await?.is_some(),
    };
    Ok(exists.then_some(name))
}

/// Moves a trash entry into the disk's place, and retires what is there. Its snapshots then belong to `vm`.
pub(crate) async fn restore(
    disk: GuestDisk<'_>,
    source: &TrashSource,
    vm: Option<&MachineId>,
) -> Result<(), VolumeError> {
    let Some(name) = pending(disk, source).await? else {
        return Ok(());
    };
    let replaced = Disposal::Trash(item_id(&source.replaced_item), TrashReason::Replaced);
    match disk {
        GuestDisk::Directory(directory) => {
            let entry = files::entry_beside(directory, &name);
            let vm = vm.cloned();
            let prepared = blocking(move || files::prepare_restore(&entry, vm.as_ref()).map(|()| entry));
            let entry = prepared.await.map_err(VolumeError::io("restore", directory))?;
            retire(disk, replaced).await?;
            durable::rename(&entry, directory).map_err(VolumeError::io("restore", directory))?;
        }
        GuestDisk::Rbd(ceph, volume) => {
            retire(disk, replaced).await?;
            ceph.pool
                .trashed(&source.entry)
                .rename(&ceph.image(&volume.volume_id)?)
                .await?;
        }
    }
    tracing::info!(entry = source.entry, "restored from the trash");
    Ok(())
}

/// The trash directories of a storage class, whether they exist or not. Touches no file system.
fn directories(node: &Node, class: &str) -> Vec<PathBuf> {
    let mut parents = Vec::from_iter(node.volumes.directory_of(class));
    if class == "local"
        && let Ok(any) = MachineId::try_from("any".to_owned())
    {
        parents.extend(node.volumes.pool_directories());
        let files = node
            .registry
            .iter()
            .filter_map(|hypervisor| hypervisor.root_file(&any));
        parents.extend(files.filter_map(|file| Some(file.parent()?.parent()?.to_owned())));
    }
    parents.iter().map(|parent| parent.join(files::TRASH)).collect()
}

/// The digests of the images that back the disks of VMs, in the trash or not. The control plane may have deleted those of the
/// former, so the cache has the only copy.
pub(crate) fn images_in_use(node: &Node) -> BTreeSet<String> {
    let mut images = node.vms.images_in_use();
    for (_, entry) in directories(node, "local")
        .iter()
        .flat_map(|trash| files::list(trash))
        .flatten()
    {
        images.extend(files::base_images(&entry));
    }
    // Again, for a VM that was restored meanwhile.
    images.extend(node.vms.images_in_use());
    images
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}
