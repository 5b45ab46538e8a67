//! Exports a point-in-time copy of disks.
//!
//! An *item* is one disk or firmware state file.

use bytes::Bytes;
use hearth_backup::codec::MAX_COMPRESSED_BYTES;
use hearth_backup::{EncodedChunk, Uploader};
use hearth_service::error::ApiError;
use hearth_types::{Name, VolumeId};
use plasmavmc_client::agent::transfer_extent::Content;
use plasmavmc_client::agent::{TransferCheckpoint, TransferChunk, TransferExtent, TransferRequest};
use plasmavmc_store::records::{VmRecord, VolumeRecord};

use super::queries::QueryResponder;
use super::{CHUNK_BYTES, Connection, Frame, Item, ItemInfo, vm_request, volume_request};
use crate::Hub;

/// Asks the agent to track changes from this export on. All names consist of 1 to 64 letters, digits and
/// hyphens.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// Checkpoints of different series, such as different backup targets, are independent of each other.
    pub series: String,
    /// The name of the new checkpoint. It must never have been used before.
    pub name: String,
    /// The checkpoint of the last export that the caller stored completely. A disk whose changes since then
    /// are unknown is exported in full.
    pub since: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct ExportOptions {
    pub checkpoint: Option<Checkpoint>,
    /// If set, only this item is exported.
    pub only: Option<Item>,
    /// Data volumes that the caller does not need. An older agent exports them anyway.
    pub excluded: Vec<VolumeId>,
    /// The backup that will store the export. Data then arrives as [`Extent::Chunk`], except from an older
    /// agent.
    pub backup: Option<Uploader>,
}

/// A range of an item. It starts at a multiple of [`CHUNK_BYTES`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extent {
    /// One chunk of data. Only the last chunk of an item can be shorter than [`CHUNK_BYTES`].
    Data(Bytes),
    /// One chunk of data of this length, which the agent has hashed and compressed.
    Chunk(u64, EncodedChunk),
    /// This many zero bytes.
    Zero(u64),
    /// This many bytes that have not changed since [`Checkpoint::since`].
    Unchanged(u64),
}

impl Extent {
    #[expect(clippy::len_without_is_empty, reason = "a length in bytes")]
    pub fn len(&self) -> u64 {
        match self {
            Self::Data(data) => data.len() as u64,
            Self::Chunk(length, _) | Self::Zero(length) | Self::Unchanged(length) => *length,
        }
    }
}

/// An export in progress.
pub struct Export {
    pub items: Vec<ItemInfo>,
    /// Whether the VM was running when the export started.
    pub running: bool,
    /// Whether the guest agent had frozen the file systems when the export started.
    pub frozen: bool,
    connection: Connection,
    /// Set if the export is for a backup.
    responder: Option<QueryResponder>,
    /// Where the next extent must start.
    position: Position,
}

#[derive(Clone, Copy, Default)]
struct Position {
    index: usize,
    offset: u64,
}

impl Hub {
    /// Starts an export of a running or stopped VM.
    pub async fn export_vm(&self, vm: &VmRecord, options: ExportOptions) -> Result<Export, ApiError> {
        let request = TransferRequest {
            // The size is left at 0, because the agent reports it.
            items: options.only.iter().map(|item| item.to_wire(0)).collect(),
            excluded_volume_ids: options.excluded.iter().map(ToString::to_string).collect(),
            checkpoint: options.checkpoint.map(|checkpoint| TransferCheckpoint {
                series: checkpoint.series,
                name: checkpoint.name,
                since: checkpoint.since.unwrap_or_default(),
            }),
            ..vm_request(vm)?
        };
        Export::open(self, &vm.placement.node, request, options.backup).await
    }

    /// Starts an export of a detached volume on a node that can open it. `backup` is as in [`ExportOptions`].
    pub async fn export_volume(
        &self,
        volume: &VolumeRecord,
        node: &Name,
        backup: Option<Uploader>,
    ) -> Result<Export, ApiError> {
        Export::open(self, node, volume_request(volume), backup).await
    }
}

impl Export {
    async fn open(
        hub: &Hub,
        node: &Name,
        mut request: TransferRequest,
        backup: Option<Uploader>,
    ) -> Result<Self, ApiError> {
        if let Some(uploader) = &backup {
            request.hash_key = uploader.hash_key().0.to_vec();
        }
        let (connection, ready) = Connection::open(hub, node, Frame::Export(request)).await?;
        let items: Option<Vec<_>> = ready.items.into_iter().map(ItemInfo::from_wire).collect();
        let items = match items {
            Some(items) if !items.is_empty() => items,
            _ => return Err(connection.protocol_error("its list of disks is invalid")),
        };
        Ok(Self {
            items,
            running: ready.running,
            frozen: ready.frozen,
            connection,
            responder: backup.map(QueryResponder::new),
            position: Position::default(),
        })
    }

    /// Returns the size of the first item. An export always has at least one item.
    pub fn first_size(&self) -> u64 {
        self.items.first().map_or(0, |item| item.size_bytes)
    }

    /// Returns the next extent, with its item's index and its offset. Extents cover each item in turn,
    /// without gaps. `None` means that the export is complete and valid; do not call this method again after
    /// that.
    pub async fn next(&mut self) -> Result<Option<(usize, u64, Extent)>, ApiError> {
        // Move past the items that are complete.
        while let Some(item) = self.items.get(self.position.index)
            && item.size_bytes == self.position.offset
        {
            self.position.index += 1;
            self.position.offset = 0;
        }
        let Position { index, offset } = self.position;
        let frame = self.receive().await?;
        // The agent must send extents while an item remains, and `Done` after the last item.
        let current_item = self.items.get(index);
        match (frame, current_item) {
            (Frame::Done(_), None) => Ok(None),
            (Frame::Extent(wire), Some(item)) => {
                let is_for_backup = self.responder.is_some();
                let (extent, length) = validate_extent(wire, self.position, item)
                    .filter(|(extent, _)| is_for_backup || !matches!(extent, Extent::Chunk(..)))
                    .ok_or_else(|| self.connection.protocol_error("an extent does not fit the disk"))?;
                self.position.offset += length;
                Ok(Some((index, offset, extent)))
            }
            _ => Err(self
                .connection
                .protocol_error("the extents do not cover the disks")),
        }
    }

    /// Returns the next frame, and answers the queries that come before it.
    async fn receive(&mut self) -> Result<Frame, ApiError> {
        loop {
            match (self.connection.receive().await?, &mut self.responder) {
                (Frame::Query(query), Some(responder)) => responder
                    .respond(&query, self.connection.pipe.to_agent.clone())
                    .map_err(|reason| self.connection.protocol_error(reason))?,
                (frame, _) => return Ok(frame),
            }
        }
    }
}

fn validate_chunk(wire: TransferChunk) -> Option<EncodedChunk> {
    if wire.compressed.len() > MAX_COMPRESSED_BYTES {
        return None;
    }
    Some(EncodedChunk {
        id: wire.id.try_into().ok()?,
        compressed: Some(wire.compressed).filter(|compressed| !compressed.is_empty()),
    })
}

/// Returns the extent and its length if it starts at `position`, lies within the item, and ends at a chunk
/// boundary or at the end of the item.
fn validate_extent(wire: TransferExtent, position: Position, item: &ItemInfo) -> Option<(Extent, u64)> {
    let remaining = item.size_bytes - position.offset;
    let (length, extent) = match wire.content? {
        Content::Data(data) if data.len() as u64 <= CHUNK_BYTES => {
            (data.len() as u64, Extent::Data(data.into()))
        }
        Content::Chunk(chunk) => {
            let length = remaining.min(CHUNK_BYTES);
            (length, Extent::Chunk(length, validate_chunk(chunk)?))
        }
        Content::ZeroBytes(length) => (length, Extent::Zero(length)),
        Content::UnchangedBytes(length) if item.incremental => (length, Extent::Unchanged(length)),
        Content::Data(_) | Content::UnchangedBytes(_) => return None,
    };
    let ends_item = length == remaining;
    let ends_at_chunk_boundary = 0 < length && length < remaining && length.is_multiple_of(CHUNK_BYTES);
    let is_next = wire.item as usize == position.index && wire.offset == position.offset;
    if is_next && (ends_item || ends_at_chunk_boundary) {
        Some((extent, length))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_aligned_contiguous_extents_inside_the_disk_are_accepted() {
        let item = ItemInfo {
            item: Item::Root,
            size_bytes: 2 * CHUNK_BYTES + 512,
            incremental: false,
        };
        // The export is at the second chunk of item 1. Returns an extent's length if it is accepted there.
        let accepted_length = |index, offset, content| {
            let wire = TransferExtent {
                item: index,
                offset,
                content: Some(content),
            };
            let position = Position {
                index: 1,
                offset: CHUNK_BYTES,
            };
            validate_extent(wire, position, &item).map(|(_, length)| length)
        };
        // These end at a chunk boundary and at the end of the disk.
        for good in [CHUNK_BYTES, CHUNK_BYTES + 512] {
            assert_eq!(
                accepted_length(1, CHUNK_BYTES, Content::ZeroBytes(good)),
                Some(good)
            );
        }
        // The first is empty, the second is unaligned, and the last two go past the end.
        for bad in [0, 512, 2 * CHUNK_BYTES, u64::MAX] {
            assert_eq!(accepted_length(1, CHUNK_BYTES, Content::ZeroBytes(bad)), None);
        }
        // The wrong item, then the wrong offset.
        assert_eq!(
            accepted_length(0, CHUNK_BYTES, Content::ZeroBytes(CHUNK_BYTES)),
            None
        );
        assert_eq!(accepted_length(1, 0, Content::ZeroBytes(CHUNK_BYTES)), None);
        // Only an incremental export has unchanged ranges.
        assert_eq!(
            accepted_length(1, CHUNK_BYTES, Content::UnchangedBytes(CHUNK_BYTES)),
            None
        );
        // Data must be exactly one chunk here, neither less nor more.
        assert_eq!(accepted_length(1, CHUNK_BYTES, Content::Data(vec![1; 512])), None);
        let chunk = vec![1; usize::try_from(CHUNK_BYTES).unwrap()];
        let mut rest_of_disk = chunk.clone();
        rest_of_disk.extend([1; 512]);
        assert_eq!(
            accepted_length(1, CHUNK_BYTES, Content::Data(chunk)),
            Some(CHUNK_BYTES)
        );
        assert_eq!(accepted_length(1, CHUNK_BYTES, Content::Data(rest_of_disk)), None);

        let encoded = |id_bytes, compressed_bytes| {
            Content::Chunk(TransferChunk {
                id: vec![1; id_bytes],
                compressed: vec![1; compressed_bytes],
            })
        };
        assert_eq!(accepted_length(1, CHUNK_BYTES, encoded(32, 0)), Some(CHUNK_BYTES));
        assert_eq!(accepted_length(1, CHUNK_BYTES, encoded(31, 0)), None);
        let oversized = encoded(32, MAX_COMPRESSED_BYTES + 1);
        assert_eq!(accepted_length(1, CHUNK_BYTES, oversized), None);
    }
}
