//! The RPC handlers of kvproto's `Tikv` service, for API V2 keys. Each handler calls into [`crate::raw`] or
//! [`crate::txn`] and builds the response. Requests arrive through [`crate::version1`].

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use hearth_service::clock::{now_ms, now_s};
use tonic::{Request, Response, Status};

use crate::raw;
use crate::refused::Refused;
use crate::store::{Refusal, Store};
use crate::{checksum, split_request, txn, txn_service};

/// Maximum number of keys in one batch request.
const MAX_BATCH_KEYS: usize = 65_536;

/// The client-facing service. Clones share the store.
#[derive(Clone)]
pub(crate) struct TikvService {
    pub(crate) store: Store,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl TikvService {
    pub(crate) fn access<T>(&self, request: &Request<T>) -> Result<Access, Status> {
        self.store.rules.access(request.extensions())
    }
}

/// Builds a response of the type `kv::$response` from a handler's result. On success, `$reply` builds the
/// response from `$value`. A region error goes into the `region_error` field, which tells the client to
/// refresh its routing.
macro_rules! respond {
    ($outcome:expr, $response:ident, |$value:pat_param| $reply:expr) => {
        match $outcome {
            Ok($value) => Ok(Response::new($reply)),
            Err(Refusal::Region(error)) => Ok(Response::new(kv::$response {
                region_error: Some(*error),
                ..Default::default()
            })),
            Err(Refusal::LimitReached(reason)) => Ok(Response::new(kv::$response::refused(reason))),
            Err(Refusal::Status(status)) => Err(status),
        }
    };
}

fn check_batch(count: usize) -> Result<(), Status> {
    if count > MAX_BATCH_KEYS {
        return Err(Status::invalid_argument(format!(
            "more than {MAX_BATCH_KEYS} keys; send fewer at once"
        )));
    }
    Ok(())
}

/// Rejects all column families except the default one, because API V2 has no others.
fn check_cf(cf: &str) -> Result<(), Status> {
    match cf {
        "" | "default" => Ok(()),
        other => Err(Status::invalid_argument(format!(
            "there is no column family `{other}`; leave it out"
        ))),
    }
}

/// Returns the key, value and TTL of each pair in a batch. `request.ttls` has one TTL per pair or one for all
/// pairs. If it is empty, `request.ttl` applies to all pairs.
fn with_ttls(request: &kv::RawBatchPutRequest) -> Result<Vec<(Bytes, Bytes, u64)>, Status> {
    let ttls = &request.ttls;
    let pairs = &request.pairs;
    if ttls.len() > 1 && ttls.len() != pairs.len() {
        return Err(Status::invalid_argument(
            "send one TTL per pair, one for all pairs, or none",
        ));
    }
    let common_ttl = ttls.first().copied().unwrap_or(request.ttl);
    let with_ttl = |(index, pair): (usize, &kv::KvPair)| {
        let ttl = ttls.get(index).copied().unwrap_or(common_ttl);
        (pair.key.clone(), pair.value.clone(), ttl)
    };
    Ok(pairs.iter().enumerate().map(with_ttl).collect())
}

impl TikvService {
    pub(crate) async fn raw_get(&self, request: Request<kv::RawGetRequest>) -> RpcResult<kv::RawGetResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        let result = raw::get(&self.store, &access, request.context.as_ref(), &request.key).await;
        respond!(result, RawGetResponse, |value| kv::RawGetResponse {
            not_found: value.is_none(),
            value: value.map(|v| v.value).unwrap_or_default(),
            ..Default::default()
        })
    }

    pub(crate) async fn raw_batch_get(
        &self,
        request: Request<kv::RawBatchGetRequest>,
    ) -> RpcResult<kv::RawBatchGetResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        check_batch(request.keys.len())?;
        let result = raw::batch_get(&self.store, &access, &request).await;
        respond!(result, RawBatchGetResponse, |pairs| kv::RawBatchGetResponse {
            pairs,
            ..Default::default()
        })
    }

    pub(crate) async fn raw_put(&self, request: Request<kv::RawPutRequest>) -> RpcResult<kv::RawPutResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        let puts = vec![(request.key, request.value, request.ttl)];
        let deletes = Vec::new();
        let result = raw::write(&self.store, &access, request.context.as_ref(), deletes, puts).await;
        respond!(result, RawPutResponse, |()| kv::RawPutResponse::default())
    }

    pub(crate) async fn raw_batch_put(
        &self,
        request: Request<kv::RawBatchPutRequest>,
    ) -> RpcResult<kv::RawBatchPutResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        check_batch(request.pairs.len())?;
        let puts = with_ttls(&request)?;
        let deletes = Vec::new();
        let result = raw::write(&self.store, &access, request.context.as_ref(), deletes, puts).await;
        respond!(
            result,
            RawBatchPutResponse,
            |()| kv::RawBatchPutResponse::default()
        )
    }

    pub(crate) async fn raw_delete(
        &self,
        request: Request<kv::RawDeleteRequest>,
    ) -> RpcResult<kv::RawDeleteResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        let deletes = vec![request.key];
        let puts = Vec::new();
        let result = raw::write(&self.store, &access, request.context.as_ref(), deletes, puts).await;
        respond!(result, RawDeleteResponse, |()| kv::RawDeleteResponse::default())
    }

    pub(crate) async fn raw_batch_delete(
        &self,
        request: Request<kv::RawBatchDeleteRequest>,
    ) -> RpcResult<kv::RawBatchDeleteResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        check_batch(request.keys.len())?;
        let deletes = request.keys;
        let puts = Vec::new();
        let result = raw::write(&self.store, &access, request.context.as_ref(), deletes, puts).await;
        respond!(result, RawBatchDeleteResponse, |()| {
            kv::RawBatchDeleteResponse::default()
        })
    }

    pub(crate) async fn raw_scan(
        &self,
        request: Request<kv::RawScanRequest>,
    ) -> RpcResult<kv::RawScanResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        let result = raw::scan(&self.store, &access, request).await;
        respond!(result, RawScanResponse, |kvs| kv::RawScanResponse {
            kvs,
            ..Default::default()
        })
    }

    pub(crate) async fn raw_batch_scan(
        &self,
        request: Request<kv::RawBatchScanRequest>,
    ) -> RpcResult<kv::RawBatchScanResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        let result = raw::batch_scan(&self.store, &access, request).await;
        respond!(result, RawBatchScanResponse, |kvs| kv::RawBatchScanResponse {
            kvs,
            ..Default::default()
        })
    }

    pub(crate) async fn raw_delete_range(
        &self,
        request: Request<kv::RawDeleteRangeRequest>,
    ) -> RpcResult<kv::RawDeleteRangeResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        let result = raw::delete_range(&self.store, &access, &request).await;
        respond!(result, RawDeleteRangeResponse, |()| {
            kv::RawDeleteRangeResponse::default()
        })
    }

    pub(crate) async fn raw_get_key_ttl(
        &self,
        request: Request<kv::RawGetKeyTtlRequest>,
    ) -> RpcResult<kv::RawGetKeyTtlResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        // Read the clock before the value. With a later time, a live value could get a TTL of 0, which means
        // that it never expires.
        let now = now_s();
        let result = raw::get(&self.store, &access, request.context.as_ref(), &request.key).await;
        respond!(result, RawGetKeyTtlResponse, |value| kv::RawGetKeyTtlResponse {
            not_found: value.is_none(),
            ttl: value.map_or(0, |value| value.ttl_s(now)),
            ..Default::default()
        })
    }

    pub(crate) async fn raw_compare_and_swap(
        &self,
        request: Request<kv::RawCasRequest>,
    ) -> RpcResult<kv::RawCasResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_cf(&request.cf)?;
        let result = raw::compare_and_swap(&self.store, &access, request).await;
        respond!(result, RawCasResponse, |(succeed, previous)| kv::RawCasResponse {
            succeed,
            previous_not_exist: previous.is_none(),
            previous_value: previous.unwrap_or_default(),
            ..Default::default()
        })
    }

    pub(crate) async fn raw_checksum(
        &self,
        request: Request<kv::RawChecksumRequest>,
    ) -> RpcResult<kv::RawChecksumResponse> {
        let access = self.access(&request)?;
        let result = checksum::checksum(&self.store, &access, request.into_inner()).await;
        respond!(result, RawChecksumResponse, |response| response)
    }

    pub(crate) async fn split_region(
        &self,
        request: Request<kv::SplitRegionRequest>,
    ) -> RpcResult<kv::SplitRegionResponse> {
        let access = self.access(&request)?;
        let result = split_request::split(&self.store, &access, request.into_inner()).await;
        respond!(result, SplitRegionResponse, |response| response)
    }

    pub(crate) async fn kv_prewrite(
        &self,
        request: Request<kv::PrewriteRequest>,
    ) -> RpcResult<kv::PrewriteResponse> {
        let access = self.access(&request)?;
        let response = txn_service::prewrite(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_pessimistic_lock(
        &self,
        request: Request<kv::PessimisticLockRequest>,
    ) -> RpcResult<kv::PessimisticLockResponse> {
        let access = self.access(&request)?;
        let response = txn_service::pessimistic_lock(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_pessimistic_rollback(
        &self,
        request: Request<kv::PessimisticRollbackRequest>,
    ) -> RpcResult<kv::PessimisticRollbackResponse> {
        let access = self.access(&request)?;
        let response = txn_service::pessimistic_rollback(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_commit(
        &self,
        request: Request<kv::CommitRequest>,
    ) -> RpcResult<kv::CommitResponse> {
        let access = self.access(&request)?;
        let response = txn_service::commit(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_batch_rollback(
        &self,
        request: Request<kv::BatchRollbackRequest>,
    ) -> RpcResult<kv::BatchRollbackResponse> {
        let access = self.access(&request)?;
        let response = txn_service::rollback(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_cleanup(
        &self,
        request: Request<kv::CleanupRequest>,
    ) -> RpcResult<kv::CleanupResponse> {
        let access = self.access(&request)?;
        let response = txn_service::cleanup(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_txn_heart_beat(
        &self,
        request: Request<kv::TxnHeartBeatRequest>,
    ) -> RpcResult<kv::TxnHeartBeatResponse> {
        let access = self.access(&request)?;
        let response = txn_service::heart_beat(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_check_txn_status(
        &self,
        request: Request<kv::CheckTxnStatusRequest>,
    ) -> RpcResult<kv::CheckTxnStatusResponse> {
        let access = self.access(&request)?;
        let response = txn_service::check_status(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_check_secondary_locks(
        &self,
        request: Request<kv::CheckSecondaryLocksRequest>,
    ) -> RpcResult<kv::CheckSecondaryLocksResponse> {
        let access = self.access(&request)?;
        let response = txn_service::check_secondaries(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_resolve_lock(
        &self,
        request: Request<kv::ResolveLockRequest>,
    ) -> RpcResult<kv::ResolveLockResponse> {
        let access = self.access(&request)?;
        let response = txn_service::resolve(&self.store, &access, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    pub(crate) async fn kv_get(&self, request: Request<kv::GetRequest>) -> RpcResult<kv::GetResponse> {
        let access = self.access(&request)?;
        let result = txn::get(&self.store, &access, &request.into_inner()).await;
        respond!(result, GetResponse, |lookup| match lookup {
            Ok(value) => kv::GetResponse {
                not_found: value.is_none(),
                commit_ts: value.as_ref().map_or(0, |(_, commit_ts)| *commit_ts),
                value: value.map(|(value, _)| value).unwrap_or_default(),
                ..Default::default()
            },
            Err(error) => kv::GetResponse {
                error: Some(error),
                ..Default::default()
            },
        })
    }

    pub(crate) async fn kv_batch_get(
        &self,
        request: Request<kv::BatchGetRequest>,
    ) -> RpcResult<kv::BatchGetResponse> {
        let access = self.access(&request)?;
        let request = request.into_inner();
        check_batch(request.keys.len())?;
        let result = txn::batch_get(&self.store, &access, &request).await;
        respond!(result, BatchGetResponse, |pairs| kv::BatchGetResponse {
            pairs,
            ..Default::default()
        })
    }

    pub(crate) async fn kv_scan(&self, request: Request<kv::ScanRequest>) -> RpcResult<kv::ScanResponse> {
        let access = self.access(&request)?;
        let result = txn::scan(&self.store, &access, request.into_inner()).await;
        respond!(result, ScanResponse, |pairs| kv::ScanResponse {
            pairs,
            ..Default::default()
        })
    }

    pub(crate) async fn kv_scan_lock(
        &self,
        request: Request<kv::ScanLockRequest>,
    ) -> RpcResult<kv::ScanLockResponse> {
        let access = self.access(&request)?;
        let result = txn::scan_lock(&self.store, &access, request.into_inner()).await;
        respond!(result, ScanLockResponse, |locks| kv::ScanLockResponse {
            locks,
            ..Default::default()
        })
    }

    /// The slow score goes from 1 to 100, with one point for each 10 ms that a log sync takes beyond 100 ms.
    pub(crate) fn get_health_feedback(
        &self,
        request: &Request<kv::GetHealthFeedbackRequest>,
    ) -> RpcResult<kv::GetHealthFeedbackResponse> {
        self.access(request)?;
        let score = self.store.raft.sync_latency().as_millis().saturating_sub(100) / 10;
        Ok(Response::new(kv::GetHealthFeedbackResponse {
            region_error: None,
            health_feedback: Some(kv::HealthFeedback {
                store_id: self.store.id,
                feedback_seq_no: now_ms(),
                slow_score: i32::try_from(score).unwrap_or(i32::MAX).clamp(1, 100),
            }),
        }))
    }

    pub(crate) async fn kv_gc(&self, request: Request<kv::GcRequest>) -> RpcResult<kv::GcResponse> {
        // Only old clients call this. Ignoring it is safe, because stores garbage-collect up to the placement
        // driver's safe point.
        self.access(&request)?;
        Ok(Response::new(kv::GcResponse::default()))
    }

    pub(crate) async fn kv_delete_range(
        &self,
        request: Request<kv::DeleteRangeRequest>,
    ) -> RpcResult<kv::DeleteRangeResponse> {
        let access = self.access(&request)?;
        let result = txn::delete_range(&self.store, &access, &request.into_inner()).await;
        respond!(
            result,
            DeleteRangeResponse,
            |()| kv::DeleteRangeResponse::default()
        )
    }

    pub(crate) async fn unsafe_destroy_range(
        &self,
        request: Request<kv::UnsafeDestroyRangeRequest>,
    ) -> RpcResult<kv::UnsafeDestroyRangeResponse> {
        let access = self.access(&request)?;
        let result = txn::destroy_range(&self.store, &access, &request.into_inner()).await;
        respond!(result, UnsafeDestroyRangeResponse, |()| {
            kv::UnsafeDestroyRangeResponse::default()
        })
    }
}
