//! Reads the body of a VM import as a *VM stream*: a description of the VM, followed by its disks and
//! firmware state. The CLI sends that stream in a sparse encoding, which is forwarded directly to the node.
//! An OVA or VMA archive is first stored and unpacked on this server.

use axum::body::BodyDataStream;
use bytes::Bytes;
use hearth_service::error::ApiError;
use plasmavmc_core::MAX_DISK_BYTES;
use plasmavmc_hub::images::{ImageError, StagedUpload, run_blocking};
use plasmavmc_image::ImportError;
use plasmavmc_image::vm::{Description, Source, Stream};

use crate::App;
use crate::error::invalid;
use crate::image::import::import_error;
use crate::volume::contents::body::BlockReader;

pub(super) enum Upload<'a> {
    Streamed(Box<BlockReader<'a>>),
    /// Chunks that have already been received and verified.
    Buffered(std::vec::IntoIter<(u64, Bytes)>),
    Stored {
        stream: Stream,
        /// Keeps the unpacked files until the import ends.
        _directory: StagedUpload,
    },
}

fn with_retry_hint(error: ApiError) -> ApiError {
    error.hint("no VM was imported; import it again")
}

fn archive_error(error: ImageError) -> ApiError {
    match error {
        ImageError::TooLarge { .. } | ImageError::Content(ImportError::FileTooLarge { .. }) => {
            import_error(error).hint("use `hearth vm import`, which needs no space on the server")
        }
        _ => import_error(error),
    }
}

impl<'a> Upload<'a> {
    pub(super) async fn open(
        app: &App,
        body: &'a mut BodyDataStream,
        sparse: bool,
    ) -> Result<(Description, Self), ApiError> {
        if !sparse {
            let file = app
                .images()
                .receive_unverified(body)
                .await
                .map_err(archive_error)?;
            let loaded = app.images().convert(file, MAX_DISK_BYTES, |path, options| {
                Source::open(path, options, None)?.load()
            });
            let (_directory, (vm, stream)) = loaded.await.map_err(archive_error)?;
            return Ok((vm, Self::Stored { stream, _directory }));
        }

        // The block at offset 0 describes the VM. Without that block the header is empty, and parsing fails.
        let expected_sha256 = None;
        let mut blocks = BlockReader::new(body, sparse, expected_sha256);
        let header = match blocks.next().await.map_err(with_retry_hint)? {
            Some((0, data)) => data,
            _ => Bytes::new(),
        };
        let vm = Description::from_header(&header).map_err(|error| import_error(error.into()))?;
        if blocks.size_bytes() != vm.stream_bytes() {
            return Err(invalid("the length of the VM stream does not match its disks"));
        }
        Ok((vm, Self::Streamed(Box::new(blocks))))
    }

    /// Receives the rest of an upload that has only firmware state, whose size is bounded.
    pub(super) async fn buffer_firmware_state(mut self, vm: &Description) -> Result<Self, ApiError> {
        let mut chunks = Vec::new();
        while let Some((offset, data)) = self.next().await? {
            if offset < vm.firmware_state_offset() {
                return Err(invalid("the VM stream of a cutover must not contain disk data"));
            }
            chunks.push((offset, data));
        }
        Ok(Self::Buffered(chunks.into_iter()))
    }

    /// Returns the next chunk and its offset, or `None` once the whole upload has been received and verified.
    pub(super) async fn next(&mut self) -> Result<Option<(u64, Bytes)>, ApiError> {
        match self {
            Self::Streamed(blocks) => blocks.next().await.map_err(with_retry_hint),
            Self::Buffered(chunks) => Ok(chunks.next()),
            Self::Stored { stream, .. } => {
                // Move the stream into the blocking task, and take it back afterwards.
                let mut owned_stream = std::mem::take(stream);
                let (chunk, returned) = run_blocking(move || Ok((owned_stream.read()?, owned_stream)))
                    .await
                    .map_err(import_error)?;
                *stream = returned;
                Ok(chunk.map(|(offset, data)| (offset, data.into())))
            }
        }
    }
}
