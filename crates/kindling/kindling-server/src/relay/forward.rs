//! TCP forwarding from loopback ports to the same port on any live control-plane node. TLS passes through unchanged.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::select_ok;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::net::{TcpListener, TcpStream};

/// Head start of each connection attempt over the next one (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of open connections per port. Further ones wait in the kernel's accept queue.
const MAX_CONNECTIONS: usize = 1024;
/// Delay after a failed accept, which avoids a busy loop when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The addresses of the control-plane nodes.
#[derive(Debug, Default)]
pub(super) struct ControlPlane {
    addresses: Mutex<Vec<IpAddr>>,
    /// Number of connections made so far, which determines the first address to try.
    connections: AtomicUsize,
}

impl ControlPlane {
    pub(super) fn set(&self, addresses: Vec<IpAddr>) {
        *self.addresses.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
    }

    /// Returns the addresses in the order to try them. The first address rotates with each connection, so
    /// that a client that reconnects avoids a node that accepts connections and then hangs.
    fn rotated_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = self
            .addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let connection_count = self.connections.fetch_add(1, Ordering::Relaxed);
        // The remainder is undefined if there are no addresses.
        let first = connection_count.checked_rem(addresses.len()).unwrap_or(0);
        addresses.rotate_left(first);
        addresses
    }

    /// Races staggered connection attempts to all nodes, and returns the first that succeeds.
    async fn connect(&self, port: u16) -> io::Result<TcpStream> {
        let addresses = self.rotated_addresses();
        if addresses.is_empty() {
            return Err(io::Error::other("no control-plane node is known"));
        }
        let attempts = addresses.into_iter().zip(0..).map(|(address, position)| {
            Box::pin(async move {
                tokio::time::sleep(ATTEMPT_DELAY * position).await;
                tokio::time::timeout(
                    CONNECT_TIMEOUT,
                    TcpStream::connect(SocketAddr::new(address, port)),
                )
                .await?
            })
        });
        let (stream, _slower_attempts) = select_ok(attempts).await?;
        Ok(stream)
    }

    async fn forward(&self, mut client: TcpStream, port: u16) -> io::Result<()> {
        let mut server = self.connect(port).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        tokio::io::copy_bidirectional(&mut client, &mut server)
            .await
            .map(drop)
    }
}

/// Forwards the listener's connections to `port` until the future is dropped.
pub(super) async fn serve(listener: TcpListener, port: u16, control_plane: Arc<ControlPlane>) {
    let mut open = FuturesUnordered::new();
    // Accept new connections and drive the open ones, all in this task.
    loop {
        tokio::select! {
            accepted = listener.accept(), if open.len() < MAX_CONNECTIONS => match accepted {
                Ok((client, _)) => open.push(control_plane.forward(client, port)),
                Err(error) => {
                    tracing::warn!(%error, port, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(result) = open.next() => if let Err(error) = result {
                tracing::debug!(%error, port, "forwarded connection failed");
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn every_connection_reaches_the_one_live_node() {
        let live = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relay_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = live.local_addr().unwrap().port();
        let relay_address = relay_listener.local_addr().unwrap();
        let control_plane = Arc::new(ControlPlane::default());
        // No node is known yet.
        assert!(control_plane.connect(port).await.is_err());

        // Nothing listens on 127.0.0.2. The order rotates, so the two connections start with different nodes.
        control_plane.set(vec![[127, 0, 0, 2].into(), [127, 0, 0, 1].into()]);
        let clients = async {
            for number in 0..2 {
                let mut client = TcpStream::connect(relay_address).await.unwrap();
                client.write_u8(number).await.unwrap();
                let (mut server, _) = live.accept().await.unwrap();
                assert_eq!(server.read_u8().await.unwrap(), number);
                server.write_u8(number + 10).await.unwrap();
                assert_eq!(client.read_u8().await.unwrap(), number + 10);
            }
        };
        tokio::select! {
            () = clients => {}
            () = serve(relay_listener, port, control_plane) => unreachable!(),
        }
    }
}
