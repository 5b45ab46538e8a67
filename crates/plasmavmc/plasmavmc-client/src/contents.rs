//! Uploads and downloads the contents of volumes, and creates images from VMs.
//!
//! Contents travel in Hearth's sparse encoding: a stream of extents (offset and data) that leaves out zeros
//! and ends with a checksum.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use hearth_service::os::FileExt;
use hearth_types::{Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::images::{ImageName, ProjectImage};
use crate::sparse::{Decoder, Encoder};
use crate::types::Volume;
use crate::{ClientError, PlasmaClient};

/// Number of bytes read from a file at a time.
const READ_CHUNK_BYTES: u64 = 1 << 20;
/// Zeros are not sent, so a long run of them would leave the connection idle. During such a run, a keep-alive
/// is sent whenever the file offset is a multiple of this value.
const KEEP_ALIVE_INTERVAL_BYTES: u64 = 64 << 20;

/// The parameters of an upload into a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
#[non_exhaustive]
pub struct VolumeUploadQuery {
    /// Write the bytes as they are. By default, disk images and packed files are converted, and files that are known
    /// not to be disks are refused.
    pub raw: bool,
    /// The body is in Hearth's sparse encoding, which has its own checksum.
    pub sparse: bool,
    /// SHA-256 of the body, 64 hexadecimal digits. An upload that does not match is refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[param(nullable = false)]
    pub sha256: Option<String>,
}

/// The parameters of a download from a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
#[non_exhaustive]
pub struct VolumeDownloadQuery {
    /// Respond in Hearth's sparse encoding, which leaves out zeros and ends with a checksum.
    pub sparse: bool,
}

/// A request to make an image of a VM's root disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ImageCreate {
    /// Name of the new image.
    #[schema(pattern = "^[a-z]([a-z0-9.-]{0,61}[a-z0-9])?$")]
    pub name: String,
    /// Name of the VM, running or stopped.
    pub vm: String,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

fn contents_path(project: &Name, volume: &Name) -> String {
    format!("/v1/projects/{project}/volumes/{volume}/contents")
}

/// Converts a file or block device to the sparse encoding, without reading its holes.
struct FileEncoder {
    file: File,
    size_bytes: u64,
    offset: u64,
    /// `None` once the end of the stream has been returned.
    encoder: Option<Encoder>,
}

impl FileEncoder {
    fn open(path: &Path) -> io::Result<Self> {
        let kind = std::fs::metadata(path)?.file_type();
        #[cfg(unix)]
        let is_device = std::os::unix::fs::FileTypeExt::is_block_device(&kind);
        #[cfg(not(unix))]
        let is_device = false;
        if !kind.is_file() && !is_device {
            return Err(io::Error::other(
                "it is neither a regular file nor a block device",
            ));
        }
        let mut file = File::open(path)?;
        let size_bytes = file.seek(SeekFrom::End(0))?;
        Ok(Self {
            file,
            size_bytes,
            offset: 0,
            encoder: Some(Encoder::new(size_bytes)),
        })
    }

    /// Returns the next piece of the encoded stream, which is empty for a chunk of zeros, or `None` after the
    /// last piece.
    fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        self.offset = self.next_data_offset();
        let length = READ_CHUNK_BYTES.min(self.size_bytes - self.offset);
        if length == 0 {
            // At the end of the file, the first call returns the stream's trailer, and later calls `None`.
            return Ok(self.encoder.take().map(Encoder::finish));
        }
        let Some(encoder) = &mut self.encoder else {
            return Ok(None);
        };
        let mut data = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut data, self.offset)?;
        let mut encoded = encoder.extent(self.offset, &data);
        if encoded.is_empty() && self.offset.is_multiple_of(KEEP_ALIVE_INTERVAL_BYTES) {
            encoded = encoder.keep_alive(self.offset);
        }
        self.offset += length;
        Ok(Some(encoded))
    }

    #[cfg(not(target_os = "linux"))]
    const fn next_data_offset(&self) -> u64 {
        self.offset
    }

    /// Returns the offset of the next chunk that may contain data.
    #[cfg(target_os = "linux")]
    fn next_data_offset(&self) -> u64 {
        use nix::unistd::{Whence, lseek};
        let Ok(offset) = i64::try_from(self.offset) else {
            return self.offset;
        };
        match lseek(&self.file, offset, Whence::SeekData) {
            Ok(data_offset) => {
                // Round down to the start of a chunk.
                let chunk_start = data_offset.unsigned_abs() / READ_CHUNK_BYTES * READ_CHUNK_BYTES;
                chunk_start.clamp(self.offset, self.size_bytes)
            }
            // The rest of the file is a hole.
            Err(nix::Error::ENXIO) => self.size_bytes,
            // The file system cannot report holes, so read everything.
            Err(_) => self.offset,
        }
    }
}

impl PlasmaClient {
    /// Replaces a volume's contents with a file; see [`VolumeUploadQuery::raw`]. `progress` receives the
    /// bytes read and the total. The volume is unchanged unless the call succeeds. The call has no timeout.
    pub async fn upload_volume(
        &self,
        project: &Name,
        volume: &Name,
        path: &Path,
        raw: bool,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<Volume, ClientError> {
        let file = FileEncoder::open(path).map_err(|source| ClientError::File {
            path: path.to_owned(),
            source,
        })?;
        let progress: Arc<dyn Fn(u64, u64) + Send + Sync> = Arc::new(progress);
        // Each step moves the encoder to a blocking thread, which reads one piece and hands the encoder back.
        let body = futures::stream::try_unfold(file, move |mut file| {
            let progress = progress.clone();
            let read = tokio::task::spawn_blocking(move || {
                let piece = file.next_piece()?;
                progress(file.offset, file.size_bytes);
                io::Result::Ok(piece.map(|piece| (piece, file)))
            });
            async { read.await.map_err(io::Error::other)? }
        });
        let query = VolumeUploadQuery {
            raw,
            sparse: true,
            sha256: None,
        };
        let request = self
            .rest
            .streaming_request(Method::PUT, &contents_path(project, volume));
        let request = request
            .query(&query)
            .header("content-type", "application/octet-stream");
        self.mutate(
            "uploading into a volume",
            request.body(reqwest::Body::wrap_stream(body)),
        )
        .await
    }

    /// Writes a volume's contents into an empty file, as a raw disk with holes for zeros, and returns the
    /// disk's size. The file is valid only if the call succeeds. The call has no timeout.
    ///
    /// `destination` is the open file and its path, which is used only in error messages. `progress` receives
    /// the position and the total.
    pub async fn download_volume(
        &self,
        project: &Name,
        volume: &Name,
        destination: (&File, &Path),
        progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<u64, ClientError> {
        let (file, path) = destination;
        let write_error = |error| ClientError::Setup(format!("cannot write `{}`: {error}", path.display()));
        let decode_error = |error| {
            self.transport_error(format!(
                "the download failed on the node or on the way ({error}); try again"
            ))
        };
        let request = self
            .rest
            .streaming_request(Method::GET, &contents_path(project, volume));
        let mut response = self
            .send(request.query(&VolumeDownloadQuery { sparse: true }))
            .await?;
        let mut decoder = Decoder::default();
        // If the body ends early, `finish` below reports the truncated stream.
        while let Ok(Some(bytes)) = response.chunk().await {
            decoder.push(&bytes);
            while let Some((offset, data)) = decoder.extent().map_err(decode_error)? {
                file.write_all_at(&data, offset).map_err(write_error)?;
                progress(offset, decoder.size_bytes().unwrap_or(0));
            }
        }
        let size_bytes = decoder.finish().map_err(decode_error)?;
        file.set_len(size_bytes).map_err(write_error)?;
        Ok(size_bytes)
    }

    /// Creates an image from a VM's root disk. Only this project can use the image. The call has no timeout.
    pub async fn create_image(
        &self,
        project: &Name,
        name: &ImageName,
        vm: &str,
    ) -> Result<ProjectImage, ClientError> {
        let request = self
            .rest
            .streaming_request(Method::POST, &format!("/v1/projects/{project}/images"));
        let body = ImageCreate {
            name: name.to_string(),
            vm: vm.to_owned(),
            labels: Labels::default(),
        };
        self.mutate("creating an image", request.json(&body)).await
    }
}
