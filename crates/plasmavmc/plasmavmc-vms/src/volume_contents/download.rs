//! A volume's contents at one point in time, as a response body.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use hearth_service::error::ApiError;
use hearth_service::tasks::Kind;
use iam_client::OpContext;
use plasmavmc_client::sparse::Encoder;
use plasmavmc_hub::transfer::{Export, ExportOptions, Extent, Item};
use plasmavmc_store::jobs::TransferKind;
use tokio::sync::{mpsc, oneshot};

use super::{Opener, begin_transfer, open};
use crate::App;
use crate::jobs::{Job, precondition, size_text};
use crate::volume::find;

/// How long a client may stop reading, because other requests wait for its download.
const MAX_STALL: Duration = Duration::from_secs(600);

/// Zeros that are sent at once.
const ZERO_BYTES: usize = 1 << 20;

struct Download {
    job: Job,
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
    let record = find(&scope, volume).await?.value;
    let transfer = begin_transfer(app, ctx, &scope, &record, TransferKind::DownloadVolume).await?;
    let opening = async {
        match open(&scope, volume).await? {
            (record, Opener::Node(node)) => app.hub().export_volume(&record, &node).await,
            (record, Opener::Vm(vm)) => {
                let options = ExportOptions {
                    only: Some(Item::Volume(record.id)),
                    ..ExportOptions::default()
                };
                app.hub().export_vm(&vm, options).await
            }
        }
    };
    let export = transfer.run(Box::pin(opening)).await?;
    let size_bytes = export.first_size();
    let download = Download {
        job: transfer.job.clone(),
        export: Some(export),
        size_bytes,
        encoder: sparse.then(|| Encoder::new(size_bytes)),
        zeros: 0,
    };
    let ((out, mut chunks), (end, last)) = (mpsc::channel(1), oneshot::channel());
    // In a task, so that a cancellation frees the volume even if the client has stopped reading.
    app.tasks()
        .spawn("volume download", Kind::Background, async move {
            let last = transfer.run(Box::pin(download.send(out))).await;
            if last.is_ok() {
                transfer.end(Ok(format!("sent {}", size_text(size_bytes)))).await;
            }
            // The client may be gone.
            let _ = end.send(last);
            Ok(())
        });
    let last = stream::once(async {
        last.await
            .unwrap_or_else(|_| Err(precondition("the server is stopping")))
    });
    let body = stream::poll_fn(move |context| chunks.poll_recv(context))
        .map(Ok)
        .chain(last);
    Ok((size_bytes, Body::from_stream(body)))
}

impl Download {
    /// Returns the last chunk unsent, so that the job has ended when the client has everything.
    async fn send(mut self, out: mpsc::Sender<Bytes>) -> Result<Bytes, ApiError> {
        let mut last = None;
        while let Some(next) = self.next().await? {
            if let Some(chunk) = last.replace(next) {
                tokio::time::timeout(MAX_STALL, out.send(chunk))
                    .await
                    .map_err(|_| precondition("the client stopped reading"))?
                    .map_err(|_| precondition("the client disconnected"))?;
            }
        }
        self.job.store().fail_points().reach("job.copied").await;
        Ok(last.unwrap_or_default())
    }

    async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        while self.zeros == 0 {
            let Some((offset, extent)) = self.next_extent().await? else {
                return Ok(self.encoder.take().map(Encoder::finish));
            };
            self.job.progress("downloading", offset, self.size_bytes).await;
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
