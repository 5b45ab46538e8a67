//! Serves a bounded number of a guest's TCP connections within one task.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tokio::net::{TcpListener, TcpStream};

/// Pause after a socket error, so that a persistent error does not cause a busy loop.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs until it is dropped, which closes all connections. Those beyond `limit` wait in the listen backlog.
pub(super) async fn serve<F: Future<Output = io::Result<()>>>(
    service: &str,
    listener: TcpListener,
    limit: usize,
    handle: impl Fn(TcpStream, SocketAddr) -> F,
) -> io::Result<()> {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < limit => match accepted {
                Ok((guest, from)) => connections.push(handle(guest, from)),
                Err(error) => {
                    tracing::debug!(%error, service, "cannot accept a guest's connection");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            },
            Some(ended) = connections.next() => if let Err(error) = ended {
                tracing::debug!(%error, service, "a guest's connection broke");
            },
        }
    }
}
