//! Temporary files in the image directory, used for uploads and downloads between a client and a node.

use std::io;
use std::sync::Arc;

use plasmavmc_image::{Limits, MappedDisk, Options};
use sha2::{Digest, Sha256};

use super::{CONVERSION_TIMEOUT, CancelOnDrop, ImageError, ImageFiles, StagedUpload};

impl ImageFiles {
    /// Fails if `bytes` exceeds the maximum image size, or if the disk's free space has fallen to its
    /// reserve.
    pub fn check_size(&self, bytes: u64) -> Result<(), ImageError> {
        let max = self.limits.max_bytes;
        if bytes > max {
            return Err(ImageError::TooLarge { max });
        }
        Ok(hearth_disk::check_free_space(&self.dir)?)
    }

    /// Unpacks an upload and maps it onto a volume of `volume_bytes`. The mapped disk is valid only until the
    /// returned upload is dropped.
    pub async fn map_disk(
        &self,
        upload: StagedUpload,
        volume_bytes: u64,
    ) -> Result<(StagedUpload, MappedDisk), ImageError> {
        self.convert(upload, volume_bytes, plasmavmc_image::map_disk)
            .await
    }

    /// Runs `work` on an upload in a blocking thread, subject to the concurrency, size and time limits of
    /// image conversions.
    pub async fn convert<T: Send + 'static>(
        &self,
        upload: StagedUpload,
        max_disk_bytes: u64,
        work: fn(&std::path::Path, &Options<'_>) -> Result<T, plasmavmc_image::ImportError>,
    ) -> Result<(StagedUpload, T), ImageError> {
        let permit = self.conversions.clone().acquire_owned().await;
        let cancel_guard = CancelOnDrop(Arc::default());
        let cancelled = cancel_guard.0.clone();
        let max_file_bytes = self.limits.max_bytes;
        let conversion = tokio::task::spawn_blocking(move || {
            // The thread holds the permit, because it may outlive a cancelled request.
            let _permit = permit;
            let options = Options {
                declared: None,
                limits: Limits {
                    max_file_bytes,
                    max_disk_bytes,
                    timeout: CONVERSION_TIMEOUT,
                },
                work_dir: &upload.directory,
                cancelled: &cancelled,
            };
            let result = work(&upload.path, &options);
            result.map(|output| (upload, output))
        });
        match conversion.await.map_err(io::Error::other)? {
            Ok(converted) => Ok(converted),
            Err(plasmavmc_image::ImportError::Io(error)) => Err(ImageError::Disk(error)),
            Err(error) => Err(ImageError::Content(error)),
        }
    }
}

impl StagedUpload {
    /// Computes the size and SHA-256 of a file that was written directly to its path. This call blocks.
    pub fn measure(&mut self) -> io::Result<()> {
        let mut hash = Sha256::new();
        self.size_bytes = io::copy(&mut std::fs::File::open(&self.path)?, &mut hash)?;
        self.sha256 = hex::encode(hash.finalize());
        Ok(())
    }
}

/// Runs file operations on a blocking thread.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ImageError> {
    let result = tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?;
    Ok(result?)
}
