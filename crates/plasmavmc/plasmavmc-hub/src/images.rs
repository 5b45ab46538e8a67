//! Content-addressed storage of image files on this server's disk.
//!
//! ```text
//! DATA/images/SHA256          a complete image file with this hash
//! DATA/images/SHA256.damaged  the same file, after a scrub has found it damaged
//! DATA/images/incoming/ID/    an upload in progress and its unpacked files; emptied at startup
//! DATA/images/.lock           held by the only server that uses the directory
//! ```
//!
//! An upload becomes an image file through a single rename, after it has been hashed, validated or converted,
//! and synced. A crash therefore never leaves a partial file under a hash. The other servers copy the file
//! from here ([`crate::image_replication`]).

pub mod scratch;
mod scrub;

use std::collections::BTreeSet;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use hearth_disk::durable;
use plasmavmc_client::types::ImageFormat;
use plasmavmc_image::{
    DataDisk, ImportError, Kind, Limits, Options, PreparedImage, Requirements, StoredFormat,
};
use sha2::{Digest, Sha256};
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::{Mutex, Semaphore};

pub use scratch::run_blocking;

/// Maximum number of uploads that are validated or converted concurrently; others wait.
const MAX_CONVERSIONS: usize = 2;
/// Time limit for unpacking and converting one upload.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(3600);
/// Size of the chunks sent to an agent (the protocol allows 1 MiB).
pub(crate) const FETCH_CHUNK_BYTES: usize = 256 << 10;

/// An upload fails if no data arrives for this long.
pub const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Limits on an image's file size and virtual disk size.
#[derive(Clone, Copy, Debug)]
pub struct ImageLimits {
    pub max_bytes: u64,
    pub max_virtual_bytes: u64,
}

/// Errors from receiving or inspecting an upload. The upload's temporary files are removed in every case.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("the image exceeds this server's limit of {max} bytes")]
    TooLarge { max: u64 },
    #[error("the image's SHA-256 is {actual}, not {expected}: it was modified or truncated in transit")]
    Checksum { expected: String, actual: String },
    #[error("the upload was interrupted after {bytes} bytes: {reason}")]
    Interrupted { bytes: u64, reason: String },
    #[error(transparent)]
    Content(#[from] ImportError),
    #[error("cannot write the image to disk")]
    Disk(#[from] std::io::Error),
}

/// A validated upload and the properties detected in it.
#[derive(Debug)]
pub struct InspectedImage {
    /// The file to store: the upload itself, or the result of converting it.
    pub file: StagedUpload,
    pub format: ImageFormat,
    pub virtual_size_bytes: u64,
    /// The upload's formats, outermost first.
    pub layers: Vec<&'static str>,
    pub warnings: Vec<String>,
    pub kind: Kind,
    pub requirements: Requirements,
    /// The further disks of an appliance, which is an upload with several disks.
    pub data_disks: Vec<InspectedDisk>,
}

/// An additional disk of an appliance.
#[derive(Debug)]
pub struct InspectedDisk {
    /// `None` for an empty disk.
    pub file: Option<DiskFile>,
    pub size_bytes: u64,
}

/// A synced file in the directory of a [`StagedUpload`].
#[derive(Debug)]
pub struct DiskFile {
    path: PathBuf,
    pub format: ImageFormat,
    pub sha256: String,
    pub size_bytes: u64,
}

impl DiskFile {
    /// Hashes and syncs a prepared file.
    fn from_prepared(prepared: &PreparedImage) -> std::io::Result<Self> {
        let mut file = std::fs::File::open(&prepared.path)?;
        let mut hash = Sha256::new();
        let size_bytes = std::io::copy(&mut file, &mut hash)?;
        durable::sync_file(&file)?;
        Ok(Self {
            path: prepared.path.clone(),
            format: image_format(prepared.format),
            sha256: hex::encode(hash.finalize()),
            size_bytes,
        })
    }
}

const fn image_format(format: StoredFormat) -> ImageFormat {
    match format {
        StoredFormat::Qcow2 => ImageFormat::Qcow2,
        StoredFormat::Raw => ImageFormat::Raw,
    }
}

/// The directory of image files. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ImageFiles {
    dir: PathBuf,
    limits: ImageLimits,
    /// Exclusive file lock on the directory, held for the lifetime of this server.
    _lock: Arc<std::fs::File>,
    /// Held while an image file and its record are added or removed together, so that a deletion cannot
    /// remove a file that an import is about to reference.
    pub change_lock: Arc<Mutex<()>>,
    /// Limits the number of concurrent conversions to [`MAX_CONVERSIONS`].
    conversions: Arc<Semaphore>,
    /// The hashes of the damaged files that could not be set aside, as on a disk that has become read-only.
    damaged_in_place: Arc<std::sync::Mutex<BTreeSet<String>>>,
}

/// An uploaded file that has not been stored as an image yet. It has its own directory, which is removed on
/// drop.
#[derive(Debug)]
pub struct StagedUpload {
    directory: PathBuf,
    path: PathBuf,
    /// The hash and the size are empty and 0 until the file has been written.
    pub sha256: String,
    pub size_bytes: u64,
}

impl Drop for StagedUpload {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.directory) {
            tracing::warn!(path = %self.directory.display(), %error, "cannot delete an unfinished upload; it is removed at the next start");
        }
    }
}

async fn remove_if_present(path: &Path) -> std::io::Result<()> {
    match fs::remove_file(path).await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Cancels a blocking conversion when the request's future is dropped.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl ImageFiles {
    /// Opens and locks the image directory, and removes the remains of interrupted uploads.
    pub async fn open(data_dir: &Path, limits: ImageLimits) -> std::io::Result<Self> {
        let dir = data_dir.join("images");
        durable::create_dir_all(&dir, durable::DEFAULT_DIR_MODE)?;
        let lock = std::fs::File::create(dir.join(".lock"))?;
        lock.try_lock().map_err(|error| match error {
            std::fs::TryLockError::WouldBlock => std::io::Error::new(
                std::io::ErrorKind::ResourceBusy,
                "another server uses it; give each server its own",
            ),
            std::fs::TryLockError::Error(error) => error,
        })?;
        let incoming = dir.join("incoming");
        match fs::remove_dir_all(&incoming).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        fs::create_dir_all(&incoming).await?;
        Ok(Self {
            dir,
            limits,
            _lock: Arc::new(lock),
            change_lock: Arc::new(Mutex::new(())),
            conversions: Arc::new(Semaphore::new(MAX_CONVERSIONS)),
            damaged_in_place: Arc::default(),
        })
    }

    pub fn path(&self, sha256: &str) -> PathBuf {
        self.dir.join(sha256)
    }

    /// Creates an empty upload file in a new directory. This is synchronous, so that a cancelled request
    /// cannot leave the directory behind before its drop guard exists.
    pub fn begin_upload(&self) -> std::io::Result<(StagedUpload, std::fs::File)> {
        let directory = self.dir.join("incoming").join(uuid::Uuid::now_v7().to_string());
        std::fs::DirBuilder::new().mode(0o700).create(&directory)?;
        let upload = StagedUpload {
            path: directory.join("upload"),
            directory,
            sha256: String::new(),
            size_bytes: 0,
        };
        let file = std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&upload.path)?;
        Ok((upload, file))
    }

    /// Writes an upload to disk and verifies its hash. It becomes an image file only after [`Self::commit`].
    pub async fn receive<E: std::fmt::Display>(
        &self,
        body: impl Stream<Item = Result<Bytes, E>>,
        expected_sha256: &str,
    ) -> Result<StagedUpload, ImageError> {
        let upload = self.receive_unverified(body).await?;
        if upload.sha256 != expected_sha256 {
            return Err(ImageError::Checksum {
                expected: expected_sha256.to_owned(),
                actual: upload.sha256.clone(),
            });
        }
        Ok(upload)
    }

    /// Like [`Self::receive`], for an upload whose SHA-256 is not known in advance.
    pub async fn receive_unverified<E: std::fmt::Display>(
        &self,
        body: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<StagedUpload, ImageError> {
        let (mut upload, file) = self.begin_upload()?;
        let mut file = File::from_std(file);
        let mut hash = Sha256::new();
        let mut received_bytes = 0_u64;
        let mut body = std::pin::pin!(body);
        while let Some(chunk) = next_chunk(&mut body, received_bytes).await? {
            let chunk = chunk.map_err(|error| ImageError::Interrupted {
                bytes: received_bytes,
                reason: error.to_string(),
            })?;
            received_bytes += chunk.len() as u64;
            self.check_size(received_bytes)?;
            hash.update(&chunk);
            file.write_all(&chunk).await?;
        }
        upload.sha256 = hex::encode(hash.finalize());
        file.flush().await?;
        upload.size_bytes = received_bytes;
        Ok(upload)
    }

    /// Validates an upload, and unpacks and converts it if it is not plain qcow2 or raw.
    pub async fn inspect(
        &self,
        upload: StagedUpload,
        declared_format: Option<ImageFormat>,
    ) -> Result<InspectedImage, ImageError> {
        let permit = self.conversions.clone().acquire_owned().await;
        let cancel_guard = CancelOnDrop(Arc::default());
        let cancelled = cancel_guard.0.clone();
        let limits = self.limits;
        let conversion = tokio::task::spawn_blocking(move || {
            // The thread holds the permit, because it may outlive a cancelled request.
            let _permit = permit;
            prepare(upload, declared_format, limits, &cancelled)
        });
        match conversion.await.map_err(std::io::Error::other)? {
            Ok(inspected) => Ok(inspected),
            Err(ImportError::Io(error)) => Err(ImageError::Disk(error)),
            Err(error) => Err(ImageError::Content(error)),
        }
    }

    /// Durably stores a received upload as an image file.
    pub async fn commit(&self, upload: StagedUpload) -> std::io::Result<()> {
        self.rename_into_place(&upload.path, &upload.sha256).await
    }

    async fn rename_into_place(&self, file: &Path, sha256: &str) -> std::io::Result<()> {
        let from = file.to_owned();
        let to = self.path(sha256);
        tokio::task::spawn_blocking(move || durable::rename(&from, &to)).await??;
        remove_if_present(&self.damaged_path(sha256)).await
    }

    /// Durably stores an inspected upload together with its data disks.
    pub async fn commit_with_data_disks(&self, inspected: InspectedImage) -> std::io::Result<()> {
        for file in inspected.data_disks.iter().filter_map(|disk| disk.file.as_ref()) {
            self.rename_into_place(&file.path, &file.sha256).await?;
        }
        self.commit(inspected.file).await
    }

    /// Deletes an image file. Succeeds if the file does not exist.
    pub async fn remove(&self, sha256: &str) -> std::io::Result<()> {
        remove_if_present(&self.damaged_path(sha256)).await?;
        remove_if_present(&self.path(sha256)).await
    }

    /// Streams an image file in chunks, starting at `offset`. Returns `None` if this server does not have the
    /// file.
    pub async fn read(
        &self,
        sha256: &str,
        offset: u64,
    ) -> std::io::Result<Option<impl Stream<Item = std::io::Result<Bytes>> + Send + use<>>> {
        if !is_sha256(sha256) {
            return Ok(None);
        }
        let mut file = match File::open(self.path(sha256)).await {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        file.seek(std::io::SeekFrom::Start(offset)).await?;
        Ok(Some(futures::stream::try_unfold(file, read_chunk)))
    }
}

/// Reads one chunk, and returns it together with the file for the next call. Returns `None` at the end of the
/// file.
async fn read_chunk(mut file: File) -> std::io::Result<Option<(Bytes, File)>> {
    let mut chunk = bytes::BytesMut::with_capacity(FETCH_CHUNK_BYTES);
    while chunk.len() < FETCH_CHUNK_BYTES {
        let read_bytes = file.read_buf(&mut chunk).await?;
        if read_bytes == 0 {
            break;
        }
    }
    if chunk.is_empty() {
        return Ok(None);
    }
    Ok(Some((chunk.freeze(), file)))
}

/// The blocking part of [`ImageFiles::inspect`].
fn prepare(
    mut upload: StagedUpload,
    declared_format: Option<ImageFormat>,
    limits: ImageLimits,
    cancelled: &AtomicBool,
) -> Result<InspectedImage, ImportError> {
    let options = Options {
        declared: declared_format.map(|format| match format {
            ImageFormat::Qcow2 => StoredFormat::Qcow2,
            ImageFormat::Raw => StoredFormat::Raw,
        }),
        limits: Limits {
            max_file_bytes: limits.max_bytes,
            max_disk_bytes: limits.max_virtual_bytes,
            timeout: CONVERSION_TIMEOUT,
        },
        work_dir: &upload.directory,
        cancelled,
    };
    let prepared = plasmavmc_image::prepare(&upload.path, &options)?;
    if prepared.path != upload.path {
        // The upload was unpacked or converted, so the resulting file takes its place.
        let converted = DiskFile::from_prepared(&prepared)?;
        upload.path = converted.path;
        upload.sha256 = converted.sha256;
        upload.size_bytes = converted.size_bytes;
    }
    let mut data_disks = Vec::new();
    for disk in &prepared.data_disks {
        let (file, size_bytes) = match disk {
            DataDisk::Image(disk) => (Some(DiskFile::from_prepared(disk)?), disk.virtual_size_bytes),
            DataDisk::Empty(size_bytes) => (None, *size_bytes),
        };
        data_disks.push(InspectedDisk { file, size_bytes });
    }
    // Do the slow sync here, so that it does not happen in `commit` while the change lock is held.
    durable::sync_path(&upload.path)?;
    Ok(InspectedImage {
        file: upload,
        format: image_format(prepared.format),
        virtual_size_bytes: prepared.virtual_size_bytes,
        layers: prepared.layers,
        warnings: prepared.warnings,
        kind: prepared.kind,
        requirements: prepared.requirements,
        data_disks,
    })
}

/// Returns the next chunk of an upload, or an error after [`UPLOAD_IDLE_TIMEOUT`] without data.
async fn next_chunk<T>(
    body: &mut (impl Stream<Item = T> + Unpin),
    received_bytes: u64,
) -> Result<Option<T>, ImageError> {
    let idle_error = |_| ImageError::Interrupted {
        bytes: received_bytes,
        reason: format!("no data received for {} seconds", UPLOAD_IDLE_TIMEOUT.as_secs()),
    };
    tokio::time::timeout(UPLOAD_IDLE_TIMEOUT, body.next())
        .await
        .map_err(idle_error)
}

/// Returns whether `text` is 64 lowercase hexadecimal digits. A hash must pass this check before it is used
/// in a path.
pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
#[path = "images_tests.rs"]
mod tests;
