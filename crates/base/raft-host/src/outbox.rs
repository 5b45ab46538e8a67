//! Sends one peer's message queue over a long-lived stream, batching messages into frames and reconnecting on
//! failure.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc;

use crate::{HostHandle, PeerMessage};

/// Maximum number of frames queued for one peer.
const FRAME_QUEUE_CAPACITY: usize = 16;
/// No further message is added to a frame once it has reached this size.
const TARGET_FRAME_BYTES: usize = 1 << 20;
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// A service's protocol for streaming to one peer.
pub trait PeerLink {
    /// A batch of messages on the wire.
    type Frame;
    /// Why a stream ended.
    type Error: Display;

    /// Runs before each stream. Nothing is sent if it fails.
    fn handshake(&self) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { Ok(()) }
    }

    /// Wraps encoded messages. `is_first` marks the frame that opens a stream.
    fn frame(&self, messages: Vec<Bytes>, is_first: bool) -> Self::Frame;

    /// Sends `frames` until the stream ends.
    fn stream(&self, frames: mpsc::Receiver<Self::Frame>) -> impl Future<Output = Self::Error> + Send;

    /// Reports a failed handshake or stream. `is_new` is false while one outage repeats the same error.
    fn report_failure(&self, error: &Self::Error, is_new: bool);
}

/// Delivers the messages in `queue` until it closes. Connects only when there is a message to send.
pub async fn deliver(link: impl PeerLink, mut queue: mpsc::Receiver<PeerMessage>, raft: HostHandle) {
    // The text of the current outage's last error, or `None` if there is no outage.
    let mut last_error = None;
    while let Some(first) = queue.recv().await {
        let peer = first.to;
        let error = match run_stream(&link, first, &mut queue, &mut last_error).await {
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

/// Runs one stream, starting with `message`. Returns `Ok` when the queue has closed. Clears `last_error` once
/// the stream is known to work.
async fn run_stream<L: PeerLink>(
    link: &L,
    mut message: PeerMessage,
    queue: &mut mpsc::Receiver<PeerMessage>,
    last_error: &mut Option<String>,
) -> Result<(), L::Error> {
    link.handshake().await?;
    let (frames, receiver) = mpsc::channel(FRAME_QUEUE_CAPACITY);
    let feed_frames = async {
        for frame_index in 0.. {
            let is_first = frame_index == 0;
            let frame = link.frame(encode_batch(&message, queue), is_first);
            let is_accepted = frames.send(frame).await.is_ok();
            // The channel buffers the first frames even without a connection. If it accepts more frames than
            // it can hold, the stream has taken some, so the outage is over.
            if is_accepted && frame_index >= FRAME_QUEUE_CAPACITY {
                *last_error = None;
            }
            let Some(next) = queue.recv().await else { break };
            message = next;
        }
    };
    // The stream ends only with an error, and `feed_frames` ends only when the queue closes.
    tokio::select! {
        error = link.stream(receiver) => Err(error),
        () = feed_frames => Ok(()),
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
