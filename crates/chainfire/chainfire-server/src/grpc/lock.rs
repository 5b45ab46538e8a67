//! etcd's v3lock service. The holder can use the response's revision, or the key's create revision, as its
//! fencing token (see docs/guides/locks.md).
//!
//! Each caller becomes a *candidate* by creating the key `NAME/LEASE`. The oldest key holds the lock.

use bytes::Bytes;
use chainfire_client::wire::{
    etcdserverpb::DeleteRangeRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock},
};
use hearth_service::tasks::Tasks;
use tonic::{Request, Response, Status, service::Routes};

use crate::grpc::{
    candidacy::{
        Candidate, WithdrawOnDrop, get_key_request, oldest_candidate_request, range_kvs, relay_status,
        session_lease, unknown_status,
    },
    local::LocalServices,
};

/// The Lock service of a member.
pub(crate) struct LockService {
    routes: Routes,
    tasks: Tasks,
}

impl LockService {
    pub(crate) fn new(routes: &Routes, tasks: &Tasks) -> LockService {
        LockService {
            routes: routes.clone(),
            tasks: tasks.clone(),
        }
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let local = LocalServices::for_request(&self.routes, &request);
        let LockRequest { name, lease } = request.into_inner();
        let lease = session_lease(&local, lease).await?;
        let holder_read = Some(oldest_candidate_request(&name));
        let (candidate, reply) = Candidate::enter(local, &name, lease, Bytes::new(), holder_read).await?;
        // The transaction's second response answers `holder_read`.
        let holder = range_kvs(reply.responses.get(1)).first();
        let is_first_in_queue = holder.is_none_or(|holder| holder.create_revision == candidate.revision);
        if is_first_in_queue {
            return Ok(Response::new(LockResponse {
                header: reply.header,
                key: candidate.key,
            }));
        }
        let withdraw_guard = WithdrawOnDrop::new(&candidate, &self.tasks);
        candidate.wait(&name).await?;
        // The lease may have expired during the wait, so check that our key still exists.
        let own_key = candidate.local.kv().range(get_key_request(&candidate.key)).await;
        let own_key = own_key.map_err(relay_status)?.into_inner();
        withdraw_guard.disarm();
        if own_key.kvs.is_empty() {
            return Err(unknown_status("mutex: session is expired"));
        }
        Ok(Response::new(LockResponse {
            header: own_key.header,
            key: candidate.key,
        }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let local = LocalServices::for_request(&self.routes, &request);
        let delete = DeleteRangeRequest {
            key: request.into_inner().key,
            ..Default::default()
        };
        let reply = local.kv().delete_range(delete).await.map_err(relay_status)?;
        Ok(Response::new(UnlockResponse {
            header: reply.into_inner().header,
        }))
    }
}
