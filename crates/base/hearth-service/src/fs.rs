//! Replacing files so that a crash leaves the old or the new content.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use crate::os::OpenOptionsExt;

/// Writes `PATH.new` with the permission bits `mode`, syncs it and renames it to `path`. Writers of one path must
/// exclude each other.
///
/// # Errors
/// The first failed system call.
pub fn write_atomic(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    // A file left by a crash would keep its permissions.
    match std::fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temporary)?;
    file.write_all(contents)
        .and_then(|()| file.sync_all())
        .and_then(|()| rename_durably(&temporary, path))
        // It may hold secrets, or the last free blocks of the disk.
        .inspect_err(|_| drop(std::fs::remove_file(&temporary)))
}

/// Renames a file that is already synced, and syncs the directory that it arrives in.
///
/// # Errors
/// The first failed system call.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)?;
    // Windows cannot open a directory as a file.
    if cfg!(windows) {
        return Ok(());
    }
    File::open(directory_of(to))?.sync_all()
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_failed_write_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        std::fs::create_dir(&path).unwrap();
        assert!(write_atomic(&path, b"secret", 0o600).is_err());
        assert!(!path.with_added_extension("new").exists());
    }

    #[test]
    fn a_leftover_temporary_file_does_not_lend_its_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        std::fs::write(directory.path().join("key.new"), "longer old content").unwrap();
        write_atomic(&path, b"secret", 0o600).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"secret");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_bare_file_name_is_in_the_working_directory() {
        assert_eq!(directory_of(Path::new("config.toml")), Path::new("."));
        assert_eq!(directory_of(Path::new("/etc/config.toml")), Path::new("/etc"));
    }
}
