//! Splits the body of an upload, plain or sparse, into aligned blocks.
//!
//! A sparse body is a sequence of extents, each an offset with data, and leaves out the holes between them.

use axum::body::BodyDataStream;
use bytes::Bytes;
use futures::StreamExt;
use hearth_service::error::ApiError;
use plasmavmc_client::sparse::{Decoder, InvalidStream, is_zero};
use plasmavmc_hub::images::UPLOAD_IDLE_TIMEOUT;
use sha2::{Digest, Sha256};

use crate::error::invalid;

pub(crate) const BLOCK_BYTES: u64 = 1 << 20;
/// Number of trailing bytes to keep, which is enough to detect the footer of a disk format.
const TAIL_BYTES: usize = 512;

/// The running SHA-256 digest of a body, and the value that the client has announced for it.
struct Checksum {
    hash: Sha256,
    expected_hex: String,
}

impl Checksum {
    fn verify(&mut self) -> Result<(), ApiError> {
        let actual = hex::encode(self.hash.finalize_reset());
        let expected = &self.expected_hex;
        if actual != *expected {
            return Err(upload_error(&format_args!(
                "the upload's SHA-256 is {actual}, not {expected}"
            )));
        }
        Ok(())
    }
}

/// Reads an upload as blocks that start at multiples of `BLOCK_BYTES`.
pub(crate) struct BlockReader<'a> {
    body: &'a mut BodyDataStream,
    /// `None` for a plain body.
    sparse_decoder: Option<Decoder>,
    checksum: Option<Checksum>,
    /// An extent (offset and data) that was received but not yet added to a block.
    pending_extent: Option<(u64, Bytes)>,
    /// In a plain body, the end offset of the data received so far. Once a body of either kind has ended,
    /// this is the size of the contents.
    contents_end: u64,
    body_ended: bool,
    /// The last bytes before the offset `last_block_end`.
    tail: Vec<u8>,
    /// The end offset of the last block that was read.
    last_block_end: u64,
}

/// Converts an offset within a block to `usize`, limiting it to the length of a block.
fn clamp_to_block(bytes: u64) -> usize {
    usize::try_from(bytes.min(BLOCK_BYTES)).unwrap_or(usize::MAX)
}

fn upload_error(reason: &dyn std::fmt::Display) -> ApiError {
    invalid(reason.to_string()).hint("the volume is unchanged; upload the file again")
}

impl<'a> BlockReader<'a> {
    pub(crate) fn new(body: &'a mut BodyDataStream, sparse: bool, sha256: Option<String>) -> Self {
        Self {
            body,
            sparse_decoder: sparse.then(Decoder::default),
            checksum: sha256.map(|expected_hex| Checksum {
                hash: Sha256::new(),
                expected_hex,
            }),
            pending_extent: None,
            contents_end: 0,
            body_ended: false,
            tail: Vec::new(),
            last_block_end: 0,
        }
    }

    /// Returns a lower bound for the size of the contents. It is exact once [`Self::next`] has returned
    /// `None`.
    pub(crate) fn size_bytes(&self) -> u64 {
        let sparse_size = self.sparse_decoder.as_ref().and_then(Decoder::size_bytes);
        sparse_size.unwrap_or(self.contents_end)
    }

    /// Returns the last bytes of the contents, or an empty slice if they end in a hole. Valid once
    /// [`Self::next`] has returned `None`.
    pub(crate) fn tail(&self) -> &[u8] {
        if self.last_block_end == self.contents_end {
            &self.tail
        } else {
            &[]
        }
    }

    /// Returns the next block and its offset, or `None` once the whole body has been received and verified.
    /// All-zero blocks are skipped. If only zeros arrive for `UPLOAD_IDLE_TIMEOUT`, one such block is
    /// returned anyway, so that the node that receives the blocks does not time out.
    pub(crate) async fn next(&mut self) -> Result<Option<(u64, Bytes)>, ApiError> {
        let started = tokio::time::Instant::now();
        while let Some((start, block)) = self.assemble_block().await? {
            self.update_tail(start, &block);
            if !is_zero(&block) || started.elapsed() > UPLOAD_IDLE_TIMEOUT {
                return Ok(Some((start, block.into())));
            }
        }
        Ok(None)
    }

    /// Keeps the last bytes that were read since the last hole.
    fn update_tail(&mut self, start: u64, block: &[u8]) {
        let follows_hole = self.last_block_end != start;
        if follows_hole {
            self.tail.clear();
        }
        let (_, block_tail) = block.split_at(block.len().saturating_sub(TAIL_BYTES));
        self.tail.extend(block_tail);
        let excess_bytes = self.tail.len().saturating_sub(TAIL_BYTES);
        self.tail.drain(..excess_bytes);
        self.last_block_end = start + block.len() as u64;
    }

    /// Merges the extents that fall into the next aligned block, filling gaps with zeros. Data beyond the
    /// block is left in `pending_extent`.
    async fn assemble_block(&mut self) -> Result<Option<(u64, Vec<u8>)>, ApiError> {
        let mut block_start = None;
        let mut block = Vec::new();
        while let Some((offset, mut data)) = self.next_extent().await? {
            // The first extent determines which block this is.
            let aligned_offset = offset / BLOCK_BYTES * BLOCK_BYTES;
            let start = *block_start.get_or_insert(aligned_offset);

            // If the extent starts beyond this block, `position` is clamped to the block's end. The block is
            // then filled up with zeros, and the whole extent is left for the next block.
            let position = clamp_to_block(offset - start);
            let free_len = clamp_to_block(BLOCK_BYTES) - position;
            let fitting_len = data.len().min(free_len);
            let rest = data.split_off(fitting_len);
            block.resize(position, 0);
            block.extend_from_slice(&data);
            if !rest.is_empty() {
                self.pending_extent = Some((offset + data.len() as u64, rest));
                break;
            }
        }
        Ok(block_start.map(|start| (start, block)))
    }

    /// Returns the next piece of data and its offset, or `None` at the end of the body.
    pub(crate) async fn next_extent(&mut self) -> Result<Option<(u64, Bytes)>, ApiError> {
        if let Some(extent) = self.pending_extent.take() {
            return Ok(Some(extent));
        }
        let decode_error = |error: InvalidStream| upload_error(&error);
        while !self.body_ended {
            // The chunks of a sparse body that were received earlier may hold another extent.
            if let Some(decoder) = &mut self.sparse_decoder
                && let Some(extent) = decoder.extent().map_err(decode_error)?
            {
                return Ok(Some(extent));
            }

            let received = self.receive().await?;
            if let Some(decoder) = &mut self.sparse_decoder {
                match received {
                    Some(bytes) => decoder.push(&bytes),
                    None => self.contents_end = decoder.finish().map_err(decode_error)?,
                }
            } else if let Some(bytes) = received {
                // In a plain body, each chunk is an extent that follows the previous one.
                let offset = self.contents_end;
                self.contents_end += bytes.len() as u64;
                return Ok(Some((offset, bytes)));
            }
        }
        Ok(None)
    }

    /// Reads the next chunk of the body. At the end of the body, verifies the checksum and returns `None`.
    async fn receive(&mut self) -> Result<Option<Bytes>, ApiError> {
        let timeout_error = |_| {
            upload_error(&format_args!(
                "no data received for {} seconds",
                UPLOAD_IDLE_TIMEOUT.as_secs()
            ))
        };
        let next = tokio::time::timeout(UPLOAD_IDLE_TIMEOUT, self.body.next())
            .await
            .map_err(timeout_error)?;
        let next = next
            .transpose()
            .map_err(|error| upload_error(&format_args!("the upload was interrupted: {error}")))?;
        self.body_ended = next.is_none();
        if let Some(checksum) = &mut self.checksum {
            match &next {
                Some(bytes) => checksum.hash.update(bytes),
                None => checksum.verify()?,
            }
        }
        Ok(next)
    }
}
