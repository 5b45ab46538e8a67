//! Replacing the contents of disks: all of them at the commit, or none.

use bytes::Bytes;
use hearth_service::error::ApiError;
use hearth_types::Name;
use plasmavmc_client::agent::transfer_extent::Content;
use plasmavmc_client::agent::{TransferExtent, TransferRequest};
use plasmavmc_store::records::{VmRecord, VolumeRecord};

use super::{Connection, Frame, Item, vm_request, volume_request};
use crate::Hub;

/// An import in progress. The agent stages what is written; nothing changes before [`Import::commit`].
pub struct Import(Connection);

impl Hub {
    /// Begins to replace items of a stopped VM by contents of the given sizes. A disk that is configured larger keeps
    /// its configured size. With [`Item::Root`] among the items, the VM's other state files are removed.
    pub async fn import_vm(&self, vm: &VmRecord, items: &[(Item, u64)]) -> Result<Import, ApiError> {
        let request = TransferRequest {
            items: items.iter().map(|(item, size)| item.to_wire(*size)).collect(),
            ..vm_request(vm)?
        };
        Import::open(self, &vm.placed.node, request).await
    }

    /// Begins to replace the contents of a detached volume, which is item 0.
    pub async fn import_volume(&self, volume: &VolumeRecord, node: &Name) -> Result<Import, ApiError> {
        let request = TransferRequest {
            items: vec![Item::Volume(volume.id).to_wire(volume.volume.size_bytes)],
            ..volume_request(volume)
        };
        Import::open(self, node, request).await
    }
}

impl Import {
    async fn open(hub: &Hub, node: &Name, request: TransferRequest) -> Result<Self, ApiError> {
        let (connection, _) = Connection::open(hub, node, Frame::Import(request)).await?;
        Ok(Self(connection))
    }

    /// Writes at most 4 MiB of an item. Its offsets ascend and are multiples of 64 KiB; what is skipped reads as zeros.
    pub async fn write(&mut self, index: usize, offset: u64, data: Bytes) -> Result<(), ApiError> {
        let extent = TransferExtent {
            item: u32::try_from(index).unwrap_or(u32::MAX),
            offset,
            content: Some(Content::Data(data.into())),
        };
        self.0.send(Frame::Extent(extent)).await
    }

    /// Returns once the new contents are durable and in place. After an error the items are either all old or all new.
    pub async fn commit(mut self) -> Result<(), ApiError> {
        self.0.send(Frame::Commit(true)).await?;
        match self.0.receive().await? {
            Frame::Done(_) => Ok(()),
            _ => Err(self.0.violation("it did not confirm the commit")),
        }
    }
}
