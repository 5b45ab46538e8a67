//! Old versions are collected, by nobody's request, and nobody who may still read misses one.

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

/// What was committed: key, timestamp, value.
type History = BTreeMap<String, BTreeMap<u64, Option<Bytes>>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_versions_go_and_readers_do_not_notice() {
    let options = Options {
        // The versions are spread over regions, which have to agree.
        region_max_keys: 60,
        gc_life_time_s: 3,
        sweep_ms: 1_000,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let db = Txn::new(&cluster);

    // It runs on while all the others come and go, and may need what it could see when it began.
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
    // A client that died when half of its transaction was committed.
    let start = db.now().await;
    for key in ["half-a", "half-b"] {
        assert_eq!(db.prewrite(&put(key, "x"), "half-a", start, 100).await, []);
    }
    let half = db.now().await;
    assert_eq!(db.commit("half-a", start, half).await, None);

    // The safe point moves on; what is collected stays before the running transaction.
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
    // One record of each key is left at most, and those of the other three.
    measured(&cluster, |versions| versions <= KEYS as u64 + 3).await;
    let now = db.now().await;
    for (key, versions) in &history {
        let newest = versions.values().next_back().unwrap();
        // Whoever comes from before hears so once the region has collected, and is never told something wrong.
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

/// The safe point as TiKV's transactional client for Go asks for it.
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

/// A service that reads an old state keeps it, for as long as it said.
async fn kept_for_a_service(cluster: &Cluster, db: &Txn) {
    let old = db.write(put("k00", "old")).await;
    let stub = |ttl, safe_point| {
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
    assert_eq!(stub(600, old).await, old);
    db.write(put("k00", "new")).await;
    // The clock goes on, far beyond the life time of a version.
    wait::until_async("six seconds pass", PATIENCE, async || {
        physical_ms(db.now().await) >= physical_ms(old) + 6_000
    })
    .await;
    let held = until(cluster, |status| !status.held_by.is_empty()).await;
    assert_eq!(held.held_by, "backup");
    assert!(held.safe_point <= old && held.settled <= old, "{held:?}");
    assert_eq!(db.get("k00", old).await.unwrap().as_deref(), Some(&b"old"[..]));
    // Too late for what is gone.
    assert!(stub(600, 1).await > 1);
    stub(0, 0).await;
    until(cluster, |status| status.settled > old).await;
}

/// Waits until the placement driver says this of the keyspace DEFAULT.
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

/// Waits until the regions were measured with so many records of transactions.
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
