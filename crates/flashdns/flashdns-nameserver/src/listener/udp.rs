//! DNS over UDP: one thread per socket, many datagrams per system call, no timer.
//!
//! The kernel spreads clients over the sockets of one port (`SO_REUSEPORT`). A thread blocks in `recvmmsg`, answers the
//! whole batch and sends the responses with one `sendmmsg`.

use std::{
    cell::OnceCell,
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Shutdown, SocketAddr, UdpSocket},
    os::fd::AsRawFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use flashdns_core::{
    Ask, Elsewhere, Outcome, Snapshot, Transport, answer_to,
    cookie::Secret,
    limits::MAX_UDP_REPLY,
    rrl::{self, Limiter, Verdict},
    truncated,
    update::is_update,
};
use hearth_service::SyncArc;
use hearth_service::clock::now_s;
use hearth_service::tasks::{TaskError, Tasks};
use nix::{
    errno::Errno,
    sys::socket::{MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg, sendto},
};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::oneshot;

use crate::{
    client::Client,
    context::ServerContext,
    forward::What,
    listener::queries::{self, QueryResult},
    metrics::LimitLabels,
    store::cookies,
    transfer::secondary::{self, is_notify},
    update_queue::{self, UpdateOutcome},
};

/// Datagrams per system call.
const BATCH: usize = 32;
/// Longest query read; what is longer is cut and then malformed. No honest query comes near.
const MAX_QUERY: usize = 2048;
/// Buffer of received datagrams that a socket asks for: a burst of some thousand queries.
const RECEIVE_BUFFER: usize = 1 << 20;

/// Binds one socket of a shared port.
pub fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_port(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Answers on `socket` from a thread of its own until the stop.
#[hearth_service::boxed]
pub async fn run(socket: UdpSocket, shared: SyncArc<ServerContext>, tasks: Tasks) -> Result<(), TaskError> {
    let socket = Arc::new(socket);
    let stop = Arc::new(AtomicBool::new(false));
    let (ended, end) = oneshot::channel();
    let thread = {
        let (socket, stop) = (socket.clone(), stop.clone());
        let body = move || {
            let result = serve(&socket, &shared, &stop);
            // Nobody listens only when the process ends.
            let _ = ended.send(result);
        };
        std::thread::Builder::new()
            .name("dns-udp".to_owned())
            .spawn(body)?
    };
    let mut end = end;
    let result = tokio::select! {
        result = &mut end => result,
        () = tasks.stopping() => {
            stop.store(true, Ordering::Release);
            wake(&socket);
            end.await
        }
    };
    drop(thread);
    match result {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err("the thread that answers UDP panicked".into()),
    }
}

/// Wakes a thread out of `recvmmsg`. Linux reports that the socket is not connected and wakes it all the same.
fn wake(socket: &UdpSocket) {
    let _ = socket2::SockRef::from(socket).shutdown(Shutdown::Both);
}

fn serve(socket: &Arc<UdpSocket>, shared: &ServerContext, stop: &AtomicBool) -> io::Result<()> {
    let fd = socket.as_raw_fd();
    let (mut intake, mut headers) = (Intake::new(), MultiHeaders::preallocate(BATCH, None));
    let mut replies: Replies = std::array::from_fn(|_| Vec::with_capacity(MAX_UDP_REPLY));
    let mut senders = Vec::with_capacity(BATCH);
    let mut gate = Gate::new(shared)?;
    loop {
        let received = intake.receive(fd);
        if stop.load(Ordering::Acquire) {
            return Ok(());
        }
        match received {
            Ok(()) => {}
            // Interrupted, or the kernel is short of memory for a moment.
            Err(Errno::EINTR | Errno::EAGAIN | Errno::ENOBUFS | Errno::ENOMEM | Errno::ECONNREFUSED) => {
                continue;
            }
            Err(error) => return Err(error.into()),
        }
        senders.clear();
        let snapshot = shared.published.load();
        let batch = Batch {
            shared,
            socket,
            snapshot: &snapshot,
            secrets: shared.cookies.load().at(now_s()),
            now_s: shared.clock.now_s(),
        };
        for (&(length, sender), query) in intake.received.iter().zip(&*intake.queries) {
            let (Some(reply), Some(datagram)) = (replies.get_mut(senders.len()), query.get(..length)) else {
                continue;
            };
            if let Some(from) = sender.as_ref().and_then(socket_address)
                && batch.reply(from, datagram, &mut gate, reply)
            {
                senders.push(sender);
            }
        }
        drop(snapshot);
        send(fd, &mut headers, &replies, &senders, shared);
    }
}

/// What the datagrams of one system call are answered with.
struct Batch<'b> {
    shared: &'b ServerContext,
    socket: &'b Arc<UdpSocket>,
    snapshot: &'b Snapshot,
    secrets: (Secret, Vec<Secret>),
    now_s: u64,
}

impl Batch<'_> {
    /// Writes the reply to a datagram; `false`: there is none, or not yet.
    fn reply(&self, from: SocketAddr, datagram: &[u8], gate: &mut Option<Gate>, reply: &mut Vec<u8>) -> bool {
        let Some((client, query)) = Client::of_datagram(
            from,
            datagram,
            &self.shared.zones.domain,
            &self.shared.proxy_networks,
        ) else {
            return false;
        };
        if self.shared.tap.is_none() {
            return self.react(client, query, gate, reply);
        }
        self.shared.note(&client, query);
        let is_ready = self.react(client.clone(), query, gate, reply);
        if is_ready {
            self.shared.note(&client, reply);
        }
        is_ready
    }

    fn react(&self, client: Client, query: &[u8], gate: &mut Option<Gate>, reply: &mut Vec<u8>) -> bool {
        let Self { shared, socket, .. } = self;
        if is_update(query) {
            return matches!(
                update_queue::datagram(shared, query, socket, &client, reply),
                UpdateOutcome::Replied
            );
        }
        if is_notify(query) {
            secondary::notified(shared, query, client.address, reply);
            return true;
        }
        let is_special = queries::is_special(query);
        let QueryResult {
            mut outcome,
            is_proven,
            wanted,
        } = self.answer(&client, query, is_special, reply);
        if let Some((name, rtype)) = wanted {
            if let Some(addresses) = shared.forwarder.known_addresses(&name, rtype, &client) {
                outcome = queries::complete(shared, query, &client, &addresses, reply);
            } else if is_proven || client.guest.is_some() || shared.forwarder.serves(&client) {
                shared
                    .forwarder
                    .queue(What::Alias(name, rtype), query, socket, client);
                return false;
            } else {
                // A stranger's address may be forged: over TCP it is not. Else forged ones could take all places, and what is sent
                // later passes no gate.
                truncated(query, reply);
                outcome = Outcome::Reply {
                    rcode: 0,
                    rtype: Some(rtype),
                };
            }
        } else if !is_special && let Some(question) = shared.forwarder.admits(outcome, query, reply, &client)
        {
            return shared.forwarder.datagram(question, query, socket, client, reply);
        }
        shared.metrics.queries.count(Transport::Udp, outcome);
        if is_proven {
            shared.metrics.cookies_good.inc();
        } else if client.guest.is_none()
            // A guest's node knows where it is.
            && let Some(gate) = gate
            && !gate.lets(shared, client.address, query, outcome, reply)
        {
            return false;
        }
        outcome != Outcome::Silence
    }

    fn answer(&self, client: &Client, query: &[u8], is_special: bool, reply: &mut Vec<u8>) -> QueryResult {
        let cookies = cookies::for_client(&self.secrets, client.address);
        if is_special {
            return queries::special(self.shared, query, client, cookies, reply);
        }
        let place = OnceCell::new();
        let ask = Ask {
            transport: Transport::Udp,
            room: 0,
            cookies,
            now_s: self.now_s,
            guest: client.guest.as_ref(),
            may_recurse: self.snapshot.has_primaries() && self.shared.forwarder.serves(client),
            elsewhere: Elsewhere::Wanted(&place),
        };
        let (outcome, is_proven) = answer_to(self.snapshot, query, &ask, reply);
        QueryResult::new(outcome, is_proven, place)
    }
}

fn socket_address(sender: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = || {
        sender
            .as_sockaddr_in()
            .map(|v4| SocketAddr::from((v4.ip(), v4.port())))
    };
    let v6 = || {
        sender
            .as_sockaddr_in6()
            .map(|v6| SocketAddr::from((v6.ip(), v6.port())))
    };
    v4().or_else(v6)
}

/// Limits what one thread sends.
struct Gate {
    limiter: Limiter,
    start: Instant,
}

impl Gate {
    fn new(shared: &ServerContext) -> io::Result<Option<Self>> {
        let Some(limits) = shared.response_rate else {
            return Ok(None);
        };
        let mut key = [0; 8];
        aws_lc_rs::rand::fill(&mut key).map_err(|_| io::Error::other("no randomness"))?;
        Ok(Some(Self {
            limiter: Limiter::new(limits, u64::from_ne_bytes(key)),
            start: Instant::now(),
        }))
    }

    /// Whether a reply goes out; it may be cut short.
    fn lets(
        &mut self,
        shared: &ServerContext,
        client: IpAddr,
        query: &[u8],
        outcome: Outcome,
        reply: &mut Vec<u8>,
    ) -> bool {
        let kind = match outcome {
            Outcome::Silence => return true,
            Outcome::Reply { rcode: 0, .. } => rrl::Kind::Answer,
            Outcome::Reply { rcode: 3, .. } => rrl::Kind::Missing,
            Outcome::Reply { .. } => rrl::Kind::Error,
        };
        if shared
            .exempt_networks
            .iter()
            .any(|network| network.contains(client))
        {
            return true;
        }
        let [.., a, b, c, d] = self.start.elapsed().as_millis().to_be_bytes();
        let now_ms = u32::from_be_bytes([a, b, c, d]);
        let outcome = match self.limiter.count(client, kind, now_ms) {
            Verdict::Send => return true,
            Verdict::Slip => "slip",
            Verdict::Drop => "drop",
        };
        shared
            .metrics
            .limited
            .get_or_create(&LimitLabels { outcome })
            .inc();
        if outcome == "slip" {
            truncated(query, reply);
        }
        outcome == "slip"
    }
}

/// One reply for each datagram of a batch.
type Replies = [Vec<u8>; BATCH];
type Headers = MultiHeaders<SockaddrStorage>;

/// What one system call brings. All of it is made once: it is in the path of every packet.
struct Intake {
    queries: Box<[[u8; MAX_QUERY]; BATCH]>,
    /// Length and sender of each.
    received: Vec<(usize, Option<SockaddrStorage>)>,
    /// They stay good from call to call: all senders of one socket have addresses of one length.
    headers: Headers,
}

impl Intake {
    fn new() -> Self {
        Self {
            queries: Box::new([[0; MAX_QUERY]; BATCH]),
            received: Vec::with_capacity(BATCH),
            headers: MultiHeaders::preallocate(BATCH, None),
        }
    }

    /// Waits for at least one datagram and takes those that are there.
    fn receive(&mut self, fd: i32) -> Result<(), Errno> {
        self.received.clear();
        let mut slices = self.queries.each_mut().map(|query| [IoSliceMut::new(query)]);
        let received = recvmmsg(
            fd,
            &mut self.headers,
            slices.iter_mut(),
            MsgFlags::MSG_WAITFORONE,
            None,
        )?;
        self.received
            .extend(received.map(|message| (message.bytes, message.address)));
        Ok(())
    }
}

/// Sends the first `senders.len()` replies. One that cannot be sent must not hold back the ones behind it.
fn send(
    fd: i32,
    headers: &mut Headers,
    replies: &Replies,
    senders: &[Option<SockaddrStorage>],
    shared: &ServerContext,
) {
    let mut done = 0;
    while done < senders.len() {
        let (Some(replies), Some(senders)) = (replies.get(done..), senders.get(done..)) else {
            return;
        };
        let sent = match (senders, replies) {
            ([Some(sender)], [reply, ..]) => sendto(fd, reply, sender, MsgFlags::empty()).map(|_| 1),
            _ => send_batch(fd, headers, replies, senders),
        };
        match sent {
            Ok(sent) if sent > 0 => done += sent,
            Err(Errno::EINTR) => {}
            _ => {
                shared.metrics.send_failures.inc();
                done += 1;
            }
        }
    }
}

fn send_batch(
    fd: i32,
    headers: &mut Headers,
    replies: &[Vec<u8>],
    senders: &[Option<SockaddrStorage>],
) -> Result<usize, Errno> {
    let slices: [_; BATCH] =
        std::array::from_fn(|at| [IoSlice::new(replies.get(at).map_or(&[], Vec::as_slice))]);
    // As many messages as there are senders.
    sendmmsg(fd, headers, slices.iter(), senders, [], MsgFlags::empty()).map(Iterator::count)
}
