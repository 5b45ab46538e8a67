//! Implements kvproto's `Tikv` service for both API versions. V2 requests pass through unchanged. V1 clients
//! do not know about keyspaces, so the keyspace prefix is added to the keys of their requests and stripped
//! from the responses.
//!
//! The API version comes from the request's context, the key mode from the RPC, and the keyspace from the
//! client's certificate. None of them is inferred from the bytes of a key.

use std::pin::Pin;

use bytes::Bytes;
use flaredb_client::from_wire;
use flaredb_client::wire::deadlock::WaitForEntry;
use flaredb_client::wire::tikvpb::tikv_server::Tikv;
use flaredb_client::wire::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use flaredb_client::wire::{errorpb, kvrpcpb as kv, metapb};
use flaredb_core::codec::Codec;
use flaredb_core::keys::{self, KeyspaceId, Mode};
use futures::Stream;
use http::Extensions;
use tonic::{Request, Response, Status, Streaming};

use crate::fields::{Fields, unsupported};
use crate::refused::Refused;
use crate::service::TikvService;
use crate::{batch, split_request};

/// Wraps [`TikvService`] to validate requests and translate the keys of V1 clients.
#[derive(Clone)]
pub(crate) struct ApiV1Adapter(pub(crate) TikvService);

/// The keys that a V1 client sees: either the raw or the transactional keys of one keyspace.
#[derive(Clone, Copy)]
struct V1View {
    mode: Mode,
    keyspace: KeyspaceId,
}

/// Returns whether a request uses API V1. A request without a context does.
pub(crate) fn is_v1(context: Option<&kv::Context>) -> bool {
    context.is_none_or(|context| context.api_version < i32::from(kv::ApiVersion::V2))
}

/// A callback that is applied to the keys of a message.
type KeyVisitor<'a> = &'a mut dyn FnMut(&mut Bytes);

/// A message that contains keys.
trait Keys {
    /// Visits every key, including the bounds of ranges.
    fn for_each_key(&mut self, visit: KeyVisitor<'_>);

    /// Visits only the upper bounds of ranges. An empty upper bound means that the range is unbounded.
    fn for_each_range_end(&mut self, _visit: KeyVisitor<'_>) {}
}

impl Keys for Bytes {
    fn for_each_key(&mut self, visit: KeyVisitor<'_>) {
        visit(self);
    }

    fn for_each_range_end(&mut self, visit: KeyVisitor<'_>) {
        visit(self);
    }
}

impl<T: Keys> Keys for Vec<T> {
    fn for_each_key(&mut self, visit: KeyVisitor<'_>) {
        self.iter_mut().for_each(|item| item.for_each_key(visit));
    }
}

impl<T: Keys> Keys for Option<T> {
    fn for_each_key(&mut self, visit: KeyVisitor<'_>) {
        self.iter_mut().for_each(|item| item.for_each_key(visit));
    }
}

impl Keys for kv::RawBatchScanRequest {
    fn for_each_key(&mut self, visit: KeyVisitor<'_>) {
        self.ranges.for_each_key(visit);
    }

    fn for_each_range_end(&mut self, visit: KeyVisitor<'_>) {
        for range in &mut self.ranges {
            // A reverse scan covers `end_key..start_key`.
            let end = if self.reverse {
                &mut range.start_key
            } else {
                &mut range.end_key
            };
            visit(end);
        }
    }
}

impl Keys for kv::RawChecksumRequest {
    fn for_each_key(&mut self, visit: KeyVisitor<'_>) {
        self.ranges.for_each_key(visit);
    }

    fn for_each_range_end(&mut self, visit: KeyVisitor<'_>) {
        self.ranges.iter_mut().for_each(|range| visit(&mut range.end_key));
    }
}

/// Implements [`Keys`] for each message. An entry has one of three forms:
///
/// - `Message { a b };` has keys, or nested messages with keys, in the fields `a` and `b`.
/// - `Message { a b } up to b;` is also a range, whose upper bound is `b`.
/// - `Message { a b } up to b reversed a;` is a scan, whose upper bound is `a` if its `reverse` flag is set.
macro_rules! keys {
    ($($message:ty { $($field:ident)* } $(up to $end:ident $(reversed $reverse_end:ident)?)?;)*) => {
        $(impl Keys for $message {
            fn for_each_key(&mut self, visit: KeyVisitor<'_>) {
                // `visit` would otherwise be unused for a message without keys.
                let _ = &visit;
                $(self.$field.for_each_key(visit);)*
            }

            $(fn for_each_range_end(&mut self, visit: KeyVisitor<'_>) {
                // A reverse scan covers `end_key..start_key`.
                $(if self.reverse {
                    return self.$reverse_end.for_each_range_end(visit);
                })?
                self.$end.for_each_range_end(visit);
            })?
        })*
    };
}

keys! {
    kv::KvPair { key error };
    kv::Mutation { key };
    kv::LockInfo { primary_lock key secondaries shared_lock_infos };
    kv::KeyError { locked conflict already_exist deadlock commit_ts_expired txn_not_found assertion_failed
        primary_mismatch txn_lock_not_found };
    kv::WriteConflict { key primary };
    kv::AlreadyExist { key };
    kv::Deadlock { lock_key deadlock_key wait_chain };
    WaitForEntry { key };
    kv::CommitTsExpired { key };
    kv::TxnNotFound { primary_key };
    kv::AssertionFailed { key };
    kv::PrimaryMismatch { lock_info };
    kv::TxnLockNotFound { key };
    kv::SplitRegionRequest { split_keys };

    kv::RawGetRequest { key };
    kv::RawGetResponse {};
    kv::RawBatchGetRequest { keys };
    kv::RawBatchGetResponse { pairs };
    kv::RawPutRequest { key };
    kv::RawPutResponse {};
    kv::RawBatchPutRequest { pairs };
    kv::RawBatchPutResponse {};
    kv::RawDeleteRequest { key };
    kv::RawDeleteResponse {};
    kv::RawBatchDeleteRequest { keys };
    kv::RawBatchDeleteResponse {};
    kv::RawScanRequest { start_key end_key } up to end_key reversed start_key;
    kv::RawScanResponse { kvs };
    kv::KeyRange { start_key end_key };
    kv::RawBatchScanResponse { kvs };
    kv::RawDeleteRangeRequest { start_key end_key } up to end_key;
    kv::RawDeleteRangeResponse {};
    kv::RawGetKeyTtlRequest { key };
    kv::RawGetKeyTtlResponse {};
    kv::RawCasRequest { key };
    kv::RawCasResponse {};
    kv::RawChecksumResponse {};

    kv::GetRequest { key };
    kv::GetResponse { error };
    kv::ScanRequest { start_key end_key } up to end_key reversed start_key;
    kv::ScanResponse { pairs error };
    kv::BatchGetRequest { keys };
    kv::BatchGetResponse { pairs error };
    kv::PrewriteRequest { mutations primary_lock secondaries };
    kv::PrewriteResponse { errors };
    kv::PessimisticLockRequest { mutations primary_lock };
    kv::PessimisticLockResponse { errors };
    kv::PessimisticRollbackRequest { keys };
    kv::PessimisticRollbackResponse { errors };
    kv::CommitRequest { keys };
    kv::CommitResponse { error };
    kv::BatchRollbackRequest { keys };
    kv::BatchRollbackResponse { error };
    kv::CleanupRequest { key };
    kv::CleanupResponse { error };
    kv::TxnHeartBeatRequest { primary_lock };
    kv::TxnHeartBeatResponse { error };
    kv::CheckTxnStatusRequest { primary_key };
    kv::CheckTxnStatusResponse { error lock_info };
    kv::CheckSecondaryLocksRequest { keys };
    kv::CheckSecondaryLocksResponse { error locks };
    kv::ResolveLockRequest { keys };
    kv::ResolveLockResponse { error };
    kv::ScanLockRequest { start_key end_key } up to end_key;
    kv::ScanLockResponse { error locks };
    kv::GcRequest {};
    kv::GcResponse { error };
    kv::DeleteRangeRequest { start_key end_key } up to end_key;
    kv::DeleteRangeResponse {};
    kv::UnsafeDestroyRangeRequest { start_key end_key } up to end_key;
    kv::UnsafeDestroyRangeResponse {};
}

impl V1View {
    /// Adds the keyspace prefix to a request's keys. Unbounded ranges are limited to the end of the keyspace.
    fn translate_request(self, request: &mut dyn Keys) {
        let V1View { mode, keyspace } = self;
        let (keyspace_start, keyspace_end) = keys::bounds(mode, keyspace);
        request.for_each_key(&mut |key| *key = keys::prefixed(mode, keyspace, key));
        request.for_each_range_end(&mut |range_end| {
            // An unbounded range had an empty end. Prefixing has turned that into the keyspace's start.
            if *range_end == keyspace_start {
                *range_end = keyspace_end.clone();
            }
        });
    }

    /// Strips the keyspace prefix from a response's keys.
    fn translate_response(self, response: &mut dyn Keys) {
        let prefix = keys::prefix(self.mode, self.keyspace);
        response.for_each_key(&mut |key| {
            if key.starts_with(&prefix) {
                *key = key.slice(prefix.len()..);
            }
        });
    }

    /// Translates a region's boundaries for the client. Returns `false` if the region is outside the view.
    fn translate_region(self, region: &mut metapb::Region) -> bool {
        let codec = Codec::V1(self.mode, self.keyspace);
        let Ok(decoded) = from_wire(region) else {
            return false;
        };
        let Some((start_key, end_key)) = codec.boundaries(&decoded) else {
            return false;
        };
        region.start_key = start_key;
        region.end_key = end_key;
        true
    }

    /// Translates the boundaries in a region error, because clients add those regions to their cache.
    fn translate_region_error(self, error: &mut Option<errorpb::Error>) {
        let Some(error) = error else { return };
        if let Some(stale) = &mut error.epoch_not_match {
            // Drop the regions that are outside the view, and translate the others.
            stale
                .current_regions
                .retain_mut(|region| self.translate_region(region));
        }
        if let Some(outside) = &mut error.key_not_in_region {
            self.translate_response(&mut outside.key);
            // This error has only a region's boundaries. Wrap them in a region to translate them.
            let mut region = metapb::Region {
                start_key: std::mem::take(&mut outside.start_key),
                end_key: std::mem::take(&mut outside.end_key),
                ..Default::default()
            };
            if self.translate_region(&mut region) {
                outside.start_key = region.start_key;
                outside.end_key = region.end_key;
            }
        }
    }
}

impl ApiV1Adapter {
    /// Returns the view of the request's sender, or `None` for an API V2 request.
    fn view(
        &self,
        mode: Mode,
        context: Option<&kv::Context>,
        caller: &Extensions,
    ) -> Result<Option<V1View>, Status> {
        if !is_v1(context) {
            return Ok(None);
        }
        let store = &self.0.store;
        let access = store.rules.access(caller)?;
        let keyspace = access
            .v1_keyspace()
            .map_err(|error| Status::permission_denied(error.to_string()))?;
        // Reject a region outside the view, because a scan there would return nothing and appear complete. A
        // region that the caller may not access is left to the handler, which denies permission.
        if let Some((region_mode, region_keyspace)) = store.keyspace_of(context)
            && (region_mode != mode || region_keyspace != keyspace)
            && access.allows(Some(region_keyspace))
        {
            return Err(Status::invalid_argument(match mode {
                Mode::Raw => {
                    "the region does not hold this client's keys; connect raw API V1 clients to the placement driver's \
                     `v1_raw_port`, by default 2391"
                }
                Mode::Txn => {
                    "the region does not hold this client's keys; connect transactional API V1 clients to the placement \
                     driver's `v1_txn_port`, by default 2390"
                }
            }));
        }
        Ok(Some(V1View { mode, keyspace }))
    }

    /// Serves `SplitRegion`. Unlike the other RPCs, it serves both key modes and responds with regions.
    async fn split(
        &self,
        mut request: Request<kv::SplitRegionRequest>,
    ) -> Result<Response<kv::SplitRegionResponse>, Status> {
        let mode = split_request::mode(&self.0.store, request.get_ref());
        let view = self.view(mode, request.get_ref().context.as_ref(), request.extensions())?;
        let body = request.get_mut();
        // Older clients send a single key in a separate field.
        if !body.split_key.is_empty() {
            body.split_keys.push(std::mem::take(&mut body.split_key));
        }
        let Some(view) = view else {
            return self.0.split_region(request).await;
        };
        view.translate_request(body);
        let mut response = self.0.split_region(request).await?;
        let body = response.get_mut();
        view.translate_region_error(&mut body.region_error);
        // A split into two is also described in the older fields `left` and `right`.
        let older_fields = body.left.iter_mut().chain(&mut body.right);
        for region in body.regions.iter_mut().chain(older_fields) {
            view.translate_region(region);
        }
        Ok(response)
    }
}

type ResponseFuture<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// Generates a method of the service for each `MODE method(Request) -> Response;`. The method rejects a
/// request that uses unsupported fields, translates V1 keys and delegates to [`TikvService`].
///
/// `async_trait` cannot rewrite methods that a macro generates, so their signatures are written in the form
/// that it expands to.
macro_rules! calls {
    ($($mode:ident $call:ident($request_type:ident) -> $response_type:ident;)*) => {
        $(fn $call<'life0, 'async_trait>(
            &'life0 self,
            mut request: Request<kv::$request_type>,
        ) -> ResponseFuture<'async_trait, kv::$response_type>
        where
            'life0: 'async_trait,
            Self: 'async_trait,
        {
            Box::pin(async move {
                if let Err(reason) = request.get_ref().check() {
                    return Ok(Response::new(Refused::refused(reason)));
                }
                let view = self.view(Mode::$mode, request.get_ref().context.as_ref(), request.extensions())?;
                if let Some(view) = view {
                    view.translate_request(request.get_mut());
                }
                let mut response = self.0.$call(request).await?;
                if let Some(view) = view {
                    view.translate_response(response.get_mut());
                    view.translate_region_error(&mut response.get_mut().region_error);
                }
                Ok(response)
            })
        })*
    };
}

#[tonic::async_trait]
impl Tikv for ApiV1Adapter {
    type BatchCommandsStream = Pin<Box<dyn Stream<Item = Result<BatchCommandsResponse, Status>> + Send>>;

    async fn batch_commands(
        &self,
        request: Request<Streaming<BatchCommandsRequest>>,
    ) -> Result<Response<Self::BatchCommandsStream>, Status> {
        self.0.access(&request)?;
        let caller = request.extensions().clone();
        let responses = batch::serve(self.clone(), caller, request.into_inner());
        Ok(Response::new(Box::pin(responses)))
    }

    async fn split_region(
        &self,
        request: Request<kv::SplitRegionRequest>,
    ) -> Result<Response<kv::SplitRegionResponse>, Status> {
        match request.get_ref().check() {
            Ok(()) => self.split(request).await,
            Err(reason) => Ok(Response::new(Refused::refused(reason))),
        }
    }

    // Reject these explicitly, because clients retry an `Unimplemented` status for minutes.
    async fn kv_flush(&self, _: Request<kv::FlushRequest>) -> Result<Response<kv::FlushResponse>, Status> {
        Ok(Response::new(Refused::refused(unsupported(
            "pipelined transactions",
        ))))
    }

    async fn kv_buffer_batch_get(
        &self,
        _: Request<kv::BufferBatchGetRequest>,
    ) -> Result<Response<kv::BufferBatchGetResponse>, Status> {
        Ok(Response::new(Refused::refused(unsupported(
            "pipelined transactions",
        ))))
    }

    async fn get_health_feedback(
        &self,
        request: Request<kv::GetHealthFeedbackRequest>,
    ) -> Result<Response<kv::GetHealthFeedbackResponse>, Status> {
        self.0.get_health_feedback(&request)
    }

    calls! {
        Raw raw_get(RawGetRequest) -> RawGetResponse;
        Raw raw_batch_get(RawBatchGetRequest) -> RawBatchGetResponse;
        Raw raw_put(RawPutRequest) -> RawPutResponse;
        Raw raw_batch_put(RawBatchPutRequest) -> RawBatchPutResponse;
        Raw raw_delete(RawDeleteRequest) -> RawDeleteResponse;
        Raw raw_batch_delete(RawBatchDeleteRequest) -> RawBatchDeleteResponse;
        Raw raw_scan(RawScanRequest) -> RawScanResponse;
        Raw raw_batch_scan(RawBatchScanRequest) -> RawBatchScanResponse;
        Raw raw_delete_range(RawDeleteRangeRequest) -> RawDeleteRangeResponse;
        Raw raw_get_key_ttl(RawGetKeyTtlRequest) -> RawGetKeyTtlResponse;
        Raw raw_compare_and_swap(RawCasRequest) -> RawCasResponse;
        Raw raw_checksum(RawChecksumRequest) -> RawChecksumResponse;
        Txn kv_get(GetRequest) -> GetResponse;
        Txn kv_scan(ScanRequest) -> ScanResponse;
        Txn kv_batch_get(BatchGetRequest) -> BatchGetResponse;
        Txn kv_prewrite(PrewriteRequest) -> PrewriteResponse;
        Txn kv_pessimistic_lock(PessimisticLockRequest) -> PessimisticLockResponse;
        Txn kv_pessimistic_rollback(PessimisticRollbackRequest) -> PessimisticRollbackResponse;
        Txn kv_commit(CommitRequest) -> CommitResponse;
        Txn kv_batch_rollback(BatchRollbackRequest) -> BatchRollbackResponse;
        Txn kv_cleanup(CleanupRequest) -> CleanupResponse;
        Txn kv_txn_heart_beat(TxnHeartBeatRequest) -> TxnHeartBeatResponse;
        Txn kv_check_txn_status(CheckTxnStatusRequest) -> CheckTxnStatusResponse;
        Txn kv_check_secondary_locks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse;
        Txn kv_resolve_lock(ResolveLockRequest) -> ResolveLockResponse;
        Txn kv_scan_lock(ScanLockRequest) -> ScanLockResponse;
        Txn kv_gc(GcRequest) -> GcResponse;
        Txn kv_delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
        Txn unsafe_destroy_range(UnsafeDestroyRangeRequest) -> UnsafeDestroyRangeResponse;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_ranges_end_with_the_keyspace() {
        let mode = Mode::Raw;
        let keyspace = KeyspaceId(7);
        let (keyspace_start, keyspace_end) = keys::bounds(mode, keyspace);
        for (reverse, start, end) in [
            (false, &keyspace_start, &keyspace_end),
            (true, &keyspace_end, &keyspace_start),
        ] {
            let mut scan = kv::RawScanRequest {
                reverse,
                ..Default::default()
            };
            let mut batch = kv::RawBatchScanRequest {
                ranges: vec![kv::KeyRange::default()],
                reverse,
                ..Default::default()
            };
            V1View { mode, keyspace }.translate_request(&mut scan);
            V1View { mode, keyspace }.translate_request(&mut batch);
            assert_eq!(&scan.start_key, start);
            assert_eq!(&scan.end_key, end);
            let range = &batch.ranges[0];
            assert_eq!(&range.start_key, start);
            assert_eq!(&range.end_key, end);
        }
    }
}
