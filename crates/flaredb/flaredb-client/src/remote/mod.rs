//! Client of another cluster that speaks TiKV's protocol.
//!
//! It uses only kvproto and makes no FlareDB-specific assumptions: requests carry the cluster ID, peers have
//! their own IDs, and region boundaries are arbitrary keys.

pub(crate) mod source;
pub(crate) mod tls;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flaredb_core::keys::{self, KeyspaceId, Mode};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use self::source::{ApiVersion, Source};
use self::tls::SourceTls;
use crate::pd::request_timestamp;
use crate::router::AttemptResult;
use crate::wire::keyspacepb::{self, keyspace_client::KeyspaceClient};
use crate::wire::kvrpcpb as kv;
use crate::wire::pdpb::{self, pd_client::PdClient};
use crate::wire::tikvpb::tikv_client::TikvClient;
use crate::{Error, Result};

/// How long to keep retrying if the cluster becomes unavailable after the first connection.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const PD_TIMEOUT: Duration = Duration::from_secs(5);
const STORE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The header of a request to the placement driver (PD), as an `Option` because the requests' field is one.
type Header = Option<pdpb::RequestHeader>;

/// A client of the remote cluster. Clones share connections.
#[derive(Clone)]
pub(crate) struct RemoteCluster(Arc<Inner>);

struct Inner {
    endpoints: Vec<String>,
    tls: Option<SourceTls>,
    api: ApiVersion,
    mode: Mode,
    state: Mutex<State>,
}

/// What the client has cached.
#[derive(Default)]
struct State {
    /// Connections to placement drivers and stores, by address.
    channels: BTreeMap<String, Channel>,
    /// The connection to the placement drivers' leader, and the header with its cluster's ID.
    pd_leader: Option<(Channel, Header)>,
    /// The most recently used region. Keys are read in order, so caching one region is enough.
    region: Option<Location>,
}

/// A region's key range, and how to send requests to its leader.
#[derive(Clone)]
struct Location {
    start: Bytes,
    /// Exclusive. Empty means unbounded.
    end: Bytes,
    store: Channel,
    context: kv::Context,
}

impl Location {
    fn contains(&self, key: &Bytes) -> bool {
        self.start <= *key && (self.end.is_empty() || *key < self.end)
    }
}

/// Converts a status to an error that includes its causes, because a failed connection alone says only
/// "transport error".
fn error_with_causes(status: &Status) -> Error {
    let error = Error::from_status(status);
    if matches!(error, Error::Unavailable(_))
        && let Some(cause) = std::error::Error::source(status)
    {
        return Error::Unavailable(hearth_service::tasks::chain(cause));
    }
    error
}

async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = std::result::Result<T, Status>>,
) -> Result<T> {
    match timeout(limit, call).await {
        Ok(result) => result.map_err(|status| error_with_causes(&status)),
        Err(_) => Err(Error::Unavailable("timed out".to_owned())),
    }
}

/// PD reports most errors in the header of a successful response.
fn check_header(header: Option<pdpb::ResponseHeader>) -> std::result::Result<(), Status> {
    match header.and_then(|header| header.error) {
        Some(error) if error.r#type() != pdpb::ErrorType::Ok => Err(Status::unavailable(error.message)),
        _ => Ok(()),
    }
}

impl RemoteCluster {
    /// Connects to the source's placement driver. Fails without retrying if none responds.
    pub(crate) async fn connect(source: &Source) -> Result<RemoteCluster> {
        let remote = RemoteCluster(Arc::new(Inner {
            endpoints: source.endpoints.clone(),
            tls: source.tls.clone(),
            api: source.api,
            mode: source.mode,
            state: Mutex::default(),
        }));
        remote.pd_leader().await?;
        Ok(remote)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn channel(&self, address: &str) -> Result<Channel> {
        let mut state = self.state();
        if let Some(cached) = state.channels.get(address) {
            return Ok(cached.clone());
        }
        let channel = tls::connect(address, self.0.tls.as_ref())?;
        state.channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// Returns the connection to the placement drivers' leader and the header for requests to it. If they
    /// are not cached, the configured endpoints are asked in turn.
    async fn pd_leader(&self) -> Result<(Channel, Header)> {
        if let Some(cached) = self.state().pd_leader.clone() {
            return Ok(cached);
        }
        // This error is returned only if there are no endpoints.
        let mut last_error = Error::Address(String::new());
        for endpoint in &self.0.endpoints {
            let mut stub = PdClient::new(self.channel(endpoint)?);
            let request = pdpb::GetMembersRequest {
                header: Some(pdpb::RequestHeader::default()),
            };
            let members = match with_timeout(PD_TIMEOUT, stub.get_members(request)).await {
                Ok(members) => members.into_inner(),
                Err(Error::Unavailable(cause)) => {
                    last_error = Error::Unavailable(format!("{endpoint}: {cause}"));
                    continue;
                }
                Err(rejection) => return Err(rejection),
            };
            let leader_urls = members
                .leader
                .map(|leader| leader.client_urls)
                .unwrap_or_default();
            let Some(url) = leader_urls.first() else {
                last_error = Error::Unavailable(format!("{endpoint} knows no leader"));
                continue;
            };
            let header = pdpb::RequestHeader {
                cluster_id: members.header.map_or(0, |header| header.cluster_id),
                ..Default::default()
            };
            let leader = (self.channel(url)?, Some(header));
            self.state().pd_leader = Some(leader.clone());
            return Ok(leader);
        }
        Err(last_error)
    }

    /// Retries `attempt` while the cluster is unavailable, clearing the cached leader and region each time.
    async fn retry<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> Result<T> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match attempt().await {
                Err(Error::Unavailable(_)) if Instant::now() < deadline => {
                    let mut state = self.state();
                    state.pd_leader = None;
                    state.region = None;
                }
                result => return result,
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn call_pd<T, F>(&self, call: impl Fn(Channel, Header) -> F) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, Status>>,
    {
        self.retry(|| async {
            let (channel, header) = self.pd_leader().await?;
            with_timeout(PD_TIMEOUT, call(channel, header)).await
        })
        .await
    }

    pub(crate) async fn timestamp(&self) -> Result<u64> {
        self.call_pd(|channel, header| {
            let request = pdpb::TsoRequest {
                header,
                count: 1,
                ..Default::default()
            };
            request_timestamp(channel, request)
        })
        .await
    }

    pub(crate) async fn keyspace(&self, name: &str) -> Result<KeyspaceId> {
        let call = self.call_pd(|channel, header| async move {
            let request = keyspacepb::LoadKeyspaceRequest {
                header,
                name: name.to_owned(),
                ..Default::default()
            };
            let loaded = KeyspaceClient::new(channel).load_keyspace(request).await;
            // FlareDB responds with `FailedPrecondition` on a port that serves API V1, which has no
            // keyspaces. Retrying cannot help, so the status is changed to one that is not retried.
            loaded.map_err(|status| match status.code() {
                tonic::Code::FailedPrecondition => Status::invalid_argument(status.message()),
                _ => status,
            })
        });
        let reply = call.await?.into_inner();
        let Some(meta) = reply.keyspace else {
            return Err(Error::NoKeyspace(name.to_owned()));
        };
        match meta.keyspace {
            Some(keyspacepb::keyspace_meta::Keyspace::Id(id)) => Ok(KeyspaceId(id)),
            // An absent ID stands for protobuf's default, 0, which is the ID of the default keyspace.
            None => Ok(keys::DEFAULT),
        }
    }

    /// Sets a service safe point, which keeps the versions visible at `ts` from being garbage-collected. A
    /// TTL of 0 removes it. Returns the earliest timestamp that is still readable.
    pub(crate) async fn update_service_safe_point(&self, ts: u64, ttl_s: i64) -> Result<u64> {
        self.call_pd(|channel, header| async move {
            let request = pdpb::UpdateServiceGcSafePointRequest {
                header,
                service_id: format!("hearth-import-{ts}").into(),
                ttl: ttl_s,
                safe_point: ts,
            };
            let reply = PdClient::new(channel)
                .update_service_gc_safe_point(request)
                .await?
                .into_inner();
            check_header(reply.header)?;
            Ok(reply.min_safe_point)
        })
        .await
    }

    /// Returns the location of the region that contains `key`, from the cache or from the placement driver.
    async fn locate(&self, key: &Bytes) -> Result<Location> {
        let cached_region = self.state().region.clone();
        if let Some(cached) = cached_region.filter(|region| region.contains(key)) {
            return Ok(cached);
        }

        // Look up the region. The placement driver uses encoded keys, except for raw keys in API V1.
        let keys_are_encoded = self.0.mode == Mode::Txn || self.0.api == ApiVersion::V2;
        let (channel, header) = self.pd_leader().await?;
        let mut stub = PdClient::new(channel);
        let request = pdpb::GetRegionRequest {
            header: header.clone(),
            region_key: if keys_are_encoded {
                keys::encode(key)
            } else {
                key.clone()
            },
            need_buckets: false,
        };
        let response = with_timeout(PD_TIMEOUT, stub.get_region(request))
            .await?
            .into_inner();
        // Store ID 0 means that the leader is unknown.
        let leader = response.leader.filter(|leader| leader.store_id != 0);
        let (Some(region), Some(leader)) = (response.region, leader) else {
            return Err(Error::Unavailable("a region has no leader".to_owned()));
        };

        // Look up the address of the region's leader.
        let request = pdpb::GetStoreRequest {
            header,
            store_id: leader.store_id,
        };
        let response = with_timeout(PD_TIMEOUT, stub.get_store(request)).await?;
        let Some(store) = response.into_inner().store else {
            return Err(Error::Unavailable(format!(
                "store {} is not known",
                leader.store_id
            )));
        };

        // Decode the boundaries, and cache the region if it really contains the key. If not, the user has
        // probably named the wrong mode or API version, so that keys are encoded differently.
        let mismatch_error =
            || Error::Invalid("its region boundaries do not fit this mode and API version".to_owned());
        let decode = |boundary: Bytes| match keys_are_encoded {
            true => keys::decode_boundary(&boundary).map_err(|_| mismatch_error()),
            false => Ok(boundary),
        };
        let api_version = match self.0.api {
            // A cluster with TTLs also expects V1 in requests.
            ApiVersion::V1 | ApiVersion::V1Ttl => kv::ApiVersion::V1,
            ApiVersion::V2 => kv::ApiVersion::V2,
        };
        let location = Location {
            start: decode(region.start_key)?,
            end: decode(region.end_key)?,
            store: self.channel(&store.address)?,
            context: kv::Context {
                region_id: region.id,
                region_epoch: region.region_epoch,
                peer: Some(leader),
                api_version: api_version.into(),
                not_fill_cache: true,
                ..Default::default()
            },
        };
        if !location.contains(key) {
            return Err(mismatch_error());
        }
        self.state().region = Some(location.clone());
        Ok(location)
    }

    /// Sends a request, which must be safe to repeat, to the region of `key`. Also returns that region's end
    /// key.
    pub(crate) async fn call<T, F>(
        &self,
        key: &Bytes,
        attempt: impl Fn(TikvClient<Channel>, Option<kv::Context>) -> F,
    ) -> Result<(T, Bytes)>
    where
        F: Future<Output = AttemptResult<T>>,
    {
        self.retry(|| async {
            let location = Box::pin(self.locate(key)).await?;
            let stub = TikvClient::new(location.store).max_decoding_message_size(usize::MAX);
            let reply = with_timeout(STORE_TIMEOUT, attempt(stub, Some(location.context))).await?;
            if let Some(error) = reply.region_error {
                return Err(Error::Unavailable(error.message));
            }
            if !reply.error.is_empty() {
                return Err(Error::Invalid(reply.error));
            }
            Ok((reply.value, location.end))
        })
        .await
    }
}
