//! Tests that small regions are merged while clients write and stores are killed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::writers::{check_writers, regions, wait_for_full_coverage, write_paced_until};
use crate::common::{Cluster, Options, WAIT_TIMEOUT, retry_transient};
use flaredb_client::Raw;
use flaredb_core::keys::{DEFAULT, Mode};
use test_env::wait;

const NO_TTL: u64 = 0;
/// Number of keys that are written to cause splits, and then deleted to cause merges.
const FILLER_KEYS: u32 = 500;
/// Number of keys that the background writer keeps overwriting. They start with `w`.
const WRITER_KEYS: u8 = 10;

/// Returns the number of raw regions in the keyspace DEFAULT.
async fn raw_region_count(cluster: &Cluster) -> usize {
    let all_regions = regions(cluster).await;
    let raw_regions = all_regions
        .iter()
        .filter(|region| region.keyspace() == Some((Mode::Raw, DEFAULT)));
    raw_regions.count()
}

async fn wait_for_region_count(cluster: &mut Cluster, description: &str, predicate: impl Fn(usize) -> bool) {
    wait::until_async(description, WAIT_TIMEOUT, async || {
        let region_count = raw_region_count(cluster).await;
        cluster.assert_alive();
        wait::require(predicate(region_count), || {
            format!("there are {region_count} regions")
        })
    })
    .await;
}

/// Returns a filler key. The keys are spread before, among and after those of the writer.
fn filler_key(number: u32) -> Vec<u8> {
    let first = [b'a', b'w', b'z'][number as usize % 3];
    [&[first], number.to_be_bytes().as_slice()].concat()
}

async fn fill(db: &Raw, key_count: u32) {
    for number in 0..key_count {
        retry_transient(|| async { db.put(&filler_key(number), b"x", NO_TTL).await })
            .await
            .unwrap();
    }
}

async fn clear(db: &Raw, key_count: u32) {
    for number in 0..key_count {
        retry_transient(|| async { db.delete(&filler_key(number)).await })
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_regions_merge_while_clients_write() {
    let rounds = test_env::size(1, 10);
    let pause = Duration::from_millis(test_env::size(25, 0));
    let options = Options {
        region_max_keys: 100,
        keep_log_entries: 50,
        merge_after_s: 1,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    for round in 0..rounds {
        let stop = AtomicBool::new(false);
        let write_count = AtomicUsize::new(0);
        let writer_id = 0;
        let writer = write_paced_until(&db, &stop, &write_count, writer_id, WRITER_KEYS.into(), pause);
        let work = async {
            // With at most 100 keys in a region, the filler keys and the writer's keys need six regions.
            fill(&db, FILLER_KEYS).await;
            wait_for_region_count(&mut cluster, "the region splits", |region_count| {
                region_count >= 6
            })
            .await;
            clear(&db, FILLER_KEYS).await;

            // One store misses some of the merges, and catches up from the logs or from snapshots.
            wait_for_region_count(&mut cluster, "some regions merge", |region_count| {
                region_count <= 4
            })
            .await;
            cluster.stores[round % 3].kill();
            tokio::time::sleep(Duration::from_secs(1)).await;
            cluster.stores[round % 3].start();
            wait_for_region_count(&mut cluster, "all regions merge", |region_count| {
                region_count == 1
            })
            .await;
            stop.store(true, Ordering::Relaxed);
        };
        let (write_log, ()) = tokio::join!(writer, work);
        cluster.assert_alive();
        assert_eq!(check_writers(&db, [write_log]).await, usize::from(WRITER_KEYS));
        wait_for_full_coverage(&cluster).await;
        println!("round {round}: {} writes", write_count.load(Ordering::Relaxed));
    }

    // Every store has the fully merged region, so any two stores can serve it.
    for victim in 0..3 {
        cluster.stores[victim].kill();
        assert_eq!(
            retry_transient(|| db.scan(b"w", b"x", 100)).await.unwrap().len(),
            usize::from(WRITER_KEYS)
        );
        cluster.stores[victim].start();
    }
}
