//! Opens the connections on which Raft's thread sends to other stores. Each peer has one, shared by all
//! regions. A message passes through here only while there is no connection to its store.
//!
//! ```text
//!   Raft's thread --Outbox::send--> shared queue --Router--> per-store queue --> raft_host::net::deliver
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flaredb_client::wire::own::peer_client::PeerClient;
use flaredb_client::wire::own::{Frame, Sender};
use futures::StreamExt;
use hearth_service::client::{ChannelOptions, ConnectError, Security, channel, connect_raw};
use hearth_service::raw::RawStream;
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::Identity;
use prost::Message;
use raft_host::net::{PeerLink, deliver};
use raft_host::{GroupId, HostHandle, NodeId, PeerMessage, Transport};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// The identity in every store's TLS certificate.
pub(crate) const STORE_IDENTITY: &str = "service/flaredb";
/// Capacity of the queue to the router. Further messages are dropped, as on a lossy network.
const ROUTER_QUEUE_CAPACITY: usize = 16_384;
/// Capacity of the message queue for each peer store.
const STORE_QUEUE_CAPACITY: usize = 8_192;
/// Maximum size of an incoming message or gRPC frame. It must fit the largest log entry and the append that
/// carries it.
pub(crate) const MAX_FRAME_BYTES: usize = 32 << 20;
/// Capacity of the queue of notifications about messages for unknown regions.
const UNKNOWN_GROUP_QUEUE_CAPACITY: usize = 256;

/// The addresses of stores, learned from the placement driver and from Raft configurations.
#[derive(Clone, Debug, Default)]
pub(crate) struct Addresses(Arc<Mutex<BTreeMap<u64, String>>>);

impl Addresses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, store: u64) -> Option<String> {
        self.lock().get(&store).cloned()
    }

    /// Returns the IDs of all stores with a known address.
    pub(crate) fn store_ids(&self) -> BTreeSet<u64> {
        self.lock().keys().copied().collect()
    }

    /// Records an address from the placement driver, which overrides any other source.
    pub(crate) fn set(&self, store: u64, address: &str) {
        if !address.is_empty() {
            self.lock().insert(store, address.to_owned());
        }
    }

    fn set_if_unknown(&self, store: u64, address: &str) {
        if !address.is_empty() {
            self.lock().entry(store).or_insert_with(|| address.to_owned());
        }
    }
}

/// The Raft host's transport. It queues messages for the [`Router`].
pub(crate) struct Outbox {
    queue: mpsc::Sender<PeerMessage>,
    unknown_groups: mpsc::Sender<(GroupId, NodeId)>,
    addresses: Addresses,
}

/// The receiving ends of an [`Outbox`].
pub(crate) struct OutboxReceivers {
    pub(crate) messages: mpsc::Receiver<PeerMessage>,
    pub(crate) unknown_groups: mpsc::Receiver<(GroupId, NodeId)>,
}

impl Outbox {
    pub(crate) fn new(addresses: Addresses) -> (Outbox, OutboxReceivers) {
        let (queue, messages) = mpsc::channel(ROUTER_QUEUE_CAPACITY);
        let (unknown_tx, unknown_groups) = mpsc::channel(UNKNOWN_GROUP_QUEUE_CAPACITY);
        let outbox = Outbox {
            queue,
            unknown_groups: unknown_tx,
            addresses,
        };
        (
            outbox,
            OutboxReceivers {
                messages,
                unknown_groups,
            },
        )
    }
}

impl Transport for Outbox {
    fn send(&mut self, message: PeerMessage) {
        // Drop the message if the queue is full. Raft retransmits.
        let _ = self.queue.try_send(message);
    }

    fn peer_changed(&mut self, node: NodeId, address: Option<&str>) {
        if let Some(address) = address {
            self.addresses.set_if_unknown(node, address);
        }
    }

    fn unknown_group(&mut self, group: GroupId, from: NodeId) {
        // Drop the notification if the queue is full. The peer's next message triggers another.
        let _ = self.unknown_groups.try_send((group, from));
    }
}

struct Route {
    address: String,
    queue: mpsc::Sender<PeerMessage>,
}

/// Dispatches outgoing messages to the queue of their destination store.
pub(crate) struct Router {
    pub(crate) sender: Sender,
    pub(crate) identity: Identity,
    pub(crate) addresses: Addresses,
    pub(crate) raft: HostHandle,
    pub(crate) tasks: Tasks,
}

impl Router {
    pub(crate) async fn run(self, mut messages: mpsc::Receiver<PeerMessage>) {
        let mut routes: BTreeMap<u64, Route> = BTreeMap::new();
        loop {
            let message = tokio::select! {
                () = self.tasks.stopping() => return,
                message = messages.recv() => match message {
                    Some(message) => message,
                    None => return,
                },
            };
            let to = message.to;
            let Some(address) = self.addresses.get(to) else {
                continue;
            };
            if routes.get(&to).is_none_or(|route| route.address != address) {
                let Some(route) = self.open_route(to, &address) else {
                    continue;
                };
                routes.insert(to, route);
            }
            if let Some(route) = routes.get(&to) {
                // Drop the message if the store is too slow. Raft retransmits.
                let _ = route.queue.try_send(message);
            }
        }
    }

    /// Creates a channel to the store and spawns the task that delivers its messages.
    fn open_route(&self, store: u64, address: &str) -> Option<Route> {
        let options = ChannelOptions {
            connect_timeout: Duration::from_secs(1),
            timeout: None,
            keep_alive: Duration::from_secs(5),
            expected_identity: Some(STORE_IDENTITY),
        };
        let channel = match channel(address, Some(&self.identity), &options) {
            Ok(channel) => channel,
            Err(error) => {
                tracing::error!(store, %error, "a store cannot be reached; correct its `advertise`");
                return None;
            }
        };
        let (queue, receiver) = mpsc::channel(STORE_QUEUE_CAPACITY);
        let link = Link {
            store,
            address: address.to_owned(),
            identity: self.identity.clone(),
            options,
            client: PeerClient::new(channel),
            sender: self.sender,
        };
        let delivery = deliver(link, receiver, self.raft.clone());
        let stop = self.tasks.clone();
        self.tasks.spawn("store delivery", Kind::Background, async move {
            tokio::select! {
                () = stop.stopping() => {}
                () = delivery => {}
            }
            Ok(())
        });
        Some(Route {
            address: address.to_owned(),
            queue,
        })
    }
}

/// The connection to one store.
struct Link {
    store: u64,
    address: String,
    identity: Identity,
    options: ChannelOptions,
    client: PeerClient<Channel>,
    sender: Sender,
}

impl PeerLink for Link {
    async fn connect(&self) -> Result<RawStream, ConnectError> {
        connect_raw(
            &self.address,
            Security::Identity(self.identity.clone()),
            &self.options,
        )
        .await
    }

    fn greeting(&self) -> Vec<u8> {
        self.sender.encode_to_vec()
    }

    async fn stream_over_grpc(&self, batches: mpsc::Receiver<Vec<Bytes>>) -> Status {
        // Only the first frame names the sender.
        let mut sender = Some(self.sender);
        let frames = ReceiverStream::new(batches).map(move |messages| Frame {
            messages,
            sender: sender.take(),
        });
        let error = self.client.clone().deliver(frames).await.err();
        error.unwrap_or_else(|| Status::unavailable("the stream was closed"))
    }

    fn report_failure(&self, error: &Status, is_new: bool) {
        if is_new {
            let error = error.to_string();
            tracing::info!(store = self.store, error, "lost the connection to a store");
        }
    }
}
