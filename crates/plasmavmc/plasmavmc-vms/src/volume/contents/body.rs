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

/// Reads an upload as blocks that start at multiples of `BLOCK_BYTES`.
pub(crate) struct BlockReader<'a> {
    body: &'a mut BodyDataStream,
    /// `None` for a plain body.
    decoder: Option<Decoder>,
    /// The running digest of the body, and the expected value.
    checksum: Option<(Sha256, String)>,
    /// An extent that was received but not yet added to a block.
    pending: Option<(u64, Bytes)>,
    /// The end offset of the data received so far. Once the body has ended, this is the size of the contents.
    end: u64,
    ended: bool,
    /// The last bytes before the offset `last_block_end`.
    tail: Vec<u8>,
    /// The end offset of the last block that was read.
    last_block_end: u64,
}

fn upload_error(reason: &dyn std::fmt::Display) -> ApiError {
    invalid(reason.to_string()).hint("the volume is unchanged; upload the file again")
}

impl<'a> BlockReader<'a> {
    pub(crate) fn new(body: &'a mut BodyDataStream, sparse: bool, sha256: Option<String>) -> Self {
        Self {
            body,
            decoder: sparse.then(Decoder::default),
            checksum: sha256.map(|expected| (Sha256::new(), expected)),
            pending: None,
            end: 0,
            ended: false,
            tail: Vec::new(),
            last_block_end: 0,
        }
    }

    /// Returns a lower bound for the size of the contents. It is exact once [`Self::next`] has returned
    /// `None`.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.decoder
            .as_ref()
            .and_then(Decoder::size_bytes)
            .unwrap_or(self.end)
    }

    /// Returns the last bytes of the contents, or an empty slice if they end in a hole. Valid once
    /// [`Self::next`] has returned `None`.
    pub(crate) fn tail(&self) -> &[u8] {
        if self.last_block_end == self.end {
            &self.tail
        } else {
            &[]
        }
    }

    /// Returns the next block and its offset, or `None` once the whole body has been received and verified.
    /// All-zero blocks are skipped, except that one is returned after `UPLOAD_IDLE_TIMEOUT` so that the node
    /// does not time out.
    pub(crate) async fn next(&mut self) -> Result<Option<(u64, Bytes)>, ApiError> {
        let started = tokio::time::Instant::now();
        while let Some((start, block)) = self.next_block().await? {
            self.update_tail(start, &block);
            if !is_zero(&block) || started.elapsed() > UPLOAD_IDLE_TIMEOUT {
                return Ok(Some((start, block.into())));
            }
        }
        Ok(None)
    }

    /// Keeps the last bytes that were read since the last hole.
    fn update_tail(&mut self, start: u64, block: &[u8]) {
        if self.last_block_end != start {
            self.tail.clear();
        }
        let (_, block_tail) = block.split_at(block.len().saturating_sub(TAIL_BYTES));
        self.tail.extend(block_tail);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
        self.last_block_end = start + block.len() as u64;
    }

    /// Merges the extents that fall into the next aligned block, filling gaps with zeros. Data beyond the
    /// block is left in `pending`.
    async fn next_block(&mut self) -> Result<Option<(u64, Vec<u8>)>, ApiError> {
        let mut block_start = None;
        let mut block = Vec::new();
        while let Some((offset, mut data)) = self.next_extent().await? {
            let start = *block_start.get_or_insert(offset / BLOCK_BYTES * BLOCK_BYTES);
            let clamp_to_block = |bytes: u64| usize::try_from(bytes.min(BLOCK_BYTES)).unwrap_or(usize::MAX);
            let position = clamp_to_block(offset - start);
            let block_len = clamp_to_block(BLOCK_BYTES);
            let rest = data.split_off(data.len().min(block_len - position));
            block.resize(position, 0);
            block.extend_from_slice(&data);
            if !rest.is_empty() {
                self.pending = Some((offset + data.len() as u64, rest));
                break;
            }
        }
        Ok(block_start.map(|start| (start, block)))
    }

    async fn next_extent(&mut self) -> Result<Option<(u64, Bytes)>, ApiError> {
        let decode_error = |error: InvalidStream| upload_error(&error);
        while self.pending.is_none() && !self.ended {
            if let Some(decoder) = &mut self.decoder {
                self.pending = decoder.extent().map_err(decode_error)?;
            }
            if self.pending.is_some() {
                break;
            }
            match (self.receive().await?, &mut self.decoder) {
                (Some(bytes), Some(decoder)) => decoder.push(&bytes),
                (Some(bytes), None) => {
                    let offset = self.end;
                    self.end += bytes.len() as u64;
                    self.pending = Some((offset, bytes));
                }
                (None, Some(decoder)) => self.end = decoder.finish().map_err(decode_error)?,
                (None, None) => {}
            }
        }
        Ok(self.pending.take())
    }

    /// Reads the next chunk of the body, and verifies the checksum at its end.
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
        self.ended = next.is_none();
        match (&next, &mut self.checksum) {
            (Some(bytes), Some((hash, _))) => hash.update(bytes),
            (None, Some((hash, expected))) => {
                let actual = hex::encode(hash.finalize_reset());
                if actual != *expected {
                    return Err(upload_error(&format_args!(
                        "the upload's SHA-256 is {actual}, not {expected}"
                    )));
                }
            }
            (_, None) => {}
        }
        Ok(next)
    }
}
