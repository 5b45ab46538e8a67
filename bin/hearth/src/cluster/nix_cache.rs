//! Publishes the Nix binary cache from which the NixOS installer copies a machine's system.
//!
//! The cache is a flat one, as `nix copy --to file://DIRECTORY` writes it: `nix-cache-info`, a `HASH.narinfo`
//! for each store path, and the archives in `nar/`. The installer verifies it against a hash in its own image.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_disk::{Space, durable};
use hearth_text::format::rounded_size;
use hearth_types::ErrorKind;
use kindling_client::manifest::is_nix_cache_file;

use crate::failure::fail;

const ARCHIVE_DIRECTORY: &str = "nar";
const FILE_MODE: u32 = 0o644;

/// Copies the cache in `source` over the one in `target`, and returns the relative paths of its files.
///
/// The files of an earlier cache stay, because its installer is served until the new one is complete.
pub(super) fn copy(source: &Path, target: &Path) -> Result<BTreeSet<PathBuf>> {
    let archives = target.join(ARCHIVE_DIRECTORY);
    durable::create_dir_all(&archives, durable::DEFAULT_DIR_MODE)
        .with_context(|| format!("cannot create the directory `{}`", archives.display()))?;
    let mut files = list(source).with_context(|| format!("cannot read `{}`", source.display()))?;
    files.retain(|file| file.to_str().is_some_and(is_nix_cache_file));
    check_room(target, bytes_needed(source, target, &files)?)?;
    for file in &files {
        let from = source.join(file);
        // Others write to the same file system meanwhile.
        check_room(target, size_of_file(&from)?)?;
        copy_file(&from, &target.join(file))
            .with_context(|| format!("cannot copy `{}` to `{}`", from.display(), target.display()))?;
    }
    Ok(files)
}

/// Returns by how much `target` grows at most while `files` are copied. A file that is replaced exists twice
/// for a moment.
fn bytes_needed(source: &Path, target: &Path, files: &BTreeSet<PathBuf>) -> Result<u64> {
    let mut added_bytes = 0_u64;
    let mut largest_replaced_bytes = 0;
    for file in files {
        let new_bytes = size_of_file(&source.join(file))?;
        let old_bytes = fs::metadata(target.join(file)).map_or(0, |metadata| metadata.len());
        added_bytes = added_bytes.saturating_add(new_bytes.saturating_sub(old_bytes));
        largest_replaced_bytes = largest_replaced_bytes.max(old_bytes);
    }
    Ok(added_bytes.saturating_add(largest_replaced_bytes))
}

fn size_of_file(path: &Path) -> Result<u64> {
    let metadata = fs::metadata(path).with_context(|| format!("cannot read `{}`", path.display()))?;
    Ok(metadata.len())
}

/// Fails if writing `bytes` to `target` would use the reserve that guests and the stores need.
fn check_room(target: &Path, bytes: u64) -> Result<()> {
    match Space::of(target) {
        Some(space) if !space.has_room(bytes) => Err(fail(
            ErrorKind::ResourceExhausted,
            format!(
                "the machines' systems need {} in `{}`, which has {} free and must keep {} in reserve",
                rounded_size(bytes),
                target.display(),
                rounded_size(space.free_bytes),
                rounded_size(space.reserve_bytes())
            ),
            "free some space on that file system, and publish again",
        )),
        _ => Ok(()),
    }
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    durable::write_via(&to.with_extension("new"), to, FILE_MODE, |file| {
        io::copy(&mut source, file)
    })?;
    Ok(())
}

/// Deletes the files of the cache in `target` that are not among `current`.
pub(super) fn prune(target: &Path, current: &BTreeSet<PathBuf>) -> Result<()> {
    if !target.exists() {
        return Ok(());
    }
    let files = list(target).with_context(|| format!("cannot read `{}`", target.display()))?;
    for outdated in files.difference(current) {
        let path = target.join(outdated);
        fs::remove_file(&path).with_context(|| format!("cannot delete `{}`", path.display()))?;
    }
    Ok(())
}

/// Returns the relative paths of the files in a cache's two directories.
fn list(cache: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut files = BTreeSet::new();
    for directory in ["", ARCHIVE_DIRECTORY] {
        for entry in fs::read_dir(cache.join(directory))? {
            let entry = entry?;
            if !entry.path().is_dir() {
                files.insert(Path::new(directory).join(entry.file_name()));
            }
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use kindling_client::manifest::NIX_CACHE_INFO;

    use super::*;

    #[test]
    fn a_copy_that_fails_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let target = dir.path().join("target");
        fs::create_dir_all(source.join(ARCHIVE_DIRECTORY)).unwrap();
        let file = File::create(source.join(NIX_CACHE_INFO)).unwrap();

        // The file is sparse.
        file.set_len(Space::of(dir.path()).unwrap().total_bytes).unwrap();
        let error = copy(&source, &target).unwrap_err();
        assert!(error.to_string().contains("in reserve"), "{error}");
        assert_eq!(list(&target).unwrap(), BTreeSet::new());

        // A file cannot replace a directory.
        file.set_len(1).unwrap();
        fs::create_dir(target.join(NIX_CACHE_INFO)).unwrap();
        let error = copy(&source, &target).unwrap_err();
        assert!(error.to_string().contains("cannot copy"), "{error}");
        assert_eq!(list(&target).unwrap(), BTreeSet::new());
    }
}
