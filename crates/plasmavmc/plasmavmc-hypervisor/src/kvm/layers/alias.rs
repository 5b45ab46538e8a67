//! The names by which QEMU opens layers.
//!
//! QEMU reopens a file by name whenever it becomes read-only or writable, and layers are renamed while it runs. So it is given
//! `inode-N`, a symbolic link that follows the inode through renames.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use hearth_disk::durable;

use super::LayeredDisk;
use super::directory::list_names;
use crate::HypervisorError;
use crate::machine_dirs::remove_file;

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

impl LayeredDisk {
    /// Points each alias at the current name of its inode, and removes the aliases of deleted files.
    pub fn repair_aliases(&self) -> Result<(), HypervisorError> {
        let mut files = BTreeMap::new();
        // The active layer comes last, so that its name wins over a second hard link left by an interrupted
        // snapshot.
        for path in self
            .layers()?
            .iter()
            .map(|layer| self.path(layer))
            .chain([self.active.clone()])
        {
            let inode = fs::metadata(&path)
                .map_err(HypervisorError::io("read", &path))?
                .ino();
            files.insert(format!("{PREFIX}{inode}"), path);
        }
        for name in list_names(self.dir())?
            .iter()
            .filter(|name| name.starts_with(PREFIX))
        {
            match files.get(name) {
                Some(file) => drop(ensure(file)?),
                None => remove_file(&self.dir().join(name))?,
            }
        }
        Ok(())
    }
}
