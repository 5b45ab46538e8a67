//! The way to the other stores: one channel and one long stream of Raft's messages of all regions for each.
//!
//! ```text
//!   Raft's thread --Outbox::send--> queue of the store --deliver--> Deliver stream
//!                        '--a new queue--> Router, which starts its delivery
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flaredb_client::wire::own::peer_client::PeerClient;
use flaredb_client::wire::own::{Frame, Sender};
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tasks::{Kind, Tasks};
use hearth_service::tls::Identity;
use raft_host::outbox::{PeerLink, deliver};
use raft_host::{GroupId, HostHandle, NodeId, PeerMessage, Transport};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// The identity of stores.
pub(crate) const STORE_IDENTITY: &str = "service/flaredb";
/// New queues on their way to the router.
const NEW_QUEUES: usize = 1_024;
/// Messages that wait for one store.
const STORE_QUEUE: usize = 8_192;
/// Largest frame accepted, bytes: the largest entry and an append around it.
pub(crate) const MAX_FRAME_BYTES: usize = 32 << 20;
/// Reports of unknown regions that wait.
const UNKNOWN_QUEUE: usize = 256;

/// Where stores are reached, as told by the placement driver and by Raft's configurations.
#[derive(Clone, Debug, Default)]
pub(crate) struct Addresses(Arc<Mutex<BTreeMap<u64, String>>>);

impl Addresses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, store: u64) -> Option<String> {
        self.lock().get(&store).cloned()
    }

    /// The stores that are known.
    pub(crate) fn all(&self) -> BTreeSet<u64> {
        self.lock().keys().copied().collect()
    }

    /// What the placement driver says is newer than anything else.
    pub(crate) fn set(&self, store: u64, address: &str) {
        if !address.is_empty() {
            self.lock().insert(store, address.to_owned());
        }
    }

    fn learn(&self, store: u64, address: &str) {
        if !address.is_empty() {
            self.lock().entry(store).or_insert_with(|| address.to_owned());
        }
    }
}

/// Raft's way out.
pub(crate) struct Outbox {
    routes: BTreeMap<NodeId, Route>,
    opened: mpsc::Sender<NewQueue>,
    unknown: mpsc::Sender<(GroupId, NodeId)>,
    addresses: Addresses,
}

/// The other ends of an [`Outbox`].
pub(crate) struct Ends {
    pub(crate) queues: mpsc::Receiver<NewQueue>,
    pub(crate) unknown: mpsc::Receiver<(GroupId, NodeId)>,
}

impl Outbox {
    pub(crate) fn new(addresses: Addresses) -> (Outbox, Ends) {
        let (opened, queues) = mpsc::channel(NEW_QUEUES);
        let (say, unknown) = mpsc::channel(UNKNOWN_QUEUE);
        let outbox = Outbox {
            routes: BTreeMap::new(),
            opened,
            unknown: say,
            addresses,
        };
        (outbox, Ends { queues, unknown })
    }
}

impl Transport for Outbox {
    fn send(&mut self, message: PeerMessage) {
        let store = message.to;
        let addresses = self.addresses.lock();
        let Some(address) = addresses.get(&store) else {
            return;
        };
        if self
            .routes
            .get(&store)
            .is_none_or(|route| route.address != *address)
        {
            let (queue, messages) = mpsc::channel(STORE_QUEUE);
            if self
                .opened
                .try_send(NewQueue {
                    store,
                    address: address.clone(),
                    messages,
                })
                .is_ok()
            {
                self.routes.insert(
                    store,
                    Route {
                        address: address.clone(),
                        queue,
                    },
                );
            }
        }
        if let Some(route) = self.routes.get(&store) {
            // A full queue is a slow store: Raft sends again.
            let _ = route.queue.try_send(message);
        }
    }

    fn peer_changed(&mut self, node: NodeId, address: Option<&str>) {
        if let Some(address) = address {
            self.addresses.learn(node, address);
        }
    }

    fn unknown_group(&mut self, group: GroupId, from: NodeId) {
        // The peer speaks of it again.
        let _ = self.unknown.try_send((group, from));
    }
}

struct Route {
    address: String,
    queue: mpsc::Sender<PeerMessage>,
}

pub(crate) struct NewQueue {
    store: NodeId,
    address: String,
    messages: mpsc::Receiver<PeerMessage>,
}

/// Starts a delivery for each queue.
pub(crate) struct Router {
    pub(crate) own: Sender,
    pub(crate) identity: Identity,
    pub(crate) raft: HostHandle,
    pub(crate) tasks: Tasks,
}

impl Router {
    pub(crate) async fn run(self, mut queues: mpsc::Receiver<NewQueue>) {
        loop {
            tokio::select! {
                () = self.tasks.stopping() => return,
                queue = queues.recv() => match queue {
                    Some(queue) => self.start(queue),
                    None => return,
                },
            }
        }
    }

    fn start(
        &self,
        NewQueue {
            store,
            address,
            messages,
        }: NewQueue,
    ) {
        let options = ChannelOptions {
            connect_timeout: Duration::from_secs(1),
            timeout: None,
            keep_alive: Duration::from_secs(5),
            expect: Some(STORE_IDENTITY),
        };
        let channel = match channel(&address, Some(&self.identity), &options) {
            Ok(channel) => channel,
            Err(error) => {
                tracing::error!(store, %error, "a store cannot be reached; correct its `advertise`");
                return;
            }
        };
        let link = Link {
            store,
            client: PeerClient::new(channel),
            own: self.own,
        };
        let delivery = deliver(link, messages, self.raft.clone());
        let stop = self.tasks.clone();
        self.tasks.spawn("store delivery", Kind::Background, async move {
            tokio::select! {
                () = stop.stopping() => {}
                () = delivery => {}
            }
            Ok(())
        });
    }
}

/// The stream to one store.
struct Link {
    store: u64,
    client: PeerClient<Channel>,
    own: Sender,
}

impl PeerLink for Link {
    type Frame = Frame;
    type Error = Status;

    fn frame(&self, messages: Vec<Bytes>, is_first: bool) -> Frame {
        let sender = is_first.then_some(self.own);
        Frame { messages, sender }
    }

    async fn stream(&self, frames: mpsc::Receiver<Frame>) -> Status {
        let error = self
            .client
            .clone()
            .deliver(ReceiverStream::new(frames))
            .await
            .err();
        error.unwrap_or_else(|| Status::unavailable("the stream was closed"))
    }

    fn failed(&self, error: &Status, is_new: bool) {
        if is_new {
            let error = error.to_string();
            tracing::info!(store = self.store, error, "lost the connection to a store");
        }
    }
}
