//! The endpoint that agents connect to: their sessions, the caches that feed them, consoles, disk transfers and image files.
//!
//! It does not know users' requests.
//!
//! Entry points: [`Hub`], [`transfer`], [`config`].
//!
//! Invariants: an agent is identified by its certificate, and speaks only for its own node. What a session knows is in the
//! store; the state here may be lost at any time.

#![allow(
    missing_docs,
    missing_debug_implementations,
    reason = "internal to plasmavmc-server"
)]

pub mod config;
pub mod console;
pub mod convert;
pub mod disks;
pub mod dns;
pub mod edge;
pub mod firewall;
pub mod guest;
pub mod holdings;
pub mod host_network;
pub mod host_networks;
pub mod identity;
pub mod image_replication;
pub mod images;
pub mod metrics;
pub mod node_cache;
pub mod platform;
pub mod ports;
pub mod service;
pub mod session;
mod storage;
pub mod transfer;
pub mod transfer_streams;

pub use console::carry;
pub use convert::volume_task;
pub use guest::NodeCalls;
pub use transfer_streams::Pipe;

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hearth_service::SyncArc;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Tasks;
use hearth_types::Name;
use iam_client::Authorizer;
use plasmavmc_client::agent::agent_hub_server::AgentHubServer;
use plasmavmc_client::agent::disk_transfer_server::DiskTransferServer;
use plasmavmc_client::agent::dns_relay_server::DnsRelayServer;
use plasmavmc_client::agent::node_disks_server::NodeDisksServer;
use plasmavmc_client::agent::node_holdings_server::NodeHoldingsServer;
use plasmavmc_client::agent::{HubMessage, hub_message};
use plasmavmc_store::Store;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::config::PlasmaConfig;
use crate::edge::EdgeCache;
use crate::firewall::FirewallCache;
use crate::host_networks::HostNetworkCache;
use crate::image_replication::ImageReplicator;
use crate::metrics::Metrics;

/// Messages waiting for one agent.
const TO_AGENT_QUEUE: usize = 64;
/// How long an agent may leave a message waiting before its session is ended.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long an agent may take to answer an act or to attach a console.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Largest message of an agent: an inventory of thousands of VMs.
const MAX_MESSAGE_BYTES: usize = 8 << 20;
/// Largest report of a node's holdings: a thousand orphans with their user data.
const MAX_HOLDINGS_BYTES: usize = 64 << 20;
/// Largest relayed DNS query: a full TCP message and its header.
const MAX_DNS_BYTES: usize = 65 << 10;

type ToAgent = mpsc::Sender<Result<HubMessage, Status>>;

/// The hub. Clones share it.
#[derive(Clone)]
pub struct Hub(SyncArc<Inner>);

struct Inner {
    store: Store,
    authorizer: Authorizer,
    images: ImageReplicator,
    config: PlasmaConfig,
    server: String,
    reach: Endpoints,
    metrics: Metrics,
    firewall: FirewallCache,
    host_networks: HostNetworkCache,
    edge: EdgeCache,
    tasks: Tasks,
    sessions: Mutex<HashMap<Name, Connected>>,
    consoles: Mutex<HashMap<String, console::Waiting>>,
    transfers: Mutex<HashMap<String, transfer_streams::Waiting>>,
    guest_calls: Mutex<HashMap<String, guest::Waiting>>,
}

/// How this server reaches Aegis, and how other machines reach it.
pub struct Endpoints {
    pub identity: hearth_service::tls::Identity,
    pub aegis_url: String,
    pub address: Option<std::net::SocketAddr>,
}

/// A connected agent.
#[derive(Clone)]
struct Connected {
    session: u64,
    to_agent: ToAgent,
    /// Cancelled when a newer session of the same node arrives.
    replaced: CancellationToken,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Takes an entry out of a table again when its waiter ends, however it ends.
struct Forget<'a, V> {
    table: &'a Mutex<HashMap<String, V>>,
    id: String,
}

impl<V> Drop for Forget<'_, V> {
    fn drop(&mut self) {
        lock(self.table).remove(&self.id);
    }
}

impl Hub {
    pub fn identity(&self) -> &hearth_service::tls::Identity {
        &self.0.reach.identity
    }

    pub fn new(
        store: Store,
        authorizer: Authorizer,
        images: ImageReplicator,
        config: PlasmaConfig,
        server: String,
        reach: Endpoints,
        tasks: Tasks,
    ) -> Self {
        Self(SyncArc::new(Inner {
            store,
            authorizer,
            images,
            host_networks: HostNetworkCache::new(config.routed_network),
            firewall: FirewallCache::new(config.routed_network, config.routed_network6, config.user_network),
            config,
            server,
            reach,
            edge: EdgeCache::new(),
            metrics: Metrics::default(),
            tasks,
            sessions: Mutex::default(),
            consoles: Mutex::default(),
            transfers: Mutex::default(),
            guest_calls: Mutex::default(),
        }))
    }

    /// The gRPC service as routes to merge into the REST router.
    pub fn routes(&self) -> axum::Router {
        let service = AgentHubServer::new(service::Service(self.clone()))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let holdings = NodeHoldingsServer::new(service::Service(self.clone()))
            .max_decoding_message_size(MAX_HOLDINGS_BYTES);
        let dns =
            DnsRelayServer::new(service::Service(self.clone())).max_decoding_message_size(MAX_DNS_BYTES);
        let transfers = DiskTransferServer::new(service::Service(self.clone()))
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        tonic::service::Routes::new(service)
            .add_service(dns)
            .add_service(guest::service(self))
            .add_service(holdings)
            .add_service(NodeDisksServer::new(service::Service(self.clone())))
            .add_service(transfers)
            .into_axum_router()
    }

    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// The picture that sessions tell agents of; somebody has to keep it.
    pub fn firewall(&self) -> &FirewallCache {
        &self.0.firewall
    }

    /// The cache from which sessions send agents their external addresses.
    pub fn edge(&self) -> &EdgeCache {
        &self.0.edge
    }

    /// The cache from which sessions send agents the bridged networks and the overlay.
    pub fn host_networks(&self) -> &HostNetworkCache {
        &self.0.host_networks
    }

    fn connected(&self, node: &Name) -> Result<Connected, ApiError> {
        lock(&self.0.sessions).get(node).cloned().ok_or_else(|| {
            let message = format!("the agent of node {node} is not connected to this server");
            ApiError::new(ErrorKind::Unavailable, message)
                .hint("try again in a few seconds; with several servers, use the one that the agent is connected to")
        })
    }

    async fn tell(&self, node: &Name, kind: hub_message::Kind) -> Result<(), ApiError> {
        let agent = self.connected(node)?;
        let sent = send(&agent.to_agent, kind).await;
        sent.map_err(|why| {
            ApiError::new(
                ErrorKind::Unavailable,
                format!("the agent of node {node} is not reachable: {why}"),
            )
            .hint("try again")
        })
    }
}

/// Sends one message, or says why it could not be.
async fn send(to_agent: &ToAgent, kind: hub_message::Kind) -> Result<(), &'static str> {
    let message = Ok(HubMessage { kind: Some(kind) });
    match tokio::time::timeout(SEND_TIMEOUT, to_agent.send(message)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err("its connection was closed"),
        Err(_) => Err("it is not reading messages"),
    }
}
