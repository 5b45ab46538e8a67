//! Adding, gracefully restarting and removing stores does not affect clients.

use std::cell::Cell;
use std::time::{Duration, Instant};

use flaredb_client::wire::own::{StoreChange, StoreStatus};
use flaredb_client::{Error, Pd};
use futures::future::join_all;

use crate::common::{Cluster, Options, answered, until, writers};

async fn store(pd: &Pd, name: &str) -> Option<StoreStatus> {
    let stores = answered(|| pd.status()).await.unwrap().stores;
    stores.into_iter().find(|store| store.name == name)
}

async fn refusal(pd: &Pd, name: &str, change: StoreChange) -> String {
    match answered(|| pd.change_store(name, change)).await {
        Err(Error::Invalid(why)) => why,
        other => panic!("{other:?}"),
    }
}

/// Starts the fourth store, which is in the same zone as the first, and waits until the two have split that
/// zone's replicas evenly.
async fn add(cluster: &mut Cluster, pd: &Pd) {
    let began = Instant::now();
    cluster.stores[3].start();
    until("the store joins", async || store(pd, "store-4").await.is_some()).await;
    let pair = [store(pd, "store-1").await, store(pd, "store-4").await].map(|store| store.unwrap().store);
    let mut held = [0; 2];
    until("the replicas are balanced", async || {
        let regions = writers::regions(cluster).await;
        held = pair.map(|store| {
            regions
                .iter()
                .filter(|region| region.replica(store).is_some())
                .count()
        });
        let mut placed = regions.iter().map(|region| {
            (
                region.replicas.len(),
                pair.map(|store| region.replica(store).is_some()),
            )
        });
        held[0].abs_diff(held[1]) < 2
            && placed.all(|(replicas, [first, fourth])| replicas == 3 && first != fourth)
    })
    .await;
    println!(
        "a new store had its {} replicas after {:.1?}",
        held[1],
        began.elapsed()
    );
}

/// Restarts a store and waits until it leads a region again, which shows that it has caught up.
async fn restart(cluster: &mut Cluster, pd: &Pd, place: usize) {
    let name = format!("store-{}", place + 1);
    let leads = async || store(pd, &name).await.unwrap().leaders > 0;
    until("the store leads a region", leads).await;
    cluster.stores[place].stop().await;
    until("the store leads no region", async || !leads().await).await;
    cluster.stores[place].start();
    until("the store leads a region again", leads).await;
}

/// The only store cannot transfer leadership, so it stops in the middle of the writes.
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
    answered(|| clients[0].put(b"first", b"x", 0)).await.unwrap();
    let sent = Cell::new(0_usize);
    let written = Cell::new(0_usize);
    let over = Cell::new(false);
    let writing = join_all(clients.iter().map(async |db| {
        while !over.get() {
            let key = sent.replace(sent.get() + 1).to_be_bytes();
            match db.put(&key, b"x", 0).await {
                Ok(()) => written.set(written.get() + 1),
                // The write was certainly not applied. The count at the end of the test checks this.
                Err(Error::Unavailable(_)) => {}
                Err(error) => panic!("{error:?}"),
            }
        }
    }));
    let restarting = async {
        until("writes are in flight", async || written.get() >= 100).await;
        cluster.stores[0].stop().await;
        cluster.stores[0].start();
        over.set(true);
    };
    tokio::join!(writing, restarting);
    let stored = answered(|| clients[0].scan(&[0], &[1], sent.get())).await;
    assert_eq!(stored.unwrap().len(), written.get());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_fails_while_stores_restart_come_and_go() {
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
    assert!(
        refusal(&pd, "store-1", StoreChange::Drain)
            .await
            .contains("add a store first")
    );
    assert!(
        refusal(&pd, "store-1", StoreChange::Remove)
            .await
            .contains("is not drained")
    );
    assert!(
        refusal(&pd, "nobody", StoreChange::Drain)
            .await
            .contains("there is no store")
    );

    let over = Cell::new(false);
    let writing = async {
        let mut written = 0_usize;
        let mut longest = Duration::ZERO;
        while !over.get() {
            let sent = Instant::now();
            db.put(&written.to_be_bytes(), b"x", 0).await.unwrap();
            written += 1;
            longest = longest.max(sent.elapsed());
            tokio::time::sleep(Duration::from_millis(test_env::size(50, 20))).await;
        }
        println!("{written} writes, the slowest took {longest:.1?}");
        written
    };
    let changing = async {
        for place in 0..3 {
            restart(&mut cluster, &pd, place).await;
        }
        add(&mut cluster, &pd).await;
        until("the store is drained", async || {
            matches!(pd.change_store("store-1", StoreChange::Drain).await, Ok(0))
        })
        .await;
        over.set(true);
    };
    let (written, ()) = tokio::join!(writing, changing);

    // Both the drain and the removal of the store survive a restart of the placement driver.
    super::replace_driver(&mut cluster).await;
    assert!(store(&pd, "store-1").await.unwrap().draining);
    pd.change_store("store-1", StoreChange::Remove).await.unwrap();
    super::replace_driver(&mut cluster).await;
    assert_eq!(store(&pd, "store-1").await, None);
    cluster.stores[..2]
        .iter_mut()
        .for_each(crate::common::Server::kill);
    assert_eq!(
        answered(|| db.scan(&[0], &[1], written + 1)).await.unwrap().len(),
        written
    );
}
