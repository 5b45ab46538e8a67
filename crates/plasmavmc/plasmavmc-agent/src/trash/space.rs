//! Purges the trash when space is short, in the order of [`Shares`]. Superseded disks (those of a VM that was
//! restarted on another node without them) are never purged here.
//!
//! An *entry* is one disk in the trash. Its name holds the reason why it is there, and names sort by age.
//! Purging leaves a *tombstone*: an entry whose name has no reason, which stays until the control plane has
//! learned of the purge.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use plasmavmc_client::trash::EntryName;
use plasmavmc_hypervisor::HypervisorError;

use super::shares::{Candidate, Shares};
use super::{blocking, directories, files};
use crate::ceph::Ceph;
use crate::node::Node;

/// The trash is purged to keep one twentieth (5 %) of a file system free, within the two limits below.
const HEADROOM_DIVISOR: u64 = 20;
const MIN_HEADROOM_BYTES: u64 = 384 << 20;
const MAX_HEADROOM_BYTES: u64 = 16 << 30;
/// Pool utilisation at which the trash is purged. It is below Ceph's default `nearfull` ratio of 0.85.
const MAX_POOL_FULLNESS: f64 = 0.8;

/// Evicts unused images and then purges trash entries until `bytes` are free on the file system of `path`.
/// Returns `false` only if the space is known to stay short. A failed check counts as enough space.
pub(crate) async fn ensure_free_space(node: &Node, path: &Path, bytes: u64) -> bool {
    // Cached images go first. The cache is in the data directory, so evicting helps only a path in there.
    let shortfall_bytes = bytes.saturating_sub(available_bytes(node.images.directory()));
    if shortfall_bytes > 0
        && path.starts_with(&node.data_dir)
        && let Err(error) = node.images.evict(&super::images_in_use(node), shortfall_bytes)
    {
        tracing::warn!(%error, "cannot clean the image cache");
    }

    let trash_dirs = trash_dirs_for(node, path);
    let shares = node.trash.shares();
    let path = path.to_owned();
    let purge_task = blocking(move || {
        let shortfall_bytes = bytes.saturating_sub(available_bytes(&path));
        // Purge nothing if purging everything would still not free enough space.
        if shortfall_bytes > 0 && purgeable_bytes(&trash_dirs, &path, &shares) < shortfall_bytes {
            return Ok(false);
        }
        purge_until(&trash_dirs, &path, &shares, &|| {
            Ok(available_bytes(&path) >= bytes)
        })
    });
    purge_task.await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot check the free space or purge the trash");
        true
    })
}

/// Returns the trash directories that may be on the same file system as `path`. An unrelated shared directory
/// is left out, because accessing it could hang.
pub(super) fn trash_dirs_for(node: &Node, path: &Path) -> Vec<PathBuf> {
    let is_shared = node
        .config
        .shared_dir
        .as_ref()
        .is_some_and(|shared| path.starts_with(shared));
    let mut trash_dirs = directories(node, "local");
    if is_shared || node.trash.shared_is_local() {
        trash_dirs.extend(directories(node, "shared"));
    }
    trash_dirs
}

fn purgeable_bytes(trash_dirs: &[PathBuf], path: &Path, shares: &Shares) -> u64 {
    let entries = purgeable_entries(trash_dirs, path, shares);
    entries.iter().map(|entry| entry.bytes).sum()
}

fn available_bytes(path: &Path) -> u64 {
    let (available, _) = available_and_total_bytes(path);
    available
}

fn available_and_total_bytes(path: &Path) -> (u64, u64) {
    // Treat a file system that reports no size as having unlimited space, not as full.
    hearth_disk::Space::of(path).map_or((u64::MAX, 0), |space| (space.free_bytes, space.total_bytes))
}

/// Returns the free space below which the trash on the file system of `path` is purged.
pub(crate) fn headroom_bytes(path: &Path) -> u64 {
    let (_, total) = available_and_total_bytes(path);
    (total / HEADROOM_DIVISOR).clamp(MIN_HEADROOM_BYTES, MAX_HEADROOM_BYTES)
}

/// Whether the Ceph pool is so full that its trash is purged.
pub(crate) async fn is_pool_full(ceph: &Ceph) -> Result<bool, HypervisorError> {
    Ok(ceph.pool.fullness().await? >= MAX_POOL_FULLNESS)
}

/// Purges entries until the file system of `trash` has its headroom. Guests and other services need it,
/// because they do not reserve space before they write.
pub(super) fn keep_headroom(trash_dirs: &[PathBuf], trash: &Path, shares: &Shares) -> io::Result<()> {
    let headroom_bytes = headroom_bytes(trash);
    let has_enough_space = || Ok(available_bytes(trash) >= headroom_bytes);
    purge_until(trash_dirs, trash, shares, &has_enough_space)?;
    Ok(())
}

pub(super) fn same_file_system(left: &Path, right: &Path) -> bool {
    matches!((left.metadata(), right.metadata()), (Ok(left), Ok(right)) if left.dev() == right.dev())
}

fn is_tombstone(name: &EntryName) -> bool {
    name.reason.is_none()
}

/// Returns the RBD entry to purge next.
fn next_rbd_entry(names: &[String], shares: &Shares) -> Option<EntryName> {
    let names = names.iter().filter_map(|name| EntryName::parse(name));
    let candidates = names.map(|name| Candidate {
        bytes: shares.counted_bytes(&name.disk).unwrap_or(0),
        name,
        location: (),
    });
    let next = shares.purge_order(candidates.collect()).into_iter().next()?;
    Some(next.name)
}

/// Returns the purgeable entries on the file system of `path`, in the order in which they are purged.
fn purgeable_entries(trash_dirs: &[PathBuf], path: &Path, shares: &Shares) -> Vec<Candidate<PathBuf>> {
    let on_same_file_system = trash_dirs.iter().filter(|trash| same_file_system(trash, path));
    let entries = on_same_file_system.flat_map(|trash| files::list(trash)).flatten();
    let candidates = entries.map(|(name, location)| Candidate {
        name,
        bytes: files::used_bytes(&location),
        location,
    });
    shares.purge_order(candidates.collect())
}

/// Purges entries until `has_enough_space` holds. Returns whether it holds in the end.
pub(super) fn purge_until(
    trash_dirs: &[PathBuf],
    path: &Path,
    shares: &Shares,
    has_enough_space: &dyn Fn() -> io::Result<bool>,
) -> io::Result<bool> {
    if has_enough_space()? {
        return Ok(true);
    }
    for Candidate { name, location, .. } in purgeable_entries(trash_dirs, path, shares) {
        if let Err(error) = files::purge(&name, &location) {
            tracing::warn!(%error, entry = %location.display(), "cannot purge a trash entry");
        } else if !is_tombstone(&name) {
            tracing::warn!(entry = %location.display(), "purged a trash entry early because space is short");
        }
        if has_enough_space()? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Renames the next RBD entry to a tombstone if the pool is nearly full. The image keeps its data until the
/// next sync with the control plane removes it. Only one entry is renamed at a time, because Ceph's usage
/// figures lag. Returns whether a tombstone is waiting for removal.
pub(super) async fn purge_one_if_pool_is_full(ceph: &Ceph, shares: &Shares) -> Result<bool, HypervisorError> {
    let names = ceph.pool.trash_entries().await?;
    let Some(next) = next_rbd_entry(&names, shares) else {
        return Ok(false);
    };
    if is_tombstone(&next) {
        return Ok(true);
    }
    if !is_pool_full(ceph).await? {
        return Ok(false);
    }
    tracing::warn!(entry = %next, "purging a trash entry early because the Ceph pool is nearly full");
    let image = ceph.pool.trash_image(&next.to_string());
    let tombstone = EntryName { reason: None, ..next };
    image
        .rename(&ceph.pool.trash_image(&tombstone.to_string()))
        .await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn the_oldest_entry_that_is_not_superseded_is_purged_first() {
        let entry = |item: u128, reason: &str| format!("{}.disk.{reason}", Uuid::from_u128(item));
        let names = [
            entry(1, "superseded"),
            entry(2, "of-a-later-format"),
            entry(4, "deleted"),
            entry(3, "replaced"),
        ];
        let shares = Shares::default();
        // A superseded entry and one with an unknown reason are never chosen, although they are the oldest.
        assert_eq!(next_rbd_entry(&names[..2], &shares), None);
        assert_eq!(next_rbd_entry(&names, &shares).unwrap().to_string(), names[3]);
    }
}
