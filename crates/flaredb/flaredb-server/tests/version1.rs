//! Wire-level tests of TiKV's API V1: any byte string is a valid key, region boundaries are translated to the
//! client's keys, and the certificate selects the database.
//!
//! An API V2 key starts with `r` (raw) or `x` (transactional) and a three-byte keyspace ID. V1 keys have no
//! such prefix, so the placement driver has one V1 port for each of the two modes.

use std::collections::BTreeMap;
use std::process::Command;

use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_client::wire::own::{ChangeRequest, CreateRequest, Database};
use flaredb_client::wire::pdpb::{self, pd_client::PdClient};
use flaredb_client::wire::tikvpb::tikv_client::TikvClient;
use flaredb_client::{DEFAULT, KeyspaceId, Mode, Raw};
use hearth_service::client::{ChannelOptions, channel};
use serde_json::Value;
use tonic::{Code, transport::Channel};

use crate::common::v1::{Request, Response, V1Client, batch, check_region_error, retry_until_ok};
use crate::common::{Cluster, Options, pairs, retry_transient, until};
use crate::databases::{client_identity_of, create, create_request};
use crate::{import, limits};

/// Keys that resemble V2 keys or encoded keys, together with the keys that they could be mistaken for.
const KEYS: [&[u8]; 9] = [
    b"",
    b"*id",
    LOW_SPLIT_KEY,
    b"x\0\0\0*id",
    b"x\0\0\x01",
    b"r\x01\x02\x03id",
    ENCODED_LOOKALIKE,
    HIGH_SPLIT_KEY,
    b"\xff\xff\xff\xff\xff",
];

/// The keys at which the test splits each database into three regions.
const LOW_SPLIT_KEY: &[u8] = b"r\0\0\0*id";
const HIGH_SPLIT_KEY: &[u8] = b"x\0\0\0*id\0\xfe";
/// A raw key that is also a valid memory-comparable encoding.
const ENCODED_LOOKALIKE: &[u8] = b"u\0\0\0\0\0\0\0\xfe";

/// What `V1Client::put` returns on success: an empty error message.
const NO_ERROR: &str = "";
const NO_QUOTA: u64 = 0;
const NO_TTL: u64 = 0;

fn address(cluster: &Cluster, mode: Mode) -> &str {
    match mode {
        Mode::Raw => &cluster.v1_raw_address,
        Mode::Txn => &cluster.v1_txn_address,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn v1_clients_use_arbitrary_keys_in_their_own_database() {
    let mut cluster = Cluster::start(&Options::default());
    let raw = cluster.raw("operator/root", "DEFAULT").await;
    let request = CreateRequest {
        gc_life_time_s: 3_600,
        ..create_request("shop", NO_QUOTA, NO_QUOTA)
    };
    let shop = create(&cluster.pd(), request).await;
    let tenant = client_identity_of(&shop);
    for mode in [Mode::Raw, Mode::Txn] {
        // A client without a certificate gets DEFAULT, and the tenant's certificate selects `shop`.
        for (identity, keyspace) in [
            (None, DEFAULT),
            (Some(tenant.as_str()), KeyspaceId(shop.keyspace)),
        ] {
            let client = V1Client::connect(&cluster, address(&cluster, mode), mode, identity).await;
            check_arbitrary_keys(&client, &raw.in_keyspace(keyspace), mode).await;
            check_region_boundaries(&client, mode).await;
        }

        // Programs of release 0.1.0 use V1 on the main port. They see the same keys and the same three
        // regions.
        let old = V1Client::connect(&cluster, &cluster.pd_address, mode, None).await;
        assert_eq!(old.put(b"old", b"1").await, NO_ERROR);
        let stored = retry_transient(|| async { raw.kv(mode).get(b"old").await }).await;
        assert_eq!(stored.unwrap().unwrap(), "1");
        assert_eq!(old.regions().await.len(), 3);
    }
    check_wrong_port_is_reported(&cluster).await;
    check_checksum(&cluster).await;
    check_member_list_and_http_api(&cluster).await;
    limits::check_request_limits(&cluster).await;
    import::check_import_from_every_api(&cluster, &raw, KeyspaceId(shop.keyspace)).await;
    check_quota_and_revocation(&cluster, &shop).await;
    cluster.assert_alive();
}

/// Writes [`KEYS`] through V1, and reads them back through V1 and through a V2 client of the same keyspace.
async fn check_arbitrary_keys(client: &V1Client, v2_client: &Raw, mode: Mode) {
    // Each value names its mode, keyspace and key, so that a mix-up shows.
    let value = |key: &[u8]| Bytes::from(format!("{mode:?} {:?} {key:?}", v2_client.kv(mode).keyspace()));
    let expected: BTreeMap<Bytes, Bytes> = KEYS.iter().map(|key| (Bytes::from(*key), value(key))).collect();
    for (key, value) in &expected {
        assert_eq!(client.put(key, value).await, NO_ERROR, "{key:?}");
    }
    let expected = Vec::from_iter(expected);
    assert_eq!(client.all().await, expected);
    assert_eq!(pairs(&v2_client.kv(mode), b"", b"").await, expected);
}

/// Splits a region through the store and through the placement driver, then checks the boundaries from each
/// RPC that returns regions.
async fn check_region_boundaries(client: &V1Client, mode: Mode) {
    let before = client.all().await;
    let low = client.encode(LOW_SPLIT_KEY);
    let high = client.encode(HIGH_SPLIT_KEY);
    let unbounded = Bytes::new();

    // Split through the store. The request's context is stale afterwards, because a split changes the epoch.
    let (store, stale_context) = retry_until_ok(|| async {
        let (mut store, context) = client.locate(LOW_SPLIT_KEY).await?;
        let request = kv::SplitRegionRequest {
            context: context.clone(),
            split_keys: vec![LOW_SPLIT_KEY.into()],
            is_raw_kv: mode == Mode::Raw,
            ..Default::default()
        };
        let reply = store.split_region(request).await?.into_inner();
        check_region_error(&reply.region_error)?;
        assert_eq!(reply.regions.last().unwrap().start_key, low);
        Ok((store, context))
    })
    .await;

    check_stale_request_gets_new_boundaries(store, stale_context, mode, &low).await;

    // Split through the placement driver, which skips the boundary that already exists.
    let request = pdpb::SplitRegionsRequest {
        split_keys: vec![high.clone(), low.clone()],
        ..Default::default()
    };
    retry_until_ok(|| async { client.pd.clone().split_regions(request.clone()).await }).await;
    let expected = [
        (unbounded.clone(), low.clone()),
        (low.clone(), high.clone()),
        (high.clone(), unbounded),
    ];
    until("there are three regions", async || {
        client.regions().await == expected
    })
    .await;
    assert_eq!(client.all().await, before);

    check_other_lookups_translate_boundaries(client, low, high).await;
}

/// Expects three regions, with the encoded boundaries `low` and `high` between them.
async fn check_other_lookups_translate_boundaries(client: &V1Client, low: Bytes, high: Bytes) {
    let mut pd = client.pd.clone();

    // The region before the last one is the middle region.
    let middle = pd
        .get_prev_region(client.lookup(HIGH_SPLIT_KEY))
        .await
        .unwrap()
        .into_inner()
        .region
        .unwrap();
    assert_eq!(&middle.start_key, &low);
    assert_eq!(&middle.end_key, &high);

    // `*id` is in the first region, which has no predecessor in the client's view.
    let before_first = pd.get_prev_region(client.lookup(b"*id")).await.unwrap();
    assert_eq!(before_first.into_inner().region, None);

    let request = pdpb::GetRegionByIdRequest {
        region_id: middle.id,
        ..Default::default()
    };
    let by_id = pd.get_region_by_id(request).await.unwrap().into_inner();
    assert_eq!(by_id.region.unwrap().start_key, low);

    let request = pdpb::BatchScanRegionsRequest {
        ranges: vec![pdpb::KeyRange {
            start_key: low.clone(),
            end_key: Bytes::new(),
        }],
        ..Default::default()
    };
    let entries = pd.batch_scan_regions(request).await.unwrap().into_inner().regions;
    let starts: Vec<Bytes> = entries
        .into_iter()
        .map(|entry| entry.region.unwrap().start_key)
        .collect();
    assert_eq!(starts, [low, high]);
}

/// A request with the old epoch gets the new boundaries, as the client sees them.
async fn check_stale_request_gets_new_boundaries(
    store: TikvClient<Channel>,
    stale_context: Option<kv::Context>,
    mode: Mode,
    split_key: &Bytes,
) {
    let request = match mode {
        Mode::Raw => Request::RawGet(kv::RawGetRequest {
            context: stale_context,
            ..Default::default()
        }),
        Mode::Txn => Request::Get(kv::GetRequest {
            context: stale_context,
            ..Default::default()
        }),
    };
    let mut responses = batch(store, vec![Some(request)]).await.unwrap();
    let error = match responses.remove(0).unwrap() {
        Response::RawGet(reply) => reply.region_error,
        Response::Get(reply) => reply.region_error,
        other => panic!("{other:?}"),
    };
    let current = error.unwrap().epoch_not_match.unwrap().current_regions;
    assert!(current[0].start_key.is_empty(), "{current:?}");
    assert_eq!(&current[0].end_key, split_key);
}

/// A client that connects to the other mode's port gets an error that names the right port, never an empty
/// result.
async fn check_wrong_port_is_reported(cluster: &Cluster) {
    let raw = V1Client::connect(cluster, &cluster.v1_txn_address, Mode::Raw, None).await;
    let status = raw.locate(b"k").await.unwrap_err();
    assert!(status.message().contains("v1_raw_port"));
    // This raw key passes for an encoded transactional key at the placement driver, so it is the store that
    // notices the wrong port.
    let (error, _) = raw.scan(ENCODED_LOOKALIKE).await.unwrap();
    assert!(error.unwrap().message.contains("v1_raw_port"));
    let txn = V1Client::connect(cluster, &cluster.v1_raw_address, Mode::Txn, None).await;
    assert!(txn.put(b"k", b"1").await.contains("v1_txn_port"));
}

async fn check_checksum(cluster: &Cluster) {
    let client = V1Client::connect(cluster, &cluster.v1_raw_address, Mode::Raw, None).await;
    assert_eq!(client.put(b"1234", b"56789").await, NO_ERROR);
    let total = retry_until_ok(|| async {
        let (mut store, context) = client.locate(b"1").await?;
        let request = kv::RawChecksumRequest {
            context,
            ranges: vec![kv::KeyRange {
                start_key: "1".into(),
                end_key: "2".into(),
            }],
            ..Default::default()
        };
        let reply = store.raw_checksum(request).await?.into_inner();
        check_region_error(&reply.region_error).map(|()| reply)
    })
    .await;

    // The checksum covers the key and then the value, here "123456789". This is the published check value of
    // CRC-64/XZ for that text.
    assert_eq!(total.checksum, 0x995d_c9bb_df19_39fa);
    assert_eq!(total.total_kvs, 1);
    assert_eq!(total.total_bytes, 9);
}

async fn check_member_list_and_http_api(cluster: &Cluster) {
    let url = format!("http://{}", cluster.v1_txn_address);
    let mut etcd =
        ClusterClient::new(channel(&cluster.v1_txn_address, None, &ChannelOptions::default()).unwrap());
    let members = etcd
        .member_list(MemberListRequest::default())
        .await
        .unwrap()
        .into_inner()
        .members;
    assert_eq!(members[0].client_ur_ls, std::slice::from_ref(&url));

    check_http_api(&url);
}

/// Expects the three regions that [`check_region_boundaries`] leaves in the transactional keys of DEFAULT.
fn check_http_api(url: &str) {
    // Returns the JSON body, or else curl's error message, which contains the HTTP status.
    let get = |path: &str| {
        let mut curl = Command::new("curl");
        let output = curl
            .args(["-sSf", "--noproxy", "*", &format!("{url}/pd/api/v1/{path}")])
            .output()
            .unwrap();
        serde_json::from_slice::<Value>(&output.stdout).map_err(|_| String::from_utf8(output.stderr).unwrap())
    };
    let encoded_hex = |key: &[u8]| {
        flaredb_core::keys::encode(key)
            .iter()
            .map(|byte| format!("{byte:02X}"))
            .collect::<String>()
    };
    let middle = get(&format!("region/key/{}?format=hex", encoded_hex(LOW_SPLIT_KEY))).unwrap();
    for (path, pointer, expected) in [
        ("health", "/0/health", Value::from(true)),
        ("members", "/leader/client_urls/0", url.into()),
        ("leader", "/name", "pd-1".into()),
        ("version", "/version", "v8.5.0".into()),
        ("stores", "/count", 3.into()),
        // Only the operator sees a store's sizes and counts. This client has no certificate.
        ("stores", "/stores/0/status", serde_json::json!({})),
        ("cluster", "/max_peer_count", 3.into()),
        ("cluster/status", "/is_initialized", true.into()),
        ("config", "/replication/max-replicas", 3.into()),
        ("config/replicate", "/max-replicas", 3.into()),
        ("gc/safepoint", "/service_gc_safe_points", serde_json::json!([])),
        (
            "regions",
            "/regions/1/start_key",
            encoded_hex(LOW_SPLIT_KEY).into(),
        ),
        // The encoded key `s` lies between the two split keys.
        (
            "regions/key?key=s%00%00%00%00%00%00%00%F8&limit=1",
            "/regions/0/id",
            middle["id"].clone(),
        ),
        (
            &format!("region/id/{}", middle["id"]),
            "/end_key",
            encoded_hex(HIGH_SPLIT_KEY).into(),
        ),
        (
            &format!("store/{}", middle["leader"]["store_id"]),
            "/store/id",
            middle["leader"]["store_id"].clone(),
        ),
    ] {
        assert_eq!(get(path).unwrap().pointer(pointer), Some(&expected), "{path}");
    }
    assert_eq!(
        get("regions/count").unwrap()["count"],
        get("regions").unwrap()["count"]
    );
    assert!(get("store/999999").unwrap_err().contains("404"));
    assert!(get("region/key/zz?format=hex").unwrap_err().contains("400"));
}

async fn check_quota_and_revocation(cluster: &Cluster, shop: &Database) {
    let identity = cluster.identity("service/flaredb-pd");
    let config = chainfire_client::ClientConfig::new(vec![cluster.chainfire_address.clone()]);
    let chainfire = chainfire_client::Client::connect(&config, Some(identity)).unwrap();

    // An older release would ignore a database's own GC life time. The placement driver therefore marks its
    // records as format 2 while a database has such a setting. Format 1 has no marker.
    let storage_format = async || {
        chainfire
            .get("/flaredb/v1/format")
            .await
            .unwrap()
            .map(|kv| kv.value)
    };
    assert_eq!(shop.gc_life_time_s, 3_600);
    assert_eq!(storage_format().await, Some("2".into()));

    // Give the database a quota that it already exceeds, and the cluster's GC life time (0).
    let pd = cluster.pd();
    let tenant = client_identity_of(shop);
    let mut change = ChangeRequest {
        name: shop.name.clone(),
        quota_bytes: Some(1),
        gc_life_time_s: Some(0),
        ..ChangeRequest::default()
    };
    retry_transient(|| pd.change_database(&change)).await.unwrap();
    assert_eq!(storage_format().await, None);

    // The quota stops V1 clients of both modes, and V2 clients.
    for mode in [Mode::Raw, Mode::Txn] {
        let client = V1Client::connect(cluster, address(cluster, mode), mode, Some(&tenant)).await;
        until("the database is full", async || {
            client.put(b"more", b"1").await.contains("`shop` is full")
        })
        .await;
    }
    let raw = Raw::new(
        cluster.pd(),
        Some(cluster.identity(&tenant)),
        KeyspaceId(shop.keyspace),
    );
    let error = retry_transient(|| raw.put(b"more", b"1", NO_TTL))
        .await
        .unwrap_err();
    assert!(error.quota_exceeded().is_some());

    // A client with revoked credentials fails when it connects.
    change.revoke_credentials = true;
    retry_transient(|| pd.change_database(&change)).await.unwrap();
    let connection = channel(
        &cluster.v1_txn_address,
        Some(&cluster.identity(&tenant)),
        &ChannelOptions::default(),
    );
    let result = PdClient::new(connection.unwrap())
        .get_members(pdpb::GetMembersRequest::default())
        .await;
    assert_eq!(result.unwrap_err().code(), Code::PermissionDenied);
}
