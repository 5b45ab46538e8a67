//! Streams a point-in-time copy of a volume's contents as a response body.
//!
//! A download runs as a *transfer*: a job that other requests on the volume may have to wait for. It reads an
//! *export*, which is the stream of extents that the volume's node sends.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use hearth_service::error::ApiError;
use hearth_service::tasks::Kind;
use hearth_text::format::rounded_size;
use iam_client::OpContext;
use plasmavmc_client::sparse::Encoder;
use plasmavmc_hub::transfer::{Export, ExportOptions, Extent, Item};
use plasmavmc_store::jobs::TransferKind;
use tokio::sync::{mpsc, oneshot};

use super::{Opener, begin_transfer, open};
use crate::App;
use crate::error::precondition;
use crate::jobs::{Job, Transfer};
use crate::lookup::find_volume;

/// How long a client may stop reading before its download fails. The limit is needed because other requests
/// may be queued behind the download.
const MAX_STALL: Duration = Duration::from_secs(600);

/// Maximum number of zero bytes per chunk of a raw body.
const MAX_ZERO_CHUNK_BYTES: usize = 1 << 20;

struct Download {
    job: Job,
    /// `None` once the export is complete.
    export: Option<Export>,
    size_bytes: u64,
    /// Set for a sparse body, which leaves out zeros. A raw body contains them.
    encoder: Option<Encoder>,
    /// Number of zero bytes to send next in a raw body.
    pending_zero_bytes: u64,
}

/// Returns the volume's size and the response body. The body is aborted if the export fails.
pub async fn download(
    app: &App,
    ctx: &OpContext,
    project: &str,
    volume: &str,
    sparse: bool,
) -> Result<(u64, Body), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.volume.download", project)?;
    let record = find_volume(&scope, volume).await?.value;
    let transfer = begin_transfer(app, ctx, &scope, &record, TransferKind::DownloadVolume).await?;
    let open_export = async {
        match open(&scope, volume).await? {
            (record, Opener::Node(node)) => app.hub().export_volume(&record, &node, None).await,
            (record, Opener::Vm(vm)) => {
                let options = ExportOptions {
                    only: Some(Item::Volume(record.id)),
                    ..ExportOptions::default()
                };
                app.hub().export_vm(&vm, options).await
            }
        }
    };
    let export = transfer.run(Box::pin(open_export)).await?;
    let size_bytes = export.first_size();
    let download = Download {
        job: transfer.job.clone(),
        export: Some(export),
        size_bytes,
        encoder: sparse.then(|| Encoder::new(size_bytes)),
        pending_zero_bytes: 0,
    };
    let body = stream_response(app, transfer, size_bytes, |out| Box::pin(download.send(out)));
    Ok((size_bytes, body))
}

/// Writes a response body. The last chunk is held back until the job has ended, so a client that has received
/// everything sees a finished operation.
pub(crate) struct BodyWriter {
    sender: mpsc::Sender<Bytes>,
    last: Option<Bytes>,
}

impl BodyWriter {
    /// Holds back `next`, and sends the chunk that was held back before.
    pub(crate) async fn write(&mut self, next: Bytes) -> Result<(), ApiError> {
        let Some(chunk) = self.last.replace(next) else {
            return Ok(());
        };
        tokio::time::timeout(MAX_STALL, self.sender.send(chunk))
            .await
            .map_err(|_| precondition("the client stopped reading"))?
            .map_err(|_| precondition("the client disconnected"))
    }
}

/// Runs `send` as the transfer's work and returns the body that it writes. `send` must hand the writer back,
/// because the writer still holds the last chunk. The body is aborted if `send` fails.
pub(crate) fn stream_response(
    app: &App,
    transfer: Transfer,
    size_bytes: u64,
    send: impl FnOnce(BodyWriter) -> BoxFuture<'static, Result<BodyWriter, ApiError>>,
) -> Body {
    let (sender, mut chunks) = mpsc::channel(1);
    let (last_chunk_tx, last_chunk_rx) = oneshot::channel();
    let work = send(BodyWriter { sender, last: None });
    // Run in a separate task, so that a cancellation releases the disks even if the client has stopped
    // reading.
    app.tasks().spawn("download", Kind::Background, async move {
        let last_chunk = transfer.run(work).await.map(|out| out.last.unwrap_or_default());
        // If the work failed, `run` has already ended the job.
        if last_chunk.is_ok() {
            transfer
                .end(Ok(format!("sent {}", rounded_size(size_bytes))))
                .await;
        }
        // The client may have disconnected.
        let _ = last_chunk_tx.send(last_chunk);
        Ok(())
    });
    let last_chunk = stream::once(async {
        last_chunk_rx
            .await
            .unwrap_or_else(|_| Err(precondition("the server is stopping")))
    });
    let earlier_chunks = stream::poll_fn(move |context| chunks.poll_recv(context));
    Body::from_stream(earlier_chunks.map(Ok).chain(last_chunk))
}

impl Download {
    async fn send(mut self, mut out: BodyWriter) -> Result<BodyWriter, ApiError> {
        while let Some(next) = self.next_chunk().await? {
            out.write(next).await?;
        }
        self.job.store().fail_points().reach("job.copied").await;
        Ok(out)
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, ApiError> {
        while self.pending_zero_bytes == 0 {
            let Some((offset, extent)) = self.next_extent().await? else {
                // A sparse body ends with one more chunk. The next call finds no encoder, and ends.
                return Ok(self.encoder.take().map(Encoder::finish));
            };
            self.job.progress("downloading", offset, self.size_bytes).await;
            match (extent, &mut self.encoder) {
                (Extent::Data(data), Some(encoder)) => return Ok(Some(encoder.extent(offset, &data))),
                (Extent::Data(data), None) => return Ok(Some(data)),
                // Any other extent is a run of zeros. A sparse body skips it, and a raw body must send it.
                (_zeros, Some(_encoder)) => {}
                (zeros, None) => self.pending_zero_bytes = zeros.len(),
            }
        }
        let length = usize::try_from(self.pending_zero_bytes)
            .map_or(MAX_ZERO_CHUNK_BYTES, |zeros| zeros.min(MAX_ZERO_CHUNK_BYTES));
        self.pending_zero_bytes -= length as u64;
        Ok(Some(vec![0; length].into()))
    }

    /// Returns the next extent. The last one is held back until the export is known to be valid, because a
    /// raw body can signal an error only by being incomplete.
    async fn next_extent(&mut self) -> Result<Option<(u64, Extent)>, ApiError> {
        let Some(export) = &mut self.export else {
            return Ok(None);
        };
        let Some((_item, offset, extent)) = export.next().await? else {
            return Ok(None);
        };
        let is_last = offset + extent.len() == self.size_bytes;
        if is_last {
            // The read after the last extent fails unless the export is complete and valid.
            export.next().await?;
            self.export = None;
        }
        Ok(Some((offset, extent)))
    }
}
