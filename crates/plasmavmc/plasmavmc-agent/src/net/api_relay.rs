//! Relays a guest's connections to the API proxy on its own node.
//!
//! A guest reaches the proxies of other nodes through NAT. Its own node's proxy must see the same thing: a connection
//! from the node's address. The guest's address would be wrong there, because a project chooses the addresses of its
//! private networks, and policies and `public.trusted_proxies` rely on the client's address.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use super::connections;

/// Maximum number of connections of one guest port.
const MAX_CONNECTIONS: usize = 32;
/// Idle time after which the guest is probed, so that connections from before its reset free their places.
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(60);

/// The ports in the rules that redirect a guest's connections to the relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ApiRedirect {
    pub(super) api_port: u16,
    pub(super) relay_port: u16,
}

impl ApiRedirect {
    /// Matches packets to the API port on any of the node's external addresses, including the floating one.
    /// `guest_ranges` are the ranges of the guest's network.
    pub(super) fn packet_match(self, guest_ranges: &str) -> String {
        let api_port = self.api_port;
        format!(
            "tcp dport {api_port} ip daddr != 127.0.0.0/8 ip daddr != {guest_ranges} fib daddr type local"
        )
    }
}

pub(super) async fn serve(listener: TcpListener, api_address: SocketAddr) -> io::Result<()> {
    connections::serve("API", listener, MAX_CONNECTIONS, |guest, _| {
        relay(guest, api_address)
    })
    .await
}

async fn relay(mut guest: TcpStream, api_address: SocketAddr) -> io::Result<()> {
    SockRef::from(&guest).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE_TIME))?;
    guest.set_nodelay(true)?;
    let mut proxy = TcpStream::connect(api_address).await?;
    proxy.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut guest, &mut proxy).await?;
    Ok(())
}
