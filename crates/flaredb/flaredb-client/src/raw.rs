//! Client for the raw (non-transactional) keys of one keyspace.
//!
//! `get` and `put` first try the store's *batcher*, a stream that many small requests share. They fall back
//! to a unary gRPC call in two cases: the batcher did not send the request (it returns `None`), or the store
//! rejected it. A rejected request is sent again because only a unary call has a gRPC status that tells the
//! kind of error.

use bytes::{Bytes, BytesMut};
use flaredb_core::keys::{self, KeyspaceId, Mode, PREFIX_BYTES};
use hearth_service::tls::Identity;
use tonic::Status;

use crate::batcher::{BatchedRequest, BatchedResponse};
use crate::pd::next_start;
use crate::router::{CallKind, RequestTarget, Router, StoreReply, stub};
use crate::wire::kvrpcpb as kv;
use crate::{Error, Pd, Result};

/// Maximum number of pairs per scan request.
const MAX_SCAN_PAIRS: u32 = 1024;
/// Maximum number of pairs per batch put request.
const MAX_PUT_PAIRS: usize = 1024;

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The key, without the keyspace's prefix.
    pub key: Bytes,
    pub value: Bytes,
}

/// The result of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CasOutcome {
    /// Whether the new value was written.
    pub swapped: bool,
    /// The value before the call.
    pub previous: Option<Bytes>,
}

/// A client for the raw keys of a keyspace. Clones share connections and the region cache.
#[derive(Clone)]
pub struct Raw {
    pub(crate) router: Router,
    pub(crate) keyspace: KeyspaceId,
}

impl std::fmt::Debug for Raw {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Raw")
            .field("keyspace", &self.keyspace)
            .finish_non_exhaustive()
    }
}

impl Raw {
    /// Connects to the placement drivers at `endpoints` and opens the keyspace `name`.
    #[hearth_service::boxed]
    pub async fn open(endpoints: &[String], identity: Option<Identity>, name: &str) -> Result<Raw> {
        let pd = Pd::connect(endpoints, identity.clone())?;
        let keyspace = pd.keyspace(name).await?;
        Ok(Raw::new(pd, identity, keyspace))
    }

    /// Creates a client for the keyspace with this ID. No request is sent until the first call.
    pub fn new(pd: Pd, identity: Option<Identity>, keyspace: KeyspaceId) -> Raw {
        let router = Router::new(pd, identity);
        Raw { router, keyspace }
    }

    /// Returns a client for another keyspace that shares this client's connections.
    pub fn in_keyspace(&self, keyspace: KeyspaceId) -> Raw {
        let router = self.router.clone();
        Raw { router, keyspace }
    }

    /// Returns the placement driver client.
    pub fn pd(&self) -> &Pd {
        self.router.pd()
    }

    /// The value of a key.
    #[hearth_service::boxed]
    pub async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let key = &self.prefixed_key(key);
        let get = |target: RequestTarget| async move {
            let request = kv::RawGetRequest {
                context: Some(target.context),
                key: key.clone(),
                ..Default::default()
            };
            let batched = target
                .batcher
                .call(BatchedRequest::RawGet(request.clone()))
                .await?;
            let mut reply = match batched {
                Some(BatchedResponse::RawGet(reply)) if reply.error.is_empty() => reply,
                // The request was not sent, or was rejected. Fall back to a unary call.
                _ => Box::pin(stub(target.connection).raw_get(request))
                    .await?
                    .into_inner(),
            };
            Ok(StoreReply {
                region_error: reply.region_error.take(),
                error: reply.error.clone(),
                value: reply,
            })
        };
        let (reply, _) = self.router.call_at(key, CallKind::Idempotent, get).await?;
        if reply.not_found {
            return Ok(None);
        }
        Ok(Some(reply.value))
    }

    /// Sets a key with a TTL of `ttl_s` seconds. 0 means no TTL.
    #[hearth_service::boxed]
    pub async fn put(&self, key: &[u8], value: &[u8], ttl_s: u64) -> Result<()> {
        let key = &self.prefixed_key(key);
        let value = &Bytes::copy_from_slice(value);
        let put = |target: RequestTarget| async move {
            let request = kv::RawPutRequest {
                context: Some(target.context),
                key: key.clone(),
                value: value.clone(),
                ttl: ttl_s,
                ..Default::default()
            };
            let batched = target
                .batcher
                .call(BatchedRequest::RawPut(request.clone()))
                .await?;
            let reply = match batched {
                Some(BatchedResponse::RawPut(reply)) if reply.error.is_empty() => reply,
                // The request was not sent, or was rejected. Fall back to a unary call.
                _ => Box::pin(stub(target.connection).raw_put(request))
                    .await?
                    .into_inner(),
            };
            Ok(StoreReply {
                region_error: reply.region_error,
                error: reply.error,
                value: (),
            })
        };
        self.router.call_at(key, CallKind::AtMostOnce, put).await?;
        Ok(())
    }

    /// Sets many keys with a TTL of `ttl_s` seconds (0: no TTL). Sorted input is faster.
    ///
    /// A batch with an unknown outcome is sent again, so no other client may write these keys concurrently.
    /// After an error, some of the keys may be set.
    #[hearth_service::boxed]
    pub async fn put_all(&self, pairs: &[Pair], ttl_s: u64) -> Result<()> {
        let pairs = pairs.iter().map(|pair| kv::KvPair {
            key: self.prefixed_key(&pair.key),
            value: pair.value.clone(),
            ..Default::default()
        });
        let pairs: Vec<kv::KvPair> = pairs.collect();
        let mut rest = pairs.as_slice();
        while let Some(first) = rest.first() {
            // Each request carries the leading pairs that are in the region of `first`.
            let put = |target: RequestTarget| {
                let batch = rest.iter().take(MAX_PUT_PAIRS);
                let batch = batch.take_while(|pair| target.region.contains(&pair.key));
                let request = kv::RawBatchPutRequest {
                    context: Some(target.context),
                    pairs: batch.cloned().collect(),
                    ttl: ttl_s,
                    ..Default::default()
                };
                let count = request.pairs.len();
                let mut stub = stub(target.connection);
                async move {
                    let reply = stub.raw_batch_put(request).await?.into_inner();
                    Ok::<_, Status>(StoreReply {
                        region_error: reply.region_error,
                        error: reply.error,
                        value: count,
                    })
                }
            };
            let (count, _) = self.router.call_at(&first.key, CallKind::Idempotent, put).await?;
            // The batch always holds `first`. `max(1)` only makes it certain that the loop ends.
            rest = rest.get(count.max(1)..).unwrap_or_default();
        }
        Ok(())
    }

    /// Removes a key.
    #[hearth_service::boxed]
    pub async fn delete(&self, key: &[u8]) -> Result<()> {
        let key = self.prefixed_key(key);
        self.router
            .call(&key, CallKind::AtMostOnce, |mut stub, context| {
                let key = key.clone();
                async move {
                    let request = kv::RawDeleteRequest {
                        context,
                        key,
                        ..Default::default()
                    };
                    let reply = stub.raw_delete(request).await?.into_inner();
                    Ok(StoreReply {
                        region_error: reply.region_error,
                        error: reply.error,
                        value: (),
                    })
                }
            })
            .await
    }

    /// If the key's value is `expected`, sets it to `value` with a TTL of `ttl_s` seconds (0: no TTL). For
    /// both arguments, `None` means that the key is absent.
    #[hearth_service::boxed]
    pub async fn compare_and_swap(
        &self,
        key: &[u8],
        expected: Option<&[u8]>,
        value: Option<&[u8]>,
        ttl_s: u64,
    ) -> Result<CasOutcome> {
        let key = self.prefixed_key(key);
        let value = value.map(Bytes::copy_from_slice);
        let expected = expected.map(Bytes::copy_from_slice);
        let reply = self
            .router
            .call(&key, CallKind::AtMostOnce, |mut stub, context| {
                let key = key.clone();
                let value = value.clone();
                let expected = expected.clone();
                async move {
                    let request = kv::RawCasRequest {
                        context,
                        key,
                        delete: value.is_none(),
                        value: value.unwrap_or_default(),
                        ttl: ttl_s,
                        previous_not_exist: expected.is_none(),
                        previous_value: expected.unwrap_or_default(),
                        ..Default::default()
                    };
                    let reply = stub.raw_compare_and_swap(request).await?.into_inner();
                    Ok(StoreReply {
                        region_error: reply.region_error.clone(),
                        error: reply.error.clone(),
                        value: reply,
                    })
                }
            })
            .await?;
        Ok(CasOutcome {
            swapped: reply.succeed,
            previous: (!reply.previous_not_exist).then_some(reply.previous_value),
        })
    }

    /// Returns up to `limit` pairs in `start..end`, in ascending order. An empty `end` is the end of the
    /// keyspace.
    #[hearth_service::boxed]
    pub async fn scan(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Pair>> {
        let key_only = false;
        self.scan_regions(start, end, limit, key_only).await
    }

    /// Like [`Raw::scan`], but returns only the keys.
    #[hearth_service::boxed]
    pub async fn keys(&self, start: &[u8], end: &[u8], limit: usize) -> Result<Vec<Bytes>> {
        let key_only = true;
        let pairs = self.scan_regions(start, end, limit, key_only).await?;
        Ok(pairs.into_iter().map(|pair| pair.key).collect())
    }

    /// Scans `start..end` page by page, following the range from one region to the next.
    async fn scan_regions(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        key_only: bool,
    ) -> Result<Vec<Pair>> {
        let (_, keyspace_end) = keys::bounds(Mode::Raw, self.keyspace);
        let mut from = self.prefixed_key(start);
        let to = if end.is_empty() {
            keyspace_end
        } else {
            self.prefixed_key(end)
        };
        let mut pairs = Vec::new();
        while pairs.len() < limit && from < to {
            let remaining = u32::try_from(limit - pairs.len()).unwrap_or(u32::MAX);
            let page_size = remaining.min(MAX_SCAN_PAIRS);
            let (reply, route) = self
                .router
                .call_routed(&from, CallKind::Idempotent, |mut stub, context| {
                    let start_key = from.clone();
                    let end_key = to.clone();
                    async move {
                        let request = kv::RawScanRequest {
                            context,
                            start_key,
                            end_key,
                            limit: page_size,
                            key_only,
                            ..Default::default()
                        };
                        let reply = stub.raw_scan(request).await?.into_inner();
                        Ok(StoreReply::new(reply.region_error.clone(), reply))
                    }
                })
                .await?;

            // After a full page, continue at the smallest key after its last one, which is that key with a
            // zero byte appended. Otherwise the region is exhausted, and the next region follows.
            let is_page_full = reply.kvs.len() >= page_size as usize;
            let next = match reply.kvs.last() {
                Some(last) if is_page_full => Some(Bytes::from([last.key.as_ref(), &[0]].concat())),
                _ => next_start(&route),
            };
            for pair in reply.kvs {
                let is_in_keyspace = pair.key.len() >= PREFIX_BYTES
                    && pair.key.starts_with(&keys::prefix(Mode::Raw, self.keyspace));
                if !is_in_keyspace {
                    return Err(Error::Invalid(
                        "a store returned a key of another keyspace".to_owned(),
                    ));
                }
                pairs.push(Pair {
                    key: pair.key.slice(PREFIX_BYTES..),
                    value: pair.value,
                });
            }
            match next {
                Some(next) => from = next,
                None => break,
            }
        }
        pairs.truncate(limit);
        Ok(pairs)
    }

    fn prefixed_key(&self, user_key: &[u8]) -> Bytes {
        let mut key = BytesMut::from(keys::prefix(Mode::Raw, self.keyspace).as_slice());
        key.extend_from_slice(user_key);
        key.freeze()
    }
}
