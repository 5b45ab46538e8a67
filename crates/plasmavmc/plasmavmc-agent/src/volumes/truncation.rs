//! Remembers that a running guest's disk was truncated.
//!
//! The guest's next allocation extends the file again, and the lost part then looks like zeroes that the guest
//! has written. A marker file beside the disk keeps the damage known. It names the inode, so it does not apply
//! to a file that replaces the damaged one.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use hearth_disk::durable;

fn marker_path(disk: &Path) -> PathBuf {
    disk.with_added_extension("truncated")
}

/// Includes the creation time, where the file system has one, because an inode can be reused.
fn identity(disk: &Path) -> io::Result<String> {
    let metadata = disk.metadata()?;
    let created = metadata.created().unwrap_or(UNIX_EPOCH);
    let created_ns = created.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    Ok(format!("{} {created_ns}\n", metadata.ino()))
}

pub(crate) fn mark(disk: &Path) -> io::Result<()> {
    durable::write(&marker_path(disk), identity(disk)?.as_bytes(), 0o644)
}

pub(super) fn is_marked(disk: &Path) -> bool {
    let marker = std::fs::read_to_string(marker_path(disk));
    marker.is_ok_and(|marked| identity(disk).is_ok_and(|current| current == marked))
}
