//! The names by which QEMU opens layers.
//!
//! QEMU reopens a file by name whenever it becomes read-only or writable, and layers are renamed while it runs. So it is given
//! `inode-N`, a symbolic link that follows the inode through renames.

use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use hearth_disk::durable;

use crate::HypervisorError;

pub(super) const PREFIX: &str = "inode-";

/// Returns the alias of a file, creating or repointing the symbolic link if necessary.
pub(super) fn ensure(file: &Path) -> Result<PathBuf, HypervisorError> {
    let create = || -> io::Result<PathBuf> {
        let alias = file.with_file_name(format!("{PREFIX}{}", fs::metadata(file)?.ino()));
        let target = Path::new(file.file_name().unwrap_or_default());
        if fs::read_link(&alias).is_ok_and(|current| current == target) {
            return Ok(alias);
        }
        let part = alias.with_extension("part");
        // Remove a temporary link that a crash may have left.
        let _ = fs::remove_file(&part);
        symlink(target, &part)?;
        durable::rename_volatile(&part, &alias).map(|()| alias)
    };
    create().map_err(HypervisorError::io("link to", file))
}
