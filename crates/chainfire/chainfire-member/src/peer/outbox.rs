//! Opens the connections on which Raft's thread sends to other members. Each member in the current Raft
//! configuration gets a *route*: a gRPC channel, and a queue for the messages that find no connection.
//!
//! ```text
//!   Raft's thread ──Outbox::send──> queue of the peer ──> raft_host::net::deliver, which connects
//! ```
//!
//! The *disk id* is a random number that is stored beside a member's Raft log, and that the member publishes
//! to the cluster. A member that presents another disk id has lost its log and its votes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt;
use hearth_service::{
    client::ConnectError,
    raw::RawStream,
    tasks::{Kind, Tasks},
};
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use raft_host::net::{PeerLink, TrafficMonitor, deliver};
use raft_host::{HostHandle, Membership, NodeId, PeerMessage, Transport};
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, metadata::MetadataValue, transport::Channel};

use crate::{
    config::MAX_REQUEST_BYTES,
    peer::wire::GROUP,
    peer::{
        dialer::{Dialer, Target},
        traffic::Traffic,
        wire::{Frame, HelloRequest, Sender, peer_client::PeerClient},
    },
    state::machine::SharedState,
};

/// No temporary route is added once there are this many routes. No real cluster is this large; the limit
/// stops a sender that invents member ids.
const MAX_ROUTES: usize = 64;
/// Maximum number of messages queued for one peer. Further messages are dropped, as on a lossy network.
const PEER_QUEUE_CAPACITY: usize = 4096;
/// Largest accepted frame: the largest request size that any member can be configured with, plus headroom.
pub(crate) const MAX_FRAME_BYTES: usize = MAX_REQUEST_BYTES + (16 << 20);
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Metadata key under which a status carries a [`PeerRejection`].
const REJECTION_KEY: &str = "chainfire-refusal";

/// The reason why a member rejects another member's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerRejection {
    /// The sender has been permanently removed from the cluster.
    Removed,
    /// The sender's disk id differs from the one it published, so it has lost its log and votes.
    DiskChanged,
    /// The sender is not a known member. This may be temporary.
    UnknownMember,
    /// The sender belongs to another cluster.
    WrongCluster,
}

impl PeerRejection {
    const ALL: [PeerRejection; 4] = [
        PeerRejection::Removed,
        PeerRejection::DiskChanged,
        PeerRejection::UnknownMember,
        PeerRejection::WrongCluster,
    ];

    pub(crate) fn wire_name(self) -> &'static str {
        match self {
            PeerRejection::Removed => "removed",
            PeerRejection::DiskChanged => "disk",
            PeerRejection::UnknownMember => "stranger",
            PeerRejection::WrongCluster => "cluster",
        }
    }

    pub(crate) fn to_status(self) -> Status {
        let mut status = Status::permission_denied(match self {
            PeerRejection::Removed => "this member was removed from the cluster",
            PeerRejection::DiskChanged => "this member is on another disk than the one it published",
            PeerRejection::UnknownMember => "the sender is not a member of this cluster",
            PeerRejection::WrongCluster => "the sender belongs to another cluster",
        });
        let value = MetadataValue::from_static(self.wire_name());
        status.metadata_mut().insert(REJECTION_KEY, value);
        status
    }

    /// Extracts the rejection from a status, if it carries one.
    pub(crate) fn from_status(status: &Status) -> Option<PeerRejection> {
        PeerRejection::from_wire_name(status.metadata().get(REJECTION_KEY)?.to_str().ok()?)
    }

    fn from_wire_name(name: &str) -> Option<PeerRejection> {
        PeerRejection::ALL
            .into_iter()
            .find(|rejection| rejection.wire_name() == name)
    }

    /// Whether the rejected member must shut down.
    fn is_fatal(self) -> bool {
        matches!(self, PeerRejection::Removed | PeerRejection::DiskChanged)
    }
}

/// The connection to one peer.
struct Route {
    address: String,
    queue: mpsc::Sender<PeerMessage>,
    channel: Channel,
}

struct PeersInner {
    identity: Sender,
    dialer: Dialer,
    traffic: Traffic,
    routes: Mutex<BTreeMap<NodeId, Route>>,
    /// Set when this member has been rejected permanently.
    fatal_rejection: watch::Sender<Option<PeerRejection>>,
}

/// Connections to the other members. Clones share them.
#[derive(Clone)]
pub struct Peers(Arc<PeersInner>);

impl Peers {
    pub fn new(identity: Sender, dialer: Dialer) -> Peers {
        Peers(Arc::new(PeersInner {
            identity,
            dialer,
            traffic: Traffic::new(),
            routes: Mutex::new(BTreeMap::new()),
            fatal_rejection: watch::Sender::new(None),
        }))
    }

    /// The identity that this member presents to its peers.
    pub fn identity(&self) -> &Sender {
        &self.0.identity
    }

    pub(crate) fn traffic(&self) -> &Traffic {
        &self.0.traffic
    }

    /// Becomes `Some` when this member has been rejected permanently and must shut down.
    pub(crate) fn fatal_rejection(&self) -> watch::Receiver<Option<PeerRejection>> {
        self.0.fatal_rejection.subscribe()
    }

    /// Records a rejection of this member. Only fatal ones have an effect.
    pub(crate) fn record_rejection(&self, rejection: PeerRejection) {
        if rejection.is_fatal() {
            self.0.fatal_rejection.send_replace(Some(rejection));
        }
    }

    /// Sends an empty message to every peer. A peer that rejects this member answers with its reason.
    pub(crate) fn ping(&self) {
        for (id, route) in self.routes().iter() {
            let _ = route.queue.try_send(PeerMessage {
                group: GROUP,
                from: self.0.identity.member,
                to: *id,
                body: None,
            });
        }
    }

    fn routes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Route>> {
        self.0.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a gRPC client for a member, if there is a route to it.
    pub fn get(&self, id: NodeId) -> Option<PeerClient<Channel>> {
        let channel = self.routes().get(&id)?.channel.clone();
        Some(PeerClient::new(channel).max_decoding_message_size(MAX_FRAME_BYTES))
    }

    /// Adds and removes routes so that they match `members`.
    pub fn set_members(
        &self,
        members: &[(NodeId, String)],
        raft: &HostHandle,
        shared: &Arc<SharedState>,
        tasks: &Tasks,
    ) {
        let mut routes = self.routes();
        // Dropping a route closes its queue, which ends its delivery task.
        routes.retain(|id, route| {
            members
                .iter()
                .any(|(member_id, address)| member_id == id && *address == route.address)
        });
        for (id, address) in members {
            if *id == self.0.identity.member || routes.contains_key(id) {
                continue;
            }
            if let Some(route) = self.open_route(*id, address, raft, shared, tasks) {
                routes.insert(*id, route);
            }
        }
    }

    /// Adds a temporary route to a sender that is not in the local Raft configuration yet. The route lasts
    /// until the next membership change.
    ///
    /// The sender may have been added while this member was down, and may now be the leader. It can bring
    /// this member up to date only if this member can send responses to it.
    pub(crate) fn add_temporary_route(
        &self,
        sender: &Sender,
        raft: &HostHandle,
        shared: &Arc<SharedState>,
        tasks: &Tasks,
    ) {
        let mut routes = self.routes();
        let has_max_routes = routes.len() >= MAX_ROUTES;
        if sender.address.is_empty() || routes.contains_key(&sender.member) || has_max_routes {
            return;
        }
        if let Some(route) = self.open_route(sender.member, &sender.address, raft, shared, tasks) {
            routes.insert(sender.member, route);
        }
    }

    /// Creates the route to a member and spawns its delivery task. Returns `None` if the address is unusable.
    fn open_route(
        &self,
        id: NodeId,
        address: &str,
        raft: &HostHandle,
        shared: &Arc<SharedState>,
        tasks: &Tasks,
    ) -> Option<Route> {
        let (target, channel) = self.resolve(id, address)?;
        let (queue, queue_rx) = mpsc::channel(PEER_QUEUE_CAPACITY);
        let client = PeerClient::new(channel.clone()).max_decoding_message_size(MAX_FRAME_BYTES);
        let link = Link {
            id,
            target,
            client,
            sent_bytes: self.traffic().sent_bytes(id),
            failures: self.traffic().send_failures(id),
            shared: shared.clone(),
            peers: self.clone(),
        };
        let delivery = deliver(link, queue_rx, raft.clone());
        let stop = tasks.clone();
        tasks.spawn("peer delivery", Kind::Background, async move {
            tokio::select! {
                () = stop.stopping() => {}
                () = delivery => {}
            }
            Ok(())
        });
        Some(Route {
            address: address.to_owned(),
            queue,
            channel,
        })
    }

    fn resolve(&self, id: NodeId, address: &str) -> Option<(Target, Channel)> {
        let resolved = self.0.dialer.target(address).and_then(|target| {
            let channel = target.channel()?;
            Ok((target, channel))
        });
        match resolved {
            Ok(resolved) => Some(resolved),
            Err(error) => {
                tracing::error!(peer = %format!("{id:x}"), %error, "a member cannot be reached; correct its peer URL");
                None
            }
        }
    }

    /// Keeps the routes in sync with Raft's configuration until shutdown.
    pub(crate) async fn follow(
        &self,
        mut changes: watch::Receiver<Membership>,
        raft: &HostHandle,
        shared: &Arc<SharedState>,
        tasks: &Tasks,
    ) {
        loop {
            let members: Vec<(NodeId, String)> = changes
                .borrow_and_update()
                .members
                .iter()
                .map(|member| (member.id, member.address.clone()))
                .collect();
            // A joining member has no configuration yet, and keeps the routes that it started with.
            if !members.is_empty() {
                self.set_members(&members, raft, shared, tasks);
            }
            tokio::select! {
                () = tasks.stopping() => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Takes the messages for which Raft has no connection.
pub(crate) struct Outbox(pub(crate) Peers);

impl Transport for Outbox {
    fn send(&mut self, message: PeerMessage) {
        if let Some(route) = self.0.routes().get(&message.to) {
            // If the peer is slow and its queue is full, drop the message. Raft retransmits.
            let _ = route.queue.try_send(message);
        }
    }

    fn peer_changed(&mut self, _node: NodeId, _address: Option<&str>) {
        // `Peers::follow` handles membership changes on the async runtime instead.
    }
}

/// The connection to one member.
struct Link {
    id: NodeId,
    target: Target,
    client: PeerClient<Channel>,
    sent_bytes: Counter,
    failures: Counter,
    shared: Arc<SharedState>,
    peers: Peers,
}

impl PeerLink for Link {
    /// Verifies that the peer is the expected member and still has the disk id that it published.
    ///
    /// A member that has lost its log must not receive a commit index, because Raft would treat that as a
    /// violated invariant.
    async fn verify_peer(&self) -> Result<(), Status> {
        let mut stub = self.client.clone();
        let hello = timeout(HELLO_TIMEOUT, stub.hello(HelloRequest {}))
            .await
            .map_err(|_| Status::deadline_exceeded("it did not identify itself"))?;
        let peer = match hello {
            Ok(reply) => reply.into_inner().sender.unwrap_or_default(),
            // Earlier releases do not implement `Hello`.
            Err(error) if error.code() == Code::Unimplemented => return Ok(()),
            Err(error) => return Err(error),
        };
        let published_disk = self.shared.members().disk(self.id);
        if peer.member != self.id || peer.cluster != self.peers.identity().cluster {
            return Err(Status::unavailable("another member has its address"));
        }
        if published_disk.is_some_and(|disk| disk != peer.disk) {
            return Err(Status::unavailable("it lost its log and is no longer waited for"));
        }
        Ok(())
    }

    async fn connect(&self) -> Result<RawStream, ConnectError> {
        self.target.connect_raw().await
    }

    fn greeting(&self) -> Vec<u8> {
        self.peers.identity().encode_to_vec()
    }

    fn refusal(&self, text: String) -> Status {
        match PeerRejection::from_wire_name(&text) {
            Some(rejection) => rejection.to_status(),
            None => Status::permission_denied(text),
        }
    }

    fn monitor(&self) -> TrafficMonitor {
        let sent_bytes = self.sent_bytes.clone();
        Box::new(move |bytes| {
            sent_bytes.inc_by(bytes as u64);
            true
        })
    }

    async fn stream_over_grpc(&self, batches: mpsc::Receiver<Vec<Bytes>>) -> Status {
        let sent_bytes = self.sent_bytes.clone();
        // Only the first frame names the sender.
        let mut sender = Some(self.peers.identity().clone());
        let frames = ReceiverStream::new(batches).map(move |messages| {
            sent_bytes.inc_by(messages.iter().map(|message| message.len() as u64).sum());
            Frame {
                messages,
                sender: sender.take(),
            }
        });
        let mut client = self.client.clone();
        match client.deliver(frames).await {
            Ok(_) => Status::unavailable("the stream was closed"),
            Err(error) => error,
        }
    }

    fn report_failure(&self, error: &Status, is_new: bool) {
        self.failures.inc();
        if is_new {
            tracing::info!(peer = %format!("{:x}", self.id), error = error.to_string(), "lost the connection to a member");
        }
        if let Some(rejection) = PeerRejection::from_status(error) {
            self.peers.record_rejection(rejection);
        }
    }
}
