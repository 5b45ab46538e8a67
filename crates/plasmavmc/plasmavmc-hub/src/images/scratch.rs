//! Files that pass through the image directory on their way between a client and a node.

use std::io;
use std::sync::Arc;

use plasmavmc_image::{Limits, MappedDisk, Options};
use sha2::{Digest, Sha256};

use super::{CONVERSION_TIMEOUT, CancelOnDrop, ImageError, ImageFiles, Incoming};

impl ImageFiles {
    /// Refuses a file that is larger than an image may be, or that has reached the disk's reserve.
    pub fn check_size(&self, bytes: u64) -> Result<(), ImageError> {
        match self.limits.max_bytes {
            max if bytes > max => Err(ImageError::TooLarge { max }),
            _ => Ok(hearth_disk::check_room(&self.folder)?),
        }
    }

    /// Unpacks and converts an upload into a volume of `volume_bytes`. The result lives as long as the upload.
    pub async fn map_disk(
        &self,
        upload: Incoming,
        volume_bytes: u64,
    ) -> Result<(Incoming, MappedDisk), ImageError> {
        self.convert(upload, volume_bytes, plasmavmc_image::map_disk)
            .await
    }

    /// Runs `work` on an upload, within the limits of a conversion.
    pub async fn convert<T: Send + 'static>(
        &self,
        upload: Incoming,
        max_disk_bytes: u64,
        work: fn(&std::path::Path, &Options<'_>) -> Result<T, plasmavmc_image::ImportError>,
    ) -> Result<(Incoming, T), ImageError> {
        let slot = self.conversions.clone().acquire_owned().await;
        let cancel = CancelOnDrop(Arc::default());
        let cancelled = cancel.0.clone();
        let max_file_bytes = self.limits.max_bytes;
        let work = tokio::task::spawn_blocking(move || {
            let _slot = slot;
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
            let disk = work(&upload.path, &options);
            disk.map(|disk| (upload, disk))
        });
        match work.await.map_err(io::Error::other)? {
            Err(plasmavmc_image::ImportError::Io(error)) => Err(error.into()),
            outcome => Ok(outcome?),
        }
    }
}

impl Incoming {
    /// Takes the size and digest of a file that was written directly. Blocks.
    pub fn measure(&mut self) -> io::Result<()> {
        let mut hash = Sha256::new();
        self.size_bytes = io::copy(&mut std::fs::File::open(&self.path)?, &mut hash)?;
        self.sha256 = hex::encode(hash.finalize());
        Ok(())
    }
}

/// Runs file operations on a thread of their own.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ImageError> {
    Ok(tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)??)
}
