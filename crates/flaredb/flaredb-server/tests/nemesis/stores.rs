//! Adding, gracefully restarting and removing stores does not affect clients.

use std::cell::Cell;
use std::time::{Duration, Instant};

use flaredb_client::wire::own::{StoreChange, StoreStatus};
use flaredb_client::{Error, Pd};
use futures::future::join_all;

use crate::common::{Cluster, Options, retry_transient, until, writers};

const NO_TTL: u64 = 0;

async fn store_status(pd: &Pd, name: &str) -> Option<StoreStatus> {
    let stores = retry_transient(|| pd.status()).await.unwrap().stores;
    stores.into_iter().find(|store| store.name == name)
}

async fn rejection_message(pd: &Pd, name: &str, change: StoreChange) -> String {
    match retry_transient(|| pd.change_store(name, change)).await {
        Err(Error::Invalid(message)) => message,
        other => panic!("{other:?}"),
    }
}

/// Starts the fourth store, which is in the same zone as the first, and waits until the two have split that
/// zone's replicas evenly.
async fn add_fourth_store(cluster: &mut Cluster, pd: &Pd) {
    let started_at = Instant::now();
    cluster.stores[3].start();
    until("the store joins", async || {
        store_status(pd, "store-4").await.is_some()
    })
    .await;
    let zone_a_stores = [
        store_status(pd, "store-1").await,
        store_status(pd, "store-4").await,
    ]
    .map(|store| store.unwrap().store);

    // Each region must end up with one replica in the zone, and each of the two stores with half of those.
    let mut replica_counts = [0; 2];
    until("the replicas are balanced", async || {
        let regions = writers::regions(cluster).await;
        replica_counts = zone_a_stores.map(|store| {
            regions
                .iter()
                .filter(|region| region.replica(store).is_some())
                .count()
        });
        let is_placed_correctly = regions.iter().all(|region| {
            let [is_on_first, is_on_fourth] = zone_a_stores.map(|store| region.replica(store).is_some());
            region.replicas.len() == 3 && is_on_first != is_on_fourth
        });
        replica_counts[0].abs_diff(replica_counts[1]) < 2 && is_placed_correctly
    })
    .await;
    println!(
        "a new store had its {} replicas after {:.1?}",
        replica_counts[1],
        started_at.elapsed()
    );
}

/// Restarts a store and waits until it leads a region again, which shows that it has caught up.
async fn restart(cluster: &mut Cluster, pd: &Pd, index: usize) {
    let name = format!("store-{}", index + 1);
    let leads = async || store_status(pd, &name).await.unwrap().leaders > 0;
    until("the store leads a region", leads).await;
    cluster.stores[index].stop().await;
    until("the store leads no region", async || !leads().await).await;
    cluster.stores[index].start();
    until("the store leads a region again", leads).await;
}

/// A leader that stops gracefully first transfers its leadership. The only store of a cluster cannot do that,
/// so it stops in the middle of the writes. Each write must still have a definite outcome.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_stops_as_leader_leaves_no_write_in_doubt() {
    let mut cluster = Cluster::start(&Options {
        stores: 1,
        ..Options::default()
    });
    let mut clients = Vec::new();
    for _ in 0..8 {
        clients.push(cluster.raw("tenant/a", "DEFAULT").await);
    }
    retry_transient(|| clients[0].put(b"first", b"x", NO_TTL))
        .await
        .unwrap();

    // Every attempt writes a new key, while the store is restarted once.
    let attempt_count = Cell::new(0_usize);
    let write_count = Cell::new(0_usize);
    let stop = Cell::new(false);
    let writing = join_all(clients.iter().map(async |db| {
        while !stop.get() {
            let key = attempt_count.get().to_be_bytes();
            attempt_count.set(attempt_count.get() + 1);
            match db.put(&key, b"x", NO_TTL).await {
                Ok(()) => write_count.set(write_count.get() + 1),
                // The write was certainly not applied. The count at the end of the test checks this.
                Err(Error::Unavailable(_)) => {}
                Err(error) => panic!("{error:?}"),
            }
        }
    }));
    let restarting = async {
        until("writes are in flight", async || write_count.get() >= 100).await;
        cluster.stores[0].stop().await;
        cluster.stores[0].start();
        stop.set(true);
    };
    tokio::join!(writing, restarting);
    // Exactly the acknowledged writes are stored. The keys are small big-endian numbers, so the range from
    // `[0]` to `[1]` holds them all.
    let stored = retry_transient(|| clients[0].scan(&[0], &[1], attempt_count.get())).await;
    assert_eq!(stored.unwrap().len(), write_count.get());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_fails_while_stores_are_restarted_added_and_drained() {
    let mut cluster = Cluster::prepare(&Options {
        stores: 4,
        zones: &["a", "b", "c", "a"],
        ..Options::default()
    });
    cluster.stores[..3]
        .iter_mut()
        .for_each(crate::common::Server::start);
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    let pd = cluster.pd();
    check_impossible_changes_are_rejected(&pd).await;

    // One client writes without retries, while three stores are restarted, the fourth is added and the first
    // is drained.
    let stop = Cell::new(false);
    let writing = async {
        let mut write_count = 0_usize;
        let mut max_latency = Duration::ZERO;
        while !stop.get() {
            let sent_at = Instant::now();
            db.put(&write_count.to_be_bytes(), b"x", NO_TTL).await.unwrap();
            write_count += 1;
            max_latency = max_latency.max(sent_at.elapsed());
            tokio::time::sleep(Duration::from_millis(test_env::size(50, 20))).await;
        }
        println!("{write_count} writes, the slowest took {max_latency:.1?}");
        write_count
    };
    let changing = async {
        for index in 0..3 {
            restart(&mut cluster, &pd, index).await;
        }
        add_fourth_store(&mut cluster, &pd).await;
        until("the store is drained", async || {
            let remaining_replicas = pd.change_store("store-1", StoreChange::Drain).await;
            matches!(remaining_replicas, Ok(0))
        })
        .await;
        stop.set(true);
    };
    let (write_count, ()) = tokio::join!(writing, changing);

    // Both the drain and the removal of the store survive a restart of the placement driver.
    super::restart_pd(&mut cluster).await;
    assert!(store_status(&pd, "store-1").await.unwrap().draining);
    pd.change_store("store-1", StoreChange::Remove).await.unwrap();
    super::restart_pd(&mut cluster).await;
    assert_eq!(store_status(&pd, "store-1").await, None);

    // Without the first two stores, every quorum needs the new store's replicas. All writes must be there.
    cluster.stores[..2]
        .iter_mut()
        .for_each(crate::common::Server::kill);
    // The keys are small big-endian numbers, so the range from `[0]` to `[1]` holds them all.
    let stored = retry_transient(|| db.scan(&[0], &[1], write_count + 1)).await;
    assert_eq!(stored.unwrap().len(), write_count);
}

/// Expects a cluster of three stores, none of which can be spared.
async fn check_impossible_changes_are_rejected(pd: &Pd) {
    for (store, change, reason) in [
        ("store-1", StoreChange::Drain, "add a store first"),
        ("store-1", StoreChange::Remove, "is not drained"),
        ("nobody", StoreChange::Drain, "there is no store"),
    ] {
        let message = rejection_message(pd, store, change).await;
        assert!(message.contains(reason), "{message}");
    }
}
