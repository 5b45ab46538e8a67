//! Receives the extents of an import, and decompresses several of them at once.

use hearth_backup::{CHUNK_BYTES, codec};
use plasmavmc_client::agent::transfer_extent::Content;
use plasmavmc_client::agent::{TransferFrame, TransferItem};
use plasmavmc_image::AlignedBuffer;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::Streaming;

use super::{Frame, TransferError, receive, task_output};

/// Number of extents that are decoded ahead of the one that is being written. Each holds up to 4 MiB, and may
/// use a core.
const DECODE_AHEAD: usize = 4;

/// The data of one extent.
pub(super) struct DecodedExtent {
    pub(super) item: usize,
    pub(super) offset: u64,
    buffer: AlignedBuffer,
    length: usize,
}

impl DecodedExtent {
    pub(super) fn data(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

type DecodeTask = JoinHandle<Result<DecodedExtent, TransferError>>;

/// The end of the pipeline that reads from the server.
pub(super) struct Decoder {
    tasks: mpsc::Sender<DecodeTask>,
    spare_buffers: mpsc::Receiver<AlignedBuffer>,
}

/// The end of the pipeline that yields the extents, in the order in which they were received.
pub(super) struct DecodedExtents {
    tasks: mpsc::Receiver<DecodeTask>,
    spare_buffers: mpsc::Sender<AlignedBuffer>,
}

pub(super) fn pipeline() -> (Decoder, DecodedExtents) {
    let (task_sender, task_receiver) = mpsc::channel(DECODE_AHEAD);
    let (buffer_sender, buffer_receiver) = mpsc::channel(DECODE_AHEAD + 1);
    let decoder = Decoder {
        tasks: task_sender,
        spare_buffers: buffer_receiver,
    };
    let extents = DecodedExtents {
        tasks: task_receiver,
        spare_buffers: buffer_sender,
    };
    (decoder, extents)
}

impl Decoder {
    /// Receives extents until the server sends `Commit`.
    pub(super) async fn run(
        mut self,
        items: &[TransferItem],
        inbound: &mut Streaming<TransferFrame>,
    ) -> Result<(), TransferError> {
        loop {
            let extent = match receive(inbound).await? {
                Frame::Commit(_) => return Ok(()),
                Frame::Extent(extent) => extent,
                _ => return Err(TransferError::Protocol),
            };
            let item = items.get(extent.item as usize).ok_or(TransferError::Protocol)?;
            let remaining_bytes = item
                .size_bytes
                .checked_sub(extent.offset)
                .ok_or(TransferError::Protocol)?;
            let slot = self.tasks.reserve().await.map_err(|_| TransferError::Cancelled)?;
            let spare_buffer = self.spare_buffers.try_recv().ok();
            slot.send(tokio::task::spawn_blocking(move || {
                let mut buffer = spare_buffer.unwrap_or_else(|| AlignedBuffer::new(CHUNK_BYTES));
                let length = decode(extent.content, remaining_bytes, &mut buffer)?;
                Ok(DecodedExtent {
                    item: extent.item as usize,
                    offset: extent.offset,
                    buffer,
                    length,
                })
            }));
        }
    }
}

/// Puts an extent's data into `buffer`, and returns its length. The item ends after `remaining_bytes`.
fn decode(content: Option<Content>, remaining_bytes: u64, buffer: &mut [u8]) -> Result<usize, TransferError> {
    match content {
        Some(Content::Chunk(chunk)) => {
            let length =
                codec::decompress_into(&chunk.compressed, buffer).map_err(TransferError::Decompress)?;
            // An item's last chunk is padded with zeroes.
            Ok(length.min(usize::try_from(remaining_bytes).unwrap_or(usize::MAX)))
        }
        Some(Content::Data(data)) => {
            let destination = buffer.get_mut(..data.len()).ok_or(TransferError::Protocol)?;
            destination.copy_from_slice(&data);
            Ok(data.len())
        }
        _ => Err(TransferError::Protocol),
    }
}

impl DecodedExtents {
    /// Returns `None` once the decoder has ended, whether it has succeeded or not.
    pub(super) async fn next(&mut self) -> Result<Option<DecodedExtent>, TransferError> {
        match self.tasks.recv().await {
            Some(task) => task_output(task.await).await.map(Some),
            None => Ok(None),
        }
    }

    /// Hands an extent's buffer back for reuse, which saves the page faults of a new one.
    pub(super) fn recycle(&self, extent: DecodedExtent) {
        // The decoder needs no more buffers after the last extent.
        let _ = self.spare_buffers.try_send(extent.buffer);
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_client::agent::TransferChunk;

    use super::*;

    fn chunk(compressed: Vec<u8>) -> Option<Content> {
        let id = Vec::new();
        Some(Content::Chunk(TransferChunk { id, compressed }))
    }

    #[test]
    fn a_chunk_ends_with_its_item_and_must_fit_the_buffer() {
        let mut contents = b"state".to_vec();
        codec::trim_to_blocks(&mut contents);
        let compressed = codec::compress(&contents).unwrap();
        let mut buffer = [1; 4096];
        assert_eq!(decode(chunk(compressed.clone()), 5, &mut buffer).unwrap(), 5);
        assert!(buffer.starts_with(b"state"));
        assert_eq!(
            decode(chunk(compressed.clone()), 1 << 40, &mut buffer).unwrap(),
            4096
        );

        assert!(decode(chunk(compressed), 5, &mut buffer[..4095]).is_err());
        assert!(decode(chunk(b"not zstd".to_vec()), 5, &mut buffer).is_err());
    }
}
