//! Encodes request bodies on a blocking thread, while they are being uploaded.

use std::io;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use plasmavmc_client::ClientError;
use plasmavmc_client::sparse::Encoder;
use plasmavmc_image::vm::{Description, Stream};
use tokio::sync::mpsc;

use crate::commands::file_transfer::show_progress;
use crate::output::Progress;

/// While the source yields nothing that must be sent, a keep-alive is sent at this interval.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How far the encoder may run ahead of the upload.
const MAX_QUEUED_CHUNKS: usize = 4;

/// The encoder's end of a request body.
pub(super) struct BodySender {
    sender: mpsc::Sender<Bytes>,
    sent_at: Instant,
    pub(super) sent_bytes: u64,
}

impl BodySender {
    pub(super) fn send(&mut self, bytes: Bytes) {
        if bytes.is_empty() {
            return;
        }
        self.sent_bytes += bytes.len() as u64;
        // This fails if the request has ended, which then has its own error.
        let _ = self.sender.blocking_send(bytes);
        self.sent_at = Instant::now();
    }

    pub(super) fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }

    pub(super) fn needs_keep_alive(&self) -> bool {
        self.sent_at.elapsed() > KEEP_ALIVE_INTERVAL
    }
}

/// Makes a request with the body that `encode` writes, and returns the results of both.
pub(super) async fn send<Response, Encoded, Request>(
    encode: impl FnOnce(&mut BodySender) -> io::Result<Encoded> + Send + 'static,
    request: impl FnOnce(BoxStream<'static, io::Result<Bytes>>) -> Request,
) -> Result<(Response, Encoded)>
where
    Encoded: Send + 'static,
    Request: Future<Output = Result<Response, ClientError>>,
{
    let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let mut body_sender = BodySender {
        sender,
        sent_at: Instant::now(),
        sent_bytes: 0,
    };
    let encoder = tokio::task::spawn_blocking(move || encode(&mut body_sender));
    let chunks = stream::poll_fn(move |context| receiver.poll_recv(context));
    match request(chunks.map(Ok).boxed()).await {
        Ok(response) => Ok((response, encoder.await??)),
        Err(error) => {
            // Prefer the encoder's error: the server sees a read failure only as a truncated stream.
            if encoder.is_finished() {
                encoder.await??;
            }
            Err(error.into())
        }
    }
}

/// Encodes the VM's header and the rest of `contents` as a sparse stream.
pub(super) fn encode_vm(
    description: &Description,
    mut contents: Stream,
    body: &mut BodySender,
) -> io::Result<()> {
    let total = description.stream_bytes();
    let mut encoder = Encoder::new(total);
    let mut progress = Progress::new();
    body.send(encoder.extent(0, &description.header()));
    while body.is_open()
        && let Some((offset, data)) = contents.read()?
    {
        show_progress(&mut progress, "uploading the disks", offset, total);
        // An extent of only zeros is encoded as nothing.
        let mut encoded = encoder.extent(offset, &data);
        if encoded.is_empty() && body.needs_keep_alive() {
            encoded = encoder.keep_alive(offset);
        }
        body.send(encoded);
    }
    body.send(encoder.finish());
    Ok(())
}
