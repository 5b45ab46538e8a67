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

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hearth_disk::durable;

/// Name of the marker file in a rebuilt directory.
const MARK: &str = "REBUILT";
const BUILDING: &str = "building";
const COMPLETE: &str = "complete ";
/// Maximum number of names tried for the directory that keeps the old data.
const MAX_NAMES: u32 = 1000;

/// The progress of a rebuild, as recorded in the marker file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// There is no marker: the directory was not rebuilt, or the rebuild has finished.
    None,
    Building,
    /// Fully built and synced. Holds the token of the run that built it.
    Complete(String),
}

/// A failed operation on a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("cannot {what} `{path}`")]
pub struct FolderError {
    /// The operation, as a verb phrase.
    what: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// Returns a closure for `map_err` that adds the operation and the path to an I/O error.
pub(crate) fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FolderError {
    let path = path.to_owned();
    move |source| FolderError { what, path, source }
}

/// Returns the path of the staging directory in which the replacement for `dir` is built.
pub(crate) fn beside(dir: &Path) -> PathBuf {
    with_suffix(dir, ".rebuilt")
}

fn with_suffix(dir: &Path, suffix: &str) -> PathBuf {
    let mut name = dir.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

pub(crate) fn mark(dir: &Path) -> Result<Mark, FolderError> {
    let path = dir.join(MARK);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(text
            .trim()
            .strip_prefix(COMPLETE)
            .map_or(Mark::Building, |token| Mark::Complete(token.to_owned()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Mark::None),
        Err(error) => Err(failed("read", &path)(error)),
    }
}

/// Whether `dir` is empty or does not exist.
pub(crate) fn is_empty(dir: &Path) -> Result<bool, FolderError> {
    match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(failed("inspect", dir)(error)),
    }
}

/// Creates an empty staging directory for `dir`, deleting anything that an interrupted run left there.
pub(crate) fn begin(dir: &Path) -> Result<PathBuf, FolderError> {
    let part = beside(dir);
    durable::remove_dir_all(&part).map_err(failed("remove", &part))?;
    durable::create_dir_all(&part, durable::DEFAULT_DIR).map_err(failed("create the directory", &part))?;
    write(&part.join(MARK), BUILDING)?;
    Ok(part)
}

/// Syncs a fully built staging directory and then marks it complete. The order ensures that a crash never
/// leaves a complete marker on incomplete data.
pub(crate) fn complete(part: &Path, token: &str) -> Result<(), FolderError> {
    durable::sync_tree(part).map_err(failed("sync", part))?;
    write(&part.join(MARK), &format!("{COMPLETE}{token}\n"))
}

/// Replaces `dir` with its staging directory if that is complete. The old data moves to a directory with
/// `stamp` in its name, whose path is returned. Safe to repeat after a crash at any point.
pub(crate) fn put_in_place(dir: &Path, stamp: &str) -> Result<Option<PathBuf>, FolderError> {
    let part = beside(dir);
    if let Mark::Complete(_) = mark(&part)? {
        if !dir.exists() {
            rename(&part, dir)?;
        } else if !exchange(&part, dir)? {
            // The file system has no atomic exchange. A crash between these two renames leaves no `dir`,
            // which the next run handles in the branch above.
            let name = set_aside(dir, stamp)?;
            rename(&part, dir)?;
            forget_mark(dir)?;
            return Ok(Some(name));
        }
    }
    let mut kept = None;
    if part.exists() {
        if is_empty(&part)? {
            fs::remove_dir(&part)
                .and_then(|()| durable::sync_parent(&part))
                .map_err(failed("remove", &part))?;
        } else {
            let name = free_name(dir, stamp);
            rename(&part, &name)?;
            kept = Some(name);
        }
    }
    forget_mark(dir)?;
    Ok(kept)
}

/// Renames `dir` to an unused name that contains `stamp`, and returns the new path.
pub(crate) fn set_aside(dir: &Path, stamp: &str) -> Result<PathBuf, FolderError> {
    let name = free_name(dir, stamp);
    rename(dir, &name)?;
    Ok(name)
}

/// Removes the marker file.
pub(crate) fn forget_mark(dir: &Path) -> Result<(), FolderError> {
    let path = dir.join(MARK);
    durable::remove_file(&path).map_err(failed("remove", &path))
}

fn rename(from: &Path, to: &Path) -> Result<(), FolderError> {
    durable::rename(from, to).map_err(failed("rename", from))
}

/// Atomically exchanges two directories. Returns `false` if the file system does not support that.
fn exchange(part: &Path, dir: &Path) -> Result<bool, FolderError> {
    durable::exchange(part, dir).map_err(failed("swap in the rebuilt directory for", dir))
}

fn free_name(dir: &Path, stamp: &str) -> PathBuf {
    let first = with_suffix(dir, &format!(".before-{stamp}"));
    let others = (2..MAX_NAMES).map(|n| with_suffix(dir, &format!(".before-{stamp}-{n}")));
    std::iter::once(first.clone())
        .chain(others)
        .find(|name| !name.exists())
        .unwrap_or(first)
}

/// Writes a small file atomically and durably.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), FolderError> {
    durable::write(path, text.as_bytes(), 0o666).map_err(failed("write", path))
}

/// Copies the regular files in a directory. Subdirectories are skipped.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<(), FolderError> {
    fs::create_dir_all(to).map_err(failed("create the directory", to))?;
    for entry in fs::read_dir(from).map_err(failed("inspect", from))? {
        let path = entry.map_err(failed("inspect", from))?.path();
        if let (true, Some(name)) = (path.is_file(), path.file_name()) {
            fs::copy(&path, to.join(name)).map_err(failed("copy", &path))?;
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
    fn a_run_cut_off_anywhere_is_finished_by_the_next() {
        for cut in ["building", "complete", "exchanged", "renamed", "done"] {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().join("member");
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("data"), "old").unwrap();
            let build = || {
                let part = begin(&dir).unwrap();
                fs::write(part.join("data"), "new").unwrap();
                part
            };
            let part = build();
            if cut == "building" {
                assert_eq!(mark(&beside(&dir)).unwrap(), Mark::Building);
                build();
            }
            complete(&part, "t").unwrap();
            assert_eq!(mark(&part).unwrap(), Mark::Complete("t".into()));
            let old = root.path().join("member.before-now");
            if ["exchanged", "renamed", "done"].contains(&cut) {
                exchange(&part, &dir).unwrap();
            }
            if ["renamed", "done"].contains(&cut) {
                fs::rename(&part, &old).unwrap();
            }
            if cut == "done" {
                forget_mark(&dir).unwrap();
            }
            put_in_place(&dir, "now").unwrap();
            assert_eq!(text(&dir.join("data")), "new", "{cut}");
            assert_eq!(text(&old.join("data")), "old", "{cut}");
            assert_eq!(mark(&dir).unwrap(), Mark::None, "{cut}");
            assert!(!beside(&dir).exists(), "{cut}");
        }
    }

    #[test]
    fn an_empty_or_missing_place_is_simply_taken() {
        for there in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().join("member");
            if there {
                fs::create_dir(&dir).unwrap();
            }
            let part = begin(&dir).unwrap();
            fs::write(part.join("data"), "new").unwrap();
            complete(&part, "t").unwrap();
            assert_eq!(put_in_place(&dir, "now").unwrap(), None);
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
        let part = begin(&dir).unwrap();
        fs::write(part.join("data"), "half").unwrap();
        put_in_place(&dir, "now").unwrap();
        assert_eq!(text(&dir.join("data")), "old");
    }

    #[test]
    fn data_that_is_set_aside_twice_is_kept_twice() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("member");
        let kept = ["first", "second"].map(|content| {
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("data"), content).unwrap();
            set_aside(&dir, "now").unwrap()
        });
        assert_eq!(kept.map(|path| text(&path.join("data"))), ["first", "second"]);
    }

    #[test]
    fn what_cannot_be_read_is_neither_empty_nor_unmarked() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join(MARK);
        assert!(is_empty(&file).unwrap());
        fs::write(&file, b"\xff").unwrap();
        is_empty(&file).unwrap_err();
        mark(root.path()).unwrap_err();
    }
}
