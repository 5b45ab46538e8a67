//! DNS over TCP (RFC 7766) and TLS (RFC 7858). Every complete query that has arrived is answered before the next read, and
//! the responses of one wake-up are sent in one write.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use flashdns_core::{Outcome, Transport, limits::PREFETCH, tsig::may_be_signed, update::is_update};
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
    client::{Client, Place, Places, Protocol},
    context::ServerContext,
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

/// Maximum number of open connections per listener.
const MAX_CONNECTIONS: usize = 1024;
const HANDSHAKE: Duration = Duration::from_secs(5);
/// The registered ALPN identifier of DNS over TLS. RFC 7858 does not require clients to offer one.
const ALPN: &[u8] = b"dot";
/// Maximum number of open connections per client address.
const MAX_PER_CLIENT: usize = 128;
/// A connection is closed this long after its last complete query. Partial data does not reset the timer.
const IDLE: Duration = Duration::from_secs(10);
/// A client that does not read its replies for this long is disconnected.
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// Maximum size of any message other than an update. A longer length prefix closes the connection.
const MAX_QUERY: usize = 4096;
/// Replies are written once this many bytes are buffered, or when no query is left to answer.
const FLUSH_AT: usize = 64 * 1024;
/// Delay after a failed accept, which prevents a busy loop when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections until shutdown. If `tls` is set, they use DNS over TLS.
#[hearth_service::boxed]
pub async fn run(
    listener: TcpListener,
    tls: Option<ServerTls>,
    shared: SyncArc<ServerContext>,
    tasks: Tasks,
) -> Result<(), TaskError> {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let places = Places::new(MAX_PER_CLIENT);
    loop {
        let (slot, accepted) = tokio::select! {
            () = tasks.stopping() => return Ok(()),
            both = async { (slots.clone().acquire_owned().await, listener.accept().await) } => both,
        };
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a DNS connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(place) = places.take(remote.ip()) else {
            continue;
        };
        let shared = shared.clone();
        let stop = tasks.clone();
        let tls = tls.clone();
        tasks.spawn("dns-tcp-connection", Kind::Background, async move {
            shared.metrics.connections.inc();
            // Connection errors are caused by clients, so they are logged only at debug level.
            let ended = tokio::select! {
                () = stop.stopping() => Ok(()),
                ended = begin(stream, tls.as_ref(), &shared, (remote, place)) => ended,
            };
            if let Err(error) = ended {
                tracing::debug!(%remote, %error, "a DNS connection ended");
            }
            shared.metrics.connections.dec();
            drop(slot);
            Ok(())
        });
    }
}

async fn begin(
    stream: TcpStream,
    tls: Option<&ServerTls>,
    shared: &ServerContext,
    (peer, place): (SocketAddr, Place),
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let Some(tls) = tls else {
        return converse(stream, shared, Client::new(peer, Protocol::Tcp), place).await;
    };
    let mut tls = (*tls.config()).clone();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let made = timeout(HANDSHAKE, TlsAcceptor::from(Arc::new(tls)).accept(stream)).await;
    let stream = made.map_err(|_| io::ErrorKind::TimedOut)??;
    shared.metrics.tls_sessions.inc();
    converse(stream, shared, Client::new(peer, Protocol::Dot), place).await
}

/// Reads the PROXY header of an agent or a proxy, if there is one, and returns the client that it names. Any
/// bytes after the header remain in `input`.
async fn origin(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut Vec<u8>,
    deadline: Instant,
    shared: &ServerContext,
    peer: &Client,
) -> io::Result<Option<Client>> {
    loop {
        match peer.behind_header(input, &shared.zones.domain, &shared.proxy_networks) {
            Ok(None) => return Ok(None),
            Ok(Some((origin, length))) => {
                input.drain(..length);
                return Ok(Some(origin));
            }
            Err(HeaderError::Short) => {}
            Err(error @ HeaderError::Foreign) => return Err(io::Error::other(error)),
        }
        if read(stream, input, deadline).await? == 0 {
            return Ok(None);
        }
    }
}

async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    input: &mut Vec<u8>,
    deadline: Instant,
) -> io::Result<usize> {
    let read = timeout_at(deadline, stream.take(FLUSH_AT as u64).read_buf(input)).await;
    read.map_err(|_| io::ErrorKind::TimedOut)?
}

/// Answers the messages of one connection until the client closes it or it times out.
async fn converse<S>(mut stream: S, shared: &ServerContext, client: Client, place: Place) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let mut input: Vec<u8> = Vec::with_capacity(MAX_QUERY);
    let mut output = Vec::new();
    let mut reply = Vec::new();
    let mut deadline = Instant::now() + IDLE;
    let (client, _place) = match origin(&mut stream, &mut input, deadline, shared, &client).await? {
        Some(client) => {
            let place = place.passed_to(client.address);
            (
                client,
                place.ok_or_else(|| io::Error::other("the client has too many connections"))?,
            )
        }
        None => (client, place),
    };
    loop {
        let mut used = 0;
        let mut answered_count = 0_usize;
        let mut is_over = false;
        // The answerer is dropped before every await, so that the next query sees the current snapshot.
        let mut answerer = None;
        while let Some(frame) = frame(input.get(used..).unwrap_or(&[]))? {
            used += 2 + frame.len();
            if outbound::is_wanted(frame) {
                answerer = None;
                flush(&mut stream, &mut output).await?;
                let outcome = outbound::serve(&mut stream, shared, frame, client.address).await?;
                shared.metrics.queries.count(Transport::Tcp, outcome);
                continue;
            }
            shared.note(&client, frame);
            if is_update(frame) || is_notify(frame) {
                answerer = None;
                flush(&mut stream, &mut output).await?;
                if is_notify(frame) {
                    secondary::notified(shared, frame, client.address, &mut reply);
                } else {
                    update_queue::on_stream(shared, frame, client.address, &mut reply).await;
                }
                let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
                output.extend(length.to_be_bytes());
                output.extend_from_slice(&reply);
                continue;
            }
            let current = answerer.get_or_insert_with(|| Answerer::new(shared));
            if answered_count.is_multiple_of(PREFETCH) {
                current.prefetch(frames(&input[used - 2 - frame.len()..]));
            }
            answered_count += 1;
            let is_signed = may_be_signed(frame);
            let answered = if is_signed {
                current.answer(frame, &client, &mut reply)
            } else {
                current.plain(frame, &client, &mut reply)
            };
            let mut outcome = answered.outcome;
            if !is_signed && let Some(question) = shared.forwarder.admits(outcome, frame, &reply, &client) {
                answerer = None;
                flush(&mut stream, &mut output).await?;
                shared.forwarder.reply(question, frame, &client, &mut reply).await;
            } else {
                if let Some((name, rtype)) = answered.wanted {
                    answerer = None;
                    flush(&mut stream, &mut output).await?;
                    let addresses = shared.forwarder.addresses(name, rtype, &client).await;
                    outcome = queries::complete(shared, frame, &client, &addresses, &mut reply);
                }
                shared.metrics.queries.count(Transport::Tcp, outcome);
            }
            match (outcome, u16::try_from(reply.len())) {
                (Outcome::Reply { .. }, Ok(length)) => {
                    shared.note(&client, &reply);
                    output.extend(length.to_be_bytes());
                    output.extend_from_slice(&reply);
                }
                // The message was not a query, so the rest of the stream cannot be trusted.
                _ => {
                    is_over = true;
                    break;
                }
            }
            if output.len() >= FLUSH_AT {
                answerer = None;
                flush(&mut stream, &mut output).await?;
            }
        }
        drop(answerer);
        if used > 0 {
            deadline = Instant::now() + IDLE;
            input.drain(..used);
        }
        flush(&mut stream, &mut output).await?;
        if is_over {
            return Ok(());
        }
        if read(&mut stream, &mut input, deadline).await? == 0 {
            return Ok(());
        }
    }
}

/// Returns the first complete message in `input`, without its length prefix. Fails if the message is longer
/// than allowed.
fn frame(input: &[u8]) -> io::Result<Option<&[u8]>> {
    let Some((length, rest)) = input.split_first_chunk() else {
        return Ok(None);
    };
    let length = usize::from(u16::from_be_bytes(*length));
    // Updates may use the full frame size. The opcode is in the third byte; until it arrives, assume an
    // update.
    let is_update = rest.get(2).is_none_or(|flags| flags & 0x78 == 0x28);
    if length > MAX_QUERY && !is_update {
        return Err(io::Error::other("a query is longer than allowed"));
    }
    Ok(rest.get(..length))
}

fn frames(mut input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let next = frame(input).ok()??;
        input = &input[2 + next.len()..];
        Some(next)
    })
}

async fn flush(stream: &mut (impl AsyncWrite + Unpin), output: &mut Vec<u8>) -> io::Result<()> {
    if !output.is_empty() {
        timeout(WRITE_DEADLINE, write(stream, output))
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
