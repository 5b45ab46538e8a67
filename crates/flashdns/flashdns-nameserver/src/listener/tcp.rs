//! DNS over TCP (RFC 7766) and TLS (RFC 7858). Every complete query that has arrived is answered before the next read, and
//! the responses of one wake-up are sent in one write. On a busy connection, a [`Coalescer`] keeps these batches large.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use flashdns_core::{
    Outcome, Transport, limits::PREFETCH_BATCH_SIZE, tsig::may_be_signed, update::is_update,
};
use hearth_service::SyncArc;
use hearth_service::tasks::{Kind, TaskError, Tasks};
use plasmavmc_dns::relay::HeaderError;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::TlsAcceptor;

use crate::{
    client::{Client, ClientLimiter, ClientPermit, Protocol},
    context::ServerContext,
    header::{self, OPCODE_UPDATE},
    listener::{certificate::ServerTls, coalescer::Coalescer, queries::Answerer, signing},
    transfer::{
        outbound,
        secondary::{self, is_notify},
    },
    update_queue,
};

/// Each message on a stream is preceded by its 16-bit length.
const LENGTH_PREFIX_BYTES: usize = 2;
/// Maximum number of open connections per listener.
const MAX_CONNECTIONS: usize = 1024;
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The registered ALPN identifier of DNS over TLS. RFC 7858 does not require clients to offer one.
const ALPN: &[u8] = b"dot";
/// Maximum number of open connections per client address.
const MAX_PER_CLIENT: usize = 128;
/// A connection is closed this long after its last complete query. Partial data does not reset the timer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that does not read its replies for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of any message other than an update. A longer length prefix closes the connection.
const MAX_QUERY_BYTES: usize = 4096;
/// Replies are written once this many bytes are buffered, or when no query is left to answer.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;
/// Maximum number of bytes that one read takes from the stream.
const MAX_READ_BYTES: u64 = 64 * 1024;
/// Tokio rounds this up to its next tick of a millisecond, at which all pausing connections wake together.
const COALESCING_PAUSE: Duration = Duration::from_micros(1);
/// The queries per second on one connection at which a pause gathers about four.
const MIN_COALESCING_RATE: f64 = 4000.0;
/// Delay after a failed accept, which prevents a busy loop when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Accepts connections until shutdown. If `tls` is set, they use DNS over TLS.
#[hearth_service::boxed]
pub async fn run(
    listener: TcpListener,
    tls: Option<ServerTls>,
    shared: SyncArc<ServerContext>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let connection_slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let client_limiter = ClientLimiter::new(MAX_PER_CLIENT);
    loop {
        // A slot is taken first, so that no connection is accepted while the listener is at its limit.
        let next_connection = async {
            let slot = connection_slots.clone().acquire_owned().await;
            let accepted = listener.accept().await;
            (slot, accepted)
        };
        let (slot, accepted) = tokio::select! {
        () = tasks.stopping() => return Ok(()),
        connection = next_connection => connection,
        };
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a DNS connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        // `slot` counts against the listener's connection limit, and `permit` against the client's.
        let Some(permit) = client_limiter.try_acquire(remote.ip()) else {
            // The client is at its limit. Dropping the stream closes the connection.
            continue;
        };
        let shared = shared.clone();
        let stop = tasks.clone();
        let tls = tls.clone();
        tasks.spawn("dns-tcp-connection", Kind::Background, async move {
            shared.metrics.connections.inc();
            // Connection errors are caused by clients, so they are logged only at debug level.
            let result = tokio::select! {
                () = stop.stopping() => Ok(()),
                result = handle_connection(stream, tls.as_ref(), &shared, remote, permit) => result,
            };
            if let Err(error) = result {
                tracing::debug!(%remote, %error, "a DNS connection ended");
            }
            shared.metrics.connections.dec();
            drop(slot);
            Ok(())
        });
    }
}

async fn handle_connection(
    stream: TcpStream,
    tls: Option<&ServerTls>,
    shared: &ServerContext,
    peer: SocketAddr,
    permit: ClientPermit,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let Some(tls) = tls else {
        return serve_stream(stream, shared, Client::new(peer, Protocol::Tcp), permit).await;
    };
    let mut config = (*tls.config()).clone();
    config.alpn_protocols = vec![ALPN.to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let handshake = timeout(TLS_HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await;
    let stream = handshake.map_err(|_| io::ErrorKind::TimedOut)??;
    shared.metrics.tls_sessions.inc();
    serve_stream(stream, shared, Client::new(peer, Protocol::Dot), permit).await
}

/// Reads a PROXY header, if there is one, and returns the client that it names. Such a header comes from a
/// trusted proxy, or from the node's agent, which relays the queries of VMs. Any bytes after the header
/// remain in `input`.
async fn read_proxy_header(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut Vec<u8>,
    deadline: Instant,
    shared: &ServerContext,
    peer: &Client,
) -> io::Result<Option<Client>> {
    loop {
        match peer.parse_proxy_header(input, &shared.zones.domain, &shared.proxy_networks) {
            Ok(None) => return Ok(None),
            Ok(Some((client, length))) => {
                input.drain(..length);
                return Ok(Some(client));
            }
            // The header may be incomplete, so read more.
            Err(HeaderError::Short) => {}
            Err(error @ HeaderError::Foreign) => return Err(io::Error::other(error)),
        }
        if read(stream, input, deadline).await? == 0 {
            return Ok(None);
        }
    }
}

/// Appends received bytes to `input` and returns their number, which is 0 once the client has closed.
async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut Vec<u8>,
    deadline: Instant,
) -> io::Result<usize> {
    let mut limited_stream = stream.take(MAX_READ_BYTES);
    let received = timeout_at(deadline, limited_stream.read_buf(input)).await;
    received.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Answers the messages of one connection until the client closes it or it times out.
async fn serve_stream<S>(
    mut stream: S,
    shared: &ServerContext,
    client: Client,
    permit: ClientPermit,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    // The received bytes that have not been handled yet.
    let mut input: Vec<u8> = Vec::with_capacity(MAX_QUERY_BYTES);
    let mut deadline = Instant::now() + IDLE_TIMEOUT;

    // Behind a proxy, the connection counts against the limit of the client that the header names.
    let proxied_client = read_proxy_header(&mut stream, &mut input, deadline, shared, &client).await?;
    let _permit = match &proxied_client {
        Some(proxied) => permit
            .transfer_to(proxied.address)
            .ok_or_else(|| io::Error::other("the client has too many connections"))?,
        None => permit,
    };
    let client = proxied_client.unwrap_or(client);

    let mut responder = Responder {
        stream: &mut stream,
        shared,
        client: &client,
        answerer: None,
        reply: Vec::new(),
        output: Vec::new(),
    };
    let mut coalescer = Coalescer::new(MIN_COALESCING_RATE, Instant::now().into_std());
    loop {
        let mut consumed_bytes = 0;
        let mut answered_count = 0_usize;
        let mut should_close = false;
        while let Some(frame) = first_frame(input.get(consumed_bytes..).unwrap_or(&[]))? {
            let frame_start = consumed_bytes;
            consumed_bytes += LENGTH_PREFIX_BYTES + frame.len();

            if outbound::may_be_transfer_request(frame) {
                responder.serve_transfer(frame).await?;
                continue;
            }

            shared.log_to_dnstap(&client, frame);
            if is_update(frame) || is_notify(frame) {
                responder.answer_update_or_notify(frame).await?;
                continue;
            }

            if answered_count.is_multiple_of(PREFETCH_BATCH_SIZE) {
                responder.prefetch_names(&input[frame_start..]);
            }
            answered_count += 1;
            let outcome = responder.answer_query(frame).await?;
            // A message that gets no reply was not a query, so the rest of the stream cannot be trusted.
            if outcome == Outcome::NoReply || responder.buffer_reply().is_err() {
                should_close = true;
                break;
            }
            shared.log_to_dnstap(&client, &responder.reply);
            if responder.output.len() >= FLUSH_THRESHOLD_BYTES {
                responder.release_snapshot_and_flush().await?;
            }
        }

        // Every complete message is answered. Send the replies and wait for more input.
        let now = Instant::now();
        if consumed_bytes > 0 {
            deadline = now + IDLE_TIMEOUT;
            input.drain(..consumed_bytes);
        }
        responder.release_snapshot_and_flush().await?;
        if should_close {
            return Ok(());
        }
        let should_pause = coalescer.should_pause_after(answered_count, now.into_std());
        if should_pause && answered_count < PREFETCH_BATCH_SIZE {
            tokio::time::sleep(COALESCING_PAUSE).await;
        }
        if read(&mut *responder.stream, &mut input, deadline).await? == 0 {
            return Ok(());
        }
    }
}

/// Answers the messages of one connection, and buffers the replies.
struct Responder<'a, S> {
    stream: &'a mut S,
    shared: &'a ServerContext,
    client: &'a Client,
    /// Pins the snapshot of the zones that consecutive queries share. The first of them creates it.
    answerer: Option<Answerer<'a>>,
    /// The reply to the current message.
    reply: Vec<u8>,
    /// The replies that have not been sent yet, each with its length prefix.
    output: Vec<u8>,
}

impl<S> Responder<'_, S>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    /// Must precede every wait. The buffered replies are then not delayed by the wait, and the next query
    /// sees the snapshot that is current after it.
    async fn release_snapshot_and_flush(&mut self) -> io::Result<()> {
        self.answerer = None;
        flush(&mut *self.stream, &mut self.output).await
    }

    /// Appends `reply` to `output`. Fails if the reply is too long for the length prefix.
    fn buffer_reply(&mut self) -> io::Result<()> {
        let length = u16::try_from(self.reply.len()).map_err(io::Error::other)?;
        self.output.extend(length.to_be_bytes());
        self.output.extend_from_slice(&self.reply);
        Ok(())
    }

    /// Loads the names that the next pipelined queries ask for into the CPU cache.
    fn prefetch_names(&mut self, unanswered_input: &[u8]) {
        let shared = self.shared;
        let answerer = self.answerer.get_or_insert_with(|| Answerer::new(shared));
        answerer.prefetch(frames(unanswered_input));
    }

    /// Writes a zone transfer directly to the stream, after the earlier replies.
    async fn serve_transfer(&mut self, request: &[u8]) -> io::Result<()> {
        self.release_snapshot_and_flush().await?;
        let outcome = outbound::serve(&mut *self.stream, self.shared, request, self.client.address).await?;
        self.shared.metrics.queries.count(Transport::Tcp, outcome);
        Ok(())
    }

    /// Handles an UPDATE or a NOTIFY, and buffers its reply.
    async fn answer_update_or_notify(&mut self, message: &[u8]) -> io::Result<()> {
        self.release_snapshot_and_flush().await?;
        let sender = self.client.address;
        if is_notify(message) {
            secondary::handle_notify(self.shared, message, sender, &mut self.reply);
        } else {
            update_queue::handle_stream_message(self.shared, message, sender, &mut self.reply).await;
        }
        self.buffer_reply()
    }

    /// Writes the reply to an ordinary query to `reply`, without buffering it. Asks an upstream resolver if
    /// the answer from the local zones is incomplete.
    async fn answer_query(&mut self, query: &[u8]) -> io::Result<Outcome> {
        let shared = self.shared;
        let client = self.client;
        let answerer = self.answerer.get_or_insert_with(|| Answerer::new(shared));
        let is_signed = may_be_signed(query);
        let mut local = if is_signed {
            answerer.answer(query, client, None, &mut self.reply)
        } else {
            answerer.answer_unsigned(query, client, &mut self.reply)
        };
        if local.answer.lacks_signatures {
            self.release_snapshot_and_flush().await?;
            local = signing::complete(shared, query, client, None, local, &mut self.reply).await;
        }
        let mut outcome = local.answer.outcome;

        // Signed queries are never forwarded.
        if !is_signed
            && let Some(pending) = shared
                .forwarder
                .query_to_forward(outcome, query, &self.reply, client)
        {
            self.release_snapshot_and_flush().await?;
            // The forwarder counts this reply in the metrics itself.
            shared
                .forwarder
                .reply(pending, query, client, &mut self.reply)
                .await;
            return Ok(outcome);
        }

        // An ALIAS record has the addresses of its target, which may be outside the local zones.
        if let Some((name, rtype)) = local.unresolved_alias {
            self.release_snapshot_and_flush().await?;
            let addresses = shared.forwarder.resolve_addresses(name, rtype, client).await;
            let result = signing::answer(shared, query, client, Some(&addresses), &mut self.reply).await;
            outcome = result.answer.outcome;
        }
        shared.metrics.queries.count(Transport::Tcp, outcome);
        Ok(outcome)
    }
}

/// Returns the first complete message in `input`, without its length prefix. Fails if the message is longer
/// than allowed.
fn first_frame(input: &[u8]) -> io::Result<Option<&[u8]>> {
    let Some((length, rest)) = input.split_first_chunk() else {
        return Ok(None);
    };
    let length = usize::from(u16::from_be_bytes(*length));
    // Only an UPDATE may exceed the limit. A message whose opcode has not arrived yet could still turn out to
    // be an UPDATE, so it is not rejected yet.
    let may_be_update = header::opcode(rest).is_none_or(|opcode| opcode == OPCODE_UPDATE);
    if length > MAX_QUERY_BYTES && !may_be_update {
        return Err(io::Error::other("a query is longer than allowed"));
    }
    Ok(rest.get(..length))
}

/// Iterates over the complete messages at the start of `input`, stopping at one that is too long.
fn frames(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let Ok(Some(next)) = first_frame(input) else {
            return None;
        };
        input = &input[LENGTH_PREFIX_BYTES + next.len()..];
        Some(next)
    })
}

async fn flush(stream: &mut (impl AsyncWrite + Unpin), output: &mut Vec<u8>) -> io::Result<()> {
    if !output.is_empty() {
        timeout(WRITE_TIMEOUT, write(stream, output))
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        output.clear();
    }
    Ok(())
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), output: &[u8]) -> io::Result<()> {
    stream.write_all(output).await?;
    // A TLS stream buffers writes until it is flushed.
    stream.flush().await
}
