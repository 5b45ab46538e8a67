//! etcd's Lease service.
//!
//! Grants and revocations go through the Raft log. Renewals and TTL queries go through the [`Lessor`] to the
//! leader, which has the lease timers.
//!
//! `credential.access()` is the connection's entry in a fixed access table, and `node.caller()` resolves the
//! etcd user. The leases of Hearth's own services are *reserved*: other users of the host may not use them.

use std::pin::Pin;

use chainfire_client::wire::etcdserverpb::{self as pb, lease_server::Lease};
use chainfire_core::{KeyRange, OpError};
use hearth_service::tasks::Kind;
use tokio::sync::mpsc;
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::kv::unexpected_reply;
use crate::{
    auth::Credential,
    lease::{lessor::Lessor, queue::PendingRenewal},
    node::{Node, requires_leader},
    state::record::{LogBody, ReplyBody},
    status::status,
};

/// Maximum number of unsent responses on one keep-alive stream.
const REPLY_QUEUE_CAPACITY: usize = 16;

/// Maximum number of renewals in flight on one stream.
const MAX_IN_FLIGHT_RENEWALS: usize = 256;

/// etcd reports a missing lease with this TTL, not with an error.
const TTL_IF_MISSING: i64 = -1;

/// A renewal that has been submitted, with the data that its response needs.
struct InFlightRenewal {
    header: Option<pb::ResponseHeader>,
    id: i64,
    pending: PendingRenewal,
}

/// Submits each request of a keep-alive stream to the lessor, without waiting for its result.
async fn submit_renewals(
    node: Node,
    lessor: Lessor,
    credential: Credential,
    mut requests: Streaming<pb::LeaseKeepAliveRequest>,
    in_flight: mpsc::Sender<InFlightRenewal>,
) {
    while let Ok(Some(request)) = requests.message().await {
        // As in etcd, the header carries the revision from before the renewal.
        let header = node.header_at(node.shared.revision());
        node.shared.activity.leases_renewed.inc();
        let pending = match authorize_renewal(&node, &credential, request.id).await {
            Ok(()) => lessor.renew(request.id).await,
            Err(error) => PendingRenewal::failed(error),
        };
        let renewal = InFlightRenewal {
            header,
            id: request.id,
            pending,
        };
        if in_flight.send(renewal).await.is_err() {
            return;
        }
    }
}

/// Sends the responses in request order. The first error ends the stream.
async fn send_replies(
    mut in_flight: mpsc::Receiver<InFlightRenewal>,
    replies: &mpsc::Sender<Result<pb::LeaseKeepAliveResponse, Status>>,
) {
    while let Some(InFlightRenewal { header, id, pending }) = in_flight.recv().await {
        let reply = match pending.wait().await {
            Ok(ttl) => Ok(pb::LeaseKeepAliveResponse { header, id, ttl }),
            Err(error) => Err(status(error)),
        };
        let is_last = reply.is_err();
        if replies.send(reply).await.is_err() || is_last {
            return;
        }
    }
}

pub(crate) struct LeaseService {
    node: Node,
    lessor: Lessor,
}

impl LeaseService {
    pub(crate) fn new(node: Node, lessor: Lessor) -> LeaseService {
        LeaseService { node, lessor }
    }

    /// Returns the keys of a lease. Fails unless the caller may read all of them.
    async fn readable_keys_of(&self, id: i64, credential: &Credential) -> Result<Vec<bytes::Bytes>, Status> {
        loop {
            // Users and roles may change while the keys are read. The check is then repeated, so that
            // the permissions and the keys come from the same state.
            let caller = self.node.caller(credential).await.map_err(status)?;
            let keys = self.keys_of(id).unwrap_or_default();
            for key in &keys {
                caller
                    .check_read(&KeyRange::single(key.clone()))
                    .map_err(status)?;
            }
            if caller.is_auth_unchanged() {
                return Ok(keys);
            }
        }
    }

    /// Returns the keys that are attached to a lease, or `None` if the lease does not exist.
    fn keys_of(&self, id: i64) -> Option<Vec<bytes::Bytes>> {
        let keys = self.node.shared.store().leases().get(id)?.keys.clone();
        Some(keys.into_iter().collect())
    }
}

/// Checks that the stream's caller may renew a lease. It runs for every renewal, because a stream can outlive
/// permissions and tokens.
async fn authorize_renewal(node: &Node, credential: &Credential, id: i64) -> Result<(), OpError> {
    node.check_leases_not_reserved(credential, &[id]).await?;
    let caller = node.caller(credential).await?;
    caller.check_renew_lease(node.shared.store().leases(), id)
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_authenticated().map_err(status)?;
        // A grant adds no bytes to the quota, but is refused once the store is full.
        self.node.check_space_for(&credential, 0).await.map_err(status)?;

        let mut message = request.into_inner();
        if message.ttl > chainfire_core::MAX_LEASE_TTL_S {
            return Err(status(OpError::LeaseTtlTooLarge));
        }
        message.ttl = message.ttl.max(self.node.config.min_lease_ttl_s());
        // With id 0, the client leaves the choice of the id to the server.
        let generate_id = message.id == 0;
        loop {
            if generate_id {
                message.id = credential.access().new_lease_id();
            }
            match self.node.propose_for(&caller, LogBody::Grant(message)).await {
                Ok(ReplyBody::Granted(mut reply)) => {
                    self.node.fill_header(&mut reply.header);
                    return Ok(Response::new(reply));
                }
                Ok(_) => {
                    return Err(unexpected_reply());
                }
                // The generated id is already in use; retry with another.
                Err(OpError::LeaseExists) if generate_id => {}
                Err(error) => return Err(status(error)),
            }
        }
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_authenticated().map_err(status)?;
        let message = request.into_inner();
        self.node
            .check_leases_not_reserved(&credential, &[message.id])
            .await
            .map_err(status)?;
        // Revoking a lease deletes its keys, so the caller needs write permission on all of them.
        for key in self.keys_of(message.id).unwrap_or_default() {
            caller
                .check_propose_write(&KeyRange::single(key))
                .map_err(status)?;
        }
        let command = LogBody::Revoke(message);
        let reply = self.node.propose_for(&caller, command).await.map_err(status)?;
        let ReplyBody::Done(revision) = reply else {
            return Err(unexpected_reply());
        };
        Ok(Response::new(pb::LeaseRevokeResponse {
            header: self.node.header_at(revision),
        }))
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        self.node.require_leader(request.metadata())?;
        let credential = Credential::from_request(&request);
        credential.access().check_known_identity().map_err(status)?;
        // Resolves only if the client requires a leader and this member has been without one for too long.
        let leader_lost = self.node.clone().leader_lost(requires_leader(request.metadata()));
        let requests = request.into_inner();
        let (replies, stream) = mpsc::channel(REPLY_QUEUE_CAPACITY);
        let node = self.node.clone();
        let lessor = self.lessor.clone();
        let stop = self.node.tasks.clone();
        self.node
            .tasks
            .spawn("lease keep-alive stream", Kind::Background, async move {
                let (in_flight, in_flight_rx) = mpsc::channel(MAX_IN_FLIGHT_RENEWALS);
                // Pending responses are still sent after the client closes its side of the stream.
                let serve = async {
                    tokio::join!(
                        submit_renewals(node, lessor, credential, requests, in_flight),
                        send_replies(in_flight_rx, &replies)
                    );
                };
                let error = tokio::select! {
                    () = serve => return Ok(()),
                    () = stop.stopping() => OpError::Stopped,
                    () = leader_lost => OpError::NoLeader,
                    () = replies.closed() => return Ok(()),
                };
                // If the client's queue is full, the stream ends without the error.
                let _ = replies.try_send(Err(status(error)));
                Ok(())
            });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let credential = Credential::from_request(&request);
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_authenticated().map_err(status)?;
        let message = request.into_inner();
        self.node
            .check_leases_not_reserved(&credential, &[message.id])
            .await
            .map_err(status)?;
        let remaining_ttl = self.lessor.remaining(message.id).await.map_err(status)?;
        // The leader's response may be newer than this member's state.
        self.node.read_barrier().await.map_err(status)?;
        let granted_ttl = self
            .node
            .shared
            .store()
            .leases()
            .get(message.id)
            .map(|lease| lease.ttl_s);
        let lease_exists = granted_ttl.is_some();
        let mut reply = pb::LeaseTimeToLiveResponse {
            header: self.node.header(),
            id: message.id,
            ttl: if lease_exists {
                remaining_ttl
            } else {
                TTL_IF_MISSING
            },
            granted_ttl: granted_ttl.unwrap_or(0),
            keys: Vec::new(),
        };
        if message.keys {
            reply.keys = self.readable_keys_of(message.id, &credential).await?;
        }
        Ok(Response::new(reply))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let credential = Credential::from_request(&request);
        credential.access().check_known_identity().map_err(status)?;
        self.node.read_barrier().await.map_err(status)?;
        // Repeat if auth changes between resolving the caller and reading the leases.
        let leases = loop {
            let caller = self.node.caller(&credential).await.map_err(status)?;
            let leases = self.node.shared.store().leases().clone();
            // As in etcd, the whole request fails if the caller may not read some key of some lease.
            caller.check_list_leases(&leases).map_err(status)?;
            if caller.is_auth_unchanged() {
                let all_leases = leases.iter();
                let visible = all_leases.filter(|(id, lease)| credential.access().can_list_lease(*id, lease));
                break visible.map(|(id, _)| pb::LeaseStatus { id }).collect();
            }
        };
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: self.node.header(),
            leases,
        }))
    }
}
