//! The TCP port on which other agents connect to this one. It is open only while this node expects a guest, a
//! volume or a replica. Each connection is routed to a [`Listener`] by the peer's identity and the VM or task
//! id in its first message, the greeting.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_service::tasks::{Kind, chain};
use hearth_service::tls::Identity;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Mutex, Notify, mpsc};

use super::peer::{self, PeerStream};
use super::{HANDSHAKE_TIMEOUT, read_message, with_timeout};
use crate::config::AgentConfig;
use crate::error::MigrationError;
use crate::node::Node;

const MAX_HANDSHAKES: usize = 64;
/// Maximum number of connections queued for one listener. A migration opens one connection per disk, all at
/// once.
const MAX_QUEUED_CONNECTIONS: usize = 2 + plasmavmc_core::MAX_VOLUMES_OF_VM;
const ACCEPT_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// A connection and its first message.
type IncomingConnection = (PeerStream, Value);

/// The listening socket and routing table that all `Listener`s of a node share.
#[derive(Debug, Default)]
pub(crate) struct Port {
    state: Mutex<State>,
    listener_dropped: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Set while the port is open.
    address: Option<SocketAddr>,
    /// The queue of each listener, keyed by the peer's identity and the id of the VM or task.
    expected: BTreeMap<(String, String), mpsc::Sender<IncomingConnection>>,
}

/// Receives the connections that one peer node opens for one VM or task.
#[derive(Debug)]
pub(crate) struct Listener {
    port: Arc<Port>,
    address: SocketAddr,
    connections: mpsc::Receiver<IncomingConnection>,
}

impl Listener {
    /// Starts to expect connections from the node `peer` for the VM or task `id`. Opens the port if needed.
    pub(crate) async fn open(node: &Node, peer: &str, id: &str) -> Result<Self, MigrationError> {
        let identity = node.identity.clone().ok_or(MigrationError::NoIdentity)?;
        let mut state = node.port.state.lock().await;
        let address = match state.address {
            Some(address) => address,
            None => {
                let socket = bind(&node.config).await?;
                let port = node.port.clone();
                let address = socket.local_addr()?;
                state.address = Some(address);
                node.tasks.spawn("peer port", Kind::Background, async move {
                    port.serve(socket, &identity).await;
                    Ok(())
                });
                address
            }
        };
        let (sender, connections) = mpsc::channel(MAX_QUEUED_CONNECTIONS);
        state
            .expected
            .insert((format!("node/{peer}"), id.to_owned()), sender);
        Ok(Self {
            port: node.port.clone(),
            address,
            connections,
        })
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }

    pub(crate) async fn accept<T: DeserializeOwned>(&mut self) -> Result<(PeerStream, T), MigrationError> {
        let (stream, greeting) = self.connections.recv().await.ok_or(MigrationError::Cancelled)?;
        Ok((stream, serde_json::from_value(greeting).map_err(io::Error::from)?))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.connections.close();
        self.port.listener_dropped.notify_one();
    }
}

impl Port {
    /// Runs until the last listener is dropped.
    async fn serve(&self, socket: TcpListener, identity: &Identity) {
        let mut handshakes = FuturesUnordered::new();
        // This future returns with the lock held, so that no listener registers on a port that is closing.
        let all_listeners_dropped = async {
            loop {
                self.listener_dropped.notified().await;
                let mut state = self.state.lock().await;
                state.expected.retain(|_, listener| !listener.is_closed());
                if state.expected.is_empty() {
                    return state;
                }
            }
        };
        tokio::pin!(all_listeners_dropped);
        let mut state = loop {
            tokio::select! {
                state = &mut all_listeners_dropped => break state,
                accepted = socket.accept(), if handshakes.len() < MAX_HANDSHAKES => match accepted {
                    Ok((tcp, _)) => {
                        let routing = self.route(tcp, identity);
                        handshakes.push(with_timeout(HANDSHAKE_TIMEOUT, "the handshake", routing));
                    }
                    Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                },
                Some(routed) = handshakes.next() => {
                    if let Err(error) = routed {
                        tracing::warn!(
                            error = %chain(&error),
                            "rejected a connection that no migration, move or replica expects"
                        );
                    }
                }
            }
        };
        // Close the socket while holding the lock, so that the next listener can bind the same port.
        drop(socket);
        state.address = None;
    }

    /// Authenticates a connection, reads its first message, and queues both for the listener that expects
    /// them.
    async fn route(&self, tcp: TcpStream, identity: &Identity) -> io::Result<()> {
        let peers = self.expected_peers().await;
        let (mut stream, peer) = peer::accept(tcp, identity, &peers).await?;
        let greeting: Value = read_message(&mut stream).await?;
        // A greeting names either a task or a VM.
        let id = greeting["task"]
            .as_str()
            .or_else(|| greeting["vm_id"].as_str())
            .unwrap_or_default()
            .to_owned();
        let key = (peer, id);
        let listener = self.state.lock().await.expected.get(&key).cloned();
        let listener = listener.ok_or(io::ErrorKind::NotFound)?;
        listener
            .try_send((stream, greeting))
            .map_err(|_| io::ErrorKind::ResourceBusy.into())
    }

    async fn expected_peers(&self) -> Vec<String> {
        let state = self.state.lock().await;
        state.expected.keys().map(|(peer, _)| peer.clone()).collect()
    }
}

/// Binds to `migration_listen` if it is set, otherwise to the cluster network's address, otherwise to the
/// address that reaches the control plane.
async fn bind(config: &AgentConfig) -> io::Result<TcpListener> {
    let address = if let Some(address) = config.migration_listen {
        address
    } else if let Some(lan) = config.lan {
        // Prefer this address, because the route to the control plane may use a loopback address, which other
        // hosts cannot reach.
        SocketAddr::new(lan.address, 0)
    } else {
        SocketAddr::new(address_towards_hub(config).await?, 0)
    };
    TcpListener::bind(address).await
}

/// Returns the local address of the route to the first hub (control-plane replica). Even if that is a
/// loopback address, the other agents on this host can reach it.
async fn address_towards_hub(config: &AgentConfig) -> io::Result<IpAddr> {
    let hub = config.hubs.first().map_or("", String::as_str);
    let mut addresses = tokio::net::lookup_host(hub).await?;
    let hub = addresses.next().ok_or(io::ErrorKind::AddrNotAvailable)?;
    let unspecified: IpAddr = match hub {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // No packet is sent: the kernel only selects the route.
    let socket = UdpSocket::bind((unspecified, 0)).await?;
    socket.connect(hub).await?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod route_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_port_binds_to_the_cluster_network_if_one_is_configured() {
        let lan = r#", "lan": {"address": "127.0.0.2", "guests": "10.77.0.0", "guests_prefix": 16}"#;
        for (lan, expected) in [("", "127.0.0.1:"), (lan, "127.0.0.2:")] {
            let text = format!(r#"{{"node": "a", "hubs": ["127.0.0.1:9"], "resolver": "0.0.0.0:9"{lan}}}"#);
            let config: AgentConfig = serde_json::from_str(&text).unwrap();
            let address = bind(&config).await.unwrap().local_addr().unwrap().to_string();
            assert!(address.starts_with(expected), "{address}");
        }
    }
}
