//! Channels to other servers: gRPC over HTTP/2, with mutual TLS where an identity is given.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use crate::external_tls::ExternalTls;
use crate::preface::ConfirmedStream;
use crate::raw::RawStream;
use crate::socket::Stream;
use crate::tls::{Identity, peer_identity, server_name};

/// The HTTP/2 flow-control windows of both clients and servers.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1 << 20;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// Timeouts and peer verification for a channel.
#[derive(Clone, Debug)]
pub struct ChannelOptions {
    /// Time limit for connecting, including the TLS handshake.
    pub connect_timeout: Duration,
    /// Time limit for a call that does not set its own. Use `None` for channels that carry long-lived
    /// streams.
    pub timeout: Option<Duration>,
    /// The interval between keep-alive pings, and also how long to wait for a reply before closing the
    /// connection.
    pub keep_alive: Duration,
    /// The identity path that the server must have, for example `service/chainfire`. With `None`, any
    /// certificate from the cluster's CA is accepted.
    pub expected_identity: Option<&'static str>,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(3),
            timeout: None,
            keep_alive: Duration::from_secs(10),
            expected_identity: None,
        }
    }
}

/// An address that is not `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an address of the form host:port")]
pub struct AddressError(String);

/// An error in establishing a connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("the address has no host or port")]
    Address,
    #[error("cannot connect")]
    Io(#[from] std::io::Error),
    #[error("the server is `{found}` and not `{expected}`")]
    Identity { found: String, expected: &'static str },
}

/// Returns whether a failed call never reached the server's handler, which makes it always safe to retry.
/// That is the case if connecting failed, or if the connection was closing and accepted no more calls, as
/// during a graceful shutdown.
#[must_use]
pub fn never_sent(status: &tonic::Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let failed_to_connect = error.is::<tonic::ConnectError>();
        let was_never_dispatched = error.downcast_ref().is_some_and(hyper::Error::is_canceled);
        let was_not_processed = error.downcast_ref().is_some_and(is_unprocessed);
        if failed_to_connect || was_never_dispatched || was_not_processed {
            return true;
        }
        source = error.source();
    }
    false
}

/// Returns whether the server guarantees that it did not process the stream: it refused the stream, or the
/// stream came after the last one named in a graceful GOAWAY (RFC 9113, section 8.7).
fn is_unprocessed(error: &h2::Error) -> bool {
    let unprocessed_reason = if error.is_go_away() {
        h2::Reason::NO_ERROR
    } else {
        h2::Reason::REFUSED_STREAM
    };
    error.is_remote() && error.reason() == Some(unprocessed_reason)
}

/// Creates a channel to `endpoint` (`host:port`). The channel connects on first use and reconnects after a
/// failure; while it is disconnected, calls fail with `Unavailable`. Without an identity, it uses plaintext.
///
/// # Errors
/// Returns [`AddressError`] if `endpoint` is not `host:port`.
pub fn channel(
    endpoint: &str,
    identity: Option<&Identity>,
    options: &ChannelOptions,
) -> Result<Channel, AddressError> {
    let security = identity.cloned().map_or(Security::Plaintext, Security::Identity);
    channel_with(endpoint, security, options)
}

/// Like [`channel`], but for a server outside Hearth's PKI.
pub fn external_channel(
    endpoint: &str,
    tls: Option<&ExternalTls>,
    options: &ChannelOptions,
) -> Result<Channel, AddressError> {
    let security = tls.cloned().map_or(Security::Plaintext, Security::External);
    channel_with(endpoint, security, options)
}

/// Like [`channel`], but with any kind of security.
pub fn channel_with(
    endpoint: &str,
    security: Security,
    options: &ChannelOptions,
) -> Result<Channel, AddressError> {
    let invalid_address = || AddressError(endpoint.to_owned());
    let uri: Uri = format!("http://{endpoint}")
        .parse()
        .map_err(|_| invalid_address())?;
    if uri.port_u16().is_none() || uri.host().is_none_or(str::is_empty) {
        return Err(invalid_address());
    }
    let mut builder = Endpoint::from(uri)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(options.keep_alive)
        .keep_alive_timeout(options.keep_alive)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    if let Some(timeout) = options.timeout {
        builder = builder.timeout(timeout);
    }
    Ok(builder.connect_with_connector_lazy(Connector::new(security, options)))
}

/// Opens a connection to `endpoint` (`host:port`) for a protocol other than HTTP; see [`crate::raw`].
#[crate::boxed]
pub async fn connect_raw(
    endpoint: &str,
    security: Security,
    options: &ChannelOptions,
) -> Result<RawStream, ConnectError> {
    let uri: Uri = format!("http://{endpoint}")
        .parse()
        .map_err(|_| ConnectError::Address)?;
    let connector = Connector::new(security, options);
    connector.within_timeout(connector.connect_raw(&uri)).await
}

/// Establishes the connections of a channel.
#[derive(Clone, Debug)]
struct Connector {
    security: Security,
    expected_identity: Option<&'static str>,
    /// The connect timeout. tonic has one too, but does not report it as a connect error, so [`never_sent`]
    /// would not recognize it.
    timeout: Duration,
}

/// How a connection is protected.
#[derive(Clone, Debug)]
pub enum Security {
    Plaintext,
    /// Mutual TLS in Hearth's PKI.
    Identity(Identity),
    /// TLS with an operator's own certificates.
    External(ExternalTls),
}

type Connection = TokioIo<Box<dyn Stream>>;

impl tower::Service<Uri> for Connector {
    type Response = Connection;
    type Error = Box<dyn std::error::Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<Connection, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { Ok(connector.within_timeout(connector.connect(&uri)).await?) })
    }
}

impl Connector {
    fn new(security: Security, options: &ChannelOptions) -> Self {
        Self {
            security,
            expected_identity: options.expected_identity,
            timeout: options.connect_timeout,
        }
    }

    async fn within_timeout<T>(
        &self,
        connect: impl Future<Output = Result<T, ConnectError>>,
    ) -> Result<T, ConnectError> {
        let connected = tokio::time::timeout(self.timeout, connect).await;
        connected.unwrap_or_else(|_| Err(ConnectError::Io(std::io::ErrorKind::TimedOut.into())))
    }

    async fn connect(&self, uri: &Uri) -> Result<Connection, ConnectError> {
        let stream = match self.connect_raw(uri).await? {
            // No call is sent until the server has shown that it accepted the connection.
            RawStream::Plain(tcp) => Box::new(ConfirmedStream::new(tcp).await?),
            tls @ RawStream::Tls(_) => tls.into_stream(),
        };
        Ok(TokioIo::new(stream))
    }

    async fn connect_raw(&self, uri: &Uri) -> Result<RawStream, ConnectError> {
        let host = uri.host().ok_or(ConnectError::Address)?;
        let port = uri.port_u16().ok_or(ConnectError::Address)?;
        let tcp = TcpStream::connect((host.trim_matches(['[', ']']), port)).await?;
        tcp.set_nodelay(true)?;
        let config = match &self.security {
            Security::Plaintext => return Ok(RawStream::Plain(tcp)),
            Security::Identity(identity) => identity.client_config(),
            Security::External(tls) => tls.client_config(),
        };
        let name = server_name(host).ok_or(ConnectError::Address)?;
        let tls = TlsConnector::from(config).connect(name, tcp).await?;
        if let Some(expected) = self.expected_identity {
            let (_, session) = tls.get_ref();
            let peer = session
                .peer_certificates()
                .and_then(|certs| certs.first())
                .and_then(peer_identity);
            let found = peer.map(|peer| peer.path).unwrap_or_default();
            if found != expected {
                return Err(ConnectError::Identity { found, expected });
            }
        }
        Ok(RawStream::tls(tls))
    }
}
