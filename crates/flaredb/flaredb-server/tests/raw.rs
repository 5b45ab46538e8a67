//! Tests of the raw API on three stores: basic operations, access control, and durability across SIGKILL.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::common;
use crate::common::writers::{check_writers, regions, wait_for_full_coverage, write_until};
use crate::common::{Cluster, Options, WAIT_TIMEOUT};
use flaredb_client::{Error, Raw};
use flaredb_core::region::first_gap_or_overlap;
use test_env::wait;

const NO_TTL: u64 = 0;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_operations_work_and_access_is_enforced() {
    let mut cluster = Cluster::start(&Options::default());
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    assert_eq!(first_gap_or_overlap(&regions(&cluster).await), None);

    check_put_delete_and_scan(&db).await;
    check_compare_and_swap(&db).await;
    check_expiry(&db).await;
    check_access_control(&mut cluster, &db).await;
    check_timestamps_increase(&mut cluster).await;
    check_address_change(&mut cluster).await;
    cluster.assert_alive();
}

async fn check_put_delete_and_scan(db: &Raw) {
    assert_eq!(db.get(b"k").await, Ok(None));
    for number in 0..20u8 {
        db.put(&[b'k', number], &[number], NO_TTL).await.unwrap();
    }
    assert_eq!(db.get(&[b'k', 7]).await.unwrap().as_deref(), Some(&[7u8][..]));
    db.delete(&[b'k', 7]).await.unwrap();
    assert_eq!(db.get(&[b'k', 7]).await, Ok(None));

    // An empty end key means that the scan has no upper bound.
    let pairs = db.scan(b"k", b"", 100).await.unwrap();
    assert_eq!(pairs.len(), 19);
    assert!(pairs.windows(2).all(|two| two[0].key < two[1].key));
    let limit = 3;
    assert_eq!(
        db.scan(&[b'k', 5], &[b'k', 10], limit).await.unwrap().len(),
        limit
    );
}

/// Leaves the key `c` with the value `2`, which [`check_access_control`] reads.
async fn check_compare_and_swap(db: &Raw) {
    // Compare-and-swap succeeds only if the expected value matches.
    let swap = db.compare_and_swap(b"c", None, Some(b"1"), NO_TTL).await.unwrap();
    assert!(swap.swapped);
    assert!(swap.previous.is_none());
    let swap = db.compare_and_swap(b"c", None, Some(b"2"), NO_TTL).await.unwrap();
    assert!(!swap.swapped && swap.previous.as_deref() == Some(b"1"));
    assert!(
        db.compare_and_swap(b"c", Some(b"1"), Some(b"2"), NO_TTL)
            .await
            .unwrap()
            .swapped
    );
}

/// An expired value is absent, both for reads and for compare-and-swap.
async fn check_expiry(db: &Raw) {
    let long_ttl_s = 3_600;
    let short_ttl_s = 2;
    db.put(b"long", b"x", long_ttl_s).await.unwrap();
    db.put(b"t", b"short", short_ttl_s).await.unwrap();
    wait::until_async("the value expires", WAIT_TIMEOUT, async || {
        db.get(b"t").await.unwrap().is_none()
    })
    .await;
    assert!(db.get(b"long").await.unwrap().is_some());
    assert!(
        db.compare_and_swap(b"t", None, Some(b"new"), NO_TTL)
            .await
            .unwrap()
            .swapped
    );
}

/// A client without access to a keyspace can neither open it nor touch its keys.
async fn check_access_control(cluster: &mut Cluster, db: &Raw) {
    let endpoints = [cluster.pd_address.clone()];
    for (caller, keyspace) in [
        ("tenant/b", "DEFAULT"),
        ("tenant/a", "iam"),
        ("service/plasmavmc", "metrics"),
    ] {
        let opened = Raw::open(&endpoints, Some(cluster.identity(caller)), keyspace).await;
        assert!(
            matches!(opened, Err(Error::NoKeyspace(_))),
            "{caller} {keyspace}: {opened:?}"
        );
    }

    // Plaintext clients can access only DEFAULT.
    let plain = Raw::open(&endpoints, None, "DEFAULT").await.unwrap();
    assert_eq!(plain.get(b"c").await.unwrap().as_deref(), Some(&b"2"[..]));
    assert!(matches!(
        Raw::open(&endpoints, None, "iam").await,
        Err(Error::NoKeyspace(_))
    ));

    // A client that knows a region's route must still present the right certificate to the store.
    let iam = cluster.raw("service/aegis", "iam").await;
    iam.put(b"secret", b"x", NO_TTL).await.unwrap();
    common::assert_forged_requests_denied(cluster).await;
    assert_eq!(iam.get(b"secret").await.unwrap().as_deref(), Some(&b"x"[..]));
    assert_eq!(db.get(b"secret").await, Ok(None));
}

/// Timestamps keep increasing across restarts of the placement driver.
async fn check_timestamps_increase(cluster: &mut Cluster) {
    let pd = cluster.pd();
    let mut last = 0;
    for round in 0..test_env::size(2, 4) {
        for _ in 0..20 {
            let now = pd.timestamp().await.unwrap();
            assert!(now > last, "round {round}: {now} after {last}");
            last = now;
        }
        cluster.pd.kill();
        cluster.pd.start();
    }
}

/// The placement driver learns the new address of a store that restarts on another port.
async fn check_address_change(cluster: &mut Cluster) {
    let file = cluster.dir.path().join("store-1.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let address = format!("127.0.0.1:{}", test_env::reserve_port().unwrap());
    cluster.stores[0].kill();
    std::fs::write(&file, text.replace(&cluster.store_addresses[0], &address)).unwrap();
    cluster.stores[0].start();
    let pd = cluster.pd();
    wait::until_async(
        &format!("the placement driver knows {address}"),
        WAIT_TIMEOUT,
        async || {
            let status = pd.status().await;
            status.is_ok_and(|status| status.stores.iter().any(|store| store.address == address))
        },
    )
    .await;
}

/// Kills the stores one after another during continuous writes. Every acknowledged write must survive, and
/// reads must never return older values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_when_stores_are_killed() {
    let options = Options {
        region_max_keys: 60,
        keep_log_entries: 50,
        ..Options::default()
    };
    let mut cluster = Cluster::start(&options);
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    let stop = Arc::new(AtomicBool::new(false));
    let write_count = Arc::new(AtomicUsize::new(0));
    let keys_per_writer = 100;
    let writers: Vec<_> = (0..4u8)
        .map(|writer| {
            let db = db.clone();
            let stop = stop.clone();
            let write_count = write_count.clone();
            async move { write_until(&db, &stop, &write_count, writer, keys_per_writer).await }
        })
        .collect();
    let writing = futures::future::join_all(writers);
    let killer = async {
        let seed = 7usize;

        // Three rounds kill each store once, in the order 1, 0, 2. The third round also restarts the
        // placement driver.
        for round in 0..test_env::size(3_usize, 6) {
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            let victim = (seed + round * 5) % cluster.stores.len();
            cluster.stores[victim].kill();
            if round % 3 == 2 {
                cluster.pd.kill();
                cluster.pd.start();
            }
            tokio::time::sleep(Duration::from_millis(1_500)).await;
            cluster.stores[victim].start();
        }

        // All stores are running again. Wait for a fixed number of writes, so that the test also works on
        // slow machines.
        wait::until_async("400 writes are done", WAIT_TIMEOUT, async || {
            write_count.load(Ordering::Relaxed) >= 400
        })
        .await;
        stop.store(true, Ordering::Relaxed);
    };
    let (write_logs, ()) = tokio::join!(writing, killer);
    cluster.assert_alive();
    let acknowledged = check_writers(&db, write_logs).await;
    assert!(acknowledged > 100, "only {acknowledged} keys were acknowledged");
    wait_for_full_coverage(&cluster).await;
    // A new cluster has nine regions, so a higher count shows that the writes caused a split.
    wait::until_async("regions split", WAIT_TIMEOUT, async || {
        regions(&cluster).await.len() > 9
    })
    .await;
    println!("{acknowledged} keys, {} regions", regions(&cluster).await.len());
}

/// A leader that has lost its quorum cannot know whether a write will commit. The client sends the write on a
/// `BatchCommands` stream, whose responses cannot express an unknown outcome. The store must end the stream
/// instead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_without_quorum_reports_an_unknown_outcome() {
    let mut cluster = Cluster::start(&Options::default());
    let db = cluster.raw("tenant/a", "DEFAULT").await;
    let pd = cluster.pd();

    // Retry until a write reaches a store that still considers itself the leader. On a busy machine it may
    // have stepped down already.
    common::until("a write has an unknown outcome", async || {
        common::retry_transient(|| db.put(b"k", b"1", NO_TTL))
            .await
            .unwrap();
        let key_with_keyspace_prefix = b"r\0\0\0k";
        let leader = pd.region(key_with_keyspace_prefix).await.unwrap().leader;
        let mut followers = pd.status().await.unwrap().stores;
        followers.retain(|store| Some(store.store) != leader);
        let signal_followers = |signal| {
            for (store, address) in cluster.stores.iter().zip(&cluster.store_addresses) {
                if followers.iter().any(|follower| follower.address == *address) {
                    store.signal(signal);
                }
            }
        };
        signal_followers(nix::sys::signal::SIGSTOP);
        let result = db.put(b"k", b"2", NO_TTL).await;
        signal_followers(nix::sys::signal::SIGCONT);
        matches!(result, Err(Error::Unknown(message)) if message.contains("ended before the response"))
    })
    .await;
}
