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

use crate::client::{Client, Protocol};

/// Maximum number of queued messages.
const QUEUE: usize = 8192;
/// Maximum total size of the queued messages. A count alone is not enough, because a TCP reply can be 64 KiB.
const MAX_HELD: usize = 16 << 20;
/// Maximum number of messages per write.
const BATCH: usize = 256;
/// Timeout for the handshake and for writing one batch.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_secs(1);

// Frame Streams control frame types.
const READY: u32 = 4;
const ACCEPT: u32 = 1;
const START: u32 = 2;
const STOP: u32 = 3;
/// The type of the only control frame field, and its value for dnstap.
const CONTENT_TYPE: u32 = 1;
const CONTENT: &[u8] = b"protobuf:dnstap.Dnstap";
const MAX_CONTROL: u32 = 512;

/// `dnstap.Dnstap` of dnstap.proto.
#[derive(Clone, PartialEq, prost::Message)]
struct Dnstap {
    #[prost(bytes = "vec", optional, tag = "1")]
    identity: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "2")]
    version: Option<Vec<u8>>,
    #[prost(message, optional, tag = "14")]
    message: Option<Message>,
    /// Always 1 (`MESSAGE`).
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
struct Seen {
    at: Duration,
    address: IpAddr,
    port: u16,
    protocol: Protocol,
    /// The client uses this server as a resolver rather than as an authoritative server.
    is_resolved: bool,
    message: Vec<u8>,
    /// Counts the message against [`MAX_HELD`] until the entry is dropped.
    _room: OwnedSemaphorePermit,
}

impl Seen {
    fn into_frame(self, identity: &str) -> Vec<u8> {
        let is_reply = self.message.get(2).is_some_and(|flags| flags & 0x80 != 0);
        let (family, address) = match self.address {
            IpAddr::V4(address) => (1, address.octets().to_vec()),
            IpAddr::V6(address) => (2, address.octets().to_vec()),
        };
        let mut message = Message {
            // AUTH_QUERY = 1, AUTH_RESPONSE = 2, CLIENT_QUERY = 5, CLIENT_RESPONSE = 6.
            kind: Some(1 + i32::from(is_reply) + if self.is_resolved { 4 } else { 0 }),
            family: Some(family),
            protocol: Some(self.protocol as i32),
            query_address: Some(address),
            query_port: Some(self.port.into()),
            ..Message::default()
        };
        let seconds = Some(self.at.as_secs());
        let rest = Some(self.at.subsec_nanos());
        if is_reply {
            message.reply_time_sec = seconds;
            message.reply_time_nsec = rest;
            message.reply = Some(self.message);
        } else {
            message.query_time_sec = seconds;
            message.query_time_nsec = rest;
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
            kind: Some(1),
        };
        tap.encode_to_vec()
    }
}

/// The sending side of the dnstap queue, shared by all listeners.
#[derive(Debug)]
pub struct Tap {
    seen: mpsc::Sender<Seen>,
    room: Arc<Semaphore>,
    dropped: Counter,
}

/// The receiving side of a [`Tap`], which writes the queued messages to the socket.
#[derive(Debug)]
pub struct Told {
    socket: PathBuf,
    identity: String,
    seen: mpsc::Receiver<Seen>,
}

impl Tap {
    /// `identity` is the server name that is included in every dnstap message.
    pub fn new(socket: PathBuf, identity: String, dropped: Counter) -> (Self, Told) {
        let (sender, seen) = mpsc::channel(QUEUE);
        let told = Told {
            socket,
            identity,
            seen,
        };
        (
            Self {
                seen: sender,
                room: Arc::new(Semaphore::new(MAX_HELD)),
                dropped,
            },
            told,
        )
    }

    /// Queues a message for logging, or drops it if the queue is full.
    pub fn note(&self, client: &Client, message: &[u8], is_resolved: bool) {
        let bytes = u32::try_from(message.len()).unwrap_or(u32::MAX);
        let room = self.room.clone().try_acquire_many_owned(bytes);
        let (Ok(room), Ok(place)) = (room, self.seen.try_reserve()) else {
            self.dropped.inc();
            return;
        };
        place.send(Seen {
            at: hearth_service::clock::since_epoch(),
            address: client.address,
            port: client.peer.port(),
            protocol: client.protocol,
            is_resolved,
            message: message.to_vec(),
            _room: room,
        });
    }
}

/// Writes queued messages to the receiver until shutdown, reconnecting after errors.
#[hearth_service::boxed]
pub async fn run(mut told: Told, tasks: Tasks) -> Result<(), TaskError> {
    let mut is_told = false;
    loop {
        match told.tell(&tasks).await {
            Ok(()) => return Ok(()),
            Err(error) if !is_told => {
                is_told = true;
                let socket = told.socket.display();
                tracing::warn!(%socket, error = %chain(&error), "no dnstap receiver; retrying every second");
            }
            Err(_) => {}
        }
        tokio::select! {
            () = tasks.stopping() => return Ok(()),
            () = sleep(PAUSE) => {}
        }
    }
}

fn control(kind: u32, has_content: bool) -> Vec<u8> {
    let mut body = kind.to_be_bytes().to_vec();
    if has_content {
        body.extend(CONTENT_TYPE.to_be_bytes());
        body.extend(length(CONTENT));
        body.extend(CONTENT);
    }
    // Four zero bytes distinguish a control frame from a data frame.
    [&[0; 4][..], &length(&body), &body].concat()
}

fn length(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes()
}

/// Connects to the receiver and performs the Frame Streams handshake.
async fn begin(socket: &Path) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(&control(READY, true)).await?;
    let escape = stream.read_u32().await?;
    let length = stream.read_u32().await?;
    if escape != 0 || !(4..=MAX_CONTROL).contains(&length) {
        return Err(io::Error::other("the receiver does not support Frame Streams"));
    }
    let kind = stream.read_u32().await?;
    let mut fields = vec![0; usize::try_from(length - 4).unwrap_or(0)];
    stream.read_exact(&mut fields).await?;
    if kind != ACCEPT || !fields.windows(CONTENT.len()).any(|part| part == CONTENT) {
        return Err(io::Error::other("the receiver does not accept dnstap"));
    }
    stream.write_all(&control(START, true)).await?;
    Ok(stream)
}

impl Told {
    /// Connects and writes messages until an I/O error occurs. At shutdown, flushes the queue and returns
    /// `Ok`.
    async fn tell(&mut self, tasks: &Tasks) -> io::Result<()> {
        let begun = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            begun = timeout(PATIENCE, begin(&self.socket)) => begun,
        };
        let mut stream = begun.map_err(|_| io::ErrorKind::TimedOut)??;
        tracing::info!(socket = %self.socket.display(), "connected to the dnstap receiver");
        let mut batch = Vec::with_capacity(BATCH);
        let mut out = Vec::new();
        loop {
            let is_over = tokio::select! {
                () = tasks.stopping() => true,
                count = self.seen.recv_many(&mut batch, BATCH) => count == 0,
            };
            while is_over && let Ok(seen) = self.seen.try_recv() {
                batch.push(seen);
            }
            out.clear();
            for seen in batch.drain(..) {
                let frame = seen.into_frame(&self.identity);
                out.extend(length(&frame));
                out.extend(frame);
            }
            if is_over {
                out.extend(control(STOP, false));
            }
            let written = timeout(PATIENCE, stream.write_all(&out)).await;
            written.map_err(|_| io::ErrorKind::TimedOut)??;
            if is_over {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_that_nobody_takes_fill_no_memory() {
        let (tap, mut told) = Tap::new(PathBuf::new(), String::new(), Counter::default());
        let client = Client::new("192.0.2.1:53".parse().unwrap(), Protocol::Tcp);
        let message = vec![0; 60_000];
        let note = |count: usize| (0..count).for_each(|_| tap.note(&client, &message, false));
        note(1000);
        let held = std::iter::from_fn(|| told.seen.try_recv().ok()).count();
        assert_eq!(held, MAX_HELD / 60_000);
        assert_eq!(tap.dropped.get(), 1000 - u64::try_from(held).unwrap());
        // Draining the queue releases the byte budget.
        note(1);
        assert!(told.seen.try_recv().is_ok());
    }
}
