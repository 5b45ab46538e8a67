//! Garbage collection of old MVCC versions: it runs automatically, and never removes a version that a running
//! transaction or a service may still read.

use std::collections::BTreeMap;

use crate::common::txn::{Txn, delete, put};
use crate::common::{Cluster, Options, PATIENCE, answered};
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

/// Committed values by key and commit timestamp. `None` is a deletion.
type History = BTreeMap<String, BTreeMap<u64, Option<Bytes>>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_versions_go_and_readers_do_not_notice() {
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

    // A long-running transaction that outlives all the others. It must still be able to read its snapshot.
    let running = db.now().await;
    assert_eq!(db.prewrite(&put("r", "1"), "r", running, 600_000).await, []);

    let mut history = History::new();
    for version in 0..VERSIONS {
        for number in 0..KEYS {
            let key = format!("k{number:02}");
            let value = format!("{version} {}", "v".repeat(number * 40));
            let gone = (version + number) % 5 == 0;
            let mutation = if gone { delete(&key) } else { put(&key, &value) };
            let at = db.write(mutation).await;
            history
                .entry(key)
                .or_default()
                .insert(at, (!gone).then(|| value.into()));
        }
    }
    measured(&cluster, |versions| versions > (KEYS * VERSIONS / 2) as u64).await;
    // Simulate a client that crashed after committing only the primary key of its transaction.
    let start = db.now().await;
    for key in ["half-a", "half-b"] {
        assert_eq!(db.prewrite(&put(key, "x"), "half-a", start, 100).await, []);
    }
    let half = db.now().await;
    assert_eq!(db.commit("half-a", start, half).await, None);

    // The safe point advances, but collection stops short of the long-running transaction.
    let last = half;
    let keyspace = until(&cluster, |status| status.safe_point > last && status.settled > 0).await;
    assert!(keyspace.settled < running, "{keyspace:?}");
    assert!(told_to_go(&cluster).await > last);
    for key in history.keys() {
        assert_eq!(db.get(key, running).await, Ok(None));
    }
    let end = db.now().await;
    assert_eq!(db.commit("r", running, end).await, None);

    until(&cluster, |status| status.settled > end).await;
    // At most one version of each key remains, plus those of `r`, `half-a` and `half-b`.
    measured(&cluster, |versions| versions <= KEYS as u64 + 3).await;
    let now = db.now().await;
    for (key, versions) in &history {
        let newest = versions.values().next_back().unwrap();
        // A read at an old timestamp returns the correct result until the region has been collected, and an
        // error after that.
        let late = wait::until_async(&format!("`{key}` is collected"), PATIENCE, async || {
            let read = db.get(key, running).await;
            read.map(|found| assert_eq!(found, None, "{key}")).err()
        })
        .await;
        assert!(late.abort.contains("too old"), "{late:?}");
        let late = db.prewrite(&put(key, "late"), key, running, 1_000).await;
        assert!(late[0].abort.contains("too old"), "{late:?}");
        assert_eq!(&db.get(key, now).await.unwrap(), newest, "{key}");
    }
    assert_eq!(db.get("half-b", now).await.unwrap().as_deref(), Some(&b"x"[..]));
    cluster.assert_alive();
    kept_for_a_service(&cluster, &db).await;
}

/// Reads the GC safe point through the etcd API, as TiKV's transactional Go client does.
async fn told_to_go(cluster: &Cluster) -> u64 {
    let identity = cluster.identity("tenant/a");
    let connection = channel(&cluster.pd_address, Some(&identity), &ChannelOptions::default()).unwrap();
    let ask = || {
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
    let reply = answered(ask).await.unwrap().into_inner();
    let text = String::from_utf8(reply.kvs[0].value.to_vec()).unwrap();
    text.parse().unwrap()
}

/// Checks that a service safe point keeps old versions readable until the service releases it.
async fn kept_for_a_service(cluster: &Cluster, db: &Txn) {
    let old = db.write(put("k00", "old")).await;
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
            let ask = || {
                let mut stub = PdClient::new(connection.clone());
                let request = request.clone();
                async move {
                    let reply = stub.update_service_gc_safe_point(request).await;
                    reply.map_err(|status| Error::Unavailable(status.to_string()))
                }
            };
            answered(ask).await.unwrap().into_inner().min_safe_point
        }
    };
    assert_eq!(update_safe_point(600, old).await, old);
    db.write(put("k00", "new")).await;
    // Wait for twice the GC life time.
    wait::until_async("six seconds pass", PATIENCE, async || {
        physical_ms(db.now().await) >= physical_ms(old) + 6_000
    })
    .await;
    let held = until(cluster, |status| !status.held_by.is_empty()).await;
    assert_eq!(held.held_by, "backup");
    assert!(held.safe_point <= old && held.settled <= old, "{held:?}");
    assert_eq!(db.get("k00", old).await.unwrap().as_deref(), Some(&b"old"[..]));
    // A service cannot move the safe point back to versions that are already collected.
    assert!(update_safe_point(600, 1).await > 1);
    update_safe_point(0, 0).await;
    until(cluster, |status| status.settled > old).await;
}

/// Waits until the status of the keyspace DEFAULT satisfies `reached`, and returns that status.
async fn until(cluster: &Cluster, reached: impl Fn(&KeyspaceStatus) -> bool) -> KeyspaceStatus {
    let pd = cluster.pd();
    wait::until_async("the keyspace's status", PATIENCE, async || {
        let status = answered(|| pd.status()).await.unwrap();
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
async fn measured(cluster: &Cluster, reached: impl Fn(u64) -> bool) {
    let pd = cluster.pd();
    wait::until_async("the number of versions", PATIENCE, async || {
        let status = answered(|| pd.status()).await.unwrap();
        let of = |region: &RegionStatus| {
            let found = Region::decode(region.region.clone()).unwrap();
            let (mode, _) = found.keyspace()?;
            (mode == Mode::Txn).then_some(region.keys)
        };
        let versions = status.regions.iter().filter_map(of).sum();
        wait::require(reached(versions), || format!("{versions} versions"))
    })
    .await;
}
