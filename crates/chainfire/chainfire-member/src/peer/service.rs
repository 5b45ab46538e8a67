//! The services on the peer port: connections that carry Raft's messages, and gRPC calls.
//!
//! Every caller needs the `service/chainfire` certificate. A standalone member, which runs outside a Hearth
//! cluster, leaves that check to its peer listener. A sender of Raft messages must also be a member and
//! present the disk id that it has published to the cluster.
//!
//! The *disk id* is a random number that is stored beside a member's Raft log. If it changes, the member has
//! lost its log and its votes.

use bytes::Bytes;
use chainfire_core::OpError;
use http::Extensions;
use prost::Message;
use raft_host::net::{self, AdmittedPeer};
use raft_host::{NodeId, PeerMessage};
use tonic::{Request, Response, Status, Streaming};

use hearth_service::{raw::RawService, server::ExternalClient, tls::PeerIdentity};

use crate::peer::wire::MEMBER_IDENTITY;
use crate::{
    lease::{lessor::Lessor, renew::MAX_RENEWALS},
    members::{
        change::{self, MembershipChanger},
        join,
        slow_disk::percentile,
    },
    node::{GROUP, Node},
    peer::{
        outbox::{MAX_FRAME_BYTES, PeerRejection},
        wire::{
            ChangeMembersReply, ChangeMembersRequest, Delivered, Frame, HelloReply, HelloRequest, JoinReply,
            JoinRequest, LeaseRemainingReply, LeaseRemainingRequest, RenewLeaseReply, RenewLeaseRequest,
            RenewLeasesReply, RenewLeasesRequest, Sender, StateHashReply, StateHashRequest,
            peer_server::Peer,
        },
    },
    state::members::MemberTable,
    status::status,
};

/// The cluster id of a sender that runs an earlier release, which sends none.
const NO_CLUSTER_ID: u64 = 0;

/// Refuses a sender of another cluster, a removed member, and a member that has lost its disk.
fn check_identity(sender: &Sender, cluster: u64, table: &MemberTable) -> Result<(), PeerRejection> {
    if sender.cluster != NO_CLUSTER_ID && sender.cluster != cluster {
        return Err(PeerRejection::WrongCluster);
    }
    if table.is_removed(sender.member) {
        return Err(PeerRejection::Removed);
    }
    if table.disk(sender.member).is_some_and(|disk| disk != sender.disk) {
        return Err(PeerRejection::DiskChanged);
    }
    Ok(())
}

/// Checks that this sender's messages may be accepted. It runs for every message, because a member can be
/// removed, or publish its disk id, while a connection is open. A sender that is not in the local
/// configuration also gets a temporary route, so that it receives the responses.
fn admit_sender(node: &Node, sender: &Sender) -> Result<(), PeerRejection> {
    let table = node.shared.members();
    check_identity(sender, node.config.cluster_id(), &table)?;
    drop(table);
    if node.membership.borrow().get(sender.member).is_some() {
        return Ok(());
    }
    // The sender is not in the local configuration. Without a cluster id, nothing shows that it belongs
    // to this cluster.
    if sender.cluster == NO_CLUSTER_ID {
        return Err(PeerRejection::UnknownMember);
    }
    // The sender has this cluster's id and a member's certificate, and is not known to be removed. Either
    // it was added while this member was down, or this member is still joining. Accepting it is safe,
    // because Raft does not count nodes outside its configuration.
    let peer_tasks = node.tasks.dependency_group();
    node.peers
        .add_temporary_route(sender, &node.raft, &node.shared, &peer_tasks);
    Ok(())
}

/// Returns the service that hands the connections of other members to Raft's thread.
pub(crate) fn raft_connections(node: Node) -> RawService {
    RawService::new(move |stream, client| {
        let node = node.clone();
        async move {
            net::receive(&node.raft, stream, |greeting| {
                admit_connection(&node, &client, greeting)
            })
            .await
        }
    })
}

/// Decides whether to accept a connection for Raft's messages. The error is the text of the refusal.
fn admit_connection(node: &Node, client: &Extensions, greeting: Bytes) -> Result<AdmittedPeer, String> {
    check_client(client).map_err(|status| status.message().to_owned())?;
    let sender = Sender::decode(greeting).map_err(|error| format!("not a member's greeting: {error}"))?;
    admit_sender(node, &sender).map_err(|rejection| rejection.wire_name().to_owned())?;

    let id = sender.member;
    let received_bytes = node.peers.traffic().received_bytes(id);
    let node = node.clone();
    let runtime = tokio::runtime::Handle::current();
    // A sender that is no longer admitted learns the reason when it connects again.
    let monitor = Box::new(move |bytes| {
        received_bytes.inc_by(bytes as u64);
        // A temporary route spawns a task.
        let _runtime = runtime.enter();
        admit_sender(&node, &sender).is_ok()
    });
    Ok(AdmittedPeer {
        id,
        max_message_bytes: MAX_FRAME_BYTES,
        monitor,
    })
}

/// Serves the gRPC calls of other members.
pub(crate) struct PeerService {
    node: Node,
    lessor: Lessor,
    changer: MembershipChanger,
}

impl PeerService {
    pub(crate) fn new(node: Node, lessor: Lessor, changer: MembershipChanger) -> PeerService {
        PeerService {
            node,
            lessor,
            changer,
        }
    }

    /// Passes a frame's messages to Raft. The first frame of a stream sets `stream_sender`.
    fn handle_frame(&self, frame: Frame, stream_sender: &mut Option<Sender>) -> Result<(), Status> {
        if frame.sender.is_some() {
            *stream_sender = frame.sender;
        }
        // The sender is checked once per frame, at its first message.
        let mut verified_peer: Option<NodeId> = None;
        let frame_bytes = frame.messages.iter().map(|message| message.len() as u64).sum();
        for bytes in frame.messages {
            let message = PeerMessage::decode(bytes)
                .map_err(|error| Status::invalid_argument(format!("not a peer message: {error}")))?;
            // Earlier releases send no `Sender`, so take the id from the message.
            let sender = stream_sender.get_or_insert_with(|| Sender {
                member: message.from,
                ..Sender::default()
            });
            if message.from != sender.member {
                return Err(PeerRejection::UnknownMember.to_status());
            }
            if verified_peer != Some(message.from) {
                admit_sender(&self.node, sender).map_err(PeerRejection::to_status)?;
                verified_peer = Some(message.from);
            }
            // The message is dropped if Raft's queue is full. Raft retransmits.
            let _ = self.node.raft.step(message);
        }
        if let Some(peer) = verified_peer {
            self.node.peers.traffic().received_bytes(peer).inc_by(frame_bytes);
        }
        Ok(())
    }
}

/// Checks that the connection may use the peer port.
fn check_connection<T>(request: &Request<T>) -> Result<(), Status> {
    check_client(request.extensions())
}

fn check_client(client: &Extensions) -> Result<(), Status> {
    match client.get::<PeerIdentity>() {
        Some(identity) if identity.path == MEMBER_IDENTITY => Ok(()),
        // A standalone member's listener has already done its own checks.
        None if client.get::<ExternalClient>().is_some() => Ok(()),
        _ => Err(Status::permission_denied(
            "only cluster members may use the peer port",
        )),
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    /// Only members of earlier releases call this.
    async fn deliver(&self, request: Request<Streaming<Frame>>) -> Result<Response<Delivered>, Status> {
        check_connection(&request)?;
        let mut frames = request.into_inner();
        let mut sender = None;
        // Raft's streams stay open at shutdown until the tasks that serve clients have ended.
        let peer_tasks = self.node.tasks.dependency_group();
        loop {
            let frame = tokio::select! {
                frame = frames.message() => frame?,
                () = peer_tasks.stopping() => return Err(status(OpError::Stopped)),
            };
            let Some(frame) = frame else { break };
            self.handle_frame(frame, &mut sender)?;
        }
        Ok(Response::new(Delivered {}))
    }

    async fn renew_leases(
        &self,
        request: Request<RenewLeasesRequest>,
    ) -> Result<Response<RenewLeasesReply>, Status> {
        check_connection(&request)?;
        let ids = request.into_inner().ids;
        if ids.len() > MAX_RENEWALS {
            return Err(Status::invalid_argument("too many leases in one request"));
        }
        let ttl_s = self.lessor.renew_for_peer(&ids).await.map_err(status)?;
        Ok(Response::new(RenewLeasesReply { ttl_s }))
    }

    /// Renews a single lease. Only members of earlier releases call this.
    async fn renew_lease(
        &self,
        request: Request<RenewLeaseRequest>,
    ) -> Result<Response<RenewLeaseReply>, Status> {
        check_connection(&request)?;
        let id = request.into_inner().id;
        let ttls = self.lessor.renew_for_peer(&[id]).await.map_err(status)?;
        match ttls.first() {
            Some(&ttl_s) if ttl_s >= 0 => Ok(Response::new(RenewLeaseReply { ttl_s })),
            // A negative TTL means that the renewal must be retried. This call reports that as `NotLeader`.
            _ => Err(status(OpError::NotLeader)),
        }
    }

    async fn lease_remaining(
        &self,
        request: Request<LeaseRemainingRequest>,
    ) -> Result<Response<LeaseRemainingReply>, Status> {
        check_connection(&request)?;
        let ttl_s = self
            .lessor
            .remaining_as_leader(request.into_inner().id)
            .await
            .map_err(status)?;
        Ok(Response::new(LeaseRemainingReply { ttl_s }))
    }

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        check_connection(&request)?;
        let raft = self.node.raft.status(GROUP).await;
        let fsyncs = raft.map(|raft| raft.fsyncs).unwrap_or_default();
        let percentile_us =
            |percent| u64::try_from(percentile(&fsyncs, percent).as_micros()).unwrap_or(u64::MAX);
        Ok(Response::new(HelloReply {
            sender: Some(self.node.peers.identity().clone()),
            fsync_median_us: percentile_us(50),
            fsync_p99_us: percentile_us(99),
            damaged: self.node.is_damaged(),
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        check_connection(&request)?;
        join::handle_request(&self.node, &request.into_inner()).map(Response::new)
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersReply>, Status> {
        check_connection(&request)?;
        let outcome = match change::from_wire(request.into_inner()) {
            Some(change) => self.changer.change_as_leader(&change).await,
            None => {
                return Err(Status::invalid_argument(
                    "this release does not support that membership change",
                ));
            }
        };
        Ok(Response::new(change::to_reply(outcome)))
    }

    async fn state_hash(
        &self,
        request: Request<StateHashRequest>,
    ) -> Result<Response<StateHashReply>, Status> {
        check_connection(&request)?;
        let hash = self
            .node
            .shared
            .state_hash_at(request.into_inner().index)
            .ok_or_else(|| Status::not_found("the hash at this index is no longer available"))?;
        Ok(Response::new(StateHashReply {
            index: hash.index,
            since: hash.since,
            hash: hash.digest.value(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_port_requires_the_member_identity() {
        for (path, is_admitted) in [
            (MEMBER_IDENTITY, true),
            ("service/chainfire2", false),
            ("service/aegis", false),
            ("operator/root", false),
            ("node/n1", false),
        ] {
            let mut request = Request::new(());
            request.extensions_mut().insert(PeerIdentity {
                trust_domain: "hearth.internal".to_owned(),
                path: path.to_owned(),
            });
            assert_eq!(check_connection(&request).is_ok(), is_admitted, "{path}");
        }
        let mut request = Request::new(());
        assert!(check_connection(&request).is_err());
        request
            .extensions_mut()
            .insert(ExternalClient { encrypted: true });
        assert!(check_connection(&request).is_ok());
    }

    #[test]
    fn a_sender_needs_this_cluster_a_current_id_and_its_published_disk() {
        const CLUSTER: u64 = 9;
        let make_sender = |cluster: u64, member: u64, disk: u64| Sender {
            cluster,
            member,
            disk,
            ..Sender::default()
        };
        // Member 1 has published disk 7, member 2 has never started, and member 3 was removed. An earlier
        // release sends 0 for the cluster and the disk.
        let table = MemberTable::example();
        for (sender, expected) in [
            (make_sender(CLUSTER, 1, 7), Ok(())),
            (make_sender(CLUSTER, 2, 8), Ok(())),
            (make_sender(0, 2, 0), Ok(())),
            (make_sender(CLUSTER + 1, 1, 7), Err(PeerRejection::WrongCluster)),
            (make_sender(CLUSTER, 3, 0), Err(PeerRejection::Removed)),
            (make_sender(0, 3, 0), Err(PeerRejection::Removed)),
            (make_sender(CLUSTER, 1, 8), Err(PeerRejection::DiskChanged)),
            (make_sender(0, 1, 0), Err(PeerRejection::DiskChanged)),
        ] {
            assert_eq!(check_identity(&sender, CLUSTER, &table), expected, "{sender:?}");
        }
    }
}
