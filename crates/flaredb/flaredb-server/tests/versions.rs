//! Garbage collection of old MVCC versions: it runs automatically, and never removes a version that a running
//! transaction or a service may still read.
//!
//! A keyspace's `safe_point` follows the clock. Versions are collected only up to its `settled` timestamp,
//! which stays below the start of any transaction that still holds a lock.

use std::collections::BTreeMap;

use crate::common::txn::{Txn, delete, put};
use crate::common::{Cluster, Options, WAIT_TIMEOUT, retry_transient};
use bytes::Bytes;
use chainfire_client::wire::etcdserverpb::RangeRequest;
use chainfire_client::wire::etcdserverpb::kv_client::KvClient;
use flaredb_client::Error;
use flaredb_client::wire::own::{KeyspaceStatus, RegionStatus};
use flaredb_client::wire::pdpb::{self, pd_client::PdClient};
use flaredb_core::keys::Mode;
use flaredb_core::region::Region;
use flaredb_core::tso::physical_ms;
use hearth_service::client::{ChannelOptions, channel};
use prost::Message;
use test_env::wait;

const KEYS: usize = 12;
const VERSIONS: usize = 12;
/// A lock TTL that outlasts the test.
const LONG_LOCK_TTL_MS: u64 = 600_000;
/// A lock TTL that expires before garbage collection reaches the lock.
const SHORT_LOCK_TTL_MS: u64 = 100;

/// Committed values by key and commit timestamp. `None` is a deletion.
type History = BTreeMap<String, BTreeMap<u64, Option<Bytes>>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_versions_are_collected_without_affecting_readers() {
    let options = Options {
        // Spread the versions over several regions, which must agree on what may be collected.
        region_max_keys: 60,
        gc_life_time_s: 3,
        sweep_ms: 1_000,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let db = Txn::new(&cluster);

    // Start a transaction on the key `r` that stays open while all the others run. It must still be able to
    // read its snapshot afterwards.
    let long_txn_ts = db.now().await;
    assert_eq!(
        db.prewrite(&put("r", "1"), "r", long_txn_ts, LONG_LOCK_TTL_MS)
            .await,
        []
    );

    // Write many versions, and wait until the regions have reported most of them.
    let history = write_history(&db).await;
    wait_for_version_count(&cluster, |versions| versions > (KEYS * VERSIONS / 2) as u64).await;

    // Simulate a client that crashed after committing only the primary key of its transaction.
    let start = db.now().await;
    for key in ["half-a", "half-b"] {
        assert_eq!(
            db.prewrite(&put(key, "x"), "half-a", start, SHORT_LOCK_TTL_MS)
                .await,
            []
        );
    }
    let last_commit_ts = db.now().await;
    assert_eq!(db.commit("half-a", start, last_commit_ts).await, None);

    // The safe point advances, but collection stops short of the long-running transaction.
    let keyspace = wait_for_keyspace(&cluster, |status| {
        status.safe_point > last_commit_ts && status.settled > 0
    })
    .await;
    assert!(keyspace.settled < long_txn_ts, "{keyspace:?}");
    assert!(read_safe_point_like_client_go(&cluster).await > last_commit_ts);
    // The transaction's snapshot precedes the history, so it has none of the keys.
    for key in history.keys() {
        assert_eq!(db.get(key, long_txn_ts).await, Ok(None));
    }

    // Once the transaction has committed, collection passes it.
    let long_txn_commit_ts = db.now().await;
    assert_eq!(db.commit("r", long_txn_ts, long_txn_commit_ts).await, None);
    wait_for_keyspace(&cluster, |status| status.settled > long_txn_commit_ts).await;

    // At most one version of each key remains, plus those of `r`, `half-a` and `half-b`.
    wait_for_version_count(&cluster, |versions| versions <= KEYS as u64 + 3).await;
    let now = db.now().await;
    check_only_newest_versions_remain(&db, &history, long_txn_ts, now).await;
    // The crashed client's transaction is complete: its second key has the committed value.
    assert_eq!(db.get("half-b", now).await.unwrap().as_deref(), Some(&b"x"[..]));
    cluster.assert_alive();
    check_service_safe_point(&cluster, &db).await;
}

/// Writes `VERSIONS` versions of each key. Every fifth is a deletion.
async fn write_history(db: &Txn) -> History {
    let mut history = History::new();
    for version in 0..VERSIONS {
        for number in 0..KEYS {
            let key = format!("k{number:02}");
            let value = format!("{version} {}", "v".repeat(number * 40));
            let is_delete = (version + number) % 5 == 0;
            let mutation = if is_delete {
                delete(&key)
            } else {
                put(&key, &value)
            };
            let commit_ts = db.write(mutation).await;
            let stored_value: Option<Bytes> = if is_delete { None } else { Some(value.into()) };
            history.entry(key).or_default().insert(commit_ts, stored_value);
        }
    }
    history
}

/// Checks that each key rejects requests at `old_ts`, which precedes its history, and keeps its last value.
async fn check_only_newest_versions_remain(db: &Txn, history: &History, old_ts: u64, now: u64) {
    for (key, versions) in history {
        let newest = versions.values().next_back().unwrap();

        // A read at an old timestamp returns the correct result until the region has been collected, and an
        // error after that.
        let rejection = wait::until_async(&format!("`{key}` is collected"), WAIT_TIMEOUT, async || {
            let result = db.get(key, old_ts).await;
            if let Ok(stored) = &result {
                assert_eq!(*stored, None, "{key}");
            }
            result.err()
        })
        .await;
        assert!(rejection.abort.contains("too old"), "{rejection:?}");

        // A write at the old timestamp is rejected too.
        let errors = db.prewrite(&put(key, "late"), key, old_ts, 1_000).await;
        assert!(errors[0].abort.contains("too old"), "{errors:?}");
        assert_eq!(&db.get(key, now).await.unwrap(), newest, "{key}");
    }
}

/// Reads the GC safe point through the etcd API, as TiKV's transactional Go client does.
async fn read_safe_point_like_client_go(cluster: &Cluster) -> u64 {
    let identity = cluster.identity("tenant/a");
    let connection = channel(&cluster.pd_address, Some(&identity), &ChannelOptions::default()).unwrap();
    let send = || {
        let mut stub = KvClient::new(connection.clone());
        let request = RangeRequest {
            key: "/tidb/store/gcworker/saved_safe_point".into(),
            ..Default::default()
        };
        async move {
            let reply = stub.range(request).await;
            reply.map_err(|status| Error::Unavailable(status.to_string()))
        }
    };
    let reply = retry_transient(send).await.unwrap().into_inner();
    let text = String::from_utf8(reply.kvs[0].value.to_vec()).unwrap();
    text.parse().unwrap()
}

/// Checks that a service safe point keeps old versions readable until the service releases it.
async fn check_service_safe_point(cluster: &Cluster, db: &Txn) {
    let old_commit_ts = db.write(put("k00", "old")).await;
    // Sets the safe point of the service `backup` for `ttl` seconds. Returns the lowest safe point in effect.
    let update_safe_point = |ttl, safe_point| {
        let identity = cluster.identity("tenant/a");
        let connection = channel(&cluster.pd_address, Some(&identity), &ChannelOptions::default()).unwrap();
        async move {
            let request = pdpb::UpdateServiceGcSafePointRequest {
                service_id: "backup".into(),
                ttl,
                safe_point,
                ..Default::default()
            };
            let send = || {
                let mut stub = PdClient::new(connection.clone());
                let request = request.clone();
                async move {
                    let reply = stub.update_service_gc_safe_point(request).await;
                    reply.map_err(|status| Error::Unavailable(status.to_string()))
                }
            };
            retry_transient(send).await.unwrap().into_inner().min_safe_point
        }
    };

    // Hold the old version, and overwrite it.
    assert_eq!(update_safe_point(600, old_commit_ts).await, old_commit_ts);
    db.write(put("k00", "new")).await;

    // After twice the GC life time, the old version is still there.
    wait::until_async("six seconds pass", WAIT_TIMEOUT, async || {
        physical_ms(db.now().await) >= physical_ms(old_commit_ts) + 6_000
    })
    .await;
    let keyspace = wait_for_keyspace(cluster, |status| !status.held_by.is_empty()).await;
    assert_eq!(keyspace.held_by, "backup");
    assert!(
        keyspace.safe_point <= old_commit_ts && keyspace.settled <= old_commit_ts,
        "{keyspace:?}"
    );
    assert_eq!(
        db.get("k00", old_commit_ts).await.unwrap().as_deref(),
        Some(&b"old"[..])
    );

    // A service cannot move the safe point back to versions that are already collected.
    let collected_ts = 1;
    assert!(update_safe_point(600, collected_ts).await > collected_ts);
    // A TTL of 0 releases the service safe point.
    update_safe_point(0, 0).await;
    wait_for_keyspace(cluster, |status| status.settled > old_commit_ts).await;
}

/// Waits until the status of the keyspace DEFAULT satisfies `reached`, and returns that status.
async fn wait_for_keyspace(cluster: &Cluster, reached: impl Fn(&KeyspaceStatus) -> bool) -> KeyspaceStatus {
    let pd = cluster.pd();
    wait::until_async("the keyspace's status", WAIT_TIMEOUT, async || {
        let status = retry_transient(|| pd.status()).await.unwrap();
        let keyspace = status
            .keyspaces
            .into_iter()
            .find(|k| k.name == "DEFAULT")
            .unwrap();
        wait::require(reached(&keyspace), || format!("{keyspace:?}")).map(|()| keyspace)
    })
    .await
}

/// Waits until the total number of versions that the transactional regions report satisfies `reached`.
async fn wait_for_version_count(cluster: &Cluster, reached: impl Fn(u64) -> bool) {
    let pd = cluster.pd();
    wait::until_async("the number of versions", WAIT_TIMEOUT, async || {
        let status = retry_transient(|| pd.status()).await.unwrap();
        let is_transactional = |region: &&RegionStatus| {
            let decoded = Region::decode(region.region.clone()).unwrap();
            matches!(decoded.keyspace(), Some((Mode::Txn, _)))
        };
        // A transactional region counts each version as a key.
        let txn_regions = status.regions.iter().filter(is_transactional);
        let versions = txn_regions.map(|region| region.keys).sum();
        wait::require(reached(versions), || format!("{versions} versions"))
    })
    .await;
}
