//! `hearth volume upload` and `hearth volume download`.

use std::sync::Mutex;

use anyhow::Result;
use hearth_types::Name;
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::Volume;
use serde::Serialize;

use crate::cli::volume::{VolumeDownload, VolumeUpload};
use crate::commands::env::Env;
use crate::commands::file_transfer::{PartialDownload, show_progress};
use crate::commands::image::checksum;
use crate::commands::input::local_disk;
use crate::output::{Progress, bytes};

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
        let algorithm = None;
        let expected = checksum::resolve(value, algorithm, &file_name).await?;
        checksum::verify(&expected, &args.file).await?;
    }
    // A disk that is split across files is first converted into a single temporary file.
    let flattened = if args.raw {
        None
    } else {
        let compact = false;
        local_disk::flatten_if_needed(&args.file, compact).await?
    };
    let file = match &flattened {
        Some((temporary_file, _directory)) => temporary_file,
        None => &args.file,
    };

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
