//! Replaces and removes the files of machines and disks.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use hearth_disk::durable;

use crate::HypervisorError;

/// Atomically replaces the file `name` in a machine's directory. The temporary file is `NAME.part`, which
/// listings of a VM's files skip.
pub(crate) fn write_durably(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temp_path = dir.join(format!("{name}.part"));
    durable::write_via(&temp_path, &dir.join(name), 0o666, |file| file.write_all(bytes))
}

/// Syncs the completed file `part` and atomically renames it to `file`.
pub fn rename_into_place(part: &Path, file: &Path) -> Result<(), HypervisorError> {
    durable::rename(part, file).map_err(HypervisorError::io("make", file))
}

pub(crate) fn remove_file(path: &Path) -> Result<(), HypervisorError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(HypervisorError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

pub(crate) fn remove_dir_tree(path: &Path) -> Result<(), HypervisorError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(HypervisorError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

pub(crate) fn utf8(path: &Path) -> Result<&str, HypervisorError> {
    path.to_str()
        .ok_or_else(|| HypervisorError::Invalid(format!("path `{}` is not UTF-8", path.display())))
}
