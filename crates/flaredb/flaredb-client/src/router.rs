//! Routes a request to the leader of its key's region. Caches regions and store connections, and retries when
//! the cache turns out to be stale.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flaredb_core::region::Region;
use hearth_service::SyncArc;
use hearth_service::client::{ChannelOptions, channel, never_sent};
use hearth_service::tls::Identity;
use hearth_types::Backoff;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::batcher::Batcher;
use crate::wire::{errorpb, kvrpcpb as kv, metapb, tikvpb::tikv_client::TikvClient};
use crate::{Error, Pd, Result, Route};

/// The identity that a store's certificate must have.
pub(crate) const STORE_IDENTITY: &str = "service/flaredb";
/// Timeout of a call, including all retries.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of one attempt. It is longer than a store waits for Raft.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(100));
/// Maximum number of cached regions. The cache is cleared when it is full.
const MAX_ROUTES: usize = 16_384;
/// Maximum size of a store's response: 64 MiB of pairs plus encoding overhead.
const MAX_RESPONSE_BYTES: usize = 66 << 20;

/// Sends requests to region leaders. Clones share connections and the region cache.
#[derive(Clone)]
pub(crate) struct Router(SyncArc<Inner>);

struct Inner {
    pd: Pd,
    identity: Option<Identity>,
    /// Cached regions, by start key.
    routes: Mutex<BTreeMap<Bytes, Route>>,
    /// Cached connections, by store ID.
    stores: Mutex<BTreeMap<u64, (Channel, Batcher)>>,
}

/// The failure of one attempt, classified by whether the request may be retried.
enum AttemptError {
    /// The request was certainly not applied, so it is safe to retry.
    NotApplied(String),
    /// The request may have been applied. Only an idempotent request may be retried.
    OutcomeUnknown(String),
    Permanent(Error),
}

/// The store and region to which one attempt is sent.
pub(crate) struct RequestTarget {
    /// Connection to the store that is believed to lead the region.
    pub(crate) connection: Channel,
    /// Batching stream to the same store, shared with other small requests.
    pub(crate) batcher: Batcher,
    pub(crate) context: kv::Context,
    pub(crate) region: Region,
}

/// Determines whether a call is retried after an attempt with an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A read, or a write that is safe to repeat.
    Idempotent,
    /// Retried only if it certainly was not applied.
    AtMostOnce,
}

/// A store's response, with the errors that kvproto reports inside a successful gRPC call.
pub(crate) struct StoreReply<T> {
    /// Set if the region did not serve the request, for example because its leader has changed.
    pub(crate) region_error: Option<errorpb::Error>,
    /// Why the request was rejected. Empty if it was not.
    pub(crate) error: String,
    pub(crate) value: T,
}

impl<T> StoreReply<T> {
    /// Wraps a response that has no field for an error message.
    pub(crate) fn new(region_error: Option<errorpb::Error>, value: T) -> Self {
        Self {
            region_error,
            error: String::new(),
            value,
        }
    }
}

pub(crate) type AttemptResult<T> = std::result::Result<StoreReply<T>, Status>;

/// Wraps a connection to a store in a gRPC client that accepts the largest possible response.
pub(crate) fn stub(connection: Channel) -> TikvClient<Channel> {
    TikvClient::new(connection).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

/// Addresses the replica of `region` on `store`. In FlareDB, a replica has the ID of its store.
fn request_context(region: &Region, store: u64) -> kv::Context {
    kv::Context {
        region_id: region.id,
        region_epoch: Some(metapb::RegionEpoch {
            conf_ver: region.epoch.conf_ver,
            version: region.epoch.version,
        }),
        peer: Some(metapb::Peer {
            id: store,
            store_id: store,
            ..Default::default()
        }),
        api_version: kv::ApiVersion::V2.into(),
        ..Default::default()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Router {
    pub(crate) fn new(pd: Pd, identity: Option<Identity>) -> Router {
        Router(SyncArc::new(Inner {
            pd,
            identity,
            routes: Mutex::default(),
            stores: Mutex::default(),
        }))
    }

    pub(crate) fn pd(&self) -> &Pd {
        &self.0.pd
    }

    /// Sends a request to the region of `key`, with the retries that `kind` allows. `attempt` sends the
    /// request once. It gets a client of the store, and the value for the request's `context` field.
    pub(crate) async fn call<T, F>(
        &self,
        key: &Bytes,
        kind: CallKind,
        attempt: impl Fn(TikvClient<Channel>, Option<kv::Context>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = AttemptResult<T>>,
    {
        self.call_routed(key, kind, attempt).await.map(|(reply, _)| reply)
    }

    /// Like [`Router::call`], but also returns the route that served the request.
    pub(crate) async fn call_routed<T, F>(
        &self,
        key: &Bytes,
        kind: CallKind,
        attempt: impl Fn(TikvClient<Channel>, Option<kv::Context>) -> F,
    ) -> Result<(T, Route)>
    where
        F: Future<Output = AttemptResult<T>>,
    {
        let attempt_at = |target: RequestTarget| attempt(stub(target.connection), Some(target.context));
        self.call_at(key, kind, attempt_at).await
    }

    /// Like [`Router::call_routed`], but `attempt` gets the whole [`RequestTarget`]. This is for a request
    /// that depends on the region's boundaries, uses the batcher, or goes to another service of the store.
    pub(crate) async fn call_at<T, F>(
        &self,
        key: &Bytes,
        kind: CallKind,
        attempt: impl Fn(RequestTarget) -> F,
    ) -> Result<(T, Route)>
    where
        F: Future<Output = AttemptResult<T>>,
    {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let mut backoff = RETRY_BACKOFF;
        loop {
            let reason = match self.send_once(key, &attempt).await {
                Ok(response) => return Ok(response),
                Err(AttemptError::Permanent(error)) => return Err(error),
                Err(AttemptError::OutcomeUnknown(reason)) if kind == CallKind::AtMostOnce => {
                    return Err(Error::Unknown(reason));
                }
                Err(AttemptError::OutcomeUnknown(reason) | AttemptError::NotApplied(reason)) => reason,
            };
            let delay = backoff.next_delay();
            if Instant::now() + delay >= deadline {
                return Err(Error::Unavailable(reason));
            }
            sleep(delay).await;
        }
    }

    /// Sends the request once, and evicts what a failure shows to be stale from the caches.
    async fn send_once<T, F>(
        &self,
        key: &Bytes,
        attempt: &impl Fn(RequestTarget) -> F,
    ) -> std::result::Result<(T, Route), AttemptError>
    where
        F: Future<Output = AttemptResult<T>>,
    {
        let routing_error = |e: Error| match e {
            Error::Unavailable(reason) => AttemptError::NotApplied(reason),
            other => AttemptError::Permanent(other),
        };
        let route = self.route(key).await.map_err(routing_error)?;
        // If the leader is unknown, try any replica. Its error names the leader.
        let first_store = route.region.replicas.first().map(|r| r.store);
        let Some(store) = route.leader.or(first_store) else {
            return Err(AttemptError::NotApplied("the region has no replicas".to_owned()));
        };
        let (connection, batcher) = match self.connect_to_store(store).await {
            Ok(connected) => connected,
            Err(error) => {
                // A cached route may name a store that has been removed since.
                self.invalidate(&route);
                return Err(routing_error(error));
            }
        };

        let target = RequestTarget {
            connection,
            batcher,
            context: request_context(&route.region, store),
            region: route.region.clone(),
        };
        match timeout(ATTEMPT_TIMEOUT, attempt(target)).await {
            Ok(Ok(reply)) => {
                if let Some(error) = reply.region_error {
                    // Unlike other region errors, this one would recur on every retry.
                    if error.raft_entry_too_large.is_some() {
                        return Err(AttemptError::Permanent(Error::Invalid(error.message)));
                    }
                    self.handle_region_error(&route, &error);
                    return Err(AttemptError::NotApplied(error.message));
                }
                if !reply.error.is_empty() {
                    return Err(AttemptError::Permanent(Error::Invalid(reply.error)));
                }
                Ok((reply.value, route))
            }
            Ok(Err(status)) => {
                self.invalidate(&route);
                // The store may have moved, so the next attempt looks up its address again.
                lock(&self.0.stores).remove(&store);
                Err(match Error::from_status(&status) {
                    Error::Unavailable(reason) if never_sent(&status) => AttemptError::NotApplied(reason),
                    Error::Unavailable(reason) => AttemptError::OutcomeUnknown(reason),
                    rejection => AttemptError::Permanent(rejection),
                })
            }
            Err(_elapsed) => {
                self.invalidate(&route);
                Err(AttemptError::OutcomeUnknown("timed out".to_owned()))
            }
        }
    }

    /// Returns the route to the region of `key`, from the cache or from the placement driver.
    async fn route(&self, key: &Bytes) -> Result<Route> {
        if let Some(route) = self.cached_route(key) {
            return Ok(route);
        }
        let route = self.0.pd.region(key).await?;
        let mut routes = lock(&self.0.routes);
        if routes.len() >= MAX_ROUTES {
            routes.clear();
        }
        routes.insert(route.region.start.clone(), route.clone());
        Ok(route)
    }

    fn cached_route(&self, key: &Bytes) -> Option<Route> {
        let routes = lock(&self.0.routes);
        // Only the last region that starts at or before the key can contain it.
        let (_, route) = routes.range(..=key.clone()).next_back()?;
        route.region.contains(key).then(|| route.clone())
    }

    fn invalidate(&self, route: &Route) {
        lock(&self.0.routes).remove(&route.region.start);
    }

    /// Updates the cache after a region error. Keeps the route if the store is only busy, follows a leader
    /// hint, and otherwise evicts the route.
    fn handle_region_error(&self, route: &Route, error: &errorpb::Error) {
        if error.server_is_busy.is_some() {
            return;
        }
        let leader_hint = error
            .not_leader
            .as_ref()
            .and_then(|not_leader| not_leader.leader.as_ref())
            .map(|leader| leader.store_id);
        let mut routes = lock(&self.0.routes);
        if let Some(store) = leader_hint
            && let Some(cached) = routes.get_mut(&route.region.start)
            && cached.region.replica(store).is_some()
        {
            cached.leader = Some(store);
        } else {
            routes.remove(&route.region.start);
        }
    }

    /// Returns the cached connection to a store, or creates it.
    async fn connect_to_store(&self, id: u64) -> Result<(Channel, Batcher)> {
        let cached = lock(&self.0.stores).get(&id).cloned();
        if let Some(connection) = cached {
            return Ok(connection);
        }
        let address = self.0.pd.store_address(id).await?;
        let uses_tls = self.0.identity.is_some();
        let options = ChannelOptions {
            expected_identity: uses_tls.then_some(STORE_IDENTITY),
            ..ChannelOptions::default()
        };
        let new_channel = channel(&address, self.0.identity.as_ref(), &options)
            .map_err(|_| Error::Address(address.clone()))?;
        // A concurrent call may have connected meanwhile. In that case, its connection is kept.
        let mut stores = lock(&self.0.stores);
        let connection = stores
            .entry(id)
            .or_insert_with(|| (new_channel.clone(), Batcher::new(new_channel)));
        Ok(connection.clone())
    }
}
