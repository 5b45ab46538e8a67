//! `hearth volume upload` and `hearth volume download`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_service::os::OpenOptionsExt;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::Volume;
use serde::Serialize;

use super::Env;
use super::image::checksum;
use crate::cli::{VolumeDownload, VolumeUpload};
use crate::failure::fail;
use crate::output::{Progress, bytes};

/// Shows progress in steps of 10 %.
pub(super) fn show_progress(progress: &mut Progress, label: &str, done_bytes: u64, total: u64) {
    let tenths = done_bytes.saturating_mul(10).checked_div(total).unwrap_or(10);
    progress.show(format!("{label}: {} %", tenths * 10));
}

pub(super) async fn upload(
    client: &PlasmaClient,
    project: &Name,
    name: &Name,
    args: &VolumeUpload,
) -> Result<Volume> {
    // Report a missing volume before spending time on the file's checksum.
    client.get_volume(project, name).await?;
    if let Some(value) = &args.checksum {
        let file_name = args.file.file_name().unwrap_or_default().to_string_lossy();
        let expected = checksum::resolve(value, None, &file_name).await?;
        checksum::verify(&expected, &args.file).await?;
    }
    let flattened = if args.raw {
        None
    } else {
        let compact = false;
        super::local_disk::flatten_if_needed(&args.file, compact).await?
    };
    let file = flattened.as_ref().map_or(&args.file, |(path, _)| path);
    let label = format!("uploading into `{name}`");
    let progress = Mutex::new(Progress::new());
    let on_progress = move |done_bytes, total| {
        if let Ok(mut progress) = progress.lock() {
            show_progress(&mut progress, &label, done_bytes, total);
        }
    };
    Ok(client
        .upload_volume(project, name, file, args.raw, on_progress)
        .await?)
}

#[derive(Serialize)]
struct DownloadSummary<'a> {
    volume: &'a Name,
    file: String,
    size_bytes: u64,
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
            .open(&path);
        Ok(Self {
            path,
            file: file.with_context(|| format!("cannot write `{}`", target.display()))?,
        })
    }

    /// Syncs the file and renames it to `target`.
    pub(super) fn commit(self, target: &Path, force: bool) -> Result<()> {
        let write_error = || format!("cannot write `{}`", target.display());
        // Do the slow sync first, to keep the window between the check and the rename short.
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

fn check_target(path: &Path, force: bool) -> Result<()> {
    let refuse = |kind, problem: &str, hint| Err(fail(kind, format!("`{}` {problem}", path.display()), hint));
    match fs::symlink_metadata(path) {
        _ if path == Path::new("-") => refuse(
            ErrorKind::InvalidArgument,
            "(standard output) is not supported",
            "name a file",
        ),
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

pub(super) async fn download(
    env: &Env,
    client: &PlasmaClient,
    project: &Name,
    name: &Name,
    args: &VolumeDownload,
) -> Result<()> {
    let path = &args.file;
    let partial = PartialDownload::create(path, args.force)?;
    let label = format!("downloading `{name}`");
    let mut progress = Progress::new();
    let mut on_progress = |done_bytes, total| show_progress(&mut progress, &label, done_bytes, total);
    let size_bytes = client
        .download_volume(project, name, (&partial.file, path), &mut on_progress)
        .await?;
    drop(progress);
    partial.commit(path, args.force)?;
    let file = path.display().to_string();
    let fields = [
        ("volume", name.to_string()),
        ("file", file.clone()),
        ("size", bytes(size_bytes)),
    ];
    let summary = DownloadSummary {
        volume: name,
        file,
        size_bytes,
    };
    env.out.show(&summary, &fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_survives_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        let target = scenario.dir().join("volume.raw");
        let partial = PartialDownload::create(&target, false).unwrap();
        partial.file.set_len(512).unwrap();
        partial.commit(&target, false).unwrap();
        scenario.acknowledge("keep");
    }
}
