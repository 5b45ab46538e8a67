//! Stores the items of an export, which are disks and state files, as the files of a backup.

use hearth_backup::FileWriter;
use hearth_service::error::ApiError;
use plasmavmc_hub::transfer::{Export, Extent};
use plasmavmc_vms::error::precondition;

use crate::repositories::api_error;

/// Splits an export, which is one stream of extents in the order of the items, into those items.
pub(crate) struct ExportReader {
    export: Export,
    /// The first extent that has not been returned, with its item's index and its offset.
    next: Option<(usize, u64, Extent)>,
}

impl ExportReader {
    pub(crate) async fn new(mut export: Export) -> Result<Self, ApiError> {
        let next = export.next().await?;
        Ok(Self { export, next })
    }

    /// Returns the next extent of item `index` with its offset, or `None` at the item's end.
    pub(crate) async fn next_extent(&mut self, index: usize) -> Result<Option<(u64, Extent)>, ApiError> {
        let Some((_, offset, extent)) = self.next.take_if(|(item, ..)| *item == index) else {
            return Ok(None);
        };
        self.next = self.export.next().await?;
        Ok(Some((offset, extent)))
    }

    pub(crate) async fn skip_item(&mut self, index: usize) -> Result<(), ApiError> {
        while self.next_extent(index).await?.is_some() {}
        Ok(())
    }

    /// Fails unless the whole export has been read, which also means that the node has declared it valid.
    pub(crate) fn finish(self) -> Result<(), ApiError> {
        match self.next {
            None => Ok(()),
            Some(_) => Err(precondition("the node sent the VM's disks out of order")),
        }
    }
}

pub(crate) async fn write_extent(
    file: &mut FileWriter<'_>,
    offset: u64,
    extent: Extent,
) -> Result<(), ApiError> {
    let result = match extent {
        Extent::Chunk(_, chunk) => file.write_chunk(offset, chunk).await,
        Extent::Data(data) => file.write(offset, &data).await,
        Extent::Zero(length) => file.zero(offset, length).await,
        // A range that is not written keeps the contents of the file's base.
        Extent::Unchanged(_) => Ok(()),
    };
    result.map_err(api_error)
}
