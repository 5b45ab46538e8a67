//! The FlashDNS servers that answer guests' queries, with failover.
//!
//! Each query is preceded by a header that identifies the guest, and FlashDNS trusts that header only from
//! loopback. A server on another host is therefore reached through the *hub* on that host: the PlasmaVMC
//! server to which agents connect, and which authenticates this node by its certificate.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use hearth_service::tls::Identity;
use plasmavmc_client::agent::DnsQuery;
use plasmavmc_client::agent::dns_relay_client::DnsRelayClient;
use plasmavmc_client::relay::exchange;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::error::NetError;
use crate::hub_client::dial;

/// How long a server may take before the next one is queried as well.
const FAILOVER_DELAY: Duration = Duration::from_secs(1);
/// Timeout of a query to one server.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Server {
    address: SocketAddr,
    /// The hub that relays to this server. `None` if the server is on loopback and is queried directly.
    hub: Option<Channel>,
}

impl Server {
    async fn query(&self, message: &[u8], tcp: bool) -> io::Result<Vec<u8>> {
        let Some(hub) = &self.hub else {
            return exchange(self.address, message, tcp).await;
        };
        let query = DnsQuery {
            message: message.to_vec(),
            tcp,
        };
        let response = DnsRelayClient::new(hub.clone()).resolve(query).await;
        Ok(response.map_err(io::Error::other)?.into_inner().message)
    }
}

/// The node's resolvers. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Resolvers {
    servers: Arc<[Server]>,
    /// Index of the server that responded last, which is queried first.
    preferred: Arc<AtomicUsize>,
}

/// Returns the address of the hub on a resolver's host. If `hubs` does not list that host's address, the hub
/// is assumed to use the same port as the first entry.
fn hub_of(resolver: SocketAddr, hubs: &[String]) -> Option<SocketAddr> {
    let mut addresses = hubs.iter().filter_map(|hub| hub.parse::<SocketAddr>().ok());
    if let Some(listed) = addresses.find(|hub| hub.ip() == resolver.ip()) {
        return Some(listed);
    }
    let (_host, port) = hubs.first()?.rsplit_once(':')?;
    Some(SocketAddr::new(resolver.ip(), port.parse().ok()?))
}

impl Resolvers {
    /// Creates the resolver list. Connections are opened lazily, on the first query.
    pub(crate) fn new(
        addresses: &[SocketAddr],
        hubs: &[String],
        identity: Option<&Identity>,
    ) -> Result<Self, NetError> {
        let mut servers = Vec::new();
        for &address in addresses {
            let hub = if address.ip().is_loopback() {
                None
            } else {
                let hub_address = hub_of(address, hubs).ok_or(NetError::Resolver(address))?;
                let channel =
                    dial(&hub_address.to_string(), identity).map_err(|_| NetError::Resolver(address))?;
                Some(channel)
            };
            servers.push(Server { address, hub });
        }

        // A compute-only node has no local resolver. Its loopback hub is a forwarder to any live
        // control-plane node, including one that is not listed here, so it is added as the last resort. The
        // hub picks the resolver, so the entry's address is only a placeholder.
        let has_local_resolver = servers.iter().any(|server| server.hub.is_none());
        let forwarder = hubs
            .iter()
            .find(|hub| hub.parse::<SocketAddr>().is_ok_and(|hub| hub.ip().is_loopback()));
        if !has_local_resolver
            && let Some(&address) = addresses.first()
            && let Some(forwarder) = forwarder
            && let Ok(hub) = dial(forwarder, identity)
        {
            servers.push(Server {
                address,
                hub: Some(hub),
            });
        }
        Ok(Self {
            servers: servers.into(),
            preferred: Arc::default(),
        })
    }

    /// The ports of all servers, which guests must not reach directly.
    pub(super) fn ports(&self) -> BTreeSet<u16> {
        self.servers.iter().map(|server| server.address.port()).collect()
    }

    /// The servers on this host, to which a guest's TCP connection can be spliced.
    pub(super) fn local(&self) -> impl Iterator<Item = SocketAddr> {
        self.servers
            .iter()
            .filter(|server| server.hub.is_none())
            .map(|server| server.address)
    }

    /// Returns the first response to `message`, which is a guest header followed by a query. The next server
    /// is queried as soon as one fails or is slow. A slow server is still awaited, because it may only be
    /// waiting for an upstream resolver.
    pub(super) async fn query(&self, message: &[u8], tcp: bool) -> io::Result<Vec<u8>> {
        let first = self.preferred.load(Ordering::Relaxed);
        // Every server once, starting with the preferred one.
        let mut untried = self
            .servers
            .iter()
            .enumerate()
            .cycle()
            .skip(first)
            .take(self.servers.len());
        let attempt = async |index: usize, server: &Server| {
            let response = timeout(QUERY_TIMEOUT, server.query(message, tcp)).await??;
            Ok::<_, io::Error>((index, response))
        };
        let mut pending = FuturesUnordered::new();
        let mut last_error = io::Error::other("no resolver is configured");
        loop {
            if let Some((index, server)) = untried.next() {
                pending.push(attempt(index, server));
            }
            tokio::select! {
                result = pending.next() => match result {
                    Some(Ok((index, response))) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Ok(response);
                    }
                    Some(Err(error)) => last_error = error,
                    // Every server has been tried, and has failed.
                    None => return Err(last_error),
                },
                // The pending servers are slow, so the next iteration starts another one.
                () = sleep(FAILOVER_DELAY) => {}
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use plasmavmc_client::agent::DnsResponse;
    use plasmavmc_client::agent::dns_relay_server::{DnsRelay, DnsRelayServer};
    use tokio::net::{TcpListener, UdpSocket};
    use tonic::{Request, Response, Status};

    use super::*;

    pub(in crate::net) fn loopback(address: SocketAddr) -> Resolvers {
        Resolvers::new(&[address], &[], None).unwrap()
    }

    /// Responds with the last six bytes of the message.
    struct Echo;

    #[tonic::async_trait]
    impl DnsRelay for Echo {
        async fn resolve(&self, request: Request<DnsQuery>) -> Result<Response<DnsResponse>, Status> {
            let message = request.get_ref().message.last_chunk::<6>().unwrap().to_vec();
            Ok(Response::new(DnsResponse { message }))
        }
    }

    /// Returns two resolvers that are reached through hubs. The first hub is down and the second is an
    /// [`Echo`].
    pub(in crate::net) async fn behind_hubs() -> Resolvers {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed = bind().await;
        let live = bind().await;
        let servers = [&closed, &live].map(|listener| {
            let address = listener.local_addr().unwrap();
            Server {
                address,
                hub: dial(&address.to_string(), None).ok(),
            }
        });
        let routes = tonic::service::Routes::new(DnsRelayServer::new(Echo)).into_axum_router();
        hearth_service::tasks::Tasks::new().spawn("hub", hearth_service::tasks::Kind::Background, async {
            Ok(axum::serve(live, routes).await?)
        });
        Resolvers {
            servers: servers.into(),
            preferred: Arc::default(),
        }
    }

    #[tokio::test]
    async fn a_loopback_hub_is_the_last_resort_of_a_node_without_a_local_resolver() {
        let server_count = |resolver: &str, hub: &str| {
            Resolvers::new(&[resolver.parse().unwrap()], &[hub.to_owned()], None)
                .unwrap()
                .servers
                .len()
        };
        // Only the first node, with a remote resolver and a loopback hub, gets the additional entry.
        assert_eq!(server_count("192.0.2.1:5300", "127.0.0.1:8444"), 2);
        assert_eq!(server_count("192.0.2.1:5300", "192.0.2.1:8444"), 1);
        assert_eq!(server_count("127.0.0.1:5300", "127.0.0.1:8444"), 1);
    }

    #[tokio::test]
    async fn a_query_skips_closed_and_silent_servers_and_prefers_the_one_that_responded() {
        let bind = async || UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let closed = bind().await;
        let silent = bind().await;
        let live = bind().await;
        let addresses = [&closed, &silent, &live].map(|socket| socket.local_addr().unwrap());
        drop(closed);
        let resolvers = Resolvers::new(&addresses, &[], None).unwrap();
        let mut buffer = [0; 16];
        for query in [b"one", b"two"] {
            let respond = async {
                let (length, from) = live.recv_from(&mut buffer).await.unwrap();
                live.send_to(&buffer[..length], from).await.unwrap();
            };
            let (response, ()) = tokio::join!(resolvers.query(query, false), respond);
            assert_eq!(response.unwrap(), query);
            assert_eq!(resolvers.preferred.load(Ordering::Relaxed), 2);
        }

        // The silent server was asked before `live` became the preferred one.
        let length = silent.recv(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..length], b"one");

        // If every server fails, the caller gets the error.
        let error = loopback(addresses[0]).query(b"three", false).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn a_remote_resolver_is_reached_through_the_hub_on_its_host() {
        let hubs = ["cp.example:8444", "192.0.2.2:9444"].map(str::to_owned);
        let hub = |resolver: &str| hub_of(resolver.parse().unwrap(), &hubs).unwrap().to_string();
        assert_eq!(hub("192.0.2.2:5300"), "192.0.2.2:9444");
        assert_eq!(hub("192.0.2.1:5300"), "192.0.2.1:8444");
    }
}
