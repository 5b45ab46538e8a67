//! DNS over TCP (RFC 7766) and TLS (RFC 7858). Every complete query that has arrived is answered before the next read, and
//! the responses of one wake-up are sent in one write.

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
    listener::{
        certificate::ServerTls,
        queries::{self, Answerer},
    },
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
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let client_limiter = ClientLimiter::new(MAX_PER_CLIENT);
    loop {
        // A slot is taken first, so that no connection is accepted while the listener is at its limit.
        let next_connection = async {
            let slot = slots.clone().acquire_owned().await;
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
    let read = timeout_at(
        deadline,
        stream.take(FLUSH_THRESHOLD_BYTES as u64).read_buf(input),
    )
    .await;
    read.map_err(|_| io::ErrorKind::TimedOut)?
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
    // `input` holds the received bytes that have not been handled, and `output` the framed replies that have
    // not been sent. `reply` is reused for each single reply.
    let mut input: Vec<u8> = Vec::with_capacity(MAX_QUERY_BYTES);
    let mut output = Vec::new();
    let mut reply = Vec::new();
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
    loop {
        let mut consumed_bytes = 0;
        let mut answered_count = 0_usize;
        let mut should_close = false;
        // An `Answerer` pins one snapshot of the zones, which consecutive queries share. It is reset to
        // `None` before every await, so that a query after the wait sees the current snapshot.
        let mut answerer = None;
        while let Some(frame) = first_frame(input.get(consumed_bytes..).unwrap_or(&[]))? {
            let frame_start = consumed_bytes;
            consumed_bytes += LENGTH_PREFIX_BYTES + frame.len();

            // A transfer writes directly to the stream, so the earlier replies must be sent first.
            if outbound::may_be_transfer_request(frame) {
                answerer = None;
                flush(&mut stream, &mut output).await?;
                let outcome = outbound::serve(&mut stream, shared, frame, client.address).await?;
                shared.metrics.queries.count(Transport::Tcp, outcome);
                continue;
            }

            shared.log_to_dnstap(&client, frame);
            if is_update(frame) || is_notify(frame) {
                answerer = None;
                flush(&mut stream, &mut output).await?;
                answer_update_or_notify(shared, frame, &client, &mut reply).await;
                let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
                output.extend(length.to_be_bytes());
                output.extend_from_slice(&reply);
                continue;
            }

            // Answer an ordinary query from the snapshot.
            let current_answerer = answerer.get_or_insert_with(|| Answerer::new(shared));
            if answered_count.is_multiple_of(PREFETCH_BATCH_SIZE) {
                // Load the names of the next pipelined queries into the CPU cache.
                current_answerer.prefetch(frames(&input[frame_start..]));
            }
            answered_count += 1;
            let is_signed = may_be_signed(frame);
            let result = if is_signed {
                current_answerer.answer(frame, &client, &mut reply)
            } else {
                current_answerer.answer_unsigned(frame, &client, &mut reply)
            };

            // If the local answer is incomplete, ask an upstream resolver. The replies so far are sent first,
            // so that they do not wait for the upstream. Signed queries are never forwarded.
            let mut outcome = result.outcome;
            if !is_signed
                && let Some(pending) = shared.forwarder.query_to_forward(outcome, frame, &reply, &client)
            {
                answerer = None;
                flush(&mut stream, &mut output).await?;
                // The forwarder counts this reply in the metrics itself.
                shared.forwarder.reply(pending, frame, &client, &mut reply).await;
            } else if let Some((name, rtype)) = result.unresolved_alias {
                answerer = None;
                flush(&mut stream, &mut output).await?;
                let addresses = shared.forwarder.resolve_addresses(name, rtype, &client).await;
                outcome =
                    queries::answer_with_alias_addresses(shared, frame, &client, &addresses, &mut reply);
                shared.metrics.queries.count(Transport::Tcp, outcome);
            } else {
                shared.metrics.queries.count(Transport::Tcp, outcome);
            }

            match (outcome, u16::try_from(reply.len())) {
                (Outcome::Reply { .. }, Ok(length)) => {
                    shared.log_to_dnstap(&client, &reply);
                    output.extend(length.to_be_bytes());
                    output.extend_from_slice(&reply);
                }
                // The message was not a query, so the rest of the stream cannot be trusted.
                _ => {
                    should_close = true;
                    break;
                }
            }
            if output.len() >= FLUSH_THRESHOLD_BYTES {
                answerer = None;
                flush(&mut stream, &mut output).await?;
            }
        }

        // Every complete message is answered. Send the replies and wait for more input.
        drop(answerer);
        if consumed_bytes > 0 {
            deadline = Instant::now() + IDLE_TIMEOUT;
            input.drain(..consumed_bytes);
        }
        flush(&mut stream, &mut output).await?;
        if should_close {
            return Ok(());
        }
        if read(&mut stream, &mut input, deadline).await? == 0 {
            return Ok(());
        }
    }
}

async fn answer_update_or_notify(
    shared: &ServerContext,
    message: &[u8],
    client: &Client,
    reply: &mut Vec<u8>,
) {
    if is_notify(message) {
        secondary::handle_notify(shared, message, client.address, reply);
    } else {
        update_queue::handle_stream_message(shared, message, client.address, reply).await;
    }
}

/// Returns the first complete message in `input`, without its length prefix. Fails if the message is longer
/// than allowed.
fn first_frame(input: &[u8]) -> io::Result<Option<&[u8]>> {
    let Some((length, rest)) = input.split_first_chunk() else {
        return Ok(None);
    };
    let length = usize::from(u16::from_be_bytes(*length));
    // Only an update may exceed the limit. Until the byte with the opcode has arrived, the message may be
    // one.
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
