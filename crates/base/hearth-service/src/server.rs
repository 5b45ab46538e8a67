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
pub use self::unary::{MESSAGE_PREFIX, UnaryFuture, UnaryReply, UnaryService};
use crate::error::{ApiError, ErrorKind};
use crate::machines::PeerNames;
use crate::socket::Stream;
use crate::tasks::{Kind, Tasks, chain};
use crate::tls::{
    ClientAuth, CommonName, Identity, PeerIdentity, Plaintext, RECHECK, bare_common_name, peer_identity,
};

/// Time limit for a client's TLS handshake, and for its first byte on ports that accept both TLS and plain
/// text.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for an HTTP/1 client to send its request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Default time that in-flight requests get to finish after shutdown begins.
pub const DRAIN: Duration = Duration::from_secs(3);
/// How long after it opens a connection may still send its first request if the server starts to shut down.
const FIRST_CALL: Duration = Duration::from_secs(1);
/// How long a stopping server waits for an HTTP/1 client to close. Idle ones often never do.
const HTTP1_LINGER: Duration = Duration::from_secs(1);
/// Default limit on concurrent HTTP/2 streams per connection.
const MAX_STREAMS: u32 = 4096;
/// Maximum response bytes buffered per HTTP/2 stream. Bounds the memory used for a client that stops reading.
const MAX_SEND_BUFFER: usize = 64 << 10;
/// Delay after a failed accept, so that the loop does not spin when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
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
    outside: Option<TcpListener>,
    /// The server's data directory, if plain-text clients are identified.
    data_dir: Option<PathBuf>,
    /// Replaces the TLS configuration of the server's identity.
    tls_config: Option<Arc<rustls::ServerConfig>>,
    max_streams: u32,
    dispatch: Dispatch,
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
        let failed = |source| BindError { address, source };
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let local = listener.local_addr().map_err(failed)?;
        Ok(Self {
            socket: listener,
            address: local,
            outside: None,
            data_dir: None,
            tls_config: None,
            max_streams: MAX_STREAMS,
            dispatch: Dispatch::Spawned,
        })
    }

    /// Binds `address` and, if given, the same port on the IP address by which other hosts reach this process
    /// ([`crate::config::ServiceConfig::address`]).
    ///
    /// # Errors
    /// Fails if either address is in use or is not local.
    #[crate::boxed]
    pub async fn bind_with(address: SocketAddr, outside: Option<IpAddr>) -> Result<Self, BindError> {
        let mut listener = Self::bind(address).await?;
        if let Some(ip) = outside.filter(|ip| *ip != address.ip() && !address.ip().is_unspecified()) {
            let address = SocketAddr::new(ip, listener.address.port());
            let bound = TcpListener::bind(address).await;
            listener.outside = Some(bound.map_err(|source| BindError { address, source })?);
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

    async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(outside) = &self.outside else {
            return self.socket.accept().await;
        };
        tokio::select! {
            accepted = self.socket.accept() => accepted,
            accepted = outside.accept() => accepted,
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
            drain: DRAIN,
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
        let slot = tokio::select! {
            slot = slots.clone().acquire_owned() => slot,
            () = tasks.stopping() => return Ok(()),
        };
        let (stream, remote) = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            },
            () = tasks.stopping() => return Ok(()),
        };
        let router = router.clone();
        let options = options.clone();
        let stop = tasks.clone();
        let port = Port {
            data_dir: listener.data_dir.clone(),
            tls_config: listener.tls_config.clone(),
            limits: ConnectionOptions {
                max_streams: listener.max_streams,
                drain: options.drain,
                dispatch: listener.dispatch.clone(),
            },
        };
        tasks.spawn("connection", Kind::Background, async move {
            let _slot = slot;
            // Connection errors are caused by clients, so they are logged only at debug level.
            if let Err(error) = accept(stream, remote, router, &options, port, &stop).await {
                tracing::debug!(%remote, error = %chain(error.as_ref()), "connection ended");
            }
            Ok(())
        });
    }
}

type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

/// The [`Listener`] settings that a connection needs. They are copied because the listener must close at
/// shutdown while connections are still draining.
struct Port {
    data_dir: Option<PathBuf>,
    tls_config: Option<Arc<rustls::ServerConfig>>,
    limits: ConnectionOptions,
}

/// Authenticates the peer of an accepted connection, then serves the connection.
///
/// Certificates are verified only in the handshake, so a long-lived connection is also monitored: it is
/// dropped at once if the peer's grant is revoked or expires or its host is removed, and shut down gracefully
/// if its CA is no longer trusted.
async fn accept(
    stream: TcpStream,
    remote: SocketAddr,
    router: Router,
    options: &ServeOptions,
    port: Port,
    stop: &Tasks,
) -> Result<(), ConnectionError> {
    let Port {
        data_dir,
        tls_config,
        limits,
    } = port;
    let reject = |reason: &'static str| {
        log_rejected(&remote, &reason);
        ConnectionError::from(reason)
    };
    stream.set_nodelay(true)?;
    let plaintext_allowed = options.plaintext_loopback && remote.ip().to_canonical().is_loopback();
    let encrypted = match (&options.tls, plaintext_allowed) {
        (Some(_), false) => true,
        (None, true) => false,
        (None, false) => return Err(reject("plain text from another machine is refused")),
        (Some(_), true) => {
            let mut first = [0_u8; 1];
            let read = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await??;
            read == 1 && first == [TLS_HANDSHAKE_RECORD]
        }
    };
    if !encrypted {
        let user = match data_dir {
            #[cfg(target_os = "linux")]
            Some(data_dir) => Some(loopback_user::identify(&stream, data_dir).await),
            #[cfg(not(target_os = "linux"))]
            Some(_) => Some(LoopbackUser::Other),
            None => None,
        };
        let peer = Peer::Plaintext(user);
        let ending = Box::pin(stop.stopping());
        return drive(Box::new(stream), remote, peer, router, limits, ending).await;
    }
    let Some((identity, client_auth)) = &options.tls else {
        return Err("a TLS client on a plain-text port".into());
    };
    let trusted = identity.trusted();
    let acceptor = TlsAcceptor::from(tls_config.unwrap_or_else(|| identity.server_config(*client_auth)));
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await?;
    let stream = stream.inspect_err(|error| log_failed_handshake(&remote, error))?;
    let chain = stream
        .get_ref()
        .1
        .peer_certificates()
        .unwrap_or_default()
        .to_vec();
    let peer = match chain.first() {
        None => Peer::Anonymous,
        Some(cert) => match (peer_identity(cert), options.common_names) {
            (Some(identity), _) => Peer::Certificate(identity, PeerNames::of(cert)),
            (None, true) => Peer::Named(bare_common_name(cert).ok_or_else(|| {
                reject("the client's certificate carries neither a spiffe:// identity nor a common name")
            })?),
            (None, false) => return Err(reject("the client's certificate carries no spiffe:// identity")),
        },
    };
    let ending = async {
        tokio::select! {
            () = stop.stopping() => {}
            () = retirement(identity, trusted, &chain), if !chain.is_empty() => {}
        }
    };
    let stream = Box::new(stream);
    let ending = Box::pin(ending);
    let Peer::Certificate(_, names) = &peer else {
        return drive(stream, remote, peer, router, limits, ending).await;
    };
    let names = names.clone();
    let grant = crate::grants::of(&names);
    if grant.is_some_and(|grant| identity.is_grant_revoked(grant)) {
        return Err(reject("the client's certificate was revoked"));
    }
    if identity.refuses(&names) {
        return Err(reject("the client's machine was removed from the cluster"));
    }
    tokio::select! {
        () = revocation(identity, grant, &chain) => Err("the client's certificate was revoked or has expired".into()),
        ended = drive(stream, remote, peer, router, limits, ending) => ended,
        () = removal(identity, &names) => Err("the client's machine was removed from the cluster".into()),
    }
}

/// Resolves when the CA that issued the peer's certificate is no longer trusted. The peer may have a new
/// certificate by then, so the caller closes the connection gracefully.
async fn retirement(identity: &Identity, mut trusted: Vec<String>, chain: &[CertificateDer<'_>]) {
    let shown = UnixTime::now();
    loop {
        crate::clock::next_tick(RECHECK).await;
        let before = std::mem::replace(&mut trusted, identity.trusted());
        if before != trusted && !identity.vouches_for(chain, shown) {
            return;
        }
    }
}

/// Resolves when a user's certificate is revoked or expires. Never resolves if the certificate names no
/// grant.
async fn revocation(identity: &Identity, grant: Option<&str>, chain: &[CertificateDer<'_>]) {
    const PERIOD: Duration = Duration::from_secs(2);
    let validity = grant.and(chain.first()).and_then(crate::tls::validity);
    let Some((grant, (_, not_after))) = grant.zip(validity) else {
        return std::future::pending().await;
    };
    while !identity.is_grant_revoked(grant) && std::time::SystemTime::now() <= not_after {
        crate::clock::next_tick(PERIOD).await;
    }
}

/// Resolves when the peer's host is removed from the cluster. Never resolves if the certificate names no
/// host.
async fn removal(identity: &Identity, peer: &PeerNames) {
    if peer.machine().is_none() {
        return std::future::pending().await;
    }
    while !identity.refuses(peer) {
        crate::clock::next_tick(RECHECK).await;
    }
}

/// How the client of a connection was authenticated.
#[derive(Clone, Debug)]
enum Peer {
    Plaintext(Option<LoopbackUser>),
    Anonymous,
    Certificate(PeerIdentity, PeerNames),
    Named(CommonName),
    External(ExternalClient, Option<CommonName>),
}

/// Serves HTTP on `stream` until the client closes it or `ending` resolves, then drains in-flight requests.
async fn drive(
    stream: Box<dyn Stream>,
    remote: SocketAddr,
    peer: Peer,
    router: Router,
    limits: ConnectionOptions,
    ending: BoxFuture<'_, ()>,
) -> Result<(), ConnectionError> {
    let linger = Arc::new(OnceLock::new());
    let stream = linger::Lingering::new(stream, linger.clone());
    let stream = authority::Repaired::new(Box::new(stream));
    let (mut driver, stream, executor) = match limits.dispatch {
        Dispatch::Spawned => (
            None,
            Box::new(stream) as Box<dyn Stream>,
            inline::Executor::default(),
        ),
        Dispatch::Inline | Dispatch::Direct(_) => {
            let (driver, stream, executor) = inline::Driver::new(Box::new(stream));
            (Some(driver), stream, executor)
        }
    };
    let young = Instant::now() + FIRST_CALL;
    let handler = Arc::new(Handler::new(router, remote, peer, &limits.dispatch));
    let own = handler.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| own.clone().handle(request));
    let mut builder = hyper_util::server::conn::auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.max_streams)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20)
        .max_send_buf_size(MAX_SEND_BUFFER)
        .keep_alive_interval(Duration::from_secs(20))
        .keep_alive_timeout(Duration::from_secs(20));
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let leaving = async {
        ending.await;
        // Closing a connection before its first request has arrived would lose a request that is already in
        // transit.
        let _ = tokio::time::timeout_at(young, handler.called.notified()).await;
    };
    tokio::select! {
        ended = run(&mut driver, connection.as_mut()) => return ended,
        () = leaving => connection.as_mut().graceful_shutdown(),
    }
    // An HTTP/2 client keeps writing while it reads, so closing the socket first can make it lose a response.
    let is_http2 = handler.is_http2.load(Ordering::Relaxed);
    linger.get_or_init(|| if is_http2 { limits.drain } else { HTTP1_LINGER });
    // Streams that never end on their own are aborted when the drain timeout expires.
    tokio::time::timeout(limits.drain, run(&mut driver, connection))
        .await
        .unwrap_or(Ok(()))
}

async fn run(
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
    direct: Option<unary::Direct>,
    /// Notified whenever a request arrives.
    called: Notify,
    is_http2: AtomicBool,
}

impl Handler {
    fn new(router: Router, remote: SocketAddr, peer: Peer, dispatch: &Dispatch) -> Self {
        let direct = match dispatch {
            // The proxy forwards requests from many clients, so its connection cannot have one fixed origin.
            Dispatch::Direct(service) if !forwarded::is_proxy(&peer) => {
                let mut origin = Extensions::new();
                note_origin(&mut origin, remote, peer.clone());
                let service = service.clone();
                Some(unary::Direct { service, origin })
            }
            _ => None,
        };
        Self {
            router,
            remote,
            peer,
            direct,
            called: Notify::new(),
            is_http2: AtomicBool::new(false),
        }
    }

    /// Returns a boxed future, because hyper moves it several times.
    fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> BoxFuture<'static, Result<Response, Infallible>> {
        let is_http2 = request.version() == http::Version::HTTP_2;
        self.is_http2.store(is_http2, Ordering::Relaxed);
        self.called.notify_one();
        Box::pin(async move {
            let request = match self.direct.as_ref().filter(|direct| direct.accepts(&request)) {
                Some(direct) => match direct.answer(request).await {
                    Ok(response) => return Ok(response),
                    Err(request) => *request,
                },
                None => request.map(Body::new),
            };
            Ok(Box::pin(answer(
                self.router.clone(),
                request,
                self.remote,
                self.peer.clone(),
            ))
            .await)
        })
    }
}

/// Routes one request inside its tracing span, and adds the request id to the response.
async fn answer(router: Router, request: Request<Body>, remote: SocketAddr, peer: Peer) -> Response {
    let (parts, body) = request.into_parts();
    let (body, unread) = unread::ReadOnDemand::wrap(body);
    let mut request = Request::from_parts(parts, body);
    let grpc = unknown_path::is_grpc(request.headers());
    let echo = request.headers().get(REQUEST_ID).cloned();
    let id = request_id(&request).unwrap_or_else(next_id);
    let (remote, peer) = forwarded::client(request.headers(), remote, peer);
    note_origin(request.extensions_mut(), remote, peer);
    request.extensions_mut().insert(RequestId(id.clone()));
    let span = if grpc {
        tracing::info_span!("request", id = %id, path = %request.uri().path())
    } else {
        tracing::info_span!("request", id = %id, method = %request.method(), path = %request.uri().path())
    };
    let mut response = route(router, request, grpc).instrument(span.clone()).await;
    unread::drain(unread).await;
    if let Some(error) = response.extensions_mut().remove::<ApiError>() {
        response = span.in_scope(|| finish_error(response, &error, &id));
    }
    // Every Chainfire read and write is a gRPC call, so to keep those cheap a generated id is sent only with
    // gRPC errors.
    let send_id = !grpc || response.headers().contains_key("grpc-status");
    if let Some(value) = echo.or_else(|| send_id.then(|| HeaderValue::from_str(&id).ok())?) {
        response.headers_mut().insert(REQUEST_ID, value);
    }
    response
}

async fn route(router: Router, request: Request<Body>, grpc: bool) -> Response {
    if grpc {
        let Ok(response) = router.oneshot(request).await;
        return unknown_path::for_grpc(response);
    }
    let method = request.method().clone();
    let uri = request.uri().clone();
    if unknown_path::is_grpc_method(uri.path()) {
        return unknown_path::not_found(&method, &uri);
    }
    let Ok(response) = router.oneshot(request).await;
    unknown_path::for_http(&method, &uri, response)
}

/// Adds the client's address and identity to `extensions`.
fn note_origin(extensions: &mut Extensions, remote: SocketAddr, peer: Peer) {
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
        Peer::Named(name) => drop(extensions.insert(name)),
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
fn next_id() -> String {
    static PROCESS: LazyLock<uuid::Uuid> = LazyLock::new(uuid::Uuid::now_v7);
    static NEXT: AtomicU64 = AtomicU64::new(1);
    format!(
        "{:x}-{:x}",
        PROCESS.as_u128() as u64,
        NEXT.fetch_add(1, Ordering::Relaxed)
    )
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
fn request_id<B>(request: &Request<B>) -> Option<String> {
    let given = request.headers().get(REQUEST_ID)?.to_str().ok()?;
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b':');
    ((1..=64).contains(&given.len()) && given.bytes().all(plain)).then(|| given.to_owned())
}
