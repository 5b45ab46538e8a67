//! Remembers damage to a disk that a quick look at its files cannot show.
//!
//! A marker file beside the disk keeps the damage known. It names the inode, so it does not apply to a file that
//! replaces the damaged one.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use hearth_disk::durable;

/// A kind of damage. Its message follows the disk's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mark {
    /// A running guest's next allocation extends the file again, and the lost part then looks like zeroes that
    /// the guest has written.
    #[error("is truncated, although its guest may have written beyond the cut; restore it from a backup")]
    Truncated,
    /// Only a scrub reads all tables.
    #[error("or a layer below it has an invalid entry in its qcow2 tables; restore it from a backup")]
    Corrupt,
    #[error("differs from its intact replica where the guest has not written; fail over to the replica")]
    Diverged,
}

/// Includes the creation time, where the file system has one, because an inode can be reused.
fn identity(disk: &Path) -> io::Result<String> {
    let metadata = disk.metadata()?;
    let created = metadata.created().unwrap_or(UNIX_EPOCH);
    let created_ns = created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    Ok(format!("{} {created_ns}\n", metadata.ino()))
}

impl Mark {
    fn path(self, disk: &Path) -> PathBuf {
        disk.with_added_extension(match self {
            Self::Truncated => "truncated",
            Self::Corrupt => "corrupt",
            Self::Diverged => "diverged",
        })
    }

    pub(crate) fn set(self, disk: &Path) -> io::Result<()> {
        durable::write(&self.path(disk), identity(disk)?.as_bytes(), 0o644)
    }

    pub(super) fn find(disk: &Path) -> Option<Self> {
        let is_set = |mark: &Self| {
            let marker = std::fs::read_to_string(mark.path(disk));
            marker.is_ok_and(|marked| identity(disk).is_ok_and(|current| current == marked))
        };
        [Self::Truncated, Self::Corrupt, Self::Diverged]
            .into_iter()
            .find(is_set)
    }
}
