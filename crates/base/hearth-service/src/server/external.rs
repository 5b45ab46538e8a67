//! Serves connections that were accepted outside Hearth's PKI, by a server that uses operator-supplied
//! certificates or no TLS.

use std::net::SocketAddr;

use axum::Router;

use super::{ConnectionOptions, Peer, serve_connection};
use crate::socket::Stream;
use crate::tasks::{Tasks, chain};
use crate::tls::CommonName;

/// Marks a request served by [`serve_external`]. Such a request never carries a [`crate::tls::PeerIdentity`],
/// whatever its certificate contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExternalClient {
    /// Whether the connection uses TLS.
    pub encrypted: bool,
}

/// A connection whose TLS handshake, if any, is complete.
pub struct ExternalConnection {
    pub stream: Box<dyn Stream>,
    /// The client's address.
    pub remote: SocketAddr,
    /// Added to every request's extensions.
    pub client: ExternalClient,
    /// Also added to the extensions, if the client's certificate was verified and names a user.
    pub common_name: Option<CommonName>,
}

impl std::fmt::Debug for ExternalConnection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "ExternalConnection({})", self.remote)
    }
}

/// Serves one connection like [`super::serve`], until it closes or `tasks` has stopped and its requests have
/// drained.
#[crate::boxed]
pub async fn serve_external(
    connection: ExternalConnection,
    router: Router,
    options: ConnectionOptions,
    tasks: &Tasks,
) {
    let remote = connection.remote;
    let peer = Peer::External(connection.client, connection.common_name);
    let shutdown = Box::pin(tasks.stopping());
    if let Err(error) = serve_connection(connection.stream, remote, peer, router, options, shutdown).await {
        tracing::debug!(%remote, error = %chain(error.as_ref()), "connection ended");
    }
}
