//! HTTP/1.1 connections to one service, with mutual TLS.
//!
//! HTTP/2 is not used, because all clients would share one flow-control window and a slow client could stall
//! the others.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::{Identity, peer_identity};
use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::config::BackendConfig;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for [`Backend::fetch`].
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_FETCH_BYTES: usize = 16 << 20;
/// Services close a connection after 30 idle seconds. Staying well below that avoids sending a request on a
/// connection that is closing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_POOLED_CONNECTIONS: usize = 64;

/// A failure to get a response from a service.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackendError {
    /// The request was not sent.
    #[error("cannot connect")]
    Connect(#[from] std::io::Error),
    /// The peer's certificate has the wrong identity. The request was not sent.
    #[error("the port is served by `{0}`")]
    Identity(String),
    /// The request may have been carried out.
    #[error("the connection broke")]
    Broken(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("no response in time")]
    Timeout,
}

/// One service on this node, with a pool of connections to it.
#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) name: String,
    address: SocketAddr,
    identity: Identity,
    tasks: Tasks,
    /// Pooled connections, each with the time of its last response. A connection is not ready while its
    /// response body is still streaming.
    pool: Mutex<Vec<(SendRequest<Body>, Instant)>>,
}

impl Backend {
    pub(crate) fn new(config: &BackendConfig, identity: &Identity, tasks: &Tasks) -> Self {
        Self {
            name: config.name.clone(),
            address: config.address,
            identity: identity.clone(),
            tasks: tasks.clone(),
            pool: Mutex::default(),
        }
    }

    /// Sends a request and returns once the response's headers have arrived. Retries only if a pooled
    /// connection failed before the request was sent.
    pub(crate) async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>, BackendError> {
        loop {
            let (mut connection, is_reused) = match self.take_idle() {
                Some(connection) => (connection, true),
                None => (self.connect(self.address).await?, false),
            };
            match connection.try_send_request(request).await {
                Ok(response) => {
                    self.return_to_pool(connection);
                    return Ok(response);
                }
                Err(mut error) => match error.take_message() {
                    // The pooled connection had closed before anything was sent, so try another.
                    Some(unsent) if is_reused => request = unsent,
                    _ => return Err(BackendError::Broken(error.into_error().into())),
                },
            }
        }
    }

    /// Sends a request to the same service on another node.
    pub(crate) async fn send_to(
        &self,
        address: SocketAddr,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, BackendError> {
        let response = self.connect(address).await?.send_request(request).await;
        response.map_err(|error| BackendError::Broken(error.into()))
    }

    /// Sends a GET request on the proxy's own behalf.
    pub(crate) async fn fetch(&self, path: &'static str) -> Result<(StatusCode, Bytes), BackendError> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static(path);
        self.call(request, FETCH_TIMEOUT).await
    }

    /// Sends a request on the proxy's own behalf, and reads the whole response.
    pub(crate) async fn call(
        &self,
        mut request: Request<Body>,
        timeout: Duration,
    ) -> Result<(StatusCode, Bytes), BackendError> {
        let host = http::HeaderValue::from_static("localhost");
        request.headers_mut().insert(header::HOST, host);
        let exchange = async {
            let (head, body) = self.send(request).await?.into_parts();
            let body = axum::body::to_bytes(Body::new(body), MAX_FETCH_BYTES)
                .await
                .map_err(|error| BackendError::Broken(error.into()))?;
            Ok((head.status, body))
        };
        let result = tokio::time::timeout(timeout, exchange).await;
        result.unwrap_or(Err(BackendError::Timeout))
    }

    /// Closes idle connections, which would delay shutdown. Busy connections finish their response first.
    pub(crate) fn close_pool(&self) {
        self.pool().clear();
    }

    fn pool(&self) -> MutexGuard<'_, Vec<(SendRequest<Body>, Instant)>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops closed and expired connections from the pool, and takes the most recently used ready one.
    fn take_idle(&self) -> Option<SendRequest<Body>> {
        let mut pool = self.pool();
        pool.retain(|(connection, last_used)| !connection.is_closed() && last_used.elapsed() < IDLE_TIMEOUT);
        let index = pool.iter().rposition(|(connection, _)| connection.is_ready())?;
        let (connection, _) = pool.remove(index);
        Some(connection)
    }

    fn return_to_pool(&self, connection: SendRequest<Body>) {
        let mut pool = self.pool();
        if pool.len() < MAX_POOLED_CONNECTIONS && !self.tasks.is_stopping() {
            pool.push((connection, Instant::now()));
        }
    }

    async fn connect(&self, address: SocketAddr) -> Result<SendRequest<Body>, BackendError> {
        let mut config = rustls::ClientConfig::clone(&self.identity.client_config());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let handshake = async {
            let tcp = TcpStream::connect(address).await?;
            tcp.set_nodelay(true)?;
            let connector = TlsConnector::from(std::sync::Arc::new(config));
            connector.connect(address.ip().into(), tcp).await
        };
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, handshake).await;
        let stream = stream.map_err(std::io::Error::from)??;

        // Check the peer's identity before sending users' tokens. The TLS handshake is not enough, because
        // every certificate in the cluster is valid for 127.0.0.1.
        let (_, session) = stream.get_ref();
        let leaf = session.peer_certificates().and_then(|chain| chain.first());
        // A cluster certificate names its holder by a path, such as `service/aegis`.
        let peer_path = leaf
            .and_then(peer_identity)
            .map(|peer| peer.path)
            .unwrap_or_default();
        if peer_path.strip_prefix("service/") != Some(&self.name) {
            return Err(BackendError::Identity(peer_path));
        }

        let (sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(std::io::Error::other)?;
        self.tasks
            .spawn("backend connection", Kind::Background, async move {
                if let Err(error) = connection.with_upgrades().await {
                    tracing::debug!(%error, %address, "backend connection ended");
                }
                Ok(())
            });
        Ok(sender)
    }
}
