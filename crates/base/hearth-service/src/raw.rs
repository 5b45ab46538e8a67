//! Connections that share a port with HTTP but speak another protocol, such as Raft's between replicas.
//!
//! The client sends [`MARKER`] as its first byte, inside TLS if the port has it. No HTTP request starts with
//! that byte, so a server without a [`RawService`] answers with an HTTP error and closes the connection.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::Extensions;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::socket::Stream;
use crate::tasks::Tasks;

/// The first byte that the client of a raw connection sends.
pub const MARKER: u8 = 0x01;
/// A client that stays silent for this long is served as an HTTP client.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// A TCP connection whose TLS handshake, if any, is complete.
#[derive(Debug)]
pub enum RawStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl RawStream {
    pub fn tls(stream: impl Into<TlsStream<TcpStream>>) -> Self {
        Self::Tls(Box::new(stream.into()))
    }

    pub fn as_stream(&mut self) -> &mut dyn Stream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => stream.as_mut(),
        }
    }

    #[must_use]
    pub fn into_stream(self) -> Box<dyn Stream> {
        match self {
            Self::Plain(stream) => Box::new(stream),
            Self::Tls(stream) => stream,
        }
    }

    /// Waits for the client's first byte, without consuming it, and returns whether it is [`MARKER`]. Returns
    /// false if the client stays silent or `tasks` stop.
    pub async fn starts_with_marker(&mut self, tasks: &Tasks) -> bool {
        tokio::select! {
            first_byte = self.peek() => first_byte == Some(MARKER),
            () = tokio::time::sleep(FIRST_BYTE_TIMEOUT) => false,
            () = tasks.stopping() => false,
        }
    }

    async fn peek(&mut self) -> Option<u8> {
        match self {
            Self::Plain(stream) => {
                let mut first_byte = [0];
                let count = stream.peek(&mut first_byte).await.ok()?;
                (count == 1).then_some(first_byte[0])
            }
            Self::Tls(stream) => stream.fill_buf().await.ok()?.first().copied(),
        }
    }
}

type Handler = dyn Fn(RawStream, Extensions) -> BoxFuture<'static, ()> + Send + Sync;

/// Serves the raw connections of a port.
#[derive(Clone)]
pub struct RawService(Arc<Handler>);

impl RawService {
    /// `serve` gets each connection, with the extensions that identify its client to an HTTP handler. The
    /// listener drops the future when the client's certificate is no longer accepted, and at shutdown. That
    /// must close the connection.
    pub fn new<F>(serve: impl Fn(RawStream, Extensions) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        Self(Arc::new(move |stream, client| Box::pin(serve(stream, client))))
    }

    /// Serves one connection until it closes or `shutdown` resolves.
    pub async fn serve(&self, stream: RawStream, client: Extensions, shutdown: impl Future<Output = ()>) {
        tokio::select! {
            () = (self.0)(stream, client) => {}
            () = shutdown => {}
        }
    }
}

impl std::fmt::Debug for RawService {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("RawService")
    }
}
