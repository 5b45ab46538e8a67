//! What TiKV's transactional client for Go asks of the etcd that it expects on this port: the safe point, under the key where
//! TiDB keeps it. Without an answer the client refuses to read after two minutes.

use std::pin::Pin;
use std::sync::Arc;

use chainfire_client::wire::etcdserverpb::kv_server::Kv;
use chainfire_client::wire::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use chainfire_client::wire::mvccpb::KeyValue;
use flaredb_core::access::Grants;
use futures::Stream;
use tonic::{Request, Response, Status};

use crate::gc;
use crate::leader::Shared;
use crate::pd::access;

/// The safe point as decimal text.
const SAFE_POINT: &[u8] = b"/tidb/store/gcworker/saved_safe_point";

/// Serves whoever gets in; each sees the safe point of what it reaches.
pub(crate) struct EtcdService {
    pub(crate) shared: Shared,
    pub(crate) grants: Arc<Grants>,
}

fn elsewhere() -> Status {
    Status::unimplemented("the placement driver does not store client data; use Chainfire for the etcd API")
}

#[tonic::async_trait]
impl Kv for EtcdService {
    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let of = gc::reached(access(&self.shared, &self.grants, &request)?);
        let safe_point = gc::safe_point(&self.shared.term()?.cluster(), of.as_deref());
        let asked = request.into_inner();
        if asked.key != SAFE_POINT || !asked.range_end.is_empty() {
            return Ok(Response::new(RangeResponse::default()));
        }
        let pair = KeyValue {
            key: asked.key,
            value: safe_point.to_string().into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            ..KeyValue::default()
        };
        Ok(Response::new(RangeResponse {
            kvs: vec![pair],
            count: 1,
            ..RangeResponse::default()
        }))
    }

    async fn range_stream(
        &self,
        _request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(elsewhere())
    }

    async fn put(&self, _request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        Err(elsewhere())
    }

    async fn delete_range(
        &self,
        _request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        Err(elsewhere())
    }

    async fn txn(&self, _request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        Err(elsewhere())
    }

    async fn compact(
        &self,
        _request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        Err(elsewhere())
    }
}
