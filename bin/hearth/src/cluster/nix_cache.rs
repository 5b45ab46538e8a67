//! Publishes the Nix binary cache from which the NixOS installer copies a machine's system.
//!
//! The cache is a flat one, as `nix copy --to file://DIRECTORY` writes it: `nix-cache-info`, a `HASH.narinfo`
//! for each store path, and the archives in `nar/`. The installer verifies it against a hash in its own image.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use kindling_client::manifest::is_nix_cache_file;

const ARCHIVE_DIRECTORY: &str = "nar";

/// Copies the cache in `source` over the one in `target`, and returns the relative paths of its files.
///
/// The files of an earlier cache stay, because its installer is served until the new one is complete.
pub(super) fn copy(source: &Path, target: &Path) -> Result<BTreeSet<PathBuf>> {
    let archives = target.join(ARCHIVE_DIRECTORY);
    durable::create_dir_all(&archives, durable::DEFAULT_DIR_MODE)
        .with_context(|| format!("cannot create the directory `{}`", archives.display()))?;
    let mut files = list(source).with_context(|| format!("cannot read `{}`", source.display()))?;
    files.retain(|file| file.to_str().is_some_and(is_nix_cache_file));
    for file in &files {
        let from = source.join(file);
        copy_file(&from, &target.join(file))
            .with_context(|| format!("cannot copy `{}` to `{}`", from.display(), target.display()))?;
    }
    Ok(files)
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let temp_path = to.with_extension("new");
    let mut temp_file = File::create(&temp_path)?;
    io::copy(&mut File::open(from)?, &mut temp_file)?;
    durable::commit(&temp_file, &temp_path, to)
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
