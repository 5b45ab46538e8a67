//! The listening sockets of a standalone member, which runs outside a Hearth cluster: TCP or Unix, with TLS,
//! plain text or both.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use axum::Router;
use hearth_service::{
    external_tls::ExternalTls,
    raw::{RawService, RawStream},
    server::{
        ConnectionOptions, ExternalClient, ExternalConnection, HANDSHAKE_TIMEOUT, TLS_HANDSHAKE_RECORD,
        log_failed_handshake, log_rejected, serve_external,
    },
    socket::Stream,
    tasks::{Kind, Tasks},
    tls::{CommonName, common_name},
};
use http::Extensions;
use nix::sys::socket::{setsockopt, sockopt::Ipv6V6Only};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream},
    sync::Semaphore,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

const BACKLOG: u32 = 4096;
/// Delay after a failed accept, so that the loop does not spin when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A socket to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl std::fmt::Display for Address {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Address::Tcp(address) => address.fmt(formatter),
            Address::Unix(path) => path.display().fmt(formatter),
        }
    }
}

/// An address and the protocols that it accepts. An address that is listed with both URL schemes accepts
/// both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    pub address: Address,
    pub plaintext: bool,
    pub tls: bool,
}

enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

enum Accepted {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// A connection after its handshake.
enum Secured<S> {
    Plain(S),
    /// With the common name of the client's certificate, if that identifies a user.
    Tls(Box<TlsStream<S>>, Option<CommonName>),
}

/// A bound port.
pub struct Listener {
    port: Port,
    socket: Socket,
}

/// The router and the settings that a group of ports share.
pub struct Service {
    pub router: Router,
    /// Serves the TCP connections that do not speak HTTP.
    pub raw_service: Option<RawService>,
    pub tls: Option<ExternalTls>,
    /// Whether the common name of a client certificate identifies an etcd user.
    pub common_name_users: bool,
    /// Limits the number of concurrent connections across the ports.
    pub connections: Arc<Semaphore>,
    pub options: ConnectionOptions,
    pub tasks: Tasks,
}

impl Listener {
    pub fn bind(port: &Port) -> io::Result<Self> {
        let socket = match &port.address {
            Address::Tcp(address) => Socket::Tcp(bind_tcp(*address)?),
            Address::Unix(path) => Socket::Unix(hearth_service::socket::bind(path)?),
        };
        Ok(Self {
            port: port.clone(),
            socket,
        })
    }
}

/// Binds a TCP socket. As in Go, the wildcard address of either IP version listens on both.
fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let (socket, ip) = match address.ip() {
        ip if ip.is_unspecified() => match TcpSocket::new_v6() {
            Ok(socket) => {
                setsockopt(&socket, Ipv6V6Only, &false)?;
                (socket, Ipv6Addr::UNSPECIFIED.into())
            }
            // The host has no IPv6.
            Err(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        },
        ip if ip.is_ipv4() => (TcpSocket::new_v4()?, ip),
        ip => (TcpSocket::new_v6()?, ip),
    };
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::new(ip, address.port()))?;
    socket.listen(BACKLOG)
}

impl Socket {
    async fn accept(&self) -> io::Result<(Accepted, SocketAddr)> {
        match self {
            Socket::Tcp(listener) => {
                let (stream, remote) = listener.accept().await?;
                stream.set_nodelay(true)?;
                Ok((
                    Accepted::Tcp(stream),
                    SocketAddr::new(remote.ip().to_canonical(), remote.port()),
                ))
            }
            Socket::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                // A Unix socket has no IP address, so its client is reported as loopback.
                Ok((Accepted::Unix(stream), (Ipv4Addr::LOCALHOST, 0).into()))
            }
        }
    }
}

impl Service {
    /// Serves the ports until the tasks stop.
    pub fn spawn(self, name: &'static str, listeners: Vec<Listener>) {
        let service = Arc::new(self);
        for listener in listeners {
            let Port {
                address,
                plaintext,
                tls,
            } = &listener.port;
            tracing::info!(%address, plaintext, tls, "{name} is listening");
            let port_service = service.clone();
            service.tasks.spawn(name, Kind::Critical, async move {
                tokio::select! {
                    () = port_service.tasks.stopping() => {}
                    () = port_service.clone().accept_all(listener) => {}
                }
                Ok(())
            });
        }
    }

    async fn accept_all(self: Arc<Self>, listener: Listener) {
        while let Ok(slot) = self.connections.clone().acquire_owned().await {
            let (stream, remote) = match listener.socket.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let service = self.clone();
            let port = listener.port.clone();
            self.tasks.spawn("connection", Kind::Background, async move {
                // The connection counts against the limit until this task ends.
                let _slot = slot;
                match stream {
                    Accepted::Tcp(stream) => service.serve_tcp(&port, stream, remote).await,
                    Accepted::Unix(stream) => service.serve_unix(&port, stream, remote).await,
                }
                Ok(())
            });
        }
    }

    async fn serve_tcp(&self, port: &Port, stream: TcpStream, remote: SocketAddr) {
        let handshake = async {
            let mut first_byte = [0];
            stream
                .peek(&mut first_byte)
                .await
                .ok()
                .filter(|count| *count == 1)?;
            self.handshake(port, stream, first_byte[0], remote).await
        };
        let (mut stream, common_name) = match self.within_handshake_timeout(handshake).await {
            Some(Secured::Plain(stream)) => (RawStream::Plain(stream), None),
            Some(Secured::Tls(stream, common_name)) => (RawStream::tls(*stream), common_name),
            None => return,
        };
        let client = ExternalClient {
            encrypted: matches!(stream, RawStream::Tls(_)),
        };
        if let Some(raw_service) = &self.raw_service
            && stream.starts_with_marker(&self.tasks).await
        {
            let mut extensions = Extensions::new();
            extensions.insert(client);
            return raw_service.serve(stream, extensions, self.tasks.stopping()).await;
        }
        let stream = stream.into_stream();
        self.serve_http(ExternalConnection {
            stream,
            remote,
            client,
            common_name,
        })
        .await;
    }

    async fn serve_unix(&self, port: &Port, stream: UnixStream, remote: SocketAddr) {
        let handshake = async {
            // A one-byte buffer is enough to peek at the first byte. Later, larger reads bypass it.
            let mut stream = BufReader::with_capacity(1, stream);
            let first_byte = *stream.fill_buf().await.ok()?.first()?;
            self.handshake(port, stream, first_byte, remote).await
        };
        let Some(secured) = self.within_handshake_timeout(handshake).await else {
            return;
        };
        let client = ExternalClient {
            encrypted: matches!(secured, Secured::Tls(..)),
        };
        let (stream, common_name): (Box<dyn Stream>, _) = match secured {
            Secured::Plain(stream) => (Box::new(stream), None),
            Secured::Tls(stream, common_name) => (stream, common_name),
        };
        self.serve_http(ExternalConnection {
            stream,
            remote,
            client,
            common_name,
        })
        .await;
    }

    async fn serve_http(&self, connection: ExternalConnection) {
        serve_external(connection, self.router.clone(), self.options.clone(), &self.tasks).await;
    }

    /// Returns `None` if the handshake takes too long, or the tasks stop first.
    async fn within_handshake_timeout<T>(&self, handshake: impl Future<Output = Option<T>>) -> Option<T> {
        tokio::select! {
            result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => result.ok().flatten(),
            () = self.tasks.stopping() => None,
        }
    }

    /// Detects TLS from the client's first byte, and completes the handshake. Returns `None` if it fails, or
    /// if the port does not accept the client's protocol.
    async fn handshake<S: Stream>(
        &self,
        port: &Port,
        stream: S,
        first_byte: u8,
        remote: SocketAddr,
    ) -> Option<Secured<S>> {
        let encrypted = first_byte == TLS_HANDSHAKE_RECORD;
        // Plain text on a TLS-only port is also given to TLS, so that it is logged as a failed handshake.
        let use_tls = port.tls && (encrypted || !port.plaintext);
        match &self.tls {
            Some(tls) if use_tls => {
                let stream = TlsAcceptor::from(tls.server_config()).accept(stream).await;
                let stream = stream
                    .inspect_err(|error| log_failed_handshake(&remote, error))
                    .ok()?;
                let (_, session) = stream.get_ref();
                let name = match session.peer_certificates() {
                    Some([leaf, ..]) if self.common_name_users => common_name(leaf),
                    _ => None,
                };
                Some(Secured::Tls(Box::new(stream), name))
            }
            _ if !encrypted && port.plaintext => Some(Secured::Plain(stream)),
            _ => {
                log_rejected(&remote, &"the client sent TLS to a plain-text port; use http://");
                None
            }
        }
    }
}
