//! Logs queries and responses to a receiver on a Unix socket, as dnstap (<https://dnstap.info>) over Frame
//! Streams.
//!
//! ```text
//!   every listener ── log ──> queue ── run ── READY, ACCEPT, START ── frame, frame, ... ──> `dnstap -u SOCKET -w FILE`
//! ```
//! Logging never blocks a query. If the receiver is too slow, messages are dropped and counted.

use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hearth_service::tasks::{TaskError, Tasks, chain};
use prometheus_client::metrics::counter::Counter;
use prost::Message as _;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::{sleep, timeout},
};

use crate::{
    client::{Client, Protocol},
    header,
};

/// Maximum number of queued messages.
const QUEUE_CAPACITY: usize = 8192;
/// Maximum total size of the queued messages. A count alone is not enough, because a TCP reply can be 64 KiB.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// Maximum number of messages per write.
const MAX_BATCH_MESSAGES: usize = 256;
/// Timeout for the handshake and for writing one batch.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

// Frame Streams control frame types.
const READY: u32 = 4;
const ACCEPT: u32 = 1;
const START: u32 = 2;
const STOP: u32 = 3;
/// The type of the only control frame field, and its value for dnstap.
const FIELD_CONTENT_TYPE: u32 = 1;
const DNSTAP_CONTENT_TYPE: &[u8] = b"protobuf:dnstap.Dnstap";
const MAX_CONTROL_FRAME_BYTES: u32 = 512;

// Values of `Message.Type` and `SocketFamily` in dnstap.proto.
const AUTH_QUERY: i32 = 1;
const AUTH_RESPONSE: i32 = 2;
const CLIENT_QUERY: i32 = 5;
const CLIENT_RESPONSE: i32 = 6;
const INET: i32 = 1;
const INET6: i32 = 2;
/// The only value of `Dnstap.Type`.
const TYPE_MESSAGE: i32 = 1;

/// `dnstap.Dnstap` of dnstap.proto.
#[derive(Clone, PartialEq, prost::Message)]
struct Dnstap {
    #[prost(bytes = "vec", optional, tag = "1")]
    identity: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "2")]
    version: Option<Vec<u8>>,
    #[prost(message, optional, tag = "14")]
    message: Option<Message>,
    /// Always [`TYPE_MESSAGE`].
    #[prost(int32, optional, tag = "15")]
    kind: Option<i32>,
}

/// `dnstap.Message`.
#[derive(Clone, PartialEq, prost::Message)]
struct Message {
    #[prost(int32, optional, tag = "1")]
    kind: Option<i32>,
    #[prost(int32, optional, tag = "2")]
    family: Option<i32>,
    #[prost(int32, optional, tag = "3")]
    protocol: Option<i32>,
    #[prost(bytes = "vec", optional, tag = "4")]
    query_address: Option<Vec<u8>>,
    #[prost(uint32, optional, tag = "6")]
    query_port: Option<u32>,
    #[prost(uint64, optional, tag = "8")]
    query_time_sec: Option<u64>,
    #[prost(fixed32, optional, tag = "9")]
    query_time_nsec: Option<u32>,
    #[prost(bytes = "vec", optional, tag = "10")]
    query: Option<Vec<u8>>,
    #[prost(uint64, optional, tag = "12")]
    reply_time_sec: Option<u64>,
    #[prost(fixed32, optional, tag = "13")]
    reply_time_nsec: Option<u32>,
    #[prost(bytes = "vec", optional, tag = "14")]
    reply: Option<Vec<u8>>,
}

/// A DNS message waiting to be logged, with the client that it came from or went to.
#[derive(Debug)]
struct LogEntry {
    timestamp: Duration,
    address: IpAddr,
    port: u16,
    protocol: Protocol,
    /// The client uses this server as a resolver rather than as an authoritative server.
    is_resolver_client: bool,
    message: Vec<u8>,
    /// Counts the message against [`MAX_QUEUED_BYTES`] until the entry is dropped.
    _byte_permit: OwnedSemaphorePermit,
}

impl LogEntry {
    fn into_frame(self, identity: &str) -> Vec<u8> {
        let is_reply = header::is_response(&self.message) == Some(true);
        let kind = match (self.is_resolver_client, is_reply) {
            (false, false) => AUTH_QUERY,
            (false, true) => AUTH_RESPONSE,
            (true, false) => CLIENT_QUERY,
            (true, true) => CLIENT_RESPONSE,
        };
        let (family, address) = match self.address {
            IpAddr::V4(address) => (INET, address.octets().to_vec()),
            IpAddr::V6(address) => (INET6, address.octets().to_vec()),
        };
        let mut message = Message {
            kind: Some(kind),
            family: Some(family),
            protocol: Some(self.protocol as i32),
            query_address: Some(address),
            query_port: Some(self.port.into()),
            ..Message::default()
        };
        let seconds = Some(self.timestamp.as_secs());
        let nanos = Some(self.timestamp.subsec_nanos());
        if is_reply {
            message.reply_time_sec = seconds;
            message.reply_time_nsec = nanos;
            message.reply = Some(self.message);
        } else {
            message.query_time_sec = seconds;
            message.query_time_nsec = nanos;
            message.query = Some(self.message);
        }
        let tap = Dnstap {
            identity: Some(identity.as_bytes().to_vec()),
            version: Some(
                concat!("FlashDNS ", env!("CARGO_PKG_VERSION"))
                    .as_bytes()
                    .to_vec(),
            ),
            message: Some(message),
            kind: Some(TYPE_MESSAGE),
        };
        tap.encode_to_vec()
    }
}

/// The sending side of the dnstap queue, shared by all listeners.
#[derive(Debug)]
pub struct Tap {
    queue: mpsc::Sender<LogEntry>,
    byte_budget: Arc<Semaphore>,
    dropped: Counter,
}

/// The receiving side of a [`Tap`], which writes the queued messages to the socket.
#[derive(Debug)]
pub struct TapWriter {
    socket: PathBuf,
    identity: String,
    queue: mpsc::Receiver<LogEntry>,
}

impl Tap {
    /// `identity` is the server name that is included in every dnstap message.
    pub fn new(socket: PathBuf, identity: String, dropped: Counter) -> (Self, TapWriter) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let writer = TapWriter {
            socket,
            identity,
            queue: receiver,
        };
        (
            Self {
                queue: sender,
                byte_budget: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
                dropped,
            },
            writer,
        )
    }

    /// Queues a message for logging, or drops it if the queue is full.
    pub fn log(&self, client: &Client, message: &[u8], is_resolver_client: bool) {
        let bytes = u32::try_from(message.len()).unwrap_or(u32::MAX);
        let byte_permit = self.byte_budget.clone().try_acquire_many_owned(bytes);
        let (Ok(byte_permit), Ok(slot)) = (byte_permit, self.queue.try_reserve()) else {
            self.dropped.inc();
            return;
        };
        slot.send(LogEntry {
            timestamp: hearth_service::clock::since_epoch(),
            address: client.address,
            port: client.peer.port(),
            protocol: client.protocol,
            is_resolver_client,
            message: message.to_vec(),
            _byte_permit: byte_permit,
        });
    }
}

/// Writes queued messages to the receiver until shutdown, reconnecting after errors.
#[hearth_service::boxed]
pub async fn run(mut writer: TapWriter, tasks: Tasks) -> Result<(), TaskError> {
    let mut has_warned = false;
    loop {
        match writer.write_until_shutdown(&tasks).await {
            Ok(()) => return Ok(()),
            Err(error) if !has_warned => {
                has_warned = true;
                let socket = writer.socket.display();
                tracing::warn!(%socket, error = %chain(&error), "no dnstap receiver; retrying every second");
            }
            Err(_) => {}
        }
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = sleep(RECONNECT_INTERVAL) => {}
        }
    }
}

fn control_frame(kind: u32) -> Vec<u8> {
    let mut body = kind.to_be_bytes().to_vec();
    if kind != STOP {
        body.extend(FIELD_CONTENT_TYPE.to_be_bytes());
        body.extend(length_prefix(DNSTAP_CONTENT_TYPE));
        body.extend(DNSTAP_CONTENT_TYPE);
    }
    // Four zero bytes distinguish a control frame from a data frame.
    [&[0; 4][..], &length_prefix(&body), &body].concat()
}

fn length_prefix(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes()
}

/// Connects to the receiver and performs the Frame Streams handshake.
async fn connect(socket: &Path) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(&control_frame(READY)).await?;

    // The reply is a control frame: four zero bytes, the length, then the 4-byte type and the fields.
    let escape = stream.read_u32().await?;
    let length = stream.read_u32().await?;
    if escape != 0 || !(4..=MAX_CONTROL_FRAME_BYTES).contains(&length) {
        return Err(io::Error::other("the receiver does not support Frame Streams"));
    }
    let kind = stream.read_u32().await?;
    let mut fields = vec![0; usize::try_from(length - 4).unwrap_or(0)];
    stream.read_exact(&mut fields).await?;
    let accepts_dnstap = fields
        .windows(DNSTAP_CONTENT_TYPE.len())
        .any(|part| part == DNSTAP_CONTENT_TYPE);
    if kind != ACCEPT || !accepts_dnstap {
        return Err(io::Error::other("the receiver does not accept dnstap"));
    }

    stream.write_all(&control_frame(START)).await?;
    Ok(stream)
}

impl TapWriter {
    /// Connects and writes messages until an I/O error occurs. At shutdown, flushes the queue and returns
    /// `Ok`.
    async fn write_until_shutdown(&mut self, tasks: &Tasks) -> io::Result<()> {
        let handshake = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            handshake = timeout(IO_TIMEOUT, connect(&self.socket)) => handshake,
        };
        let mut stream = handshake.map_err(|_| io::ErrorKind::TimedOut)??;
        tracing::info!(socket = %self.socket.display(), "connected to the dnstap receiver");
        let mut batch = Vec::with_capacity(MAX_BATCH_MESSAGES);
        let mut out = Vec::new();
        loop {
            // `recv_many` returns 0 only when the queue is closed.
            let is_stopping = tokio::select! {
                () = tasks.stopping() => true,
                count = self.queue.recv_many(&mut batch, MAX_BATCH_MESSAGES) => count == 0,
            };
            if is_stopping {
                while let Ok(entry) = self.queue.try_recv() {
                    batch.push(entry);
                }
            }

            out.clear();
            for entry in batch.drain(..) {
                let frame = entry.into_frame(&self.identity);
                out.extend(length_prefix(&frame));
                out.extend(frame);
            }
            if is_stopping {
                out.extend(control_frame(STOP));
            }
            let written = timeout(IO_TIMEOUT, stream.write_all(&out)).await;
            written.map_err(|_| io::ErrorKind::TimedOut)??;
            if is_stopping {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_bounded_by_bytes() {
        let (tap, mut writer) = Tap::new(PathBuf::new(), String::new(), Counter::default());
        let client = Client::new("192.0.2.1:53".parse().unwrap(), Protocol::Tcp);
        let message = vec![0; 60_000];
        let log_messages = |count: usize| (0..count).for_each(|_| tap.log(&client, &message, false));
        log_messages(1000);
        let queued = std::iter::from_fn(|| writer.queue.try_recv().ok()).count();
        assert_eq!(queued, MAX_QUEUED_BYTES / 60_000);
        assert_eq!(tap.dropped.get(), 1000 - u64::try_from(queued).unwrap());
        // Draining the queue releases the byte budget.
        log_messages(1);
        assert!(writer.queue.try_recv().is_ok());
    }
}
