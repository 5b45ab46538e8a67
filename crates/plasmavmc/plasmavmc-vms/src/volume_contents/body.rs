//! An upload's body, plain or sparse, as aligned blocks.

use axum::body::BodyDataStream;
use bytes::Bytes;
use futures::StreamExt;
use hearth_service::error::ApiError;
use plasmavmc_client::sparse::{Decoder, InvalidStream, is_zero};
use plasmavmc_hub::images::MAX_SILENCE;
use sha2::{Digest, Sha256};

use crate::vm::invalid;

pub(crate) const BLOCK_BYTES: u64 = 1 << 20;
/// Enough of an upload's end for the footer of a disk format.
const TAIL_BYTES: usize = 512;

pub(crate) struct Blocks<'a> {
    body: &'a mut BodyDataStream,
    decoder: Option<Decoder>,
    /// The body's digest so far, and the expected one.
    checksum: Option<(Sha256, String)>,
    /// Received and not yet returned.
    pending: Option<(u64, Bytes)>,
    /// The end of what has been received; at the end of the body, the size of the contents.
    end: u64,
    ended: bool,
    /// The last bytes before `returned`.
    tail: Vec<u8>,
    /// The end of the last block.
    returned: u64,
}

fn damaged(why: &dyn std::fmt::Display) -> ApiError {
    invalid(why.to_string()).hint("the volume is unchanged; upload the file again")
}

impl<'a> Blocks<'a> {
    pub(crate) fn new(body: &'a mut BodyDataStream, sparse: bool, sha256: Option<String>) -> Self {
        Self {
            body,
            decoder: sparse.then(Decoder::default),
            checksum: sha256.map(|expected| (Sha256::new(), expected)),
            pending: None,
            end: 0,
            ended: false,
            tail: Vec::new(),
            returned: 0,
        }
    }

    /// The least size of the contents; the exact one once [`Self::next`] has returned `None`.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.decoder
            .as_ref()
            .and_then(Decoder::size_bytes)
            .unwrap_or(self.end)
    }

    /// The last bytes of the contents, once [`Self::next`] has returned `None`; empty if they are zero.
    pub(crate) fn tail(&self) -> &[u8] {
        if self.returned == self.end {
            &self.tail
        } else {
            &[]
        }
    }

    /// The next block. Zeros are skipped, but not for so long that the node would give up. `None` once the whole body has been received and verified.
    pub(crate) async fn next(&mut self) -> Result<Option<(u64, Bytes)>, ApiError> {
        let since = tokio::time::Instant::now();
        while let Some((start, block)) = self.next_block().await? {
            if self.returned != start {
                self.tail.clear();
            }
            self.tail.extend(
                block
                    .get(block.len().saturating_sub(TAIL_BYTES)..)
                    .unwrap_or_default(),
            );
            self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
            self.returned = start + block.len() as u64;
            if !is_zero(&block) || since.elapsed() > MAX_SILENCE {
                return Ok(Some((start, block.into())));
            }
        }
        Ok(None)
    }

    async fn next_block(&mut self) -> Result<Option<(u64, Vec<u8>)>, ApiError> {
        let mut first = None;
        let mut block = Vec::new();
        while let Some((offset, mut data)) = self.next_extent().await? {
            let start = *first.get_or_insert(offset / BLOCK_BYTES * BLOCK_BYTES);
            let within = |bytes: u64| usize::try_from(bytes.min(BLOCK_BYTES)).unwrap_or(usize::MAX);
            let at = within(offset - start);
            let full = within(BLOCK_BYTES);
            let rest = data.split_off(data.len().min(full - at));
            block.resize(at, 0);
            block.extend_from_slice(&data);
            if !rest.is_empty() {
                self.pending = Some((offset + data.len() as u64, rest));
                break;
            }
        }
        Ok(first.map(|start| (start, block)))
    }

    async fn next_extent(&mut self) -> Result<Option<(u64, Bytes)>, ApiError> {
        let broken = |error: InvalidStream| damaged(&error);
        while self.pending.is_none() && !self.ended {
            if let Some(decoder) = &mut self.decoder {
                self.pending = decoder.extent().map_err(broken)?;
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
                (None, Some(decoder)) => self.end = decoder.finish().map_err(broken)?,
                (None, None) => {}
            }
        }
        Ok(self.pending.take())
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, ApiError> {
        let silent = |_| {
            damaged(&format_args!(
                "no data received for {} seconds",
                MAX_SILENCE.as_secs()
            ))
        };
        let next = tokio::time::timeout(MAX_SILENCE, self.body.next())
            .await
            .map_err(silent)?;
        let next = next
            .transpose()
            .map_err(|error| damaged(&format_args!("the upload was interrupted: {error}")))?;
        self.ended = next.is_none();
        match (&next, &mut self.checksum) {
            (Some(bytes), Some((hash, _))) => hash.update(bytes),
            (None, Some((hash, expected))) => {
                let actual = hex::encode(hash.finalize_reset());
                if actual != *expected {
                    return Err(damaged(&format_args!(
                        "the upload's SHA-256 is {actual}, not {expected}"
                    )));
                }
            }
            (_, None) => {}
        }
        Ok(next)
    }
}
