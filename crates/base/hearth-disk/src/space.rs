//! Free disk space, and the reserve that bulk writes must leave for guests and the cluster's databases.

use std::io;
use std::path::Path;

/// Free space that images, backups, merges and copies must leave on a file system.
pub const RESERVE_BYTES: u64 = 256 << 20;

/// The size and free space of a file system.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// Bytes available to an unprivileged user.
    pub free_bytes: u64,
    pub total_bytes: u64,
}

impl Space {
    /// Measures the file system that holds `path`, or would hold it once created. Returns `None` if the file
    /// system reports no size.
    #[must_use]
    pub fn of(path: &Path) -> Option<Self> {
        let stats = path
            .ancestors()
            .find_map(|path| nix::sys::statvfs::statvfs(path).ok())?;
        let bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
        (stats.blocks() > 0).then(|| Self {
            free_bytes: bytes(stats.blocks_available()),
            total_bytes: bytes(stats.blocks()),
        })
    }

    /// Returns [`RESERVE_BYTES`], capped at a quarter of the file system's size.
    #[must_use]
    pub fn reserve_bytes(self) -> u64 {
        RESERVE_BYTES.min(self.total_bytes / 4)
    }

    /// Returns whether the reserve would still be free after writing `bytes`.
    #[must_use]
    pub fn has_room(self, bytes: u64) -> bool {
        self.free_bytes >= self.reserve_bytes().saturating_add(bytes)
    }
}

/// Fails with [`io::ErrorKind::StorageFull`] if the free space at `path` is below the reserve. Call this
/// between the blocks of a long write.
pub fn check_free_space(path: &Path) -> io::Result<()> {
    match Space::of(path) {
        Some(space) if !space.has_room(0) => Err(io::ErrorKind::StorageFull.into()),
        _ => Ok(()),
    }
}
