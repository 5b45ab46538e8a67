//! File operations that survive a power cut. All of them block.
//!
//! A file's contents are durable once the file is synced. Its name is durable once its directory is synced,
//! and so on up to the root. Each function here returns only when its whole change is durable, so consecutive
//! calls take effect in order.
//!
//! | to | call |
//! |---|---|
//! | replace a file | [`write()`], or [`write_via`] to stream it or to choose the temporary name |
//! | put a finished file in place | [`commit`] with its handle; [`rename`] if another program has written it |
//! | finish a file that was created under its final name | [`sync_new_file`] |
//! | change a directory | [`create_dir_all`], [`hard_link`], [`rename`], [`remove_file`], [`remove_dir_all`] |
//! | change a file in place | [`sync_file`] or [`sync_path`] afterwards |
//!
//! `cargo xtask tidy` rejects syncs and renames outside this module. Callers are tested with
//! `test_env::power_cut`.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

/// The mode of a directory that only its owner may enter.
pub const PRIVATE_DIR_MODE: u32 = 0o700;
/// The mode of a directory whose permissions are left to the umask.
pub const DEFAULT_DIR_MODE: u32 = 0o777;

/// Replaces a file atomically, using `PATH.new` as the temporary file. Callers must not write the same path
/// concurrently.
pub fn write(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    write_via(&temporary, path, mode, |file| file.write_all(contents))
}

/// Replaces a file atomically: creates `temporary` with the permission bits `mode`, lets `fill` write it, and
/// commits it. Windows ignores the mode.
///
/// # Errors
/// Returns the error of `fill` or of the first failed system call, after removing the temporary file.
pub fn write_via<T>(
    temporary: &Path,
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<T>,
) -> io::Result<T> {
    // Remove any leftover first. An old file would keep its permissions, and a symbolic link would redirect
    // the write.
    ignore_not_found(fs::remove_file(temporary))?;
    let mut file = create_new(temporary, mode)?;
    let result = fill(&mut file).and_then(|value| {
        commit(&file, temporary, path)?;
        Ok(value)
    });
    if result.is_err() {
        // The temporary file may hold secrets, or occupy the last free blocks of the disk.
        let _ = fs::remove_file(temporary);
    }
    result
}

/// Syncs `file`, whose current path is `temporary`, and renames it to `path`. The caller must flush any
/// buffer first.
pub fn commit(file: &File, temporary: &Path, path: &Path) -> io::Result<()> {
    sync_file(file)?;
    move_entry(temporary, path)
}

/// Renames a file, a symbolic link or a directory. A file is synced first; the contents of a directory must
/// already be durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    if fs::symlink_metadata(from)?.is_file() {
        sync_path(from)?;
    }
    move_entry(from, to)
}

/// Renames without syncing. Use this only for logs, and for files that a reboot makes obsolete or recreates,
/// such as sockets and pid files.
pub fn rename_volatile(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

/// Atomically swaps two durable directories. Returns false, and changes nothing, if the file system does not
/// support that.
#[cfg(target_os = "linux")]
pub fn exchange(first: &Path, second: &Path) -> io::Result<bool> {
    use nix::errno::Errno;
    use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

    match renameat2(AT_FDCWD, first, AT_FDCWD, second, RenameFlags::RENAME_EXCHANGE) {
        Ok(()) => {
            sync_parents(first, second)?;
            Ok(true)
        }
        Err(Errno::EINVAL | Errno::ENOSYS) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Creates a hard link to a file that is already durable.
pub fn hard_link(original: &Path, link: &Path) -> io::Result<()> {
    fs::hard_link(original, link)?;
    sync_parent(link)
}

/// Creates a directory and its missing parents with the permission bits `mode`. Syncs nothing if the
/// directory already exists.
pub fn create_dir_all(path: &Path, mode: u32) -> io::Result<()> {
    if path.as_os_str().is_empty() || path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent()
        && !parent.exists()
    {
        create_dir_all(parent, mode)?;
    }
    // The creation also fails if a concurrent caller was faster. That is no error, but that caller may not
    // have synced the directory yet, so it is synced here too.
    if let Err(error) = create_dir(path, mode)
        && !path.is_dir()
    {
        return Err(error);
    }
    sync_parent(path)
}

/// Removes a file, if it exists.
pub fn remove_file(path: &Path) -> io::Result<()> {
    let was_removed = ignore_not_found(fs::remove_file(path))?;
    if was_removed {
        sync_parent(path)?;
    }
    Ok(())
}

/// Removes a directory with its contents, if it exists. A power cut during the call may leave any part of the
/// contents.
pub fn remove_dir_all(path: &Path) -> io::Result<()> {
    let was_removed = ignore_not_found(fs::remove_dir_all(path))?;
    if was_removed {
        sync_parent(path)?;
    }
    Ok(())
}

/// Syncs the contents of an open file or device, but not its name.
///
/// # Errors
/// If the sync fails, the contents on disk are unknown.
pub fn sync_file(file: &File) -> io::Result<()> {
    file.sync_all()
}

/// Syncs the contents and the name of a file that was created as `path`.
pub fn sync_new_file(file: &File, path: &Path) -> io::Result<()> {
    sync_file(file)?;
    sync_parent(path)
}

/// Syncs the contents of a file that any process has written, but not its name.
pub fn sync_path(path: &Path) -> io::Result<()> {
    // Windows can only sync a handle that has write access.
    sync_file(&File::options().read(true).write(cfg!(windows)).open(path)?)
}

/// Syncs a directory's entries. Does nothing where that is impossible: on Windows, on some network and FUSE
/// file systems, and in a directory that the user may write but not read.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    if cfg!(windows) {
        return Ok(());
    }
    let handle = match File::open(dir) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
        result => result?,
    };
    match handle.sync_all() {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

/// Syncs the parent directory of `path`, which makes the creation or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync_dir(parent_of(path))
}

/// Syncs a directory and everything under it, but not its own name.
pub fn sync_tree(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            sync_tree(&entry.path())?;
        } else if kind.is_file() {
            sync_path(&entry.path())?;
        }
    }
    sync_dir(dir)
}

fn move_entry(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parents(from, to)
}

/// Syncs the parent directories after a rename. The destination is synced first, so that a power cut in
/// between leaves the file under both names instead of neither.
fn sync_parents(from: &Path, to: &Path) -> io::Result<()> {
    sync_parent(to)?;
    if parent_of(from) != parent_of(to) {
        sync_parent(from)?;
    }
    Ok(())
}

/// Returns the directory that holds `path`. For a bare file name, that is the working directory.
fn parent_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Treats `NotFound` as success. Returns whether anything was removed.
fn ignore_not_found(removal: io::Result<()>) -> io::Result<bool> {
    match removal {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(unix)]
fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt;
    File::options().write(true).create_new(true).mode(mode).open(path)
}

#[cfg(not(unix))]
fn create_new(path: &Path, _mode: u32) -> io::Result<File> {
    File::create_new(path)
}

#[cfg(unix)]
fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    DirBuilder::new().mode(mode).create(path)
}

#[cfg(not(unix))]
fn create_dir(path: &Path, _mode: u32) -> io::Result<()> {
    DirBuilder::new().create(path)
}
