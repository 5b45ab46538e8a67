//! The sockets that the host thread owns, and its `epoll` instance.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::time::{Duration, Instant};

use hearth_service::raw::RawStream;
use mio::{Events, Interest, Poll, Token, Waker};
use nix::sys::socket::{setsockopt, sockopt};
use prost::Message as _;
use tokio::sync::oneshot;
use tokio_rustls::{TlsStream, rustls};

use super::connection::{Connection, ReadOutcome};
use crate::{HostHandle, Input, NodeId, PeerMessage};

/// The token of the waker. Links are numbered from 1.
const WAKER: Token = Token(0);
const MAX_EVENTS: usize = 64;
/// The size of one read.
const READ_BYTES: usize = 128 << 10;
/// Maximum number of reads from one socket for one round, so that a peer cannot delay the others.
const MAX_READS_PER_ROUND: usize = 16;
/// Messages to a peer are dropped while this much is waiting to be written. Raft retransmits.
const MAX_BACKLOG_BYTES: usize = 32 << 20;
/// The kernel closes a connection whose peer acknowledges nothing for this long.
const DEAD_PEER_TIMEOUT_MS: u32 = 5_000;
/// The interval of the kernel's probes on an idle connection.
const KEEP_ALIVE_S: u32 = 2;

/// The longest time for which a message that is not urgent waits for another.
const MAX_DELAY: Duration = Duration::from_millis(2);

/// When a message must be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    Now,
    /// With the next message to the same peer, which saves waking it twice, or after [`MAX_DELAY`].
    Soon,
}

/// Is told the size of the messages that a connection sends or receives, before they take effect. Returning
/// false closes the connection. It runs on the host thread, and must not block.
pub type TrafficMonitor = Box<dyn FnMut(usize) -> bool + Send>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Outbound,
    Inbound { max_message_bytes: usize },
}

/// A connection to or from one peer.
pub(crate) struct Link {
    peer: NodeId,
    direction: Direction,
    connection: Connection,
    monitor: TrafficMonitor,
    /// Whether the kernel has reported the end of the stream, which no short read would reveal.
    is_read_closed: bool,
    closed: oneshot::Sender<io::Error>,
}

/// A connection that the host thread has. Dropping this closes it.
pub(super) struct Attachment {
    socket: std::net::TcpStream,
    closed: oneshot::Receiver<io::Error>,
}

impl Attachment {
    /// Hands `stream` over to the host thread.
    pub(super) fn new(
        raft: &HostHandle,
        stream: RawStream,
        peer: NodeId,
        direction: Direction,
        monitor: TrafficMonitor,
    ) -> io::Result<Attachment> {
        let (tcp, tls) = into_parts(stream);
        let socket = tcp.into_std()?;
        setsockopt(&socket, sockopt::KeepAlive, &true)?;
        setsockopt(&socket, sockopt::TcpKeepIdle, &KEEP_ALIVE_S)?;
        setsockopt(&socket, sockopt::TcpKeepInterval, &KEEP_ALIVE_S)?;
        setsockopt(&socket, sockopt::TcpUserTimeout, &DEAD_PEER_TIMEOUT_MS)?;
        let (sender, closed) = oneshot::channel();
        raft.attach(Link {
            peer,
            direction,
            connection: Connection::new(mio::net::TcpStream::from_std(socket.try_clone()?), tls),
            monitor,
            is_read_closed: false,
            closed: sender,
        });
        Ok(Attachment { socket, closed })
    }

    /// Waits until the connection has ended, and returns the reason.
    pub(super) async fn closed(&mut self) -> io::Error {
        let reason = (&mut self.closed).await;
        reason.unwrap_or_else(|_| io::Error::other("the raft host has dropped the connection"))
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        // The host thread then finds the end of the stream. This fails if the peer has closed it first.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

fn into_parts(stream: RawStream) -> (tokio::net::TcpStream, Option<rustls::Connection>) {
    let tls = match stream {
        RawStream::Plain(tcp) => return (tcp, None),
        RawStream::Tls(tls) => tls,
    };
    match *tls {
        TlsStream::Client(client) => {
            let (tcp, session) = client.into_inner();
            (tcp, Some(session.into()))
        }
        TlsStream::Server(server) => {
            let (tcp, session) = server.into_inner();
            (tcp, Some(session.into()))
        }
    }
}

impl Link {
    /// Reads from the socket, and adds the complete messages to `inputs`.
    fn receive(&mut self, scratch: &mut [u8], inputs: &mut Vec<Input>) -> io::Result<ReadOutcome> {
        for _ in 0..MAX_READS_PER_ROUND {
            let outcome = self.connection.read(scratch)?;
            self.decode_messages(inputs)?;
            if outcome == ReadOutcome::Drained && !self.is_read_closed {
                return Ok(outcome);
            }
        }
        Ok(ReadOutcome::MayHaveMore)
    }

    fn decode_messages(&mut self, inputs: &mut Vec<Input>) -> io::Result<()> {
        let max_bytes = match self.direction {
            Direction::Inbound { max_message_bytes } => max_message_bytes,
            Direction::Outbound => 0,
        };
        while let Some(frame) = self.connection.next_frame(max_bytes)? {
            if !(self.monitor)(frame.len()) {
                return Err(io::Error::new(
                    ErrorKind::PermissionDenied,
                    "the peer is no longer admitted",
                ));
            }
            let message =
                PeerMessage::decode(frame).map_err(|e| io::Error::new(ErrorKind::InvalidData, e))?;
            if message.from != self.peer {
                return Err(io::Error::new(
                    ErrorKind::PermissionDenied,
                    "a message of another node",
                ));
            }
            inputs.push(Input::Peer(Box::new(message)));
        }
        Ok(())
    }
}

pub(crate) struct Sockets {
    poll: Poll,
    events: Events,
    links: BTreeMap<Token, Link>,
    last_token: Token,
    /// The link on which each peer's messages are sent.
    outbound: BTreeMap<NodeId, Token>,
    /// The links that may have input. Events are edge-triggered, so none is reported twice.
    readable: BTreeSet<Token>,
    /// The links that have output and whose sockets may take it.
    unflushed: BTreeSet<Token>,
    /// The links whose output is not urgent, with the time at which it must be written.
    delayed: BTreeMap<Token, Instant>,
    scratch: Vec<u8>,
}

impl Sockets {
    /// Also returns a waker that ends a [`Sockets::poll`].
    pub(crate) fn new() -> io::Result<(Sockets, Waker)> {
        let poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), WAKER)?;
        let sockets = Sockets {
            poll,
            events: Events::with_capacity(MAX_EVENTS),
            links: BTreeMap::new(),
            last_token: WAKER,
            outbound: BTreeMap::new(),
            readable: BTreeSet::new(),
            unflushed: BTreeSet::new(),
            delayed: BTreeMap::new(),
            scratch: vec![0; READ_BYTES],
        };
        Ok((sockets, waker))
    }

    pub(crate) fn attach(&mut self, mut link: Link) {
        self.last_token.0 += 1;
        let token = self.last_token;
        let interests = Interest::READABLE | Interest::WRITABLE;
        if let Err(error) = self
            .poll
            .registry()
            .register(&mut link.connection.tcp, token, interests)
        {
            let _ = link.closed.send(error);
            return;
        }
        if link.direction == Direction::Outbound {
            self.outbound.insert(link.peer, token);
        }
        self.links.insert(token, link);
    }

    fn close(&mut self, token: Token, reason: io::Error) {
        let Some(mut link) = self.links.remove(&token) else {
            return;
        };
        self.outbound.retain(|_, outbound| *outbound != token);
        // The attachment keeps the socket open, so closing this descriptor would not deregister it.
        let _ = self.poll.registry().deregister(&mut link.connection.tcp);
        let _ = link.closed.send(reason);
    }

    /// Waits for an event, for `timeout` at most, and adds the messages that have arrived to `inputs`.
    pub(crate) fn poll(&mut self, timeout: Option<Duration>, inputs: &mut Vec<Input>) -> io::Result<()> {
        let next_flush = self
            .delayed
            .values()
            .min()
            .map(|due_at| due_at.saturating_duration_since(Instant::now()));
        let timeout = if self.readable.is_empty() {
            timeout.into_iter().chain(next_flush).min()
        } else {
            Some(Duration::ZERO)
        };
        match self.poll.poll(&mut self.events, timeout) {
            Err(e) if e.kind() == ErrorKind::Interrupted => return Ok(()),
            polled => polled?,
        }
        for event in &self.events {
            let Some(link) = self.links.get_mut(&event.token()) else {
                continue;
            };
            link.is_read_closed |= event.is_read_closed() || event.is_error();
            if event.is_readable() || link.is_read_closed {
                self.readable.insert(event.token());
            }
            if event.is_writable() {
                self.unflushed.insert(event.token());
            }
        }
        for token in std::mem::take(&mut self.readable) {
            let Some(link) = self.links.get_mut(&token) else {
                continue;
            };
            match link.receive(&mut self.scratch, inputs) {
                Ok(ReadOutcome::Drained) => {}
                Ok(ReadOutcome::MayHaveMore) => drop(self.readable.insert(token)),
                Err(error) => self.close(token, error),
            }
        }
        Ok(())
    }

    /// Queues a message until the next [`Sockets::flush`]. Returns false if there is no link to its receiver.
    pub(crate) fn queue(&mut self, message: &PeerMessage, urgency: Urgency) -> bool {
        let Some(&token) = self.outbound.get(&message.to) else {
            return false;
        };
        let Some(link) = self.links.get_mut(&token) else {
            return false;
        };
        if link.connection.unwritten_bytes() < MAX_BACKLOG_BYTES {
            let bytes = link.connection.queue(message);
            match urgency {
                Urgency::Now => {
                    self.unflushed.insert(token);
                }
                Urgency::Soon => {
                    self.delayed
                        .entry(token)
                        .or_insert_with(|| Instant::now() + MAX_DELAY);
                }
            }
            if !(link.monitor)(bytes) {
                self.close(
                    token,
                    io::Error::new(ErrorKind::PermissionDenied, "the peer is no longer admitted"),
                );
            }
        }
        true
    }

    /// Like [`Sockets::flush`], but also writes the messages that could still wait.
    pub(crate) fn flush_all(&mut self) {
        self.unflushed.extend(self.delayed.keys());
        self.flush();
    }

    /// Writes the messages that are due, with one system call for each peer unless they are large.
    pub(crate) fn flush(&mut self) {
        for (token, due_at) in &self.delayed {
            if *due_at <= Instant::now() {
                self.unflushed.insert(*token);
            }
        }
        while let Some(token) = self.unflushed.pop_first() {
            self.delayed.remove(&token);
            if let Some(link) = self.links.get_mut(&token)
                && let Err(error) = link.connection.flush()
            {
                self.close(token, error);
            }
        }
    }
}
