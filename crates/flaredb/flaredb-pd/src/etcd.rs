//! The minimal etcd API that TiKV's transactional Go client expects on the placement driver's port.
//!
//! The client polls the GC safe point under the key where TiDB stores it, and refuses to read after two
//! minutes without a response. It also refreshes the member list.

use std::pin::Pin;

use chainfire_client::wire::etcdserverpb::cluster_server::Cluster;
use chainfire_client::wire::etcdserverpb::kv_server::Kv;
use chainfire_client::wire::etcdserverpb::{
    self as pb, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use chainfire_client::wire::mvccpb::KeyValue;
use futures::Stream;
use tonic::{Request, Response, Status};

use crate::pd::{PdService, scheme};
use crate::{gc, storage};

/// The key of the safe point. Its value is a decimal number.
const SAFE_POINT_KEY: &[u8] = b"/tidb/store/gcworker/saved_safe_point";

/// Serves any authenticated client. Each client sees the safe point of the keyspaces that it may access.
#[derive(Clone)]
pub(crate) struct EtcdService(pub(crate) PdService);

fn unsupported() -> Status {
    Status::unimplemented("the placement driver does not store client data; use Chainfire for the etcd API")
}

#[tonic::async_trait]
impl Kv for EtcdService {
    type RangeStreamStream = Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let PdService { shared, client, .. } = &self.0;
        let safe_point = match shared.term() {
            Ok(term) => {
                let keyspaces = gc::accessible_keyspaces(self.0.access(request.extensions())?);
                gc::safe_point(&term.cluster(), keyspaces.as_deref())
            }
            // This placement driver is a follower. etcd clients query every member in turn, so it must
            // respond too. It reads the safe point common to all keyspaces, which is a lower bound for each
            // of them.
            Err(_) => {
                self.0.check_access_as_follower(request.extensions()).await?;
                let stored = storage::safe_point(client).await;
                stored.map_err(|error| Status::unavailable(error.to_string()))?
            }
        };
        let range_request = request.into_inner();
        if range_request.key != SAFE_POINT_KEY || !range_request.range_end.is_empty() {
            return Ok(Response::new(RangeResponse::default()));
        }
        let pair = KeyValue {
            key: range_request.key,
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
        Err(unsupported())
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (_, caller, put) = request.into_parts();
        if put.key != SAFE_POINT_KEY {
            return Err(unsupported());
        }
        let target = str::from_utf8(&put.value)
            .ok()
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| Status::invalid_argument("the safe point must be a decimal timestamp"))?;
        // Without a scope, the safe point advances in every keyspace that the caller may access.
        let keyspace_scope = None;
        self.0.advance(&caller, keyspace_scope, target).await?;
        Ok(Response::new(PutResponse::default()))
    }

    async fn delete_range(
        &self,
        _request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        Err(unsupported())
    }

    async fn txn(&self, _request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        Err(unsupported())
    }

    async fn compact(
        &self,
        _request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        Err(unsupported())
    }
}

#[tonic::async_trait]
impl Cluster for EtcdService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let membership = self.0.members().await?;
        let serving = membership.serving(scheme(request.extensions()), self.0.api);
        let members = serving.into_iter().map(|(member, url)| pb::Member {
            id: member.id(),
            name: member.name.clone(),
            client_ur_ls: vec![url],
            ..Default::default()
        });
        Ok(Response::new(pb::MemberListResponse {
            header: Some(pb::ResponseHeader::default()),
            members: members.collect(),
        }))
    }

    async fn member_add(
        &self,
        _request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        Err(unsupported())
    }

    async fn member_remove(
        &self,
        _request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        Err(unsupported())
    }

    async fn member_update(
        &self,
        _request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        Err(unsupported())
    }

    async fn member_promote(
        &self,
        _request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        Err(unsupported())
    }
}
