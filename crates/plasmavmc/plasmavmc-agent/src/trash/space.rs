//! Purges the trash, oldest first, when space is short. Superseded disks are never purged here.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use plasmavmc_client::trash::{EntryName, TrashReason};
use plasmavmc_hypervisor::HypervisorError;

use super::{blocking, directories, files};
use crate::ceph::Ceph;
use crate::node::Node;

/// The trash is purged to keep 5 % of a file system free, clamped to this minimum and maximum.
const MIN_HEADROOM_BYTES: u64 = 384 << 20;
const MAX_HEADROOM_BYTES: u64 = 16 << 30;
/// Pool utilisation at which the trash is purged. It is below Ceph's default `nearfull` ratio of 0.85.
const MAX_POOL_FULLNESS: f64 = 0.8;

/// Evicts unused images and then purges trash entries until `bytes` are free on the file system of `path`.
/// Returns `false` if that is not possible, and `true` if it succeeded or the free space could not be
/// checked.
pub(crate) async fn make_room(node: &Node, path: &Path, bytes: u64) -> bool {
    let lacking = bytes.saturating_sub(space(node.images.directory()).0);
    if lacking > 0
        && path.starts_with(&node.data_dir)
        && let Err(error) = node.images.evict(&super::images_in_use(node), lacking)
    {
        tracing::warn!(%error, "cannot clean the image cache");
    }
    let trashes = trashes_for(node, path);
    let path = path.to_owned();
    let freed = blocking(move || {
        let lacking = bytes.saturating_sub(space(&path).0);
        // Purge nothing if purging everything would still not free enough space.
        if lacking > 0
            && purgeable(&trashes, &path)
                .iter()
                .map(|(_, entry)| files::used_bytes(entry))
                .sum::<u64>()
                < lacking
        {
            return Ok(false);
        }
        purge_until(&trashes, &path, &|| Ok(space(&path).0 >= bytes))
    });
    freed.await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot check the free space or purge the trash");
        true
    })
}

/// Returns the trash directories that may be on the same file system as `path`. An unrelated shared directory
/// is left out, because accessing it could hang.
pub(super) fn trashes_for(node: &Node, path: &Path) -> Vec<PathBuf> {
    let is_shared = node
        .config
        .shared_dir
        .as_ref()
        .is_some_and(|shared| path.starts_with(shared));
    let mut trashes = directories(node, "local");
    if is_shared || node.trash.shared_is_local() {
        trashes.extend(directories(node, "shared"));
    }
    trashes
}

/// Returns the available and total bytes of the file system of `path`.
fn space(path: &Path) -> (u64, u64) {
    // Treat a file system that reports no size as having unlimited space, not as full.
    hearth_disk::Space::of(path).map_or((u64::MAX, 0), |found| (found.free_bytes, found.total_bytes))
}

/// Purges entries until the file system of `trash` has its headroom. Guests and other services need it,
/// because they do not reserve space before they write.
pub(super) fn keep_headroom(trashes: &[PathBuf], trash: &Path) -> io::Result<()> {
    let is_enough = || {
        let (available, total) = space(trash);
        Ok(available >= (total / 20).clamp(MIN_HEADROOM_BYTES, MAX_HEADROOM_BYTES))
    };
    purge_until(trashes, trash, &is_enough).map(drop)
}

pub(super) fn same_file_system(one: &Path, other: &Path) -> bool {
    matches!((one.metadata(), other.metadata()), (Ok(one), Ok(other)) if one.dev() == other.dev())
}

fn is_purgeable(name: &EntryName) -> bool {
    name.reason != Some(TrashReason::Superseded)
}

fn oldest_purgeable(names: &[String]) -> Option<EntryName> {
    let entries = names.iter().filter_map(|name| EntryName::parse(name));
    entries.filter(is_purgeable).min()
}

/// Returns the purgeable entries on the file system of `path`, oldest first.
fn purgeable(trashes: &[PathBuf], path: &Path) -> Vec<(EntryName, PathBuf)> {
    let near = trashes.iter().filter(|trash| same_file_system(trash, path));
    let mut entries: Vec<_> = near.flat_map(|trash| files::list(trash)).flatten().collect();
    entries.retain(|(name, _)| is_purgeable(name));
    entries.sort();
    entries
}

/// Purges entries, oldest first, until the predicate holds. Returns whether it does.
pub(super) fn purge_until(
    trashes: &[PathBuf],
    path: &Path,
    is_enough: &dyn Fn() -> io::Result<bool>,
) -> io::Result<bool> {
    if is_enough()? {
        return Ok(true);
    }
    for (name, entry) in purgeable(trashes, path) {
        if let Err(error) = files::purge(&name, &entry) {
            tracing::warn!(%error, entry = %entry.display(), "cannot purge a trash entry");
        } else if name.reason.is_some() {
            tracing::warn!(entry = %entry.display(), "purged a trash entry early because space is short");
        }
        if is_enough()? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Marks the oldest RBD entry as purged if the pool is nearly full; the next sync removes it. Only one entry
/// is marked at a time, because Ceph's usage figures lag. Returns whether a marked entry is waiting for
/// removal.
pub(super) async fn relieve_pool(ceph: &Ceph) -> Result<bool, HypervisorError> {
    let names = ceph.pool.trash().await?;
    let Some(oldest) = oldest_purgeable(&names) else {
        return Ok(false);
    };
    if oldest.reason.is_some() {
        if ceph.pool.fullness().await? < MAX_POOL_FULLNESS {
            return Ok(false);
        }
        tracing::warn!(entry = %oldest, "purging a trash entry early because the Ceph pool is nearly full");
        let image = ceph.pool.trashed(&oldest.to_string());
        image
            .rename(
                &ceph.pool.trashed(
                    &EntryName {
                        reason: None,
                        ..oldest
                    }
                    .to_string(),
                ),
            )
            .await?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_full_pool_gives_up_its_oldest_entry_that_is_not_superseded() {
        let entry = |item: u128, reason: &str| format!("{}.disk.{reason}", Uuid::from_u128(item));
        let names = [
            entry(1, "superseded"),
            entry(2, "of-a-later-format"),
            entry(4, "deleted"),
            entry(3, "replaced"),
        ];
        assert_eq!(oldest_purgeable(&names[..2]), None);
        assert_eq!(oldest_purgeable(&names).unwrap().to_string(), names[3]);
    }
}
