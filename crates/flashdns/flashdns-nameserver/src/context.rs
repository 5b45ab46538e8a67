//! The state shared by all listeners, transfers and dynamic updates.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, OnceLock},
};

use arc_swap::ArcSwap;
use flashdns_core::{Snapshot, journal::Journal, tsig::Signer};
use iam_client::Authorizer;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use crate::{
    client::Client,
    clock::Clock,
    config::Zones,
    dnstap::Tap,
    forward::Forwarder,
    listener::{
        backlog::Backlogs, datagram::ReplySocket, rate_limit::RateLimiter, signing_queue::SigningQueue,
        xdp::status::XdpStatus,
    },
    metrics::Metrics,
    network::Network,
    store::{
        cookies::SharedSecrets,
        keys::{Keyring, KnownKey},
        primary::PrimaryZones,
        secondary::SecondaryZones,
    },
    transfer::{local_address::LocalAddresses, notify_queue::NotifyQueues, remotes::Remotes},
};

/// Everything needed to answer a DNS message.
#[derive(Debug)]
pub struct ServerContext {
    /// The current snapshot, from which all queries are answered.
    pub published: Arc<ArcSwap<Snapshot>>,
    pub metrics: Metrics,
    /// NOTIFY messages that are waiting to be sent to secondaries.
    pub notifies: NotifyQueues,
    /// The primaries of secondary zones.
    pub remotes: Remotes,
    /// Chooses the source address of NOTIFY messages and transfer requests.
    pub local_addresses: LocalAddresses,
    /// Whether responses vary the order of address records.
    pub rotates_addresses: bool,
    /// The answer to NSID and `id.server`.
    pub server_id: Option<String>,
    /// TSIG keys.
    pub keys: Arc<ArcSwap<Keyring>>,
    /// Decides what a TSIG key is authorized to do. Set once the API has started.
    pub authorizer: OnceLock<Authorizer>,
    /// DNS cookie secrets.
    pub cookies: SharedSecrets,
    /// Response rate limits for UDP.
    pub response_rate: Option<RateLimiter>,
    /// Networks of proxies that may name their clients with the PROXY protocol.
    pub proxy_networks: Vec<Network>,
    /// Recent changes, for IXFR.
    pub journal: Arc<Mutex<Journal>>,
    /// Networks that may transfer zones without a key.
    pub transfer_networks: Vec<Network>,
    /// The built-in zones.
    pub zones: Arc<Zones>,
    /// Projects' primary zones.
    pub primaries: Arc<ArcSwap<PrimaryZones>>,
    /// Secondary zones.
    pub secondaries: Arc<ArcSwap<SecondaryZones>>,
    pub forwarder: Arc<Forwarder>,
    /// Queue of dynamic updates.
    pub updates: mpsc::Sender<UpdateJob>,
    /// Limits concurrent outbound transfers.
    pub transfers: Semaphore,
    /// A separate limit for transfers of projects' primary zones. Their owners choose the clients, and slow
    /// clients must not block transfers of the built-in zones.
    pub primary_transfers: Semaphore,
    /// Limits concurrent transfers that sign records.
    pub signing_transfers: Semaphore,
    /// The queries that wait for a signature.
    pub signing_queue: SigningQueue<SigningJob>,
    /// Tells the signing threads when to give way to a listener.
    pub backlogs: Backlogs,
    /// Signalled whenever the background signer has worked on a zone.
    pub signing_progress: watch::Sender<()>,
    /// Which path serves UDP on the interfaces of `xdp_interfaces`.
    pub xdp: XdpStatus,
    /// The clock for DNSSEC signatures.
    pub clock: Clock,
    /// The dnstap sink, if configured.
    pub tap: Option<Tap>,
}

impl ServerContext {
    /// Logs a query or a response to dnstap.
    pub fn log_to_dnstap(&self, client: &Client, message: &[u8]) {
        if let Some(tap) = &self.tap {
            let is_resolver_client = self.forwarder.allows_client(client);
            tap.log(client, message, is_resolver_client);
        }
    }
}

/// Answers a query on a thread that may sign.
pub type SigningJob = Box<dyn FnOnce(&ServerContext) + Send>;

/// A dynamic update with a valid signature, waiting to be applied.
#[derive(Debug)]
pub struct UpdateJob {
    pub message: Vec<u8>,
    pub client: IpAddr,
    pub key: KnownKey,
    pub signer: Signer,
    pub reply_to: ReplyTo,
}

/// Where the response to a dynamic update goes.
#[derive(Debug)]
pub enum ReplyTo {
    Stream(oneshot::Sender<Vec<u8>>),
    Datagram(ReplySocket, SocketAddr),
}
