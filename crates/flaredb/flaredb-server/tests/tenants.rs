//! Tests of isolation between tenants. Each request names the tenant's own region, so that it passes the
//! keyspace check, but refers to a key or range of another tenant.

mod metadata;

use bytes::Bytes;
use flaredb_client::wire::keyspacepb::{GetAllKeyspacesRequest, keyspace_client::KeyspaceClient};
use flaredb_client::wire::own::{self, content_client::ContentClient, peer_client::PeerClient};
use flaredb_client::wire::pdpb::{self, pd_client::PdClient};
use flaredb_client::wire::tikvpb::tikv_client::TikvClient;
use flaredb_client::wire::{kvrpcpb as kv, metapb};
use flaredb_client::{Raw, Route};
use flaredb_core::keys::{KeyspaceId, Mode, bounds};
use hearth_service::client::{ChannelOptions, channel};
use prost::Message as _;
use raft_host::PeerMessage;
use tonic::Code;
use tonic::transport::Channel;

use crate::common::{Cluster, Options, retry_transient};
use crate::databases::{create, create_request};

/// The value of each tenant's key `k`.
const OWN_VALUE: &str = "mine";
const OTHER_VALUE: &str = "the neighbor's value";
/// A part of [`OTHER_VALUE`] that needs no escaping, so that it can be found in a response's `Debug` text.
const OTHER_VALUE_MARKER: &str = "neighbor";
/// A scan limit with room for both tenants' keys.
const SCAN_LIMIT: u32 = 9;

/// The raw or transactional key range of a database, in which the key `k` is set.
struct Keyspace {
    start: Bytes,
    end: Bytes,
    /// The key `k` with the keyspace's prefix.
    key: Bytes,
    route: Route,
}

impl Keyspace {
    async fn fill(cluster: &Cluster, database: &Raw, id: KeyspaceId, mode: Mode, value: &str) -> Self {
        let keys = database.kv(mode);
        let no_ttl = 0;
        retry_transient(|| keys.set(b"k", Some(value.as_bytes()), no_ttl))
            .await
            .unwrap();
        let (start, end) = bounds(mode, id);
        let pd = cluster.pd();
        Self {
            key: [start.as_ref(), b"k"].concat().into(),
            route: retry_transient(|| pd.region(&start)).await.unwrap(),
            start,
            end,
        }
    }

    fn context(&self) -> Option<kv::Context> {
        let region = &self.route.region;
        Some(kv::Context {
            region_id: region.id,
            region_epoch: Some(metapb::RegionEpoch {
                conf_ver: region.epoch.conf_ver,
                version: region.epoch.version,
            }),
            api_version: kv::ApiVersion::V2.into(),
            ..Default::default()
        })
    }
}

struct Keyspaces {
    own_raw: Keyspace,
    own_txn: Keyspace,
    other_raw: Keyspace,
    other_txn: Keyspace,
}

/// Sends a request with the context of `$own`'s region. Returns the RPC's name and the response as text.
macro_rules! send {
    ($store:expr, $own:expr, $method:ident, $request:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        #[allow(clippy::needless_update, reason = "some calls set every field")]
        let request = kv::$request { context: $own.context(), $($field: $value,)* ..Default::default() };
        (stringify!($method), format!("{:?}", $store.$method(request).await))
    }};
}

/// Pairs of an RPC's name and its response as text.
type Responses = Vec<(&'static str, String)>;

/// Sends each kind of raw request for `key` to the region of `own`.
async fn raw_key_calls(store: &mut TikvClient<Channel>, own: &Keyspace, key: &Bytes) -> Responses {
    let key = || key.clone();
    let pair = kv::KvPair {
        key: key(),
        value: "v".into(),
        ..Default::default()
    };
    vec![
        send!(store, own, raw_get, RawGetRequest { key: key() }),
        send!(store, own, raw_get_key_ttl, RawGetKeyTtlRequest { key: key() }),
        send!(
            store,
            own,
            raw_batch_get,
            RawBatchGetRequest {
                keys: vec![own.key.clone(), key()]
            }
        ),
        send!(
            store,
            own,
            raw_put,
            RawPutRequest {
                key: key(),
                value: "v".into()
            }
        ),
        send!(
            store,
            own,
            raw_batch_put,
            RawBatchPutRequest { pairs: vec![pair] }
        ),
        send!(
            store,
            own,
            raw_compare_and_swap,
            RawCasRequest {
                key: key(),
                value: "v".into()
            }
        ),
        send!(store, own, raw_delete, RawDeleteRequest { key: key() }),
        send!(
            store,
            own,
            raw_batch_delete,
            RawBatchDeleteRequest { keys: vec![key()] }
        ),
    ]
}

/// Sends each kind of transactional request for `key` to the region of `own`.
async fn txn_key_calls(store: &mut TikvClient<Channel>, own: &Keyspace, key: &Bytes, ts: u64) -> Responses {
    let key = || key.clone();
    let mutations = |op: kv::Op| {
        vec![kv::Mutation {
            op: op.into(),
            key: key(),
            ..Default::default()
        }]
    };
    let primary = || own.key.clone();
    vec![
        send!(
            store,
            own,
            kv_get,
            GetRequest {
                key: key(),
                version: ts
            }
        ),
        send!(
            store,
            own,
            kv_batch_get,
            BatchGetRequest {
                keys: vec![key()],
                version: ts
            }
        ),
        send!(
            store,
            own,
            kv_pessimistic_lock,
            PessimisticLockRequest {
                mutations: mutations(kv::Op::PessimisticLock),
                primary_lock: primary(),
                start_version: ts,
                for_update_ts: ts,
            }
        ),
        send!(
            store,
            own,
            kv_pessimistic_rollback,
            PessimisticRollbackRequest {
                keys: vec![key()],
                start_version: ts,
                for_update_ts: ts,
            }
        ),
        send!(
            store,
            own,
            kv_prewrite,
            PrewriteRequest {
                mutations: mutations(kv::Op::Del),
                primary_lock: primary(),
                start_version: ts,
            }
        ),
        send!(
            store,
            own,
            kv_txn_heart_beat,
            TxnHeartBeatRequest {
                primary_lock: key(),
                start_version: ts
            }
        ),
        send!(
            store,
            own,
            kv_check_txn_status,
            CheckTxnStatusRequest {
                primary_key: key(),
                lock_ts: ts
            }
        ),
        send!(
            store,
            own,
            kv_check_secondary_locks,
            CheckSecondaryLocksRequest {
                keys: vec![key()],
                start_version: ts
            }
        ),
        send!(
            store,
            own,
            kv_commit,
            CommitRequest {
                keys: vec![key()],
                start_version: ts,
                commit_version: ts + 1
            }
        ),
        send!(
            store,
            own,
            kv_batch_rollback,
            BatchRollbackRequest {
                keys: vec![key()],
                start_version: ts
            }
        ),
        send!(
            store,
            own,
            kv_cleanup,
            CleanupRequest {
                key: key(),
                start_version: ts
            }
        ),
        send!(
            store,
            own,
            kv_resolve_lock,
            ResolveLockRequest {
                keys: vec![key()],
                start_version: ts
            }
        ),
    ]
}

/// The text of a response that rejects its key as outside the region.
const KEY_NOT_IN_REGION: &str = "key_not_in_region: Some";

fn assert_key_refused(responses: Responses) {
    for (name, response) in responses {
        assert!(response.contains(KEY_NOT_IN_REGION), "{name}: {response}");
    }
}

fn assert_key_accepted(responses: Responses) {
    for (name, response) in responses {
        assert!(!response.contains(KEY_NOT_IN_REGION), "{name}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_cannot_reach_other_data_through_its_own_region() {
    let mut cluster = Cluster::start(&Options {
        stores: 1,
        ..Options::default()
    });
    drop(cluster.raw("tenant/a", "DEFAULT").await);

    // Create the databases `own` and `other`, each with a raw and a transactional key.
    let pd = cluster.pd();
    let no_quota = 0;
    let own_id = KeyspaceId(
        create(&pd, create_request("own", no_quota, no_quota))
            .await
            .keyspace,
    );
    let other_id = KeyspaceId(
        create(&pd, create_request("other", no_quota, no_quota))
            .await
            .keyspace,
    );
    let own_database = cluster.raw("tenant/own", "own").await;
    let other_database = cluster.raw("tenant/other", "other").await;
    let keyspaces = Keyspaces {
        own_raw: Keyspace::fill(&cluster, &own_database, own_id, Mode::Raw, OWN_VALUE).await,
        own_txn: Keyspace::fill(&cluster, &own_database, own_id, Mode::Txn, OWN_VALUE).await,
        other_raw: Keyspace::fill(&cluster, &other_database, other_id, Mode::Raw, OTHER_VALUE).await,
        other_txn: Keyspace::fill(&cluster, &other_database, other_id, Mode::Txn, OTHER_VALUE).await,
    };
    let connect = |identity: &str, address: &str| {
        channel(
            address,
            Some(&cluster.identity(identity)),
            &ChannelOptions::default(),
        )
        .unwrap()
    };
    let store_as_tenant = connect("tenant/own", &cluster.store_addresses[0]);
    let ts = retry_transient(|| pd.timestamp()).await.unwrap();

    check_scans_stop_at_region_end(&store_as_tenant, &keyspaces, ts).await;
    check_keys_outside_region_are_rejected(&store_as_tenant, &keyspaces, ts).await;
    check_locks_cannot_reference_other_keyspace(&store_as_tenant, &keyspaces, ts).await;
    metadata::lock_scan_stops_at_region_boundary(&cluster, &keyspaces, ts).await;
    check_deletions_stop_at_keyspace_end(&store_as_tenant, &keyspaces).await;

    // None of these requests has changed the other tenant's data.
    for mode in [Mode::Raw, Mode::Txn] {
        let keys = other_database.kv(mode);
        assert_eq!(
            retry_transient(|| keys.get(b"k")).await.unwrap().unwrap(),
            OTHER_VALUE
        );
    }

    let pd_as_tenant = connect("tenant/own", &cluster.pd_address);
    check_placement_driver_hides_other_tenant(
        pd_as_tenant,
        (own_id, &keyspaces.own_raw),
        (other_id, &keyspaces.other_raw),
    )
    .await;

    // The remaining checks need the IDs of the cluster and of its only store.
    let mut operator = PdClient::new(connect("operator/root", &cluster.pd_address));
    let stores = operator
        .get_all_stores(pdpb::GetAllStoresRequest::default())
        .await
        .unwrap()
        .into_inner();
    let store_id = stores.stores[0].id;
    let cluster_id = stores.header.unwrap().cluster_id;
    metadata::safe_points_and_sizes_are_hidden_from_other_tenants(&cluster, store_id, ts).await;
    let store_as_peer = connect("service/flaredb", &cluster.store_addresses[0]);
    check_store_cannot_impersonate(store_as_peer, cluster_id, store_id).await;
}

/// A store's certificate is not enough to send messages on behalf of another cluster or another store.
/// `channel` leads to the store `receiver_id`.
async fn check_store_cannot_impersonate(channel: Channel, cluster_id: u64, receiver_id: u64) {
    /// A stream whose sender claims to be `store` of `cluster`, and sends one Raft message from `author`.
    struct Case {
        cluster: u64,
        store: u64,
        author: u64,
        refusal: Option<&'static str>,
    }

    let mut peer = PeerClient::new(channel);
    let anonymous = tokio_stream::iter([own::Frame::default()]);
    let error = peer.deliver(anonymous).await.unwrap_err();
    assert_eq!(error.message(), "the sender did not identify itself");

    let sender_id = receiver_id + 1;
    let invalid_store_id = 0;
    let honest = Case {
        cluster: cluster_id,
        store: sender_id,
        author: sender_id,
        refusal: None,
    };
    let invalid_sender = Case {
        store: invalid_store_id,
        author: invalid_store_id,
        // An invalid ID gets the same refusal as the receiver's own ID.
        refusal: Some("the sender claims to be this store"),
        ..honest
    };
    let from_other_cluster = Case {
        cluster: cluster_id ^ 1,
        refusal: Some("the sender belongs to another cluster"),
        ..honest
    };
    let posing_as_receiver = Case {
        store: receiver_id,
        author: receiver_id,
        refusal: Some("the sender claims to be this store"),
        ..honest
    };
    let forged_author = Case {
        author: sender_id + 1,
        refusal: Some("a message of another store"),
        ..honest
    };
    for case in [
        honest,
        invalid_sender,
        from_other_cluster,
        posing_as_receiver,
        forged_author,
    ] {
        let message = PeerMessage {
            from: case.author,
            ..Default::default()
        };
        let frame = own::Frame {
            messages: vec![message.encode_to_vec().into()],
            sender: Some(own::Sender {
                cluster: case.cluster,
                store: case.store,
            }),
        };
        let error = peer.deliver(tokio_stream::iter([frame])).await.err();
        assert_eq!(error.as_ref().map(tonic::Status::message), case.refusal);
    }
}

/// Each scan covers both tenants' keyspaces, but must return only the sender's own value.
async fn check_scans_stop_at_region_end(tenant: &Channel, keyspaces: &Keyspaces, ts: u64) {
    let Keyspaces {
        own_raw,
        own_txn,
        other_raw,
        other_txn,
    } = keyspaces;
    let mut store = TikvClient::new(tenant.clone());
    let ranges = || {
        vec![kv::KeyRange {
            start_key: own_raw.start.clone(),
            end_key: other_raw.end.clone(),
        }]
    };
    for (name, response) in [
        send!(
            store,
            own_raw,
            raw_scan,
            RawScanRequest {
                start_key: own_raw.start.clone(),
                end_key: other_raw.end.clone(),
                limit: SCAN_LIMIT
            }
        ),
        send!(
            store,
            own_raw,
            raw_scan,
            RawScanRequest {
                start_key: other_raw.end.clone(),
                end_key: own_raw.start.clone(),
                limit: SCAN_LIMIT,
                reverse: true
            }
        ),
        send!(
            store,
            own_raw,
            raw_batch_scan,
            RawBatchScanRequest {
                ranges: ranges(),
                each_limit: SCAN_LIMIT
            }
        ),
        send!(
            store,
            own_txn,
            kv_scan,
            ScanRequest {
                start_key: own_txn.start.clone(),
                end_key: other_txn.end.clone(),
                limit: SCAN_LIMIT,
                version: ts
            }
        ),
    ] {
        assert!(
            response.contains(OWN_VALUE) && !response.contains(OTHER_VALUE_MARKER),
            "{name}: {response}"
        );
    }

    // A checksum over both keyspaces counts only the sender's own key.
    let (_, checksum) = send!(
        store,
        own_raw,
        raw_checksum,
        RawChecksumRequest { ranges: ranges() }
    );
    assert!(checksum.contains("total_kvs: 1,"), "{checksum}");
    check_content_read_stops_at_region_end(tenant, own_raw, other_raw).await;
}

/// Checks FlareDB's own `Content` service, which reads the content of a region from a given key on.
async fn check_content_read_stops_at_region_end(tenant: &Channel, own_raw: &Keyspace, other_raw: &Keyspace) {
    for (start, expects_own_value) in [(&own_raw.start, true), (&other_raw.start, false)] {
        let region = &own_raw.route.region;
        let request = own::ReadRequest {
            region: region.id,
            version: region.epoch.version,
            start: start.clone(),
            ..Default::default()
        };
        let response = format!("{:?}", ContentClient::new(tenant.clone()).read(request).await);
        assert!(
            response.contains(OWN_VALUE) == expects_own_value && !response.contains(OTHER_VALUE_MARKER),
            "{response}"
        );
    }
}

async fn check_keys_outside_region_are_rejected(tenant: &Channel, keyspaces: &Keyspaces, ts: u64) {
    let Keyspaces {
        own_raw,
        own_txn,
        other_raw,
        other_txn,
    } = keyspaces;
    let mut store = TikvClient::new(tenant.clone());
    assert_key_refused(raw_key_calls(&mut store, own_raw, &other_raw.key).await);
    assert_key_accepted(raw_key_calls(&mut store, own_raw, &own_raw.key).await);
    assert_key_refused(txn_key_calls(&mut store, own_txn, &other_txn.key, ts).await);
    assert_key_accepted(txn_key_calls(&mut store, own_txn, &own_txn.key, ts).await);
    let split = send!(
        store,
        own_raw,
        split_region,
        SplitRegionRequest {
            split_keys: vec![other_raw.key.clone()],
            is_raw_kv: true
        }
    );
    assert_key_refused(vec![split]);
}

/// A lock on the tenant's own key may not name another tenant's key as its primary or secondary.
async fn check_locks_cannot_reference_other_keyspace(tenant: &Channel, keyspaces: &Keyspaces, ts: u64) {
    let Keyspaces {
        own_txn, other_txn, ..
    } = keyspaces;
    let mut store = TikvClient::new(tenant.clone());
    let mutations = || {
        vec![kv::Mutation {
            op: kv::Op::Del.into(),
            key: own_txn.key.clone(),
            ..Default::default()
        }]
    };
    let foreign = || other_txn.key.clone();
    // The earlier checks have used `ts` and `ts + 1` on this key.
    let start_ts = ts + 2;
    for (name, response) in [
        send!(
            store,
            own_txn,
            kv_prewrite,
            PrewriteRequest {
                mutations: mutations(),
                primary_lock: foreign(),
                start_version: start_ts
            }
        ),
        send!(
            store,
            own_txn,
            kv_prewrite,
            PrewriteRequest {
                mutations: mutations(),
                primary_lock: own_txn.key.clone(),
                secondaries: vec![foreign()],
                start_version: start_ts
            }
        ),
        send!(
            store,
            own_txn,
            kv_pessimistic_lock,
            PessimisticLockRequest {
                mutations: mutations(),
                primary_lock: foreign(),
                start_version: start_ts,
                for_update_ts: start_ts
            }
        ),
    ] {
        // The refusal names the keyspace as its reason.
        assert!(response.contains("keyspace"), "{name}: {response}");
    }
}

async fn check_deletions_stop_at_keyspace_end(tenant: &Channel, keyspaces: &Keyspaces) {
    let Keyspaces {
        own_raw,
        own_txn,
        other_raw,
        other_txn,
    } = keyspaces;
    let mut store = TikvClient::new(tenant.clone());

    // Destroying a range is refused unless the whole range is in the tenant's own keyspace.
    for (start, end, code) in [
        (&other_txn.start, &other_txn.end, Some(Code::PermissionDenied)),
        (&own_txn.start, &other_txn.end, Some(Code::InvalidArgument)),
        (&own_txn.start, &own_txn.end, None),
    ] {
        let request = kv::UnsafeDestroyRangeRequest {
            context: own_txn.context(),
            start_key: start.clone(),
            end_key: end.clone(),
        };
        let refusal = store.unsafe_destroy_range(request).await.err();
        assert_eq!(refusal.map(|status| status.code()), code);
    }

    // Deleting a range that reaches into the other keyspace is not refused. The caller checks afterwards that
    // the other tenant's keys still exist.
    for (name, response) in [
        send!(
            store,
            own_raw,
            raw_delete_range,
            RawDeleteRangeRequest {
                start_key: own_raw.start.clone(),
                end_key: other_raw.end.clone()
            }
        ),
        send!(
            store,
            own_txn,
            kv_delete_range,
            DeleteRangeRequest {
                start_key: own_txn.start.clone(),
                end_key: other_txn.end.clone()
            }
        ),
    ] {
        assert!(response.contains("region_error: None"), "{name}: {response}");
    }
}

async fn check_placement_driver_hides_other_tenant(
    driver: Channel,
    own: (KeyspaceId, &Keyspace),
    other: (KeyspaceId, &Keyspace),
) {
    let mut pd = PdClient::new(driver.clone());
    let keyspaces = KeyspaceClient::new(driver)
        .get_all_keyspaces(GetAllKeyspacesRequest::default())
        .await;
    let names: Vec<_> = keyspaces
        .unwrap()
        .into_inner()
        .keyspaces
        .into_iter()
        .map(|meta| meta.name)
        .collect();
    assert_eq!(names, ["own"]);
    let regions = pd
        .scan_regions(pdpb::ScanRegionsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .regions;
    let listed: Vec<u64> = regions
        .into_iter()
        .map(|entry| entry.region.unwrap().id)
        .collect();

    // Each request about a region or keyspace succeeds only for the tenant's own.
    for ((id, keyspace), is_own) in [(other, false), (own, true)] {
        let region_id = keyspace.route.region.id;
        assert_eq!(listed.contains(&region_id), is_own);
        let by_id = pdpb::GetRegionByIdRequest {
            region_id,
            ..Default::default()
        };
        assert_eq!(pd.get_region_by_id(by_id).await.is_ok(), is_own);
        let keyspace_scope = Some(pdpb::KeyspaceScope { keyspace_id: id.0 });
        let state = pdpb::GetGcStateRequest {
            keyspace_scope,
            ..Default::default()
        };
        assert_eq!(pd.get_gc_state(state).await.is_ok(), is_own);
        let advance = pdpb::AdvanceGcSafePointRequest {
            keyspace_scope,
            target: 1,
            ..Default::default()
        };
        assert_eq!(pd.advance_gc_safe_point(advance).await.is_ok(), is_own);
        let split_keys = vec![flaredb_core::keys::encode_boundary(&keyspace.key)];
        let split = pdpb::SplitRegionsRequest {
            split_keys,
            ..Default::default()
        };
        assert_eq!(pd.split_regions(split).await.is_ok(), is_own);
    }
}
