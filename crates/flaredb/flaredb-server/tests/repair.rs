//! Tests replica repair with four stores. One fails permanently, and its replicas are recreated elsewhere
//! while writes continue. Another is offline for so long that it needs snapshots.

use std::time::{Duration, Instant};

use crate::common::{Cluster, Options, WAIT_TIMEOUT};
use flaredb_client::{Error, Raw};
use flaredb_core::region::Region;
use prost::Message;
use test_env::wait;

const NO_TTL: u64 = 0;

/// Waits until every region has exactly three voters, and neither a voter nor the leader is on the store
/// `dead_store`.
async fn wait_until_repaired(cluster: &mut Cluster, dead_store: u64) -> Vec<Region> {
    let pd = cluster.pd();
    wait::until_async("the regions are repaired", WAIT_TIMEOUT, async || {
        cluster.assert_alive();
        let status = pd.status().await.unwrap();
        let regions: Vec<(Region, u64)> = status
            .regions
            .iter()
            .map(|r| (Region::decode(r.region.clone()).unwrap(), r.leader))
            .collect();
        let is_healthy = |(region, leader): &(Region, u64)| {
            let voters = region
                .replicas
                .iter()
                .filter(|r| !r.learner && r.store != dead_store)
                .count();
            voters == 3 && region.replicas.len() == 3 && *leader != dead_store
        };
        let is_repaired = !regions.is_empty() && regions.iter().all(is_healthy);
        let verdict = wait::require(is_repaired, || format!("{regions:?}"));
        let without_leaders = regions.into_iter().map(|(region, _)| region);
        verdict.map(|()| without_leaders.collect())
    })
    .await
}

/// Writes the keys with the numbers `from..to`. No other client writes them, so a write with an unknown
/// outcome can safely be repeated.
async fn write_keys(db: &Raw, from: u32, to: u32) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    for number in from..to {
        let key = format!("key{number:06}");
        loop {
            match db.put(key.as_bytes(), &number.to_be_bytes(), NO_TTL).await {
                Err(Error::Unknown(message)) => assert!(Instant::now() < deadline, "{message}"),
                result => break result.unwrap(),
            }
        }
    }
}

/// Checks that exactly the keys with the numbers `0..to` exist, each with its number as the value.
async fn check_keys(db: &Raw, to: u32) {
    // `kez` is the end of the prefix `key`. The limit leaves room for keys that should not exist.
    let pairs = db.scan(b"key", b"kez", to as usize + 10).await.unwrap();
    assert_eq!(pairs.len(), to as usize);
    for (pair, number) in pairs.iter().zip(0u32..) {
        assert_eq!(pair.value.as_ref(), number.to_be_bytes());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_of_a_dead_store_are_recreated_elsewhere() {
    let options = Options {
        stores: 4,
        region_max_keys: 100,
        keep_log_entries: 20,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    write_keys(&db, 0, 150).await;

    // Kill a store that has a replica of the first region.
    let status = cluster.pd().status().await.unwrap();
    let first = Region::decode(status.regions[0].region.clone()).unwrap();
    let victim = first.replicas[0].store;
    let name = &status.stores.iter().find(|s| s.store == victim).unwrap().name;
    // The store `store-N` has the index N - 1.
    let victim_index: usize = name.trim_start_matches("store-").parse::<usize>().unwrap() - 1;
    cluster.stores[victim_index].kill();
    write_keys(&db, 150, 300).await;
    let regions = wait_until_repaired(&mut cluster, victim).await;
    println!("{} regions repaired", regions.len());
    write_keys(&db, 300, 400).await;
    check_keys(&db, 400).await;

    // With a second store down, every quorum needs the new replicas.
    let second = (victim_index + 1) % 4;
    cluster.stores[second].kill();
    write_keys(&db, 400, 430).await;
    check_keys(&db, 430).await;

    // The second store is offline while the logs are truncated. It must catch up from snapshots, and then
    // form a quorum when a third store fails.
    write_keys(&db, 430, 600).await;
    cluster.stores[second].start();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let third = (victim_index + 2) % 4;
    cluster.stores[third].kill();
    write_keys(&db, 600, 620).await;
    check_keys(&db, 620).await;
    cluster.assert_alive();
}
