//! Progress output for uploads and downloads, and the temporary file that makes a download atomic.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_service::os::OpenOptionsExt;
use hearth_types::ErrorKind;

use crate::failure::fail;
use crate::output::Progress;

/// Shows progress in steps of 10 %. An empty transfer counts as complete.
pub(super) fn show_progress(progress: &mut Progress, label: &str, done_bytes: u64, total_bytes: u64) {
    let tenths = done_bytes
        .saturating_mul(10)
        .checked_div(total_bytes)
        .unwrap_or(10);
    progress.show(format!("{label}: {} %", tenths * 10));
}

/// The temporary file of a download in progress, next to its target. It is deleted on drop unless it was
/// committed.
pub(super) struct PartialDownload {
    pub(super) path: PathBuf,
    pub(super) file: File,
}

impl PartialDownload {
    pub(super) fn create(target: &Path, force: bool) -> Result<Self> {
        check_target(target, force)?;
        let path = target.with_file_name(format!(".hearth-download-{:016x}", rand::random::<u64>()));
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .with_context(|| format!("cannot write `{}`", target.display()))?;
        Ok(Self { path, file })
    }

    /// Syncs the file and renames it to `target`.
    pub(super) fn commit(self, target: &Path, force: bool) -> Result<()> {
        let write_error = || format!("cannot write `{}`", target.display());
        // Another program may have created `target` during the download, so check again. Do the slow sync
        // first, to keep the window between the check and the rename short.
        durable::sync_file(&self.file).with_context(write_error)?;
        check_target(target, force)?;
        durable::commit(&self.file, &self.path, target).with_context(write_error)
    }
}

impl Drop for PartialDownload {
    fn drop(&mut self) {
        // After a commit, the file no longer exists under this name, and the removal fails harmlessly.
        let _ = fs::remove_file(&self.path);
    }
}

/// Fails if a download must not be written to `path`. `force` allows it to replace a regular file.
fn check_target(path: &Path, force: bool) -> Result<()> {
    let refuse = |kind, problem: &str, hint| Err(fail(kind, format!("`{}` {problem}", path.display()), hint));
    if path == Path::new("-") {
        return refuse(
            ErrorKind::InvalidArgument,
            "(standard output) is not supported",
            "name a file",
        );
    }
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.is_file() => {
            refuse(ErrorKind::InvalidArgument, "is not a regular file", "name a file")
        }
        Ok(_) if !force => refuse(
            ErrorKind::AlreadyExists,
            "already exists",
            "choose another name, or replace it with --force",
        ),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_survives_a_power_cut() {
        // `begin` runs this test again under `strace`, and checks that the traced writes were durable when
        // they were acknowledged. Only that second run gets a scenario.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let target = scenario.dir().join("volume.raw");
        let force = false;
        let partial = PartialDownload::create(&target, force).unwrap();
        partial.file.set_len(512).unwrap();
        partial.commit(&target, force).unwrap();
        scenario.acknowledge("keep");
    }
}
