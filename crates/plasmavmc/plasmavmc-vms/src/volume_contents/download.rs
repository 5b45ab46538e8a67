//! A volume's contents at one point in time, as a response body.

use axum::body::Body;
use bytes::Bytes;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::sparse::Encoder;
use plasmavmc_hub::transfer::{Export, ExportOptions, Extent, Item};

use super::{Opener, open};
use crate::App;

/// Zeros that are sent at once.
const ZERO_BYTES: usize = 1 << 20;

struct Download {
    /// `None` once it is complete.
    export: Option<Export>,
    size_bytes: u64,
    encoder: Option<Encoder>,
    /// Zeros that come next in a raw body.
    zeros: u64,
}

/// Returns the volume's size and the body, which breaks off if the export fails.
pub async fn download(
    app: &App,
    ctx: &OpContext,
    (project, volume): (&str, &str),
    sparse: bool,
) -> Result<(u64, Body), ApiError> {
    let scope = app.in_project(ctx, "vmc.volume.download", project)?;
    let export = match open(&scope, volume).await? {
        (record, Opener::Node(node)) => app.hub().export_volume(&record, &node).await?,
        (record, Opener::Vm(vm)) => {
            let options = ExportOptions {
                only: Some(Item::Volume(record.id)),
                ..ExportOptions::default()
            };
            app.hub().export_vm(&vm, options).await?
        }
    };
    let size_bytes = export.first_size();
    let download = Download {
        export: Some(export),
        size_bytes,
        encoder: sparse.then(|| Encoder::new(size_bytes)),
        zeros: 0,
    };
    let stream = futures::stream::try_unfold(download, |mut download| async move {
        let next = download.next().await;
        let next = next.inspect_err(|error| tracing::warn!(%error, "a volume download failed"))?;
        Ok::<_, ApiError>(next.map(|bytes| (bytes, download)))
    });
    Ok((size_bytes, Body::from_stream(stream)))
}

impl Download {
    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        while self.zeros == 0 {
            let Some((offset, extent)) = self.next_extent().await? else {
                return Ok(self.encoder.take().map(Encoder::finish));
            };
            match (extent, &mut self.encoder) {
                (Extent::Data(data), Some(encoder)) => return Ok(Some(encoder.extent(offset, &data))),
                (Extent::Data(data), None) => return Ok(Some(data)),
                (_, Some(_)) => {}
                (zeros, None) => self.zeros = zeros.len(),
            }
        }
        let length = usize::try_from(self.zeros).map_or(ZERO_BYTES, |zeros| zeros.min(ZERO_BYTES));
        self.zeros -= length as u64;
        Ok(Some(vec![0; length].into()))
    }

    /// Holds the last extent back until the export is known to be valid: a raw body has no other way to say so.
    async fn next_extent(&mut self) -> Result<Option<(u64, Extent)>, ApiError> {
        let Some(export) = &mut self.export else {
            return Ok(None);
        };
        let next = export.next().await?.map(|(_, offset, extent)| (offset, extent));
        if next
            .as_ref()
            .is_some_and(|(offset, extent)| offset + extent.len() == self.size_bytes)
        {
            export.next().await?;
            self.export = None;
        }
        Ok(next)
    }
}
