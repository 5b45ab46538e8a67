//! Tests that small regions are merged while clients write and stores are killed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::writers::{check_writers, covered, regions, write_paced_until};
use crate::common::{Cluster, Options, PATIENCE, answered};
use flaredb_client::Raw;
use flaredb_core::keys::{DEFAULT, Mode};
use test_env::wait;

/// Returns the number of raw regions in the keyspace DEFAULT.
async fn count(cluster: &Cluster) -> usize {
    let all = regions(cluster).await;
    let own = all
        .iter()
        .filter(|region| region.keyspace() == Some((Mode::Raw, DEFAULT)));
    own.count()
}

async fn until(cluster: &mut Cluster, what: &str, done: impl Fn(usize) -> bool) {
    wait::until_async(what, PATIENCE, async || {
        let found = count(cluster).await;
        cluster.assert_alive();
        wait::require(done(found), || format!("there are {found} regions"))
    })
    .await;
}

/// Returns a filler key. The keys are spread before, among and after those of the writers.
fn key(number: u32) -> Vec<u8> {
    let first = [b'a', b'w', b'z'][number as usize % 3];
    [&[first], number.to_be_bytes().as_slice()].concat()
}

async fn fill(db: &Raw, keys: u32) {
    for number in 0..keys {
        answered(|| async { db.put(&key(number), b"x", 0).await })
            .await
            .unwrap();
    }
}

async fn clear(db: &Raw, keys: u32) {
    for number in 0..keys {
        answered(|| async { db.delete(&key(number)).await })
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_regions_become_one_while_clients_write() {
    const KEYS: u32 = 500;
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
        let done = AtomicUsize::new(0);
        let writer = write_paced_until(&db, &stop, &done, 0, 10, pause);
        let work = async {
            fill(&db, KEYS).await;
            until(&mut cluster, "the region splits", |found| found >= 6).await;
            clear(&db, KEYS).await;
            // One store misses some of the merges, and catches up from the logs or from snapshots.
            until(&mut cluster, "some regions merge", |found| found <= 4).await;
            cluster.stores[round % 3].kill();
            tokio::time::sleep(Duration::from_secs(1)).await;
            cluster.stores[round % 3].start();
            until(&mut cluster, "all regions merge", |found| found == 1).await;
            stop.store(true, Ordering::Relaxed);
        };
        let (written, ()) = tokio::join!(writer, work);
        cluster.assert_alive();
        assert_eq!(check_writers(&db, [written]).await, 10);
        covered(&cluster).await;
        println!("round {round}: {} writes", done.load(Ordering::Relaxed));
    }
    // Every store has the fully merged region, so any two stores can serve it.
    for away in 0..3 {
        cluster.stores[away].kill();
        assert_eq!(answered(|| db.scan(b"w", b"x", 100)).await.unwrap().len(), 10);
        cluster.stores[away].start();
    }
}
