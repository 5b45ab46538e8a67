//! etcd's v3election service.
//!
//! Each candidate is a key `NAME/LEASE`, and the oldest key is the leader. To *proclaim* is to change the
//! value of that key.
//!
//! The service is a client of this member's own KV, Lease and Watch services, which it calls in-process
//! through [`LocalServices`].

use std::pin::Pin;

use bytes::Bytes;
use chainfire_client::wire::{
    etcdserverpb::{self as pb, request_op::Request as Op},
    mvccpb::{KeyValue, event::EventType},
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
        ProclaimResponse, ResignRequest, ResignResponse, election_server::Election,
    },
};
use hearth_service::tasks::{Kind, Tasks};
use tokio::sync::mpsc;
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, service::Routes};

use crate::grpc::{
    candidacy::{
        Candidate, WithdrawOnDrop, candidate_range, created_at, next_watch_response,
        oldest_candidate_request, op, range_kvs, relay_status, revision_of, session_lease, unknown_status,
        watch,
    },
    local::LocalServices,
};

/// Number of leader updates buffered for a slow observer.
const OBSERVER_QUEUE_CAPACITY: usize = 16;

const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const MISSING_LEADER_FIELD: &str = "\"leader\" field must be provided";

/// The Election service of a member.
pub(crate) struct ElectionService {
    routes: Routes,
    tasks: Tasks,
}

impl ElectionService {
    pub(crate) fn new(routes: &Routes, tasks: &Tasks) -> ElectionService {
        ElectionService {
            routes: routes.clone(),
            tasks: tasks.clone(),
        }
    }
}

/// Builds the candidate that the caller's `LeaderKey` refers to. It does not verify that this candidate is
/// the leader.
async fn candidate_from_leader_key(
    local: LocalServices,
    leader: Option<LeaderKey>,
) -> Result<Candidate, Status> {
    let leader = leader.ok_or_else(|| unknown_status(MISSING_LEADER_FIELD))?;
    let lease = session_lease(&local, leader.lease).await?;
    Ok(Candidate {
        local,
        key: leader.key,
        revision: leader.rev,
        lease,
    })
}

/// Updates a candidate's value, provided that its key still has the same create revision.
async fn update_value(candidate: &Candidate, value: Bytes) -> Result<pb::TxnResponse, Status> {
    let put = pb::PutRequest {
        key: candidate.key.clone(),
        value,
        lease: candidate.lease,
        ..Default::default()
    };
    let txn = pb::TxnRequest {
        compare: vec![created_at(&candidate.key, candidate.revision)],
        success: vec![op(Op::RequestPut(put))],
        failure: Vec::new(),
    };
    let reply = candidate
        .local
        .kv()
        .txn(txn)
        .await
        .map_err(relay_status)?
        .into_inner();
    if reply.succeeded {
        Ok(reply)
    } else {
        Err(unknown_status(NOT_LEADER))
    }
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let local = LocalServices::for_request(&self.routes, &request);
        let CampaignRequest { name, lease, value } = request.into_inner();
        let lease = session_lease(&local, lease).await?;
        let extra_read = None;
        let (candidate, reply) = Candidate::enter(local, &name, lease, value.clone(), extra_read).await?;
        let withdraw_guard = WithdrawOnDrop::new(&candidate, &self.tasks);
        // `enter` creates the candidate's key, or else reads the key that exists. A lease that is already a
        // candidate keeps its place in the queue, and takes the new value.
        let was_already_candidate = !reply.succeeded;
        let existing = range_kvs(reply.responses.first()).first();
        if was_already_candidate && existing.is_some_and(|existing| existing.value != value) {
            // On failure, dropping the guard withdraws the candidate.
            update_value(&candidate, value).await?;
        }
        // The guard is for a client that disconnects during the wait. If the wait fails, the key stays, so
        // the guard is disarmed before the error is returned.
        let wait_result = candidate.wait(&name).await;
        withdraw_guard.disarm();
        wait_result?;
        Ok(Response::new(CampaignResponse {
            header: reply.header,
            leader: Some(LeaderKey {
                name,
                key: candidate.key,
                rev: candidate.revision,
                lease,
            }),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let local = LocalServices::for_request(&self.routes, &request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let candidate = candidate_from_leader_key(local, leader).await?;
        let reply = update_value(&candidate, value).await?;
        Ok(Response::new(ProclaimResponse { header: reply.header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let local = LocalServices::for_request(&self.routes, &request);
        let reply = local
            .kv()
            .range(oldest_candidate_request(&request.into_inner().name))
            .await;
        let reply = reply.map_err(relay_status)?.into_inner();
        let kv = reply
            .kvs
            .into_iter()
            .next()
            .ok_or_else(|| unknown_status(NO_LEADER))?;
        Ok(Response::new(LeaderResponse {
            header: reply.header,
            kv: Some(kv),
        }))
    }

    type ObserveStream = Pin<Box<dyn Stream<Item = Result<LeaderResponse, Status>> + Send>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let local = LocalServices::for_request(&self.routes, &request);
        let name = request.into_inner().name;
        let (updates, stream) = mpsc::channel(OBSERVER_QUEUE_CAPACITY);
        self.tasks
            .spawn("election observer", Kind::Background, async move {
                let observer = Observer {
                    local,
                    name,
                    updates: updates.clone(),
                };
                // At shutdown the member ends the underlying watch, which ends the observer.
                let result = tokio::select! {
                    // The client has disconnected.
                    () = updates.closed() => return Ok(()),
                    result = observer.run() => result,
                };
                if let Err(error) = result {
                    let _ = updates.send(Err(error)).await;
                }
                Ok(())
            });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let local = LocalServices::for_request(&self.routes, &request);
        let candidate = candidate_from_leader_key(local, request.into_inner().leader).await?;
        let reply = candidate.withdraw().await?;
        Ok(Response::new(ResignResponse { header: reply.header }))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientState {
    Connected,
    Disconnected,
}

/// A leader's key and value, with the header of the response in which they were seen.
struct ObservedLeader {
    header: Option<pb::ResponseHeader>,
    kv: KeyValue,
}

/// Streams an election's current leader and all later leaders to one client.
struct Observer {
    local: LocalServices,
    name: Bytes,
    updates: mpsc::Sender<Result<LeaderResponse, Status>>,
}

impl Observer {
    /// Follows one leader after another, until the client disconnects.
    async fn run(&self) -> Result<(), Status> {
        loop {
            let Some(ObservedLeader { header, kv }) = self.find_leader().await? else {
                // A compaction interrupted the search, so start it again.
                continue;
            };
            let key = kv.key.clone();
            let next_revision = revision_of(header.as_ref()) + 1;
            let client = self.send_leader(header, kv).await;
            if client == ClientState::Disconnected {
                return Ok(());
            }
            let client = self.follow_leader(key, next_revision).await?;
            if client == ClientState::Disconnected {
                return Ok(());
            }
        }
    }

    /// Returns the current leader, or waits for one if the election has no candidate. Returns `None` if a
    /// compaction interrupts that wait.
    async fn find_leader(&self) -> Result<Option<ObservedLeader>, Status> {
        let reply = self.local.kv().range(oldest_candidate_request(&self.name)).await;
        let reply = reply.map_err(relay_status)?.into_inner();
        let header = reply.header;
        match reply.kvs.into_iter().next() {
            Some(kv) => Ok(Some(ObservedLeader { header, kv })),
            None => self.wait_for_candidate(revision_of(header.as_ref())).await,
        }
    }

    /// Waits for the first candidate of an empty election. Returns `None` if the revisions to watch have been
    /// compacted.
    async fn wait_for_candidate(&self, start_revision: i64) -> Result<Option<ObservedLeader>, Status> {
        let (key, range_end) = candidate_range(&self.name);
        let mut stream = watch(&self.local, key, range_end, start_revision).await?;
        while let Some(reply) = next_watch_response(&mut stream).await? {
            let put = reply
                .events
                .into_iter()
                .find(|event| event.r#type() == EventType::Put)
                .and_then(|event| event.kv);
            if let Some(kv) = put {
                // The response's header may be newer than this put. The caller follows the leader from the
                // header's revision on, and would skip the changes in between. So report the put's revision.
                let revision = kv.mod_revision;
                let header = reply
                    .header
                    .map(|header| pb::ResponseHeader { revision, ..header });
                return Ok(Some(ObservedLeader { header, kv }));
            }
        }
        Ok(None)
    }

    /// Sends each value that the leader proclaims, until its key is deleted, a compaction ends the watch, or
    /// the client disconnects.
    async fn follow_leader(&self, key: Bytes, start_revision: i64) -> Result<ClientState, Status> {
        let no_range_end = Bytes::new();
        let mut stream = watch(&self.local, key, no_range_end, start_revision).await?;
        while let Some(reply) = next_watch_response(&mut stream).await? {
            for event in reply.events {
                match (event.r#type(), event.kv) {
                    (EventType::Put, Some(kv)) => {
                        let client = self.send_leader(reply.header, kv).await;
                        if client == ClientState::Disconnected {
                            return Ok(ClientState::Disconnected);
                        }
                    }
                    // The leader's key was deleted.
                    _ => return Ok(ClientState::Connected),
                }
            }
        }
        Ok(ClientState::Connected)
    }

    async fn send_leader(&self, header: Option<pb::ResponseHeader>, kv: KeyValue) -> ClientState {
        let reply = LeaderResponse { header, kv: Some(kv) };
        match self.updates.send(Ok(reply)).await {
            Ok(()) => ClientState::Connected,
            Err(_) => ClientState::Disconnected,
        }
    }
}
