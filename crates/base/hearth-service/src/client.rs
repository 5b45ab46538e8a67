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
use crate::preface::Confirmed;
use crate::socket::Stream;
use crate::tls::{Identity, peer_identity, server_name};

/// How a channel behaves.
#[derive(Clone, Debug)]
pub struct ChannelOptions {
    /// Longest time to make a connection, TLS included.
    pub connect_timeout: Duration,
    /// Longest time for one call, unless it sets its own. `None` for channels that carry long streams.
    pub timeout: Option<Duration>,
    /// How often an idle connection is probed; a peer that does not answer for as long again is dropped.
    pub keep_alive: Duration,
    /// The identity path that the server must have, for example `service/chainfire`; any of our CA when `None`.
    pub expect: Option<&'static str>,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(3),
            timeout: None,
            keep_alive: Duration::from_secs(10),
            expect: None,
        }
    }
}

/// An address that is not `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an address of the form host:port")]
pub struct AddressError(String);

/// What stops a connection from being made.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("the address has no host or port")]
    Address,
    #[error("cannot connect")]
    Io(#[from] std::io::Error),
    #[error("the server is `{found}` and not `{expected}`")]
    Identity { found: String, expected: &'static str },
}

/// Whether a failed call never reached the server's handler, so that retrying it is always safe: no connection could be
/// made, or the connection was closing and accepted no more calls, as during a graceful shutdown.
#[must_use]
pub fn never_sent(status: &tonic::Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>()
            || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
            || error.downcast_ref().is_some_and(is_unprocessed)
        {
            return true;
        }
        source = error.source();
    }
    false
}

/// RFC 9113, section 8.7: the stream was refused, or came after the last one that a graceful GOAWAY names.
fn is_unprocessed(error: &h2::Error) -> bool {
    let reason = if error.is_go_away() {
        h2::Reason::NO_ERROR
    } else {
        h2::Reason::REFUSED_STREAM
    };
    error.is_remote() && error.reason() == Some(reason)
}

/// A channel to `endpoint` (`host:port`). It connects when first used and again after it broke; calls fail meanwhile
/// with `Unavailable`. Without an identity it speaks plain text.
///
/// # Errors
/// [`AddressError`] when `endpoint` is not `host:port`.
pub fn channel(
    endpoint: &str,
    identity: Option<&Identity>,
    options: &ChannelOptions,
) -> Result<Channel, AddressError> {
    let security = identity.cloned().map_or(Security::Plaintext, Security::Identity);
    open(endpoint, security, options)
}

/// The same for a server outside Hearth's PKI.
///
/// # Errors
/// As [`channel`].
pub fn external_channel(
    endpoint: &str,
    tls: Option<&ExternalTls>,
    options: &ChannelOptions,
) -> Result<Channel, AddressError> {
    let security = tls.cloned().map_or(Security::Plaintext, Security::External);
    open(endpoint, security, options)
}

fn open(endpoint: &str, security: Security, options: &ChannelOptions) -> Result<Channel, AddressError> {
    let wrong = || AddressError(endpoint.to_owned());
    let uri: Uri = format!("http://{endpoint}").parse().map_err(|_| wrong())?;
    if uri.port_u16().is_none() || uri.host().is_none_or(str::is_empty) {
        return Err(wrong());
    }
    let mut builder = Endpoint::from(uri)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(options.keep_alive)
        .keep_alive_timeout(options.keep_alive)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20);
    if let Some(timeout) = options.timeout {
        builder = builder.timeout(timeout);
    }
    Ok(builder.connect_with_connector_lazy(Connector {
        security,
        expect: options.expect,
        timeout: options.connect_timeout,
    }))
}

/// Makes the connections of a channel.
#[derive(Clone, Debug)]
struct Connector {
    security: Security,
    expect: Option<&'static str>,
    /// Applied here because tonic does not report its own connect timeout as a connect error, which [`never_sent`] looks for.
    timeout: Duration,
}

#[derive(Clone, Debug)]
enum Security {
    Plaintext,
    Identity(Identity),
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
        Box::pin(async move {
            let connected = tokio::time::timeout(connector.timeout, connector.connect(&uri)).await;
            Ok(connected.map_err(|_| ConnectError::Io(std::io::ErrorKind::TimedOut.into()))??)
        })
    }
}

impl Connector {
    async fn connect(&self, uri: &Uri) -> Result<Connection, ConnectError> {
        let host = uri.host().ok_or(ConnectError::Address)?;
        let port = uri.port_u16().ok_or(ConnectError::Address)?;
        let tcp = TcpStream::connect((host.trim_matches(['[', ']']), port)).await?;
        tcp.set_nodelay(true)?;
        let config = match &self.security {
            Security::Plaintext => return Ok(TokioIo::new(Box::new(Confirmed::new(tcp).await?))),
            Security::Identity(identity) => identity.client_config(),
            Security::External(tls) => tls.client_config(),
        };
        let name = server_name(host).ok_or(ConnectError::Address)?;
        let tls = TlsConnector::from(config).connect(name, tcp).await?;
        if let Some(expected) = self.expect {
            let peer = tls
                .get_ref()
                .1
                .peer_certificates()
                .and_then(|certs| certs.first())
                .and_then(peer_identity);
            let found = peer.map(|peer| peer.path).unwrap_or_default();
            if found != expected {
                return Err(ConnectError::Identity { found, expected });
            }
        }
        Ok(TokioIo::new(Box::new(tls)))
    }
}
