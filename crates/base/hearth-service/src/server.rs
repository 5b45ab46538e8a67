//! The listener of every server: HTTP/1 and HTTP/2 (and so gRPC) on one port, over TLS, plain text or both.
//!
//! The first byte of a connection distinguishes TLS from plain text: 0x16 starts a TLS handshake record (RFC
//! 8446 section 5.1) and cannot start an HTTP request.

mod authority;
mod external;
mod forwarded;
mod inline;
mod linger;
#[cfg(target_os = "linux")]
mod loopback_user;
mod rejected;
#[cfg(target_os = "linux")]
mod socket_owner;
#[cfg(test)]
mod tests;
mod unary;
mod unknown_path;
mod unread;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::ConnectInfo;
use axum::response::Response;
use futures::future::BoxFuture;
use http::{Extensions, HeaderName, HeaderValue, Request};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt;
use tracing::Instrument;

pub use self::external::{ExternalClient, ExternalConnection, serve_external};
pub use self::forwarded::{CLIENT_ADDRESS, PROXY_IDENTITY};
pub use self::rejected::{log_failed_handshake, log_rejected};
pub use self::unary::{MESSAGE_PREFIX_BYTES, UnaryFuture, UnaryReply, UnaryService};
use crate::client::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::error::{ApiError, ErrorKind};
use crate::machines::PeerNames;
use crate::raw::{RawService, RawStream};
use crate::socket::Stream;
use crate::tasks::{Kind, Tasks, chain};
use crate::tls::{
    ClientAuth, CommonName, Identity, PeerIdentity, Plaintext, RELOAD_CHECK_INTERVAL, bare_common_name,
    peer_identity,
};

/// Time limit for a client's TLS handshake, and for its first byte on ports that accept both TLS and plain
/// text.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for an HTTP/1 client to send its request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Default time that in-flight requests get to finish after shutdown begins.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// If shutdown begins this soon after a connection has opened, the server still waits for the connection's
/// first request.
const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(1);
/// How long a stopping server waits for an HTTP/1 client to close. Idle ones often never do.
const HTTP1_LINGER: Duration = Duration::from_secs(1);
/// Default limit on concurrent HTTP/2 streams per connection.
const MAX_STREAMS: u32 = 4096;
/// Maximum response bytes buffered per HTTP/2 stream. Bounds the memory used for a client that stops reading.
const MAX_SEND_BUFFER: usize = 64 << 10;
/// The interval between HTTP/2 pings, and also how long to wait for a reply.
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// Delay after a failed accept, so that the loop does not spin when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The first byte that a TLS client sends.
pub const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// The header that carries the request id, in both requests and responses.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The local user who sent a plain-text request. Added to the request extensions by listeners with
/// [`Listener::identify_users`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoopbackUser {
    /// Root, the user that runs the server, or the owner of its data directory. They can read the data anyway.
    Owner,
    /// Any other user, a guest behind a user-mode network, or a client that cannot be identified.
    Other,
}

/// The request id, taken from the `x-request-id` header or generated. Added to the extensions of every
/// request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestId(pub String);

/// A bound port.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    /// A second socket on the same port, bound to the address that other hosts use.
    external_socket: Option<TcpListener>,
    /// The server's data directory, whose owner counts as [`LoopbackUser::Owner`]. With `None`, the users
    /// behind plain-text connections are not identified.
    data_dir: Option<PathBuf>,
    /// Replaces the TLS configuration of the server's identity.
    tls_config: Option<Arc<rustls::ServerConfig>>,
    max_streams: u32,
    dispatch: Dispatch,
    raw_service: Option<RawService>,
}

/// Selects the task in which the requests of an HTTP/2 connection run.
#[derive(Clone, Default)]
pub enum Dispatch {
    /// Each request runs in its own task.
    #[default]
    Spawned,
    /// All requests run in the connection's task. Short requests cost much less, but a connection uses at
    /// most one core, and a handler that blocks delays the connection's other requests.
    Inline,
    /// Like `Inline`, but the methods of the given service bypass the router.
    Direct(Arc<dyn UnaryService>),
}

impl std::fmt::Debug for Dispatch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Spawned => "Spawned",
            Self::Inline => "Inline",
            Self::Direct(_) => "Direct",
        })
    }
}

/// How each connection of a port is served.
#[derive(Clone, Debug)]
pub struct ConnectionOptions {
    /// Maximum number of concurrent HTTP/2 streams.
    pub max_streams: u32,
    /// Time that in-flight requests get to finish after shutdown begins.
    pub drain: Duration,
    pub dispatch: Dispatch,
}

/// A port that could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}; `hearth doctor` says who holds the port")]
pub struct BindError {
    pub address: SocketAddr,
    pub source: io::Error,
}

/// How a port is served.
#[derive(Clone, Debug)]
pub struct ServeOptions {
    /// Serve TLS with this identity.
    pub tls: Option<(Identity, ClientAuth)>,
    /// Also serve plain text to clients on loopback addresses.
    pub plaintext_loopback: bool,
    /// Also accept client certificates that have only a common name and no SPIFFE identity. Their requests
    /// carry [`CommonName`] instead of [`PeerIdentity`].
    pub common_names: bool,
    /// Maximum number of open connections. Further ones wait in the kernel's accept queue.
    pub max_connections: usize,
    /// Time that in-flight requests get to finish after shutdown begins.
    pub drain: Duration,
}

impl Listener {
    /// Binds `address`. Port 0 selects a free port.
    ///
    /// # Errors
    /// Fails if the address is in use or is not local.
    pub async fn bind(address: SocketAddr) -> Result<Self, BindError> {
        let bind_error = |source| BindError { address, source };
        let listener = TcpListener::bind(address).await.map_err(bind_error)?;
        let local = listener.local_addr().map_err(bind_error)?;
        Ok(Self {
            socket: listener,
            address: local,
            external_socket: None,
            data_dir: None,
            tls_config: None,
            max_streams: MAX_STREAMS,
            dispatch: Dispatch::Spawned,
            raw_service: None,
        })
    }

    /// Binds `address` and, if given, the same port on the IP address by which other hosts reach this process
    /// ([`crate::config::ServiceConfig::address`]).
    ///
    /// # Errors
    /// Fails if either address is in use or is not local.
    #[crate::boxed]
    pub async fn bind_with(address: SocketAddr, external_ip: Option<IpAddr>) -> Result<Self, BindError> {
        let mut listener = Self::bind(address).await?;
        // No second socket is needed if the first one already covers the external address.
        let covers_all_addresses = address.ip().is_unspecified();
        if let Some(ip) = external_ip
            && ip != address.ip()
            && !covers_all_addresses
        {
            let address = SocketAddr::new(ip, listener.address.port());
            let bound = TcpListener::bind(address).await;
            listener.external_socket = Some(bound.map_err(|source| BindError { address, source })?);
        }
        Ok(listener)
    }

    /// Identifies the user behind each plain-text connection: its requests carry a [`LoopbackUser`].
    #[must_use]
    pub fn identify_users(mut self, data_dir: &Path) -> Self {
        self.data_dir = Some(data_dir.to_owned());
        self
    }

    /// Serves TLS with this configuration instead of the identity's, for a port that has other certificates too.
    #[must_use]
    pub fn with_tls_config(mut self, config: Arc<rustls::ServerConfig>) -> Self {
        self.tls_config = Some(config);
        self
    }

    /// Sets the limit on concurrent HTTP/2 streams per connection. A client's further requests wait.
    #[must_use]
    pub const fn with_max_streams(mut self, max_streams: u32) -> Self {
        self.max_streams = max_streams;
        self
    }

    /// Sets the task in which requests run.
    #[must_use]
    pub fn with_dispatch(mut self, dispatch: Dispatch) -> Self {
        self.dispatch = dispatch;
        self
    }

    /// Passes the TLS connections that do not speak HTTP to `service`.
    #[must_use]
    pub fn with_raw_service(mut self, service: RawService) -> Self {
        self.raw_service = Some(service);
        self
    }

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(external_socket) = &self.external_socket else {
            return self.socket.accept().await;
        };
        tokio::select! {
            accepted = self.socket.accept() => accepted,
            accepted = external_socket.accept() => accepted,
        }
    }

    /// The address that was bound.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

impl ServeOptions {
    /// Returns options that accept only TLS.
    #[must_use]
    pub const fn tls(identity: Identity, client_auth: ClientAuth) -> Self {
        Self {
            tls: Some((identity, client_auth)),
            plaintext_loopback: false,
            common_names: false,
            max_connections: 4096,
            drain: DRAIN_TIMEOUT,
        }
    }
}

/// Serves `router` until `tasks` stops, then lets open connections drain.
///
/// Requests carry [`RequestId`], [`ConnectInfo`]`<SocketAddr>`, and [`PeerIdentity`], [`CommonName`] or
/// [`Plaintext`] in their extensions. An unknown path yields 404 for an HTTP client and UNIMPLEMENTED for a
/// gRPC client, regardless of the router's fallback.
///
/// # Errors
/// Never fails. The function returns a `Result` so that it can be spawned as a critical task.
#[crate::boxed]
pub async fn serve(
    listener: Listener,
    router: Router,
    options: ServeOptions,
    tasks: Tasks,
) -> io::Result<()> {
    let slots = Arc::new(Semaphore::new(options.max_connections));
    loop {
        // Take a slot before accepting, so that excess connections wait in the kernel's queue.
        let slot = tokio::select! {
            slot = slots.clone().acquire_owned() => slot,
            () = tasks.stopping() => return Ok(()),
        };
        let (stream, remote) = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            },
            () = tasks.stopping() => return Ok(()),
        };
        let router = router.clone();
        let options = options.clone();
        let connection_tasks = tasks.clone();
        let settings = ListenerSettings {
            data_dir: listener.data_dir.clone(),
            tls_config: listener.tls_config.clone(),
            raw_service: listener.raw_service.clone(),
            connection_options: ConnectionOptions {
                max_streams: listener.max_streams,
                drain: options.drain,
                dispatch: listener.dispatch.clone(),
            },
        };
        tasks.spawn("connection", Kind::Background, async move {
            let _slot = slot;
            // Connection errors are caused by clients, so they are logged only at debug level.
            if let Err(error) =
                handle_connection(stream, remote, router, &options, settings, &connection_tasks).await
            {
                tracing::debug!(%remote, error = %chain(error.as_ref()), "connection ended");
            }
            Ok(())
        });
    }
}

type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

/// The [`Listener`] settings that a connection needs. They are copied because the listener must close at
/// shutdown while connections are still draining.
struct ListenerSettings {
    data_dir: Option<PathBuf>,
    tls_config: Option<Arc<rustls::ServerConfig>>,
    raw_service: Option<RawService>,
    connection_options: ConnectionOptions,
}

/// Authenticates the peer of an accepted connection, then serves the connection.
///
/// The connection is served with TLS or as plain text, depending on what `options` allow for this client.
async fn handle_connection(
    stream: TcpStream,
    remote: SocketAddr,
    router: Router,
    options: &ServeOptions,
    settings: ListenerSettings,
    tasks: &Tasks,
) -> Result<(), ConnectionError> {
    stream.set_nodelay(true)?;

    // Decide between TLS and plain text.
    let is_tls_allowed = options.tls.is_some();
    let is_plaintext_allowed = options.plaintext_loopback && remote.ip().to_canonical().is_loopback();
    let is_encrypted = match (is_tls_allowed, is_plaintext_allowed) {
        (true, true) => starts_with_tls_handshake(&stream).await?,
        (true, false) => true,
        (false, true) => false,
        (false, false) => return Err(reject(remote, "plain text from another machine is refused")),
    };
    if is_encrypted {
        return serve_tls_connection(stream, remote, router, options, settings, tasks).await;
    }

    let user = match settings.data_dir {
        #[cfg(target_os = "linux")]
        Some(data_dir) => Some(loopback_user::identify(&stream, data_dir).await),
        // Only Linux can tell which user owns a socket.
        #[cfg(not(target_os = "linux"))]
        Some(_) => Some(LoopbackUser::Other),
        // This listener does not identify users.
        None => None,
    };
    let peer = Peer::Plaintext(user);
    let shutdown = Box::pin(tasks.stopping());
    serve_connection(
        Box::new(stream),
        remote,
        peer,
        router,
        settings.connection_options,
        shutdown,
    )
    .await
}

/// Logs that a client was rejected, and returns the error that ends its connection.
fn reject(remote: SocketAddr, reason: &'static str) -> ConnectionError {
    log_rejected(&remote, &reason);
    ConnectionError::from(reason)
}

/// Performs the TLS handshake, then serves the connection.
///
/// The handshake verifies the client's certificate only once, so the connection is also monitored:
///
/// - If the certificate's CA is no longer trusted, the connection is shut down gracefully.
/// - If the client's machine is removed from the cluster, the connection is dropped at once.
/// - A user's certificate names a *grant*, the credential and permissions that it was issued under. If the
///   grant is revoked or the certificate expires, the connection is dropped at once.
async fn serve_tls_connection(
    stream: TcpStream,
    remote: SocketAddr,
    router: Router,
    options: &ServeOptions,
    settings: ListenerSettings,
    tasks: &Tasks,
) -> Result<(), ConnectionError> {
    let ListenerSettings {
        tls_config,
        raw_service,
        connection_options,
        ..
    } = settings;

    // Perform the handshake, and identify the client by its certificate.
    let Some((identity, client_auth)) = &options.tls else {
        return Err("a TLS client on a plain-text port".into());
    };
    let trusted_cas = identity.trusted_ca_names();
    let acceptor = TlsAcceptor::from(tls_config.unwrap_or_else(|| identity.server_config(*client_auth)));
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await?;
    let stream = handshake.inspect_err(|error| log_failed_handshake(&remote, error))?;
    let (_, session) = stream.get_ref();
    let client_certs = session.peer_certificates().unwrap_or_default().to_vec();
    let peer = match client_certs.first() {
        None => Peer::Anonymous,
        Some(cert) => certificate_peer(cert, options).map_err(|reason| reject(remote, reason))?,
    };

    // Serve until the server stops or, if the client has a certificate, its CA is no longer trusted.
    let shutdown = async {
        tokio::select! {
            () = tasks.stopping() => {}
            () = wait_for_ca_retirement(identity, trusted_cas, &client_certs), if !client_certs.is_empty() => {}
        }
    };
    let names = match &peer {
        Peer::Certificate(_, names) => Some(names.clone()),
        _ => None,
    };
    let serve = async {
        let mut stream = RawStream::tls(stream);
        if let Some(raw_service) = raw_service
            && stream.starts_with_marker(tasks).await
        {
            let mut client = Extensions::new();
            insert_client_extensions(&mut client, remote, peer);
            raw_service.serve(stream, client, shutdown).await;
            return Ok(());
        }
        let stream = stream.into_stream();
        serve_connection(
            stream,
            remote,
            peer,
            router,
            connection_options,
            Box::pin(shutdown),
        )
        .await
    };
    let Some(names) = names else {
        return serve.await;
    };

    // Only a certificate with a SPIFFE identity can be revoked, or belong to a removed machine. Check both
    // now, and keep checking while the connection is served.
    let grant = crate::grants::grant_of(&names);
    if grant.is_some_and(|grant| identity.is_grant_revoked(grant)) {
        return Err(reject(remote, "the client's certificate was revoked"));
    }
    if identity.is_removed_machine(&names) {
        return Err(reject(
            remote,
            "the client's machine was removed from the cluster",
        ));
    }
    tokio::select! {
        () = wait_for_revocation(identity, grant, &client_certs) => {
            Err("the client's certificate was revoked or has expired".into())
        }
        result = serve => result,
        () = wait_for_machine_removal(identity, &names) => {
            Err("the client's machine was removed from the cluster".into())
        }
    }
}

/// Waits for the client's first byte, without consuming it.
async fn starts_with_tls_handshake(stream: &TcpStream) -> Result<bool, ConnectionError> {
    let mut first_byte = [0_u8; 1];
    let read = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first_byte)).await??;
    Ok(read == 1 && first_byte == [TLS_HANDSHAKE_RECORD])
}

/// Identifies the client behind a verified certificate. The error is the reason for rejecting it.
fn certificate_peer(cert: &CertificateDer<'_>, options: &ServeOptions) -> Result<Peer, &'static str> {
    if let Some(identity) = peer_identity(cert) {
        return Ok(Peer::Certificate(identity, PeerNames::of(cert)));
    }
    if !options.common_names {
        return Err("the client's certificate carries no spiffe:// identity");
    }
    bare_common_name(cert)
        .map(Peer::CommonName)
        .ok_or("the client's certificate carries neither a spiffe:// identity nor a common name")
}

/// Resolves when the CA that issued the peer's certificate is no longer trusted. The peer may have a new
/// certificate by then, so the caller closes the connection gracefully.
async fn wait_for_ca_retirement(
    identity: &Identity,
    mut trusted_cas: Vec<String>,
    client_certs: &[CertificateDer<'_>],
) {
    // The certificates are verified as of the handshake, so that their expiry does not count here.
    let handshake_time = UnixTime::now();
    loop {
        crate::clock::next_tick(RELOAD_CHECK_INTERVAL).await;
        let current_cas = identity.trusted_ca_names();
        let have_cas_changed = current_cas != trusted_cas;
        trusted_cas = current_cas;
        if have_cas_changed && !identity.trusts_client_chain(client_certs, handshake_time) {
            return;
        }
    }
}

/// Resolves when a user's certificate is revoked or expires. Never resolves if the certificate names no
/// grant.
async fn wait_for_revocation(identity: &Identity, grant: Option<&str>, client_certs: &[CertificateDer<'_>]) {
    const POLL_INTERVAL: Duration = Duration::from_secs(2);
    let Some(grant) = grant else {
        return std::future::pending().await;
    };
    let Some((_, not_after)) = client_certs.first().and_then(crate::tls::validity) else {
        return std::future::pending().await;
    };
    while !identity.is_grant_revoked(grant) && std::time::SystemTime::now() <= not_after {
        crate::clock::next_tick(POLL_INTERVAL).await;
    }
}

/// Resolves when the peer's machine is removed from the cluster. Never resolves if the certificate names no
/// machine.
async fn wait_for_machine_removal(identity: &Identity, peer: &PeerNames) {
    if peer.machine().is_none() {
        return std::future::pending().await;
    }
    while !identity.is_removed_machine(peer) {
        crate::clock::next_tick(RELOAD_CHECK_INTERVAL).await;
    }
}

/// How the client of a connection was authenticated.
#[derive(Clone, Debug)]
enum Peer {
    /// A loopback client without TLS. Its user is known only if the listener identifies users.
    Plaintext(Option<LoopbackUser>),
    /// A TLS client without a certificate, or a client behind the API proxy.
    Anonymous,
    /// A client whose certificate has a SPIFFE identity.
    Certificate(PeerIdentity, PeerNames),
    /// A client whose certificate has only a common name.
    CommonName(CommonName),
    /// A client of a server outside Hearth's PKI.
    External(ExternalClient, Option<CommonName>),
}

/// Serves HTTP on `stream` until the client closes it or `shutdown` resolves, then drains in-flight requests.
async fn serve_connection(
    stream: Box<dyn Stream>,
    remote: SocketAddr,
    peer: Peer,
    router: Router,
    connection_options: ConnectionOptions,
    shutdown: BoxFuture<'_, ()>,
) -> Result<(), ConnectionError> {
    // At shutdown the socket *lingers*: it stays open until the client has closed its side. The time limit
    // for that depends on the HTTP version, so it is set only when shutdown begins.
    let linger_timeout = Arc::new(OnceLock::new());
    let stream = linger::LingeringStream::new(stream, linger_timeout.clone());
    // Some etcd clients send an invalid HTTP/2 `:authority`, which hyper would reject.
    let stream = authority::AuthorityRepairStream::new(Box::new(stream));
    // Only inline dispatch has a driver, which polls the requests' futures along with the connection.
    let (mut driver, stream, executor) = match connection_options.dispatch {
        Dispatch::Spawned => (None, Box::new(stream) as Box<dyn Stream>, inline::Executor::Spawn),
        Dispatch::Inline | Dispatch::Direct(_) => {
            let (driver, stream, executor) = inline::Driver::new(Box::new(stream));
            (Some(driver), stream, executor)
        }
    };

    let first_request_deadline = Instant::now() + FIRST_REQUEST_GRACE;
    let handler = Arc::new(Handler::new(router, remote, peer, &connection_options.dispatch));
    let service_handler = handler.clone();
    let service =
        hyper::service::service_fn(move |request: Request<Incoming>| service_handler.clone().handle(request));
    let builder = connection_builder(executor, &connection_options);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);

    // Serve until the connection ends or must close.
    let ready_to_close = async {
        shutdown.await;
        // Closing a connection before its first request has arrived would lose a request that is already in
        // transit.
        let _ = tokio::time::timeout_at(first_request_deadline, handler.request_received.notified()).await;
    };
    tokio::select! {
        result = poll_connection(&mut driver, connection.as_mut()) => return result,
        () = ready_to_close => connection.as_mut().graceful_shutdown(),
    }

    // Drain. An HTTP/2 client keeps writing while it reads, so closing the socket first can make it lose a
    // response. Such a client therefore gets the whole drain time to close its side.
    let is_http2 = handler.is_http2.load(Ordering::Relaxed);
    linger_timeout.get_or_init(|| {
        if is_http2 {
            connection_options.drain
        } else {
            HTTP1_LINGER
        }
    });
    let draining = poll_connection(&mut driver, connection);
    let Ok(result) = tokio::time::timeout(connection_options.drain, draining).await else {
        // Streams that never end on their own are aborted, which is not an error.
        return Ok(());
    };
    result
}

fn connection_builder(
    executor: inline::Executor,
    connection_options: &ConnectionOptions,
) -> hyper_util::server::conn::auto::Builder<inline::Executor> {
    let mut builder = hyper_util::server::conn::auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(connection_options.max_streams)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(MAX_SEND_BUFFER)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE);
    builder
}

async fn poll_connection(
    driver: &mut Option<inline::Driver>,
    mut connection: Pin<&mut (dyn Future<Output = Result<(), ConnectionError>> + Send + '_)>,
) -> Result<(), ConnectionError> {
    match driver {
        Some(driver) => std::future::poll_fn(|context| driver.poll(context, connection.as_mut())).await,
        None => connection.await,
    }
}

/// Handles the requests of one connection.
struct Handler {
    router: Router,
    remote: SocketAddr,
    peer: Peer,
    /// The fast path that bypasses the router. Set only for [`Dispatch::Direct`].
    direct: Option<unary::DirectDispatcher>,
    /// Notified whenever a request arrives.
    request_received: Notify,
    is_http2: AtomicBool,
}

impl Handler {
    fn new(router: Router, remote: SocketAddr, peer: Peer, dispatch: &Dispatch) -> Self {
        let direct = match dispatch {
            // The fast path identifies the client once per connection. The API proxy forwards requests from
            // many clients over one connection, so it cannot use that path.
            Dispatch::Direct(service) if !forwarded::is_proxy(&peer) => {
                let mut client_extensions = Extensions::new();
                insert_client_extensions(&mut client_extensions, remote, peer.clone());
                Some(unary::DirectDispatcher {
                    service: service.clone(),
                    origin: client_extensions,
                })
            }
            _ => None,
        };
        Self {
            router,
            remote,
            peer,
            direct,
            request_received: Notify::new(),
            is_http2: AtomicBool::new(false),
        }
    }

    /// Handles one request. The future is boxed, because hyper moves it several times.
    fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<Response, Infallible>> {
        let is_http2 = request.version() == http::Version::HTTP_2;
        self.is_http2.store(is_http2, Ordering::Relaxed);
        self.request_received.notify_one();
        Box::pin(async move {
            let request = match &self.direct {
                Some(direct) if direct.accepts(&request) => match direct.try_handle(request).await {
                    Ok(response) => return Ok(response),
                    // The service declined the request, so it goes to the router.
                    Err(declined_request) => *declined_request,
                },
                _ => request.map(Body::new),
            };
            // The router's future is large. Boxing it separately keeps the outer box small, which is the only
            // one that a fast-path call allocates.
            let routed = Box::pin(handle_request(
                self.router.clone(),
                request,
                self.remote,
                self.peer.clone(),
            ));
            Ok(routed.await)
        })
    }
}

/// Routes one request inside its tracing span, and adds the request id to the response.
async fn handle_request(router: Router, request: Request<Body>, remote: SocketAddr, peer: Peer) -> Response {
    // Keep a handle to the body, so that the part that the handler leaves unread can be drained below.
    let (parts, body) = request.into_parts();
    let (body, unread_body) = unread::ReadOnDemand::wrap(body);
    let mut request = Request::from_parts(parts, body);

    let is_grpc = unknown_path::is_grpc(request.headers());
    let id_header_from_client = request.headers().get(REQUEST_ID).cloned();
    let id = loggable_request_id(&request).unwrap_or_else(next_request_id);
    let (remote, peer) = forwarded::resolve_client(request.headers(), remote, peer);
    insert_client_extensions(request.extensions_mut(), remote, peer);
    request.extensions_mut().insert(RequestId(id.clone()));
    let span = if is_grpc {
        tracing::info_span!("request", id = %id, path = %request.uri().path())
    } else {
        tracing::info_span!("request", id = %id, method = %request.method(), path = %request.uri().path())
    };

    let mut response = route(router, request, is_grpc).instrument(span.clone()).await;
    // Read what the handler left of the body, so that a client that is still sending gets the response.
    unread::drain(unread_body).await;
    if let Some(error) = response.extensions_mut().remove::<ApiError>() {
        response = span.in_scope(|| finish_error(response, &error, &id));
    }

    // The client's own id is always echoed. A generated id is left out of successful gRPC responses, to keep
    // them cheap. A gRPC error is recognized by its status, which is in the headers instead of the trailers.
    let is_grpc_error = is_grpc && response.headers().contains_key("grpc-status");
    let sends_generated_id = !is_grpc || is_grpc_error;
    if let Some(value) = id_header_from_client {
        response.headers_mut().insert(REQUEST_ID, value);
    } else if sends_generated_id && let Ok(value) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(REQUEST_ID, value);
    }
    response
}

/// Passes a request to the router, and answers an unknown path in the client's protocol.
async fn route(router: Router, request: Request<Body>, is_grpc: bool) -> Response {
    if is_grpc {
        let Ok(response) = router.oneshot(request).await;
        return unknown_path::for_grpc(response);
    }
    let method = request.method().clone();
    let uri = request.uri().clone();
    // Plain HTTP must not reach a gRPC method, because a web page could make a browser send such a request.
    if unknown_path::is_grpc_method(uri.path()) {
        return unknown_path::not_found(&method, &uri);
    }
    let Ok(response) = router.oneshot(request).await;
    unknown_path::for_http(&method, &uri, response)
}

/// Adds the client's address and identity to `extensions`.
fn insert_client_extensions(extensions: &mut Extensions, remote: SocketAddr, peer: Peer) {
    extensions.insert(ConnectInfo(remote));
    match peer {
        Peer::Plaintext(user) => {
            extensions.insert(Plaintext);
            if let Some(user) = user {
                extensions.insert(user);
            }
        }
        Peer::Certificate(identity, names) => {
            extensions.insert(identity);
            extensions.insert(names);
        }
        Peer::CommonName(name) => {
            extensions.insert(name);
        }
        Peer::External(client, name) => {
            extensions.insert(client);
            if let Some(name) = name {
                extensions.insert(name);
            }
        }
        Peer::Anonymous => {}
    }
}

/// Generates a unique request id from a random per-process prefix and a counter.
fn next_request_id() -> String {
    static PROCESS_ID: LazyLock<uuid::Uuid> = LazyLock::new(uuid::Uuid::now_v7);
    static NEXT: AtomicU64 = AtomicU64::new(1);
    // The low 64 bits of a version 7 UUID are its random part.
    let prefix = PROCESS_ID.as_u128() as u64;
    let counter = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{prefix:x}-{counter:x}")
}

/// Adds the request id to an error response and logs the error. This is the only place where it is logged.
fn finish_error(response: Response, error: &ApiError, id: &str) -> Response {
    if matches!(error.kind, ErrorKind::Internal | ErrorKind::DataLoss) {
        tracing::error!(error = %chain(error), "the request failed");
    } else {
        tracing::debug!(error = %chain(error), kind = %error.kind, "the request was refused");
    }
    let (mut parts, _) = response.into_parts();
    parts.headers.remove(http::header::CONTENT_LENGTH);
    let body = serde_json::to_vec(&error.body(Some(id))).unwrap_or_default();
    Response::from_parts(parts, Body::from(body))
}

/// Returns the request id that the client sent, if it is safe to log: a plain token of at most 64 bytes.
fn loggable_request_id<B>(request: &Request<B>) -> Option<String> {
    let id = request.headers().get(REQUEST_ID)?.to_str().ok()?;
    let is_token_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b':');
    let is_safe = (1..=64).contains(&id.len()) && id.bytes().all(is_token_byte);
    is_safe.then(|| id.to_owned())
}
