//! The hub is the control-plane endpoint that agents connect to. This crate contains agent sessions, the
//! caches that feed them, consoles, disk transfers and image files.
//!
//! It does not handle users' API requests.
//!
//! Entry points: [`Hub`], [`transfer`], [`config`].
//!
//! Invariants: an agent is identified by its certificate and may act only for its own node. All durable
//! session state is in Chainfire, so the in-memory state here may be lost at any time.

#![allow(missing_debug_implementations, reason = "internal to plasmavmc-server")]

mod agent_service;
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
mod routes;
pub mod scrub;
pub mod service;
pub mod session;
mod storage;
pub mod transfer;
pub mod transfer_streams;

pub use console::proxy_console;
pub use convert::volume_task;
pub use guest::NodeCalls;
pub use transfer_streams::TransferPipe;

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hearth_service::SyncArc;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::Tasks;
use hearth_types::Name;
use iam_client::Authorizer;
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

/// Capacity of the outgoing message queue of each agent.
const AGENT_QUEUE_CAPACITY: usize = 64;
/// How long to wait for space in an agent's queue before its session is ended.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long an agent may take to open a requested console or transfer stream.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an agent message; large enough for an inventory of thousands of VMs.
const MAX_MESSAGE_BYTES: usize = 8 << 20;

type AgentSender = mpsc::Sender<Result<HubMessage, Status>>;

/// The control-plane endpoint for agents. Clones share the same state.
#[derive(Clone)]
pub struct Hub {
    inner: SyncArc<Inner>,
}

struct Inner {
    store: Store,
    authorizer: Authorizer,
    images: ImageReplicator,
    config: PlasmaConfig,
    /// This server's name, which agents receive in the `Welcome` message.
    server_name: String,
    endpoints: Endpoints,
    metrics: Metrics,
    firewall: FirewallCache,
    host_networks: HostNetworkCache,
    /// The external addresses: floating IPs and load balancers.
    edge: EdgeCache,
    tasks: Tasks,
    sessions: Mutex<HashMap<Name, AgentConnection>>,
    // The requests that are waiting for an agent's response, by request id.
    consoles: Mutex<HashMap<String, console::PendingConsole>>,
    transfers: Mutex<HashMap<String, transfer_streams::PendingTransfer>>,
    guest_calls: Mutex<HashMap<String, guest::PendingCall>>,
}

/// How this server connects to Aegis, and the address at which other servers reach it.
pub struct Endpoints {
    pub identity: hearth_service::tls::Identity,
    pub aegis_url: String,
    pub address: Option<std::net::SocketAddr>,
}

/// The handle of an agent's current session on this server.
#[derive(Clone)]
struct AgentConnection {
    session_id: u64,
    to_agent: AgentSender,
    /// Cancelled when a newer session of the same node arrives.
    replaced: CancellationToken,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Removes an entry from a table of pending requests on drop, so that a timeout or cancellation does not leak
/// it.
struct PendingEntryGuard<'a, V> {
    table: &'a Mutex<HashMap<String, V>>,
    id: String,
}

impl<V> Drop for PendingEntryGuard<'_, V> {
    fn drop(&mut self) {
        lock(self.table).remove(&self.id);
    }
}

impl Hub {
    pub fn identity(&self) -> &hearth_service::tls::Identity {
        &self.inner.endpoints.identity
    }

    pub fn endpoints(&self) -> &Endpoints {
        &self.inner.endpoints
    }

    pub fn new(
        store: Store,
        authorizer: Authorizer,
        images: ImageReplicator,
        config: PlasmaConfig,
        server_name: String,
        endpoints: Endpoints,
        tasks: Tasks,
    ) -> Self {
        let inner = SyncArc::new(Inner {
            store,
            authorizer,
            images,
            host_networks: HostNetworkCache::new(config.routed_network),
            firewall: FirewallCache::new(config.routed_network, config.routed_network6, config.user_network),
            config,
            server_name,
            endpoints,
            edge: EdgeCache::new(),
            metrics: Metrics::default(),
            tasks,
            sessions: Mutex::default(),
            consoles: Mutex::default(),
            transfers: Mutex::default(),
            guest_calls: Mutex::default(),
        });
        Self { inner }
    }

    pub fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    /// Returns the cache from which sessions send agents their security groups. The caller must run the tasks
    /// that keep it current.
    pub fn firewall(&self) -> &FirewallCache {
        &self.inner.firewall
    }

    /// Returns the cache from which sessions send agents their external addresses.
    pub fn edge(&self) -> &EdgeCache {
        &self.inner.edge
    }

    /// Returns the cache from which sessions send agents the bridged networks and the overlay.
    pub fn host_networks(&self) -> &HostNetworkCache {
        &self.inner.host_networks
    }

    fn agent_connection(&self, node: &Name) -> Result<AgentConnection, ApiError> {
        lock(&self.inner.sessions).get(node).cloned().ok_or_else(|| {
            let message = format!("the agent of node {node} is not connected to this server");
            ApiError::new(ErrorKind::Unavailable, message)
                .hint("try again in a few seconds; with several servers, use the one that the agent is connected to")
        })
    }

    async fn send_to_agent(&self, node: &Name, kind: hub_message::Kind) -> Result<(), ApiError> {
        let agent = self.agent_connection(node)?;
        let result = send(&agent.to_agent, kind).await;
        result.map_err(|reason| {
            ApiError::new(
                ErrorKind::Unavailable,
                format!("the agent of node {node} is not reachable: {reason}"),
            )
            .hint("try again")
        })
    }
}

/// Queues a message for an agent, waiting at most [`SEND_TIMEOUT`]. The error is a human-readable reason.
async fn send(to_agent: &AgentSender, kind: hub_message::Kind) -> Result<(), &'static str> {
    let message = Ok(HubMessage { kind: Some(kind) });
    match tokio::time::timeout(SEND_TIMEOUT, to_agent.send(message)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err("its connection was closed"),
        Err(_) => Err("it is not reading messages"),
    }
}
