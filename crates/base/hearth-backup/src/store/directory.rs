//! The store backend that keeps each object as a file under a directory.
//!
//! The key file in the directory's root holds the repository's encrypted key. It is written first, so its
//! presence also shows that the repository's file system is mounted.

use std::fmt;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use hearth_disk::durable;
use hearth_service::volatile::Volatility;

use super::{DATA_PREFIXES, MAX_OBJECT_BYTES, Object, TEMPORARY_SUFFIX, too_large};
use crate::crypto::random;
use crate::error::{BackupError, Result, run_blocking};
use crate::key_file::KEY_FILE;

const FILE_MODE: u32 = 0o600;
/// systemd-tmpfiles does not delete files that have the sticky bit. New objects inherit the bit from the key
/// file.
const STICKY_BIT: u32 = 0o1000;
/// The error number of a bad sector, or of a checksum that the file system has found wrong.
const EIO: i32 = 5;

#[derive(Clone, Debug)]
pub(crate) struct Directory(PathBuf);

impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.0.display())
    }
}

/// Returns a function for `map_err` that describes the failure of `action` on `path`.
fn io_error(action: &str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    move |error| {
        let hint = if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
            "; under systemd, home and system directories are read-only, so use one such as /var/backups/hearth"
        } else {
            ""
        };
        BackupError::Unavailable(format!("cannot {action} `{}`: {error}{hint}", path.display()))
    }
}

fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn write(path: &Path, contents: &[u8], mode: u32) -> Result<()> {
    // The temporary name is random, because two writers may store the same chunk concurrently.
    let temporary = path.with_extension(hex::encode(random::<8>()?) + TEMPORARY_SUFFIX);
    if let Some(dir) = path.parent() {
        durable::create_dir_all(dir, durable::PRIVATE_DIR_MODE).map_err(io_error("write", path))?;
    }
    durable::write_via(&temporary, path, mode, |file| file.write_all(contents))
        .map_err(io_error("write", path))
}

/// Sets the sticky bit if `path` is a regular file.
fn make_sticky(path: &Path) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    let mode = metadata.permissions().mode();
    if metadata.is_file() && mode & STICKY_BIT == 0 {
        fs::set_permissions(path, Permissions::from_mode(mode | STICKY_BIT))?;
    }
    Ok(())
}

/// Reads a directory. A missing directory counts as empty, and names that are not UTF-8 are left out.
fn read_entries(path: &Path) -> io::Result<Vec<(String, Metadata)>> {
    let Some(listing) = none_if_not_found(fs::read_dir(path))? else {
        return Ok(Vec::new());
    };
    let mut entries = Vec::new();
    for entry in listing {
        let entry = entry?;
        // A temporary file may have been renamed since the directory was read.
        let Some(metadata) = none_if_not_found(entry.metadata())? else {
            continue;
        };
        if let Ok(name) = entry.file_name().into_string() {
            entries.push((name, metadata));
        }
    }
    Ok(entries)
}

impl Directory {
    pub(super) fn new(path: &Path) -> Result<Self> {
        if !path.is_absolute() {
            return Err(BackupError::Invalid(format!(
                "the backup directory `{}` is relative; give an absolute path",
                path.display()
            )));
        }
        Ok(Self(path.to_owned()))
    }

    /// Runs `work` for the object or prefix `name` on the blocking thread pool.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Self, &str) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let directory = self.clone();
        let name = name.to_owned();
        run_blocking(move || work(&directory, &name)).await
    }

    /// Writes the key file, unless one exists.
    pub(super) fn create(&self, key_file: &[u8]) -> Result<()> {
        let path = self.0.join(KEY_FILE);
        if path.exists() {
            Ok(())
        } else {
            write(&path, key_file, FILE_MODE)
        }
    }

    pub(super) fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let path = self.0.join(name);
        let Some(file) = none_if_not_found(File::open(&path)).map_err(io_error("read", &path))? else {
            return Ok(None);
        };
        let size = file.metadata().map_err(io_error("read", &path))?.len();
        let mut contents = Vec::with_capacity(usize::try_from(size.min(MAX_OBJECT_BYTES)).unwrap_or(0));
        // Reading one byte more than the limit reveals an object that is too large.
        match file.take(MAX_OBJECT_BYTES + 1).read_to_end(&mut contents) {
            Err(error) if error.raw_os_error() == Some(EIO) => {
                let object = name.to_owned();
                return Err(BackupError::Unreadable { object });
            }
            result => result.map_err(io_error("read", &path))?,
        };
        if contents.len() as u64 > MAX_OBJECT_BYTES {
            return Err(too_large(name));
        }
        Ok(Some(contents))
    }

    pub(super) fn put(&self, name: &str, contents: &[u8]) -> Result<()> {
        // Without the key file, this may be the mount point of an unmounted file system. Do not write to the
        // disk underneath.
        let Ok(key_file_metadata) = self.0.join(KEY_FILE).metadata() else {
            return Err(BackupError::NoRepository(self.to_string()));
        };
        // Only chunks are refused on a nearly full disk. Garbage collection must still be able to write its lock.
        if name.starts_with("chunks/") {
            self.check_free_space(contents.len() as u64)?;
        }
        let inherited_sticky_bit = key_file_metadata.permissions().mode() & STICKY_BIT;
        write(&self.0.join(name), contents, FILE_MODE | inherited_sticky_bit)
    }

    /// Fails if writing `bytes` would use up the disk's reserve. A disk of unknown size passes.
    fn check_free_space(&self, bytes: u64) -> Result<()> {
        match hearth_disk::Space::of(&self.0) {
            Some(space) if !space.has_room(bytes) => Err(BackupError::Refused(format!(
                "no space left for backups in {self}, where they leave {} MiB free; delete backups or add space",
                space.reserve_bytes() >> 20
            ))),
            _ => Ok(()),
        }
    }

    /// Sets the sticky bit on all backup data, if the directory is one that systemd-tmpfiles cleans.
    pub(super) fn exempt_from_cleaning(&self) -> Result<()> {
        if !matches!(
            Volatility::of(&self.0),
            Some(Volatility::VarTmp | Volatility::Tmp)
        ) {
            return Ok(());
        }
        let set_sticky_bit = |name: &str| {
            let path = self.0.join(name);
            none_if_not_found(make_sticky(&path))
                .map(drop)
                .map_err(io_error("set the sticky bit of", &path))
        };
        set_sticky_bit(KEY_FILE)?;
        for prefix in DATA_PREFIXES {
            for object in self.list(prefix)? {
                set_sticky_bit(&object.name)?;
            }
        }
        Ok(())
    }

    pub(super) fn delete(&self, name: &str) -> Result<()> {
        let path = self.0.join(name);
        let removed = if name.starts_with("backups/") {
            // Delete manifests durably, so that a crash cannot bring back a backup whose chunks have been
            // collected.
            durable::remove_file(&path)
        } else {
            none_if_not_found(fs::remove_file(&path)).map(drop)
        };
        removed.map_err(io_error("delete", &path))
    }

    /// Returns the names and metadata of the entries directly under `prefix`.
    fn entries(&self, prefix: &str) -> Result<Vec<(String, Metadata)>> {
        let path = self.0.join(prefix);
        read_entries(&path).map_err(io_error("list", &path))
    }

    pub(super) fn list(&self, prefix: &str) -> Result<Vec<Object>> {
        let mut objects = Vec::new();
        for (name, metadata) in self.entries(prefix)? {
            if metadata.is_dir() {
                objects.extend(self.list(&format!("{prefix}{name}/"))?);
            } else {
                objects.push(Object {
                    name: format!("{prefix}{name}"),
                    size_bytes: metadata.len(),
                });
            }
        }
        Ok(objects)
    }

    pub(super) fn directories(&self, prefix: &str) -> Result<Vec<String>> {
        let entries = self.entries(prefix)?.into_iter();
        Ok(entries
            .filter(|(_, metadata)| metadata.is_dir())
            .map(|(name, _)| name)
            .collect())
    }
}
