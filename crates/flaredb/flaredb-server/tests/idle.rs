//! Tests that idle regions hibernate and wake up on demand. `./test --full` measures 10 000 idle regions for
//! a minute. A hibernating region sends no Raft messages; settings and metrics call it sleeping.

use std::time::{Duration, Instant};

use crate::common;
use crate::common::{Cluster, Options, WAIT_TIMEOUT, retry_transient};
use flaredb_client::Raw;
use flaredb_core::keys::{DEFAULT, Mode, bounds};
use test_env::wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const NO_TTL: u64 = 0;

/// Returns the number of hibernating regions from a store's metrics.
async fn sleeping_region_count(address: &str) -> Option<u64> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await.ok()?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix("flaredb_sleeping_regions "));
    value?.trim().parse().ok()
}

/// Waits until every region hibernates on every store.
async fn wait_until_all_hibernate(cluster: &mut Cluster) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    for address in cluster.store_addresses.clone() {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let pd = cluster.pd();
        wait::until_async(
            &format!("the regions of {address} hibernate"),
            remaining,
            async || {
                cluster.assert_alive();
                let regions = retry_transient(|| pd.status()).await.unwrap().regions.len() as u64;
                let hibernating = sleeping_region_count(&address).await;
                wait::require(regions > 0 && hibernating == Some(regions), || {
                    format!("{hibernating:?} of {regions} regions hibernate")
                })
            },
        )
        .await;
    }
}

/// Prints the CPU time and memory that the idle stores use.
async fn report_idle_usage(cluster: &Cluster) {
    let seconds = test_env::size(2, 60);
    let cpu_time = || {
        cluster
            .stores
            .iter()
            .map(common::Server::cpu_time)
            .sum::<Duration>()
    };
    let before = cpu_time();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let cpu_time = cpu_time() - before;
    let memory: Vec<u64> = cluster.stores.iter().map(common::Server::resident_mib).collect();
    println!(
        "three idle stores: {} ms of CPU in {seconds} s, {memory:?} MiB resident",
        cpu_time.as_millis()
    );
}

/// Writes keys and waits until they are split into at least `target_count` regions of one key each.
async fn create_regions(cluster: &mut Cluster, db: &Raw, target_count: usize) {
    let key = |number: usize| format!("k{number:08}").into_bytes();
    for number in 0..target_count {
        retry_transient(|| async { db.put(&key(number), b"x", NO_TTL).await })
            .await
            .unwrap();
    }
    let pd = cluster.pd();
    let region_count = wait::until_async("the regions split", WAIT_TIMEOUT * 5, async || {
        cluster.assert_alive();
        let region_count = retry_transient(|| pd.status()).await.unwrap().regions.len();
        if region_count < target_count {
            return Err(format!("only {region_count} regions"));
        }
        Ok(region_count)
    })
    .await;
    println!("{region_count} regions");
}

/// Returns the index in `cluster.stores` of the leader of DEFAULT's first raw region.
async fn leader_index(cluster: &Cluster) -> usize {
    let pd = cluster.pd();
    let (start, _) = bounds(Mode::Raw, DEFAULT);
    let route = retry_transient(|| pd.region(&start)).await.unwrap();
    let leader = route.leader.unwrap();
    let stores = retry_transient(|| pd.status()).await.unwrap().stores;
    let address = &stores.iter().find(|store| store.store == leader).unwrap().address;
    cluster
        .store_addresses
        .iter()
        .position(|candidate| candidate == address)
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_regions_hibernate_and_wake_on_demand() {
    // The full test creates many regions of one key each, and sweeps them less often.
    let is_full_test = test_env::is_full();
    let options = Options {
        sweep_ms: if is_full_test { 60_000 } else { 1_000 },
        region_max_keys: if is_full_test { 1 } else { 1_000_000 },
        sleep_after_ms: 1_000,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    retry_transient(|| db.put(b"k", b"1", NO_TTL)).await.unwrap();
    if is_full_test {
        create_regions(&mut cluster, &db, 10_000).await;
    }
    wait_until_all_hibernate(&mut cluster).await;
    report_idle_usage(&cluster).await;

    // A hibernating region serves requests, and then hibernates again.
    assert_eq!(
        retry_transient(|| db.get(b"k")).await.unwrap().as_deref(),
        Some(&b"1"[..])
    );
    retry_transient(|| db.put(b"k", b"2", NO_TTL)).await.unwrap();
    wait_until_all_hibernate(&mut cluster).await;

    // The leader of a hibernating region sends no heartbeats, but its failure must still be detected.
    let leader = leader_index(&cluster).await;
    cluster.stores[leader].kill();
    assert_eq!(
        retry_transient(|| db.get(b"k")).await.unwrap().as_deref(),
        Some(&b"2"[..])
    );
    retry_transient(|| db.put(b"k", b"3", NO_TTL)).await.unwrap();
    assert_eq!(
        retry_transient(|| db.get(b"k")).await.unwrap().as_deref(),
        Some(&b"3"[..])
    );
}
