//! Replaces the contents of disks atomically: the commit replaces either all of them or none.

use bytes::Bytes;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_client::agent::transfer_extent::Content;
use plasmavmc_client::agent::{TransferChunk, TransferExtent, TransferRequest};
use plasmavmc_store::records::{VmRecord, VolumeRecord};

use super::{Connection, Frame, Item, disk_request, vm_request, volume_request};
use crate::Hub;

/// An import in progress. The agent stages the written data, and nothing changes before [`Import::commit`].
pub struct Import {
    connection: Connection,
    accepts_chunks: bool,
    item_sizes: Vec<u64>,
}

impl Hub {
    /// Starts replacing items of a stopped VM with contents of the given sizes. A disk whose configured size
    /// is larger keeps that size. If the items include [`Item::Root`], the VM's state files that are not
    /// imported are removed.
    pub async fn import_vm(&self, vm: &VmRecord, items: &[(Item, u64)]) -> Result<Import, ApiError> {
        let request = TransferRequest {
            items: items.iter().map(|(item, size)| item.to_wire(*size)).collect(),
            ..vm_request(vm)?
        };
        Import::open(self, &vm.placement.node, request, Frame::Import).await
    }

    /// Starts replacing the contents of a detached volume, which is item 0 of the import.
    pub async fn import_volume(&self, volume: &VolumeRecord, node: &Name) -> Result<Import, ApiError> {
        let request = TransferRequest {
            items: vec![Item::Volume(volume.id).to_wire(volume.volume.size_bytes)],
            ..volume_request(volume)
        };
        Import::open(self, node, request, Frame::Import).await
    }

    /// Starts overwriting ranges of a disk of a warm import, which is item 0. Unlike in other imports, each
    /// write takes effect at once, needs no alignment, and is only made durable by the commit.
    pub async fn patch_disk(&self, vm: &VmRecord, disk: &Item) -> Result<Import, ApiError> {
        Import::open(self, &vm.placement.node, disk_request(vm, disk)?, Frame::Patch).await
    }
}

impl Import {
    async fn open(
        hub: &Hub,
        node: &Name,
        request: TransferRequest,
        frame: fn(TransferRequest) -> Frame,
    ) -> Result<Self, ApiError> {
        let item_sizes = request.items.iter().map(|item| item.size_bytes).collect();
        let (connection, ready) = Connection::open(hub, node, frame(request)).await?;
        Ok(Self {
            connection,
            accepts_chunks: ready.accepts_chunks,
            item_sizes,
        })
    }

    /// Writes at most 4 MiB to an item. An item's offsets must ascend and be multiples of 64 KiB. Skipped
    /// ranges read as zeros.
    pub async fn write(&mut self, index: usize, offset: u64, data: Bytes) -> Result<(), ApiError> {
        self.send_extent(index, offset, Content::Data(data.into())).await
    }

    /// Like [`Self::write`], for a compressed chunk of a backup.
    pub async fn write_chunk(
        &mut self,
        index: usize,
        offset: u64,
        compressed: Vec<u8>,
    ) -> Result<(), ApiError> {
        let content = if self.accepts_chunks {
            Content::Chunk(TransferChunk {
                id: Vec::new(),
                compressed,
            })
        } else {
            let mut data = decompress_for_older_agent(compressed).await?;
            // An item's last chunk is padded with zeroes.
            let item_size = self.item_sizes.get(index).copied().unwrap_or(0);
            data.truncate(usize::try_from(item_size.saturating_sub(offset)).unwrap_or(usize::MAX));
            Content::Data(data)
        };
        self.send_extent(index, offset, content).await
    }

    async fn send_extent(&mut self, index: usize, offset: u64, content: Content) -> Result<(), ApiError> {
        let extent = TransferExtent {
            item: u32::try_from(index).unwrap_or(u32::MAX),
            offset,
            content: Some(content),
        };
        self.connection.send(Frame::Extent(extent)).await
    }

    /// Returns once the new contents are durable and in place. After an error the items are either all old or all new.
    pub async fn commit(mut self) -> Result<(), ApiError> {
        self.connection.send(Frame::Commit(true)).await?;
        self.connection.wait_until_done().await
    }
}

async fn decompress_for_older_agent(compressed: Vec<u8>) -> Result<Vec<u8>, ApiError> {
    let task = tokio::task::spawn_blocking(move || hearth_backup::codec::decompress(&compressed));
    let result = task
        .await
        .map_err(|error| ApiError::internal("decompressing a chunk", error))?;
    result.map_err(|error| {
        ApiError::new(
            ErrorKind::DataLoss,
            format!("a chunk of the backup is damaged: {error}"),
        )
        .hint("run `hearth backup verify`")
    })
}
