//! Free disk space, and the reserve that bulk writes leave to guests and to the cluster's stores.

use std::io;
use std::path::Path;

/// Images, backups, merges and copies leave this much free on a file system.
pub const RESERVE_BYTES: u64 = 256 << 20;

/// The space of a file system.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// What an unprivileged user can still write.
    pub free_bytes: u64,
    /// Its size.
    pub total_bytes: u64,
}

impl Space {
    /// Of the file system on which `path` is, or would be created. `None` if it reports no size.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        let found = path
            .ancestors()
            .find_map(|path| nix::sys::statvfs::statvfs(path).ok())?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
        (found.blocks() > 0).then(|| Self {
            free_bytes: bytes(found.blocks_available()),
            total_bytes: bytes(found.blocks()),
        })
    }

    /// [`RESERVE_BYTES`], or a quarter of a small file system.
    #[must_use]
    pub fn reserve_bytes(self) -> u64 {
        RESERVE_BYTES.min(self.total_bytes / 4)
    }

    /// Whether writing `bytes` leaves the reserve.
    #[must_use]
    pub fn has_room(self, bytes: u64) -> bool {
        self.free_bytes >= self.reserve_bytes().saturating_add(bytes)
    }
}

/// Checks that the reserve at `path` is untouched. Call it between the blocks of a long write.
///
/// # Errors
/// [`io::ErrorKind::StorageFull`].
pub fn check_room(path: &Path) -> io::Result<()> {
    match Space::of(path) {
        Some(space) if !space.has_room(0) => Err(io::ErrorKind::StorageFull.into()),
        _ => Ok(()),
    }
}
