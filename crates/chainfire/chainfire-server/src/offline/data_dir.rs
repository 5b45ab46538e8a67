//! Crash-safe replacement of a data directory. The new directory is built next to the old one and then
//! swapped in.
//!
//! ```text
//!   DIR.rebuilt/REBUILT = "building"         under construction; after a crash, the next run starts over
//!   DIR.rebuilt/REBUILT = "complete TOKEN"   synced; after a crash, the next run does only the steps below
//!   DIR <-> DIR.rebuilt                      atomic exchange (a rename if DIR does not exist)
//!   DIR.rebuilt -> DIR.before-STAMP          the old data is kept and never deleted
//!   DIR/REBUILT removed                      done
//! ```
//!
//! The caller chooses `TOKEN`, which identifies the run that built the directory, and `STAMP`, which names
//! the old data.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hearth_disk::durable;

/// Name of the marker file in a rebuilt directory.
const MARKER_FILE: &str = "REBUILT";
const BUILDING: &str = "building";
const COMPLETE: &str = "complete ";
/// Maximum number of names tried for the directory that keeps the old data.
const MAX_NAME_ATTEMPTS: u32 = 1000;

/// The progress of a rebuild, as recorded in the marker file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Marker {
    /// There is no marker: the directory was not rebuilt, or the rebuild has finished.
    None,
    Building,
    /// Fully built and synced. Holds the token of the run that built it.
    Complete(String),
}

/// A failed operation on a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} `{path}`")]
pub struct DataDirError {
    /// The operation, as a verb phrase.
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// Returns a closure for `map_err` that adds the operation and the path to an I/O error.
pub(crate) fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError { action, path, source }
}

/// Returns the path of the staging directory in which the replacement for `dir` is built.
pub(crate) fn staging_path(dir: &Path) -> PathBuf {
    with_suffix(dir, ".rebuilt")
}

fn with_suffix(dir: &Path, suffix: &str) -> PathBuf {
    let mut name = dir.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Reads the marker in `dir`. Any text other than `complete TOKEN` counts as still building.
pub(crate) fn read_marker(dir: &Path) -> Result<Marker, DataDirError> {
    let path = dir.join(MARKER_FILE);
    match fs::read_to_string(&path) {
        Ok(text) => match text.trim().strip_prefix(COMPLETE) {
            Some(token) => Ok(Marker::Complete(token.to_owned())),
            None => Ok(Marker::Building),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Marker::None),
        Err(error) => Err(io_error("read", &path)(error)),
    }
}

/// Whether `dir` is empty or does not exist.
pub(crate) fn is_empty(dir: &Path) -> Result<bool, DataDirError> {
    match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(io_error("inspect", dir)(error)),
    }
}

/// Creates an empty staging directory for `dir`, deleting anything that an interrupted run left there.
pub(crate) fn create_staging(dir: &Path) -> Result<PathBuf, DataDirError> {
    let staging = staging_path(dir);
    durable::remove_dir_all(&staging).map_err(io_error("remove", &staging))?;
    durable::create_dir_all(&staging, durable::DEFAULT_DIR_MODE)
        .map_err(io_error("create the directory", &staging))?;
    write(&staging.join(MARKER_FILE), BUILDING)?;
    Ok(staging)
}

/// Syncs a fully built staging directory and then marks it complete. The order ensures that a crash never
/// leaves a complete marker on incomplete data.
pub(crate) fn mark_complete(staging: &Path, token: &str) -> Result<(), DataDirError> {
    durable::sync_tree(staging).map_err(io_error("sync", staging))?;
    write(&staging.join(MARKER_FILE), &format!("{COMPLETE}{token}\n"))
}

/// Replaces `dir` with its staging directory if that is complete. Safe to repeat after a crash at any point.
///
/// The old data moves to a directory with `stamp` in its name. Returns that directory, or `None` if there was
/// no old data to move.
pub(crate) fn swap_in(dir: &Path, stamp: &str) -> Result<Option<PathBuf>, DataDirError> {
    let staging = staging_path(dir);
    if let Marker::Complete(_) = read_marker(&staging)? {
        if !dir.exists() {
            rename(&staging, dir)?;
        } else {
            let was_exchanged = exchange(&staging, dir)?;
            if !was_exchanged {
                // The file system has no atomic exchange. A crash between these two renames leaves no `dir`,
                // and the next run then only renames the staging directory.
                let old_data_dir = set_aside(dir, stamp)?;
                rename(&staging, dir)?;
                remove_marker(dir)?;
                return Ok(Some(old_data_dir));
            }
        }
    }
    // After an exchange, in this run or an interrupted one, the old data is at the staging path. An
    // incomplete build that is still there is moved aside in the same way.
    let mut old_data_dir = None;
    if staging.exists() {
        if is_empty(&staging)? {
            fs::remove_dir(&staging)
                .and_then(|()| durable::sync_parent(&staging))
                .map_err(io_error("remove", &staging))?;
        } else {
            let new_path = unused_path(dir, stamp);
            rename(&staging, &new_path)?;
            old_data_dir = Some(new_path);
        }
    }
    remove_marker(dir)?;
    Ok(old_data_dir)
}

/// Renames `dir` to an unused name that contains `stamp`, and returns the new path.
pub(crate) fn set_aside(dir: &Path, stamp: &str) -> Result<PathBuf, DataDirError> {
    let new_path = unused_path(dir, stamp);
    rename(dir, &new_path)?;
    Ok(new_path)
}

/// Removes the marker file.
pub(crate) fn remove_marker(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(MARKER_FILE);
    durable::remove_file(&path).map_err(io_error("remove", &path))
}

fn rename(from: &Path, to: &Path) -> Result<(), DataDirError> {
    durable::rename(from, to).map_err(io_error("rename", from))
}

/// Atomically exchanges two directories. Returns `false` if the file system does not support that.
fn exchange(staging: &Path, dir: &Path) -> Result<bool, DataDirError> {
    durable::exchange(staging, dir).map_err(io_error("swap in the rebuilt directory for", dir))
}

/// Returns `DIR.before-STAMP`, with a number appended if that name is taken. If all numbers are taken too,
/// returns the plain name.
fn unused_path(dir: &Path, stamp: &str) -> PathBuf {
    let plain = with_suffix(dir, &format!(".before-{stamp}"));
    if !plain.exists() {
        return plain;
    }
    (2..MAX_NAME_ATTEMPTS)
        .map(|n| with_suffix(dir, &format!(".before-{stamp}-{n}")))
        .find(|numbered| !numbered.exists())
        .unwrap_or(plain)
}

/// Writes a small file atomically and durably.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), DataDirError> {
    durable::write(path, text.as_bytes(), 0o666).map_err(io_error("write", path))
}

/// Copies the regular files in a directory. Subdirectories are skipped.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<(), DataDirError> {
    fs::create_dir_all(to).map_err(io_error("create the directory", to))?;
    for entry in fs::read_dir(from).map_err(io_error("inspect", from))? {
        let path = entry.map_err(io_error("inspect", from))?.path();
        if path.is_file()
            && let Some(name) = path.file_name()
        {
            fs::copy(&path, to.join(name)).map_err(io_error("copy", &path))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(path: &Path) -> String {
        fs::read_to_string(path).unwrap_or_default()
    }

    #[test]
    fn a_run_interrupted_at_any_step_is_finished_by_the_next() {
        for last_step in ["building", "complete", "exchanged", "renamed", "done"] {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().join("member");
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("data"), "old").unwrap();
            let build = || {
                let staging = create_staging(&dir).unwrap();
                fs::write(staging.join("data"), "new").unwrap();
                staging
            };

            // Take the steps by hand, up to the one after which the run is interrupted.
            let staging = build();
            if last_step == "building" {
                assert_eq!(read_marker(&staging_path(&dir)).unwrap(), Marker::Building);
                // The next run starts the build over.
                build();
            }
            mark_complete(&staging, "t").unwrap();
            assert_eq!(read_marker(&staging).unwrap(), Marker::Complete("t".into()));
            let old = root.path().join("member.before-now");
            if ["exchanged", "renamed", "done"].contains(&last_step) {
                exchange(&staging, &dir).unwrap();
            }
            if ["renamed", "done"].contains(&last_step) {
                fs::rename(&staging, &old).unwrap();
            }
            if last_step == "done" {
                remove_marker(&dir).unwrap();
            }

            // The next run finishes the swap.
            swap_in(&dir, "now").unwrap();
            assert_eq!(text(&dir.join("data")), "new", "{last_step}");
            assert_eq!(text(&old.join("data")), "old", "{last_step}");
            assert_eq!(read_marker(&dir).unwrap(), Marker::None, "{last_step}");
            assert!(!staging_path(&dir).exists(), "{last_step}");
        }
    }

    #[test]
    fn an_empty_or_missing_directory_is_replaced_without_keeping_a_copy() {
        for dir_exists in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().join("member");
            if dir_exists {
                fs::create_dir(&dir).unwrap();
            }
            let staging = create_staging(&dir).unwrap();
            fs::write(staging.join("data"), "new").unwrap();
            mark_complete(&staging, "t").unwrap();
            assert_eq!(swap_in(&dir, "now").unwrap(), None);
            assert_eq!(text(&dir.join("data")), "new");
            assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn an_incomplete_build_does_not_replace_the_data() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("member");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("data"), "old").unwrap();
        let staging = create_staging(&dir).unwrap();
        fs::write(staging.join("data"), "half").unwrap();
        swap_in(&dir, "now").unwrap();
        assert_eq!(text(&dir.join("data")), "old");
    }

    #[test]
    fn data_that_is_set_aside_twice_is_kept_twice() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("member");
        let old_dirs = ["first", "second"].map(|content| {
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("data"), content).unwrap();
            set_aside(&dir, "now").unwrap()
        });
        assert_eq!(old_dirs.map(|path| text(&path.join("data"))), ["first", "second"]);
    }

    #[test]
    fn an_unreadable_directory_or_marker_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join(MARKER_FILE);
        assert!(is_empty(&file).unwrap());
        // A regular file cannot be listed as a directory, and this content is not valid UTF-8.
        fs::write(&file, b"\xff").unwrap();
        is_empty(&file).unwrap_err();
        read_marker(root.path()).unwrap_err();
    }
}
