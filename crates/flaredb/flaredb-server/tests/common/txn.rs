//! A low-level transactional client with one method per protocol step, so that a test can stop between any
//! two steps.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use flaredb_client::Pd;
use flaredb_client::wire::tikvpb::tikv_client::TikvClient;
use flaredb_client::wire::{errorpb, kvrpcpb as kv, metapb};
use flaredb_core::keys::{DEFAULT, Mode, PREFIX_BYTES, prefix};
use hearth_service::client::{ChannelOptions, channel};
use hearth_service::tls::Identity;
use test_env::wait;
use tonic::Status;
use tonic::transport::Channel;

use super::{Cluster, WAIT_TIMEOUT, retry_transient};

/// The `wait_ms` with which a pessimistic lock request fails at once if its key is locked.
pub const NO_WAIT: i64 = -1;

/// Long enough that a lock does not expire while a test uses it.
const LOCK_TTL_MS: u64 = 60_000;

/// A client of the keyspace DEFAULT.
pub struct Txn {
    pub pd: Pd,
    identity: Identity,
    connections: Mutex<BTreeMap<String, Channel>>,
}

/// Returns the key with the prefix of DEFAULT's transactional keys, as API V2 sends it.
pub fn key(user_key: &str) -> Bytes {
    [prefix(Mode::Txn, DEFAULT).as_slice(), user_key.as_bytes()]
        .concat()
        .into()
}

pub fn put(user_key: &str, value: &str) -> kv::Mutation {
    kv::Mutation {
        op: kv::Op::Put.into(),
        key: key(user_key),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..Default::default()
    }
}

pub fn delete(user_key: &str) -> kv::Mutation {
    kv::Mutation {
        op: kv::Op::Del.into(),
        key: key(user_key),
        ..Default::default()
    }
}

impl Txn {
    pub fn new(cluster: &Cluster) -> Txn {
        Txn {
            pd: cluster.pd(),
            identity: cluster.identity("tenant/a"),
            connections: Mutex::default(),
        }
    }

    /// Returns a fresh timestamp from the placement driver.
    pub async fn now(&self) -> u64 {
        retry_transient(|| self.pd.timestamp()).await.unwrap()
    }

    /// Returns a stub for the leader of the key's region, as the placement driver knows it, and the request
    /// context.
    pub async fn locate(&self, key: &Bytes) -> flaredb_client::Result<(TikvClient<Channel>, kv::Context)> {
        let route = self.pd.region(key).await?;
        let store = route.leader.unwrap_or(route.region.replicas[0].store);
        let address = self.pd.store_address(store).await?;
        let connect =
            |address: &String| channel(address, Some(&self.identity), &ChannelOptions::default()).unwrap();
        let connection = self
            .connections
            .lock()
            .unwrap()
            .entry(address)
            .or_insert_with_key(connect)
            .clone();
        let context = kv::Context {
            region_id: route.region.id,
            region_epoch: Some(metapb::RegionEpoch {
                conf_ver: route.region.epoch.conf_ver,
                version: route.region.epoch.version,
            }),
            api_version: kv::ApiVersion::V2.into(),
            ..Default::default()
        };
        Ok((TikvClient::new(connection), context))
    }

    /// Sends a request to the leader of the key's region, retrying until the response has no region error.
    /// `send` makes one attempt, and returns the response's region error along with the result.
    pub async fn call<T, F>(&self, key: &Bytes, send: impl Fn(TikvClient<Channel>, kv::Context) -> F) -> T
    where
        F: Future<Output = Result<(Option<errorpb::Error>, T), Status>>,
    {
        wait::until_async("a store responds", WAIT_TIMEOUT, async || {
            let (stub, context) = self.locate(key).await.map_err(|error| error.to_string())?;
            match send(stub, context).await {
                Ok((None, reply)) => Ok(reply),
                Ok((Some(error), _)) => Err(error.message),
                Err(status) => Err(status.to_string()),
            }
        })
        .await
    }

    /// Prewrites one key (the first commit phase). Returns the key errors.
    pub async fn prewrite(
        &self,
        mutation: &kv::Mutation,
        primary: &str,
        start_ts: u64,
        ttl_ms: u64,
    ) -> Vec<kv::KeyError> {
        let send = |mut stub: TikvClient<Channel>, context| async move {
            let request = kv::PrewriteRequest {
                context: Some(context),
                mutations: vec![mutation.clone()],
                primary_lock: key(primary),
                start_version: start_ts,
                lock_ttl: ttl_ms,
                ..Default::default()
            };
            let reply = stub.kv_prewrite(request).await?.into_inner();
            Ok((reply.region_error, reply.errors))
        };
        self.call(&mutation.key, send).await
    }

    /// Commits mutations of one region with one-phase commit. Returns the commit timestamp.
    pub async fn commit_one_phase(
        &self,
        mutations: &[kv::Mutation],
        start_ts: u64,
    ) -> Result<u64, Vec<kv::KeyError>> {
        let primary = mutations[0].key.clone();
        let send = |mut stub: TikvClient<Channel>, context| {
            let primary_lock = primary.clone();
            async move {
                let request = kv::PrewriteRequest {
                    context: Some(context),
                    mutations: mutations.to_vec(),
                    primary_lock,
                    start_version: start_ts,
                    lock_ttl: LOCK_TTL_MS,
                    use_async_commit: true,
                    try_one_pc: true,
                    ..Default::default()
                };
                let reply = stub.kv_prewrite(request).await?.into_inner();
                let result = if reply.errors.is_empty() {
                    Ok(reply.one_pc_commit_ts)
                } else {
                    Err(reply.errors)
                };
                Ok((reply.region_error, result))
            }
        };
        self.call(&primary, send).await
    }

    /// Acquires a pessimistic lock, letting the store wait up to `wait_ms` for it. Returns the key errors.
    pub async fn pessimistic_lock(
        &self,
        user_key: &str,
        primary: &str,
        start_ts: u64,
        wait_ms: i64,
    ) -> Vec<kv::KeyError> {
        let locked_key = key(user_key);
        let send = |mut stub: TikvClient<Channel>, context| {
            let mutation = kv::Mutation {
                op: kv::Op::PessimisticLock.into(),
                key: locked_key.clone(),
                ..Default::default()
            };
            async move {
                let request = kv::PessimisticLockRequest {
                    context: Some(context),
                    mutations: vec![mutation],
                    primary_lock: key(primary),
                    start_version: start_ts,
                    for_update_ts: start_ts,
                    wait_timeout: wait_ms,
                    lock_ttl: LOCK_TTL_MS,
                    ..Default::default()
                };
                let reply = stub.kv_pessimistic_lock(request).await?.into_inner();
                Ok((reply.region_error, reply.errors))
            }
        };
        self.call(&locked_key, send).await
    }

    /// Commits one key (the second commit phase).
    pub async fn commit(&self, user_key: &str, start_ts: u64, commit_ts: u64) -> Option<kv::KeyError> {
        let key = key(user_key);
        let send = |mut stub: TikvClient<Channel>, context| {
            let keys = vec![key.clone()];
            async move {
                let request = kv::CommitRequest {
                    context: Some(context),
                    start_version: start_ts,
                    keys,
                    commit_version: commit_ts,
                    ..Default::default()
                };
                let reply = stub.kv_commit(request).await?.into_inner();
                Ok((reply.region_error, reply.error))
            }
        };
        self.call(&key, send).await
    }

    /// Runs a complete single-key transaction. Returns the commit timestamp.
    pub async fn write(&self, mutation: kv::Mutation) -> u64 {
        let user_key = String::from_utf8(mutation.key[PREFIX_BYTES..].to_vec()).unwrap();
        let start_ts = self.now().await;
        let errors = self.prewrite(&mutation, &user_key, start_ts, LOCK_TTL_MS).await;
        assert!(errors.is_empty(), "{errors:?}");
        let commit_ts = self.now().await;
        assert_eq!(self.commit(&user_key, start_ts, commit_ts).await, None);
        commit_ts
    }

    pub async fn get(&self, user_key: &str, ts: u64) -> Result<Option<Bytes>, Box<kv::KeyError>> {
        let key = key(user_key);
        let send = |mut stub: TikvClient<Channel>, context| {
            let key = key.clone();
            async move {
                let request = kv::GetRequest {
                    context: Some(context),
                    key,
                    version: ts,
                    ..Default::default()
                };
                let reply = stub.kv_get(request).await?.into_inner();
                let result = match reply.error {
                    Some(error) => Err(Box::new(error)),
                    None => Ok((!reply.not_found).then_some(reply.value)),
                };
                Ok((reply.region_error, result))
            }
        };
        self.call(&key, send).await
    }
}
