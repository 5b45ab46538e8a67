//! Relays a guest's DNS queries from its gateway address to the cluster's resolvers.
//!
//! Messages are not parsed beyond their response code. The relay prefixes each query with a header that
//! identifies the guest. A resolver on another host is reached through a hub, the PlasmaVMC server on that
//! host.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use hearth_types::Name;
use plasmavmc_client::relay::{Origin, read_frame};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::connections::{self, RETRY_DELAY};
use super::guest::Guest;
use super::layout::SHARED_NETWORK;
use super::resolvers::Resolvers;

/// Maximum number of concurrent UDP queries per guest. Further queries wait in the socket's buffer.
const MAX_CONCURRENT_QUERIES: usize = 32;
/// Maximum number of concurrent TCP connections per guest.
const MAX_CONNECTIONS: usize = 8;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_QUERY_BYTES: usize = 4096;
/// The response code of success (RFC 1035, section 4.1.1).
const NOERROR: u8 = 0;

/// The resolvers for a guest's queries, and the details that identify the guest to them.
#[derive(Debug, Clone)]
pub(super) struct Relay {
    resolvers: Resolvers,
    project: Option<Name>,
    network: u16,
    gateway: Ipv4Addr,
    address: Ipv4Addr,
    /// The private networks of the VM's other NICs.
    other_networks: Vec<u16>,
}

impl Relay {
    pub(super) fn new(resolvers: Resolvers, guest: &Guest) -> Self {
        // The search domain starts with the project's name.
        let first_label = guest.search_domain.split('.').next();
        Self {
            resolvers,
            project: first_label.and_then(|label| label.parse().ok()),
            network: guest.network,
            gateway: guest.gateway,
            address: guest.address,
            other_networks: guest
                .nics
                .iter()
                .map(|nic| nic.network)
                .filter(|network| *network != SHARED_NETWORK && *network != guest.network)
                .collect(),
        }
    }

    /// Resolves a UDP query in this NIC's network. If the response is an error, the query is repeated in the
    /// VM's other networks. If none of them succeeds, the first response is returned.
    async fn resolve(&self, from: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
        let over_tcp = false;
        let message = |network| [&self.header(from, network, over_tcp)[..], query].concat();
        let response = self.resolvers.query(&message(self.network), over_tcp).await?;
        if !is_success(&response) {
            for network in &self.other_networks {
                let other = self.resolvers.query(&message(*network), over_tcp).await?;
                if is_success(&other) {
                    return Ok(other);
                }
            }
        }
        Ok(response)
    }

    /// Builds the header that identifies the guest.
    fn header(&self, from: SocketAddr, network: u16, over_tcp: bool) -> Vec<u8> {
        let guest = match from {
            SocketAddr::V4(from) => from,
            // The resolver identifies a guest by its IPv4 address.
            SocketAddr::V6(from) => SocketAddrV4::new(self.address, from.port()),
        };
        let origin = Origin {
            project: self.project.clone(),
            network,
            guest,
            gateway: self.gateway,
        };
        origin.header(over_tcp)
    }
}

fn is_success(response: &[u8]) -> bool {
    // The response code is the low half of the DNS header's fourth byte.
    response.get(3).is_some_and(|flags| flags & 0xf == NOERROR)
}

/// Opens a socket on the gateway's address that receives only from the tap.
pub(super) fn bind(kind: Type, tap: &str, address: Ipv4Addr) -> io::Result<Socket> {
    let protocol = if kind == Type::STREAM {
        Protocol::TCP
    } else {
        Protocol::UDP
    };
    let socket = Socket::new(Domain::IPV4, kind, Some(protocol))?;
    socket.set_nonblocking(true)?;
    // A private network's gateway is not in the routing table `local`, so binding to it needs `IP_FREEBIND`.
    socket.set_freebind_v4(true)?;
    socket.bind_device(Some(tap.as_bytes()))?;
    socket.bind(&SocketAddr::from((address, 0)).into())?;
    Ok(socket)
}

/// Relays UDP until dropped.
pub(super) async fn serve_udp(socket: UdpSocket, relay: Relay) -> io::Result<()> {
    let mut in_flight = FuturesUnordered::new();
    let mut buffer = [0; MAX_QUERY_BYTES];
    loop {
        tokio::select! {
            received = socket.recv_from(&mut buffer), if in_flight.len() < MAX_CONCURRENT_QUERIES => match received {
                Ok((length, from)) => {
                    let query = buffer.get(..length).unwrap_or_default().to_vec();
                    in_flight.push(relay_datagram(&socket, &relay, query, from));
                }
                Err(error) => {
                    tracing::debug!(%error, "DNS receive");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            },
            Some(relayed) = in_flight.next() => if let Err(error) = relayed {
                tracing::debug!(%error, "a DNS question was not answered");
            },
        }
    }
}

async fn relay_datagram(
    socket: &UdpSocket,
    relay: &Relay,
    query: Vec<u8>,
    from: SocketAddr,
) -> io::Result<()> {
    let response = relay.resolve(from, &query).await?;
    socket.send_to(&response, from).await.map(drop)
}

/// Splices the connection to a resolver on this host. If none accepts it, relays it query by query.
async fn relay_connection(mut guest: TcpStream, relay: &Relay, header: Vec<u8>) -> io::Result<()> {
    for resolver in relay.resolvers.local() {
        if let Ok(mut upstream) = TcpStream::connect(resolver).await {
            upstream.write_all(&header).await?;
            return tokio::io::copy_bidirectional(&mut guest, &mut upstream)
                .await
                .map(drop);
        }
    }

    let over_tcp = true;
    // The loop ends when the guest closes the connection.
    while let Ok(query) = read_frame(&mut guest).await {
        let message = [&header[..], &query].concat();
        let response = relay.resolvers.query(&message, over_tcp).await?;
        guest.write_all(&response).await?;
    }
    Ok(())
}

/// Relays TCP until dropped.
pub(super) async fn serve_tcp(listener: TcpListener, relay: Relay) -> io::Result<()> {
    let relay = &relay;
    connections::serve("DNS", listener, MAX_CONNECTIONS, |guest, from| async move {
        let over_tcp = true;
        let header = relay.header(from, relay.network, over_tcp);
        tokio::time::timeout(CONNECTION_TIMEOUT, relay_connection(guest, relay, header)).await?
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::guest::tests::guest;
    use crate::net::resolvers::tests::{behind_hubs, loopback};
    use tokio::io::AsyncReadExt;

    const TIMEOUT: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn a_connection_is_relayed_query_by_query_through_a_live_hub() {
        // The first hub is down, and the second echoes every query.
        let relay = Relay::new(behind_hubs().await, &guest("web"));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let querying = async {
            // Over TCP, each message starts with its length in two bytes.
            for query in [b"\0\x04ping", b"\0\x04pong"] {
                client.write_all(query).await.unwrap();
                assert_eq!(read_frame(&mut client).await.unwrap(), query);
            }
        };
        tokio::select! {
            ended = serve_tcp(listener, relay) => panic!("{ended:?}"),
            () = querying => {}
        }
    }

    #[tokio::test]
    async fn queries_and_responses_are_relayed_over_udp_and_tcp() {
        let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolver = upstream.local_addr().unwrap();
        let upstream_tcp = TcpListener::bind(resolver).await.unwrap();
        let relay_udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let relay_tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let udp = relay_udp.local_addr().unwrap();
        let tcp = relay_tcp.local_addr().unwrap();
        let relay = Relay::new(loopback(resolver), &guest("web"));
        // Splits a relayed message into the guest's address from the header, and the guest's own query.
        let split_message = |message: &[u8]| {
            let (origin, length) = Origin::read(message).unwrap().unwrap();
            assert_eq!(origin.project.unwrap().as_str(), "default");
            assert_eq!(origin.network, SHARED_NETWORK);
            (origin.guest, message[length..].to_vec())
        };
        let exchange = async {
            let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            client.send_to(b"question", udp).await.unwrap();
            let mut buffer = [0; 128];
            let (length, from) = upstream.recv_from(&mut buffer).await.unwrap();
            let expected = (client.local_addr().unwrap(), b"question".to_vec());
            let (guest, query) = split_message(&buffer[..length]);
            assert_eq!((SocketAddr::V4(guest), query), expected);
            upstream.send_to(b"answer", from).await.unwrap();
            let length = client.recv(&mut buffer).await.unwrap();
            assert_eq!(&buffer[..length], b"answer");

            // The same over TCP.
            let mut client = TcpStream::connect(tcp).await.unwrap();
            client.write_all(b"long question").await.unwrap();
            let (mut server, _) = upstream_tcp.accept().await.unwrap();
            let mut response = [0; b"long question".len()];
            let over_tcp = true;
            let header = relay.header(client.local_addr().unwrap(), relay.network, over_tcp);
            let mut received = vec![0; header.len() + response.len()];
            server.read_exact(&mut received).await.unwrap();
            assert_eq!(split_message(&received).1, b"long question");
            server.write_all(b"long question").await.unwrap();
            client.read_exact(&mut response).await.unwrap();
            assert_eq!(&response, b"long question");
        };
        tokio::select! {
            ended = serve_udp(relay_udp, relay.clone()) => panic!("{ended:?}"),
            ended = serve_tcp(relay_tcp, relay.clone()) => panic!("{ended:?}"),
            result = tokio::time::timeout(TIMEOUT, exchange) => result.unwrap(),
        }
    }
}
