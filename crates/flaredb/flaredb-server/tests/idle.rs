//! Tests that idle regions hibernate and wake up on demand. `./test --full` measures 10 000 idle regions for
//! a minute.

use std::time::{Duration, Instant};

use crate::common;
use crate::common::{Cluster, Options, PATIENCE, answered};
use flaredb_client::Raw;
use flaredb_core::keys::{DEFAULT, Mode, bounds};
use test_env::wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Returns the number of hibernating regions from a store's metrics.
async fn sleeping(address: &str) -> Option<u64> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await.ok()?;
    let figure = text
        .lines()
        .find_map(|line| line.strip_prefix("flaredb_sleeping_regions "));
    figure?.trim().parse().ok()
}

/// Waits until every region hibernates on every store.
async fn all_asleep(cluster: &mut Cluster) {
    let end = Instant::now() + PATIENCE;
    for address in cluster.store_addresses.clone() {
        let remaining = end.saturating_duration_since(Instant::now());
        let pd = cluster.pd();
        wait::until_async(
            &format!("the regions of {address} hibernate"),
            remaining,
            async || {
                cluster.assert_alive();
                let regions = answered(|| pd.status()).await.unwrap().regions.len() as u64;
                let hibernating = sleeping(&address).await;
                wait::require(regions > 0 && hibernating == Some(regions), || {
                    format!("{hibernating:?} of {regions} regions hibernate")
                })
            },
        )
        .await;
    }
}

/// Prints the CPU time and memory that the idle stores use.
async fn watch(cluster: &Cluster) {
    let seconds = test_env::size(2, 60);
    let used = || cluster.stores.iter().map(common::Server::used).sum::<Duration>();
    let before = used();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let used = used() - before;
    let memory: Vec<u64> = cluster.stores.iter().map(common::Server::resident_mib).collect();
    println!(
        "three idle stores: {} ms of CPU in {seconds} s, {memory:?} MiB resident",
        used.as_millis()
    );
}

/// Writes keys and waits until they are split into at least `wanted` regions of one key each.
async fn grow(cluster: &mut Cluster, db: &Raw, wanted: usize) {
    let key = |number: usize| format!("k{number:08}").into_bytes();
    for number in 0..wanted {
        answered(|| async { db.put(&key(number), b"x", 0).await })
            .await
            .unwrap();
    }
    let pd = cluster.pd();
    let found = wait::until_async("the regions split", PATIENCE * 5, async || {
        cluster.assert_alive();
        let found = answered(|| pd.status()).await.unwrap().regions.len();
        wait::require(found >= wanted, || format!("only {found} regions")).map(|()| found)
    })
    .await;
    println!("{found} regions");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_regions_sleep_until_they_are_wanted() {
    let many = test_env::size(None, Some(10_000));
    let options = Options {
        sweep_ms: if many.is_some() { 60_000 } else { 1_000 },
        region_max_keys: if many.is_some() { 1 } else { 1_000_000 },
        sleep_after_ms: 1_000,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    answered(|| db.put(b"k", b"1", 0)).await.unwrap();
    if let Some(many) = many {
        grow(&mut cluster, &db, many).await;
    }
    all_asleep(&mut cluster).await;
    watch(&cluster).await;
    assert_eq!(
        answered(|| db.get(b"k")).await.unwrap().as_deref(),
        Some(&b"1"[..])
    );
    answered(|| db.put(b"k", b"2", 0)).await.unwrap();
    all_asleep(&mut cluster).await;
    // The leader of a hibernating region sends no heartbeats, but its failure must still be detected.
    let pd = cluster.pd();
    let (start, _) = bounds(Mode::Raw, DEFAULT);
    let leader = answered(|| pd.region(&start)).await.unwrap().leader.unwrap();
    let stores = answered(|| pd.status()).await.unwrap().stores;
    let address = &stores.iter().find(|store| store.store == leader).unwrap().address;
    let place = cluster.store_addresses.iter().position(|own| own == address);
    cluster.stores[place.unwrap()].kill();
    assert_eq!(
        answered(|| db.get(b"k")).await.unwrap().as_deref(),
        Some(&b"2"[..])
    );
    answered(|| db.put(b"k", b"3", 0)).await.unwrap();
    assert_eq!(
        answered(|| db.get(b"k")).await.unwrap().as_deref(),
        Some(&b"3"[..])
    );
}
