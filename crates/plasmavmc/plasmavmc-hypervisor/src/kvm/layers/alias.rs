//! The names by which QEMU opens layers, the qcow2 files of a disk.
//!
//! QEMU reopens a file by name whenever it becomes read-only or writable, but layers are renamed while QEMU
//! runs. QEMU is therefore given an *alias*, `inode-N`: a symbolic link that is repointed after each rename.

use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use hearth_disk::durable;

use crate::HypervisorError;

pub(super) const PREFIX: &str = "inode-";

/// Returns the alias of a file, creating or repointing the symbolic link if necessary.
pub(super) fn ensure(file: &Path) -> Result<PathBuf, HypervisorError> {
    let create = || -> io::Result<PathBuf> {
        let inode = fs::metadata(file)?.ino();
        let alias = file.with_file_name(format!("{PREFIX}{inode}"));
        let target = Path::new(file.file_name().unwrap_or_default());
        if fs::read_link(&alias).is_ok_and(|current| current == target) {
            return Ok(alias);
        }
        let part = alias.with_extension("part");
        // Remove a temporary link that a crash may have left.
        let _ = fs::remove_file(&part);
        symlink(target, &part)?;
        durable::rename_volatile(&part, &alias)?;
        Ok(alias)
    };
    create().map_err(HypervisorError::io("link to", file))
}
