//! Connects to one peer whenever there is a message for it, and hands the connection to the host thread.
//!
//! Release 42771329 takes messages only over a gRPC stream. A peer that does not understand the greeting gets
//! one, so that a cluster can upgrade and roll back while it runs.

use std::time::Duration;

use bytes::Bytes;
use hearth_service::client::ConnectError;
use hearth_service::raw::RawStream;
use hearth_service::tasks::chain;
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;

use super::greeting::{GreetingResponse, greet};
use super::sockets::{Attachment, Direction, TrafficMonitor};
use crate::{HostHandle, PeerMessage};

const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of frames queued for a gRPC stream.
const FRAME_QUEUE_CAPACITY: usize = 16;
/// No further message is added to a gRPC frame once it has reached this size.
const TARGET_FRAME_BYTES: usize = 1 << 20;

/// How a service reaches one peer.
pub trait PeerLink {
    /// Runs before each connection. Nothing is sent if it fails.
    fn verify_peer(&self) -> impl Future<Output = Result<(), Status>> + Send {
        async { Ok(()) }
    }

    /// Opens an authenticated connection.
    fn connect(&self) -> impl Future<Output = Result<RawStream, ConnectError>> + Send;

    /// Returns what this node tells the peer about itself.
    fn greeting(&self) -> Vec<u8>;

    /// Converts the text with which the peer has refused the greeting.
    fn refusal(&self, text: String) -> Status {
        Status::permission_denied(text)
    }

    fn monitor(&self) -> TrafficMonitor {
        Box::new(|_| true)
    }

    /// Sends each batch of encoded messages as one frame of a gRPC stream, until the stream ends.
    fn stream_over_grpc(&self, batches: mpsc::Receiver<Vec<Bytes>>) -> impl Future<Output = Status> + Send;

    /// Reports a failed connection. `is_new` is false while one outage repeats the same error.
    fn report_failure(&self, error: &Status, is_new: bool);
}

/// Keeps a connection to a peer until `queue` closes. The queue holds the messages for which the host had no
/// connection.
pub async fn deliver(link: impl PeerLink, mut queue: mpsc::Receiver<PeerMessage>, raft: HostHandle) {
    // The text of the current outage's last error, or `None` if there is no outage.
    let mut last_error = None;
    while let Some(first) = queue.recv().await {
        let peer = first.to;
        let error = match run_connection(&link, &raft, first, &mut queue, &mut last_error).await {
            Ok(()) => return, // The queue has closed.
            Err(error) => error,
        };
        let error_text = error.to_string();
        let is_new = last_error.as_ref() != Some(&error_text);
        last_error = Some(error_text);
        link.report_failure(&error, is_new);
        raft.report_unreachable(peer);
        tokio::time::sleep(RECONNECT_DELAY).await;
        // Drop the messages that queued up in the meantime. They are stale, and Raft retransmits.
        while queue.try_recv().is_ok() {}
    }
}

fn unavailable(error: impl std::error::Error + 'static) -> Status {
    Status::unavailable(chain(&error))
}

/// Runs one connection, starting with `first`. Returns `Ok` when the queue has closed. Clears `last_error`
/// once the connection is known to work.
async fn run_connection(
    link: &impl PeerLink,
    raft: &HostHandle,
    first: PeerMessage,
    queue: &mut mpsc::Receiver<PeerMessage>,
    last_error: &mut Option<String>,
) -> Result<(), Status> {
    link.verify_peer().await?;
    let mut stream = link.connect().await.map_err(unavailable)?;
    match greet(&mut stream, &link.greeting()).await.map_err(unavailable)? {
        GreetingResponse::Admitted => *last_error = None,
        GreetingResponse::Refused(text) => return Err(link.refusal(text)),
        GreetingResponse::Unsupported => {
            drop(stream);
            return run_grpc_stream(link, first, queue, last_error).await;
        }
    }

    let attachment = Attachment::new(raft, stream, first.to, Direction::Outbound, link.monitor());
    let mut attachment = attachment.map_err(unavailable)?;
    raft.send_to_peer(first);
    loop {
        tokio::select! {
            biased;
            error = attachment.closed() => return Err(unavailable(error)),
            message = queue.recv() => match message {
                Some(message) => raft.send_to_peer(message),
                None => return Ok(()),
            },
        }
    }
}

/// Like [`run_connection`], for a peer that runs release 42771329.
async fn run_grpc_stream(
    link: &impl PeerLink,
    mut message: PeerMessage,
    queue: &mut mpsc::Receiver<PeerMessage>,
    last_error: &mut Option<String>,
) -> Result<(), Status> {
    let (batches, receiver) = mpsc::channel(FRAME_QUEUE_CAPACITY);
    let feed_batches = async {
        for batch_index in 0.. {
            let is_accepted = batches.send(encode_batch(&message, queue)).await.is_ok();
            // The channel buffers the first batches even without a connection. If it accepts more than it can
            // hold, the stream has taken some, so the outage is over.
            if is_accepted && batch_index >= FRAME_QUEUE_CAPACITY {
                *last_error = None;
            }
            let Some(next) = queue.recv().await else { break };
            message = next;
        }
    };
    // The stream ends only with an error, and `feed_batches` ends only when the queue closes.
    tokio::select! {
        error = link.stream_over_grpc(receiver) => Err(error),
        () = feed_batches => Ok(()),
    }
}

/// Encodes `first` and the messages already in `queue`, until the batch reaches `TARGET_FRAME_BYTES`.
fn encode_batch(first: &PeerMessage, queue: &mut mpsc::Receiver<PeerMessage>) -> Vec<Bytes> {
    let first = first.encode_to_vec();
    let mut bytes = first.len();
    let mut messages = vec![first.into()];
    while bytes < TARGET_FRAME_BYTES {
        let Ok(message) = queue.try_recv() else { break };
        let encoded = message.encode_to_vec();
        bytes += encoded.len();
        messages.push(encoded.into());
    }
    messages
}
