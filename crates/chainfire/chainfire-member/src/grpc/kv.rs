//! etcd's KV service. The member that receives a read serves it after a read barrier; writes go through the
//! Raft log.
//!
//! A *read barrier* waits until this member has applied every write that was acknowledged before it.
//!
//! A request is authorized in two steps. `credential.access()` is the connection's entry in a fixed access
//! table, which can reject a request without waiting. `node.caller()` then resolves the etcd user, whose
//! roles are replicated state. For a write, the state machine checks those roles when it applies the entry.

use std::pin::Pin;

use chainfire_client::wire::etcdserverpb::{self as pb, kv_server::Kv};
use chainfire_core::{KeyRange, Op, OpError, Store, StoreFailure, Txn, TxnOutcome, check};
use prost::Message;
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use crate::{
    auth::{Credential, local_user::leases_in},
    grpc::{range_stream, slow::SlowRequestTimer},
    node::Node,
    state::{
        convert,
        error::StorageError,
        record::{LogBody, ReplyBody},
        storage::EngineStore,
    },
    status::{status, storage_status},
};

pub(crate) struct KvService {
    node: Node,
}

impl KvService {
    pub(crate) fn new(node: Node) -> KvService {
        KvService { node }
    }

    /// Fails if the client requires a leader and there is none. Otherwise returns the handler's arguments.
    fn admit<T>(&self, request: &Request<T>) -> Result<(Node, Credential), Status> {
        self.node.require_leader(request.metadata())?;
        Ok((self.node.clone(), Credential::from_request(request)))
    }
}

/// The error for a reply whose type does not match the command, which indicates a bug.
pub(super) fn unexpected_reply() -> Status {
    Status::internal("the state machine returned an unexpected response")
}

/// Whether the transaction has only serializable reads, which may be served from possibly stale local state.
fn is_serializable(txn: &pb::TxnRequest) -> bool {
    use pb::request_op::Request as R;
    txn.success
        .iter()
        .chain(&txn.failure)
        .all(|op| match &op.request {
            Some(R::RequestRange(range)) => range.serializable,
            Some(R::RequestTxn(txn)) => is_serializable(txn),
            _ => false,
        })
}

/// Whether either branch has a put, and so needs free space. Deletes must work even in a full store.
fn contains_put(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(txn) => contains_put(txn),
        Op::Range(_) | Op::Delete(_) | Op::Unset => false,
    })
}

pub(super) async fn range(
    node: Node,
    credential: Credential,
    message: pb::RangeRequest,
) -> Result<pb::RangeResponse, Status> {
    let _timer = SlowRequestTimer::start(&node, "range", &message.key);
    let serializable = message.serializable;
    let range = convert::range(message).map_err(status)?;
    check::range(&range).map_err(status)?;
    credential.access().check_read(&range.keys).map_err(status)?;
    if !serializable {
        if node.is_learner() {
            return Err(status(OpError::NotSupportedForLearner));
        }
        node.read_barrier().await.map_err(status)?;
    }
    let outcome = loop {
        // Authorize after the barrier, and repeat the read if auth changes meanwhile, so that the permissions
        // checked are those of the state that is read.
        let caller = node.caller(&credential).await.map_err(status)?;
        caller.check_read(&range.keys).map_err(status)?;
        let outcome = node.read(&range).await?;
        if caller.is_auth_unchanged() {
            break outcome;
        }
    };
    let mut reply = convert::range_reply(outcome);
    node.fill_header(&mut reply.header);
    Ok(reply)
}

pub(super) async fn put(
    node: Node,
    credential: Credential,
    message: pb::PutRequest,
) -> Result<pb::PutResponse, Status> {
    let _timer = SlowRequestTimer::start(&node, "put", &message.key);
    check::put(&convert::put(message.clone())).map_err(status)?;

    let caller = node.caller(&credential).await.map_err(status)?;
    caller
        .check_propose_write(&KeyRange::single(message.key.clone()))
        .map_err(status)?;
    node.check_leases_not_reserved(&credential, &[message.lease])
        .await
        .map_err(status)?;
    let _admitted = node
        .check_space_for(&credential, message.encoded_len())
        .await
        .map_err(status)?;

    let command = LogBody::Put(message);
    let reply = node.propose_for(&caller, command).await.map_err(status)?;
    let ReplyBody::Put(mut reply) = reply else {
        return Err(unexpected_reply());
    };
    node.fill_header(&mut reply.header);
    Ok(reply)
}

pub(super) async fn delete_range(
    node: Node,
    credential: Credential,
    message: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, Status> {
    let _timer = SlowRequestTimer::start(&node, "delete_range", &message.key);
    let delete = convert::delete(message.clone());
    check::delete(&delete).map_err(status)?;
    let caller = node.caller(&credential).await.map_err(status)?;
    caller.check_propose_write(&delete.keys).map_err(status)?;
    let command = LogBody::Delete(message);
    let reply = node.propose_for(&caller, command).await.map_err(status)?;
    let ReplyBody::Delete(mut reply) = reply else {
        return Err(unexpected_reply());
    };
    node.fill_header(&mut reply.header);
    Ok(reply)
}

pub(super) async fn txn(
    node: Node,
    credential: Credential,
    message: pb::TxnRequest,
) -> Result<pb::TxnResponse, Status> {
    let first_compare_key = message.compare.first().map(|compare| compare.key.clone());
    let _timer = SlowRequestTimer::start(&node, "txn", &first_compare_key.unwrap_or_default());
    let txn = convert::txn(message.clone()).map_err(status)?;
    check::txn_with_limit(&txn, node.config.max_txn_ops).map_err(status)?;
    credential.access().check_txn(&txn).map_err(status)?;

    let mut reply = if txn.is_read_only() {
        node.shared.activity.txns.inc();
        if !is_serializable(&message) {
            node.read_barrier().await.map_err(status)?;
        }
        read_txn(&node, &credential, &txn).await?
    } else {
        propose_txn(&node, &credential, &txn, message).await?
    };
    node.fill_header(&mut reply.header);
    Ok(reply)
}

enum TxnRead {
    /// A small transaction has run under the store's lock.
    Done(Result<TxnOutcome, StoreFailure<StorageError>>),
    /// A large one must run on this copy of the store.
    Large(Box<Store<EngineStore>>),
}

/// Runs a read-only transaction on this member's state.
async fn read_txn(node: &Node, credential: &Credential, txn: &Txn) -> Result<pb::TxnResponse, Status> {
    // As in `range`, repeat the read if auth changes meanwhile.
    let outcome = loop {
        let caller = node.caller(credential).await.map_err(status)?;
        let read = {
            let store = node.shared.store();
            caller.check_txn(store.leases(), txn).map_err(status)?;
            if store.is_large_txn(txn) {
                TxnRead::Large(Box::new(store.clone()))
            } else {
                TxnRead::Done(store.read_txn(txn))
            }
        };
        let outcome = match read {
            TxnRead::Done(outcome) => outcome,
            TxnRead::Large(store) => {
                let compacted = store.compacted();
                let txn = txn.clone();
                let outcome = node.scan(move |_| Ok(store.read_txn(&txn))).await?;
                // A compaction may have removed versions that the copy refers to.
                if node.shared.store().compacted() != compacted {
                    continue;
                }
                outcome
            }
        };
        if caller.is_auth_unchanged() {
            break outcome;
        }
    };
    let outcome = outcome.map_err(|failure| match failure {
        StoreFailure::Refused(error) => status(error),
        StoreFailure::Storage(error) => storage_status(&error),
    })?;
    Ok(convert::txn_reply(outcome))
}

/// Replicates a transaction that is not read-only. `txn` is the converted form of `message`.
async fn propose_txn(
    node: &Node,
    credential: &Credential,
    txn: &Txn,
    message: pb::TxnRequest,
) -> Result<pb::TxnResponse, Status> {
    let caller = node.caller(credential).await.map_err(status)?;
    caller.check_propose_txn(txn).map_err(status)?;
    let mut _admitted = None;
    if contains_put(txn) {
        node.check_leases_not_reserved(credential, &leases_in(txn))
            .await
            .map_err(status)?;
        _admitted = node
            .check_space_for(credential, message.encoded_len())
            .await
            .map_err(status)?;
    }
    let command = LogBody::Txn(message);
    let reply = node.propose_for(&caller, command).await.map_err(status)?;
    let ReplyBody::Txn(reply) = reply else {
        return Err(unexpected_reply());
    };
    Ok(reply)
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let (node, credential) = self.admit(&request)?;
        range(node, credential, request.into_inner())
            .await
            .map(Response::new)
    }

    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        self.node.require_leader(request.metadata())?;
        let credential = Credential::from_request(&request);
        let message = request.into_inner();
        let serializable = message.serializable;
        let range = range_stream::check(message)?;
        credential.access().check_read(&range.keys).map_err(status)?;
        if !serializable {
            self.node.read_barrier().await.map_err(status)?;
        }
        let caller = self.node.caller(&credential).await.map_err(status)?;
        caller.check_read(&range.keys).map_err(status)?;
        Ok(Response::new(Box::pin(range_stream::start(
            &self.node, caller, range,
        ))))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let (node, credential) = self.admit(&request)?;
        put(node, credential, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (node, credential) = self.admit(&request)?;
        delete_range(node, credential, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let (node, credential) = self.admit(&request)?;
        txn(node, credential, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        self.node.require_leader(request.metadata())?;
        let caller = self
            .node
            .current_caller(&Credential::from_request(&request))
            .await
            .map_err(status)?;
        caller.check_admin().map_err(status)?;

        let message = request.into_inner();
        let compact_revision = message.revision;
        let physical = message.physical;
        let command = LogBody::Compact(message);
        let reply = self.node.propose_for(&caller, command).await.map_err(status)?;
        let ReplyBody::Done(revision) = reply else {
            return Err(unexpected_reply());
        };
        // A physical compaction responds only once the old versions are deleted from storage.
        if physical {
            self.node
                .wait_until_reclaimed(compact_revision)
                .await
                .map_err(status)?;
        }
        Ok(Response::new(pb::CompactionResponse {
            header: self.node.header_at(revision),
        }))
    }
}
