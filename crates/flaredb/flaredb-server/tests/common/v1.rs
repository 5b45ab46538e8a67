//! A client of API V1 that works as TiKV's client-go does: it finds the leader in the placement driver's
//! member list, and sends its requests on `BatchCommands` streams.

use bytes::Bytes;
use flaredb_client::wire::pdpb::{self, pd_client::PdClient};
pub use flaredb_client::wire::tikvpb::batch_commands_request::request::Cmd as Request;
pub use flaredb_client::wire::tikvpb::batch_commands_response::response::Cmd as Response;
use flaredb_client::wire::tikvpb::tikv_client::TikvClient;
use flaredb_client::wire::tikvpb::{BatchCommandsRequest, batch_commands_request};
use flaredb_client::wire::{errorpb, kvrpcpb as kv};
use flaredb_core::keys::{Mode, encode};
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tls::Identity;
use test_env::wait;
use tonic::Status;
use tonic::transport::Channel;

use super::{Cluster, WAIT_TIMEOUT};

pub struct V1Client {
    pub pd: PdClient<Channel>,
    mode: Mode,
    identity: Option<Identity>,
}

/// Repeats a call until it succeeds.
pub async fn retry_until_ok<T, F: Future<Output = Result<T, Status>>>(call: impl Fn() -> F) -> T {
    wait::until_async("the call succeeds", WAIT_TIMEOUT, async || call().await).await
}

/// Sends requests in one message, and returns their responses in the same order. `None` is a request without
/// a command, which is how a store sees a command that it does not know.
pub async fn batch(
    mut store: TikvClient<Channel>,
    requests: Vec<Option<Request>>,
) -> Result<Vec<Option<Response>>, Status> {
    let mut responses = vec![None; requests.len()];
    let message = BatchCommandsRequest {
        request_ids: (0..).take(requests.len()).collect(),
        requests: requests
            .into_iter()
            .map(|cmd| batch_commands_request::Request { cmd })
            .collect(),
        ..Default::default()
    };
    let mut stream = store
        .batch_commands(tokio_stream::once(message))
        .await?
        .into_inner();
    while let Some(message) = stream.message().await? {
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            responses[id as usize] = response.cmd;
        }
    }
    Ok(responses)
}

/// Converts a region error into a `Status`, so that the call is retried.
pub fn check_region_error(error: &Option<errorpb::Error>) -> Result<(), Status> {
    match error {
        Some(error) => Err(Status::unavailable(&error.message)),
        None => Ok(()),
    }
}

/// Returns whether the ranges, which are in key order, leave no gap.
fn is_contiguous(ranges: &[(Bytes, Bytes)]) -> bool {
    let Some((first_start, _)) = ranges.first() else {
        return false;
    };
    let mut previous_end = first_start;
    for (start, end) in ranges {
        if start != previous_end {
            return false;
        }
        previous_end = end;
    }
    // The first start and the last end are both unbounded, that is, empty.
    previous_end == first_start
}

impl V1Client {
    /// Connects through the placement driver at `address`, with a certificate for `identity` or without TLS.
    pub async fn connect(cluster: &Cluster, address: &str, mode: Mode, identity: Option<&str>) -> V1Client {
        let identity = identity.map(|path| cluster.identity(path));
        let connect = |address: &str| {
            PdClient::new(channel(address, identity.as_ref(), &ChannelOptions::default()).unwrap())
        };
        let members = retry_until_ok(|| async {
            connect(address)
                .get_members(pdpb::GetMembersRequest::default())
                .await
        })
        .await;
        let leader = members.into_inner().leader.unwrap();
        let pd = connect(leader.client_urls[0].trim_start_matches("http://"));
        V1Client { pd, mode, identity }
    }

    /// Encodes a key in the form that this client sends to the placement driver.
    pub fn encode(&self, key: &[u8]) -> Bytes {
        match self.mode {
            Mode::Raw => Bytes::copy_from_slice(key),
            Mode::Txn => encode(key),
        }
    }

    /// Builds the request that looks up the region of `key`.
    pub fn lookup(&self, key: &[u8]) -> pdpb::GetRegionRequest {
        pdpb::GetRegionRequest {
            region_key: self.encode(key),
            ..Default::default()
        }
    }

    /// Returns the leader of the key's region, and the context of a request to it. The context is always
    /// `Some`, which is the form that requests need.
    pub async fn locate(&self, key: &[u8]) -> Result<(TikvClient<Channel>, Option<kv::Context>), Status> {
        let response = self.pd.clone().get_region(self.lookup(key)).await?.into_inner();
        let (Some(region), Some(leader)) = (response.region, response.leader) else {
            return Err(Status::unavailable("no region"));
        };
        let encoded_key = self.encode(key);
        assert!(
            region.start_key <= encoded_key && (region.end_key.is_empty() || encoded_key < region.end_key),
            "{region:?}"
        );
        let request = pdpb::GetStoreRequest {
            store_id: leader.store_id,
            ..Default::default()
        };
        let response = self.pd.clone().get_store(request).await?.into_inner();
        let store = response.store.unwrap();
        let connection = channel(&store.address, self.identity.as_ref(), &ChannelOptions::default()).unwrap();
        let context = kv::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            ..Default::default()
        };
        Ok((
            TikvClient::new(connection).max_decoding_message_size(usize::MAX),
            Some(context),
        ))
    }

    /// Sends one request on a new stream to the leader of the key's region.
    pub async fn send(
        &self,
        key: &[u8],
        request: impl FnOnce(Option<kv::Context>) -> Request,
    ) -> Result<Response, Status> {
        let (store, context) = self.locate(key).await?;
        let mut responses = batch(store, vec![Some(request(context))]).await?;
        Ok(responses.remove(0).unwrap())
    }

    async fn timestamp(&self) -> Result<u64, Status> {
        let request = pdpb::TsoRequest {
            count: 1,
            ..Default::default()
        };
        let mut stream = self
            .pd
            .clone()
            .tso(tokio_stream::once(request))
            .await?
            .into_inner();
        let timestamp = stream.message().await?.unwrap().timestamp.unwrap();
        let physical_bits = timestamp.physical << flaredb_core::tso::LOGICAL_BITS;
        Ok((physical_bits | timestamp.logical).cast_unsigned())
    }

    /// Writes a key, raw or in a transaction. Returns the store's error message, which is empty on success.
    pub async fn put(&self, key: &[u8], value: &[u8]) -> String {
        retry_until_ok(|| async {
            let start_version = self.timestamp().await?;
            let bytes = Bytes::copy_from_slice;
            let request = |context| match self.mode {
                Mode::Raw => Request::RawPut(kv::RawPutRequest {
                    context,
                    key: bytes(key),
                    value: bytes(value),
                    ..Default::default()
                }),
                Mode::Txn => Request::Prewrite(kv::PrewriteRequest {
                    context,
                    mutations: vec![kv::Mutation {
                        key: bytes(key),
                        value: bytes(value),
                        ..Default::default()
                    }],
                    primary_lock: bytes(key),
                    start_version,
                    lock_ttl: 60_000,
                    try_one_pc: true,
                    ..Default::default()
                }),
            };
            match self.send(key, request).await? {
                Response::RawPut(reply) => {
                    check_region_error(&reply.region_error)?;
                    Ok(reply.error)
                }
                Response::Prewrite(reply) => {
                    check_region_error(&reply.region_error)?;
                    Ok(reply.errors.iter().map(|error| format!("{error:?}")).collect())
                }
                other => panic!("{other:?}"),
            }
        })
        .await
    }

    /// Sends one scan to the region of `start`, with the maximum limit and no end key. Returns the region
    /// error, if any, and the pairs.
    pub async fn scan(&self, start: &[u8]) -> Result<(Option<errorpb::Error>, Vec<kv::KvPair>), Status> {
        let version = self.timestamp().await?;
        let start_key = Bytes::copy_from_slice(start);
        let limit = u32::MAX;
        let request = |context| match self.mode {
            Mode::Raw => Request::RawScan(kv::RawScanRequest {
                context,
                start_key,
                limit,
                ..Default::default()
            }),
            Mode::Txn => Request::Scan(kv::ScanRequest {
                context,
                start_key,
                limit,
                version,
                ..Default::default()
            }),
        };
        match self.send(start, request).await? {
            Response::RawScan(reply) => Ok((reply.region_error, reply.kvs)),
            Response::Scan(reply) if reply.error.is_none() => Ok((reply.region_error, reply.pairs)),
            other => panic!("{other:?}"),
        }
    }

    /// Returns the start and end keys of all regions that this client sees, retrying until there is no gap
    /// between them.
    pub async fn regions(&self) -> Vec<(Bytes, Bytes)> {
        let request = pdpb::ScanRegionsRequest {
            start_key: self.encode(b""),
            ..Default::default()
        };
        retry_until_ok(|| async {
            let response = self.pd.clone().scan_regions(request.clone()).await?.into_inner();
            let ranges: Vec<_> = response
                .region_metas
                .into_iter()
                .map(|region| (region.start_key, region.end_key))
                .collect();
            if !is_contiguous(&ranges) {
                return Err(Status::unavailable("the region map has a gap"));
            }
            Ok(ranges)
        })
        .await
    }

    /// Returns all pairs that this client sees, scanned region by region.
    pub async fn all(&self) -> Vec<(Bytes, Bytes)> {
        retry_until_ok(|| async {
            let mut entries = Vec::new();
            let regions = self.regions().await;
            for (start, _) in &regions {
                let start = match self.mode {
                    Mode::Raw => start.clone(),
                    Mode::Txn => flaredb_core::keys::decode_boundary(start).unwrap(),
                };
                let (error, pairs) = self.scan(&start).await?;
                check_region_error(&error)?;
                entries.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)));
            }
            if regions != self.regions().await {
                return Err(Status::unavailable("a region was split"));
            }
            Ok(entries)
        })
        .await
    }
}
