//! Fault injection: members are paused, killed, partitioned or left far behind. Reads must never be stale,
//! acknowledged writes must never be lost, and a member that cannot catch up from the log must get a
//! snapshot.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::common;
use crate::common::{Cluster, PATIENCE, eventually};
use chainfire_client::{Compare, Error, Op, Txn, WatchUpdate};
use hearth_service::tasks::{Kind, Tasks};
use nix::sys::signal::Signal;
use testkit::island::Island;
use tokio::time::{sleep, timeout};

/// Number of concurrent puts through one client.
const PARALLEL: usize = 64;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_missed_too_much_gets_a_snapshot_and_its_watchers_go_on() {
    // Keep the log short, so that a member cannot catch up on a thousand writes from it.
    let mut cluster = Cluster::start_with(3, "keep_log_entries = 100").await;
    let root = cluster.client("operator/root");
    let first = root.put("before", "x").await.unwrap().revision;
    let late = (cluster.leader().await + 1) % 3;
    cluster.members[late].kill();
    // Write through a running member. A write in flight to the killed member would have an unknown outcome,
    // and retrying it could create an extra event.
    let others = (late + 1) % 3;
    let living = cluster.client_of(others, "operator/root");
    let total = 1_000;
    let next = Arc::new(AtomicU64::new(0));
    let workers = (0..PARALLEL).map(|_| {
        let root = living.clone();
        let next = next.clone();
        async move {
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if n >= total {
                    return;
                }
                root.put(format!("k/{:04}", n % 300), n.to_string())
                    .await
                    .unwrap();
            }
        }
    });
    timeout(PATIENCE * 4, futures::future::join_all(workers))
        .await
        .expect("too slow");
    let expected = living.list("k/").await.unwrap();
    cluster.members[late].start();
    cluster.ready().await;
    let one = cluster.client_of(late, "operator/root");
    let found = one.list("k/").await.unwrap();
    assert_eq!(found.kvs, expected.kvs);
    // The snapshot includes the history: a watch on the lagging member from the first revision sees every
    // event.
    let mut watcher = one.watch("k/", first);
    let mut seen = 0;
    while seen < total {
        let WatchUpdate::Events { events, .. } = timeout(PATIENCE, watcher.next())
            .await
            .expect("the watch missed events")
            .unwrap()
        else {
            continue;
        };
        seen += events.len() as u64;
    }
    assert_eq!(seen, total);
    // The member also counts towards the quorum: with another member killed, the remaining two are a
    // majority.
    cluster.members[others].kill();
    eventually("the lagging member completes a quorum", async || {
        root.put("after", "x").await.is_ok()
    })
    .await;
}

#[test]
fn paused_killed_and_cut_off_leaders_give_no_stale_read_and_lose_no_write() {
    Island::run(|island| {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(count_through_faults(island))
    })
    .unwrap();
}

/// A fault that is injected into the leader. Clients can still reach the leader during a partition.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Paused,
    Killed,
    /// The leader is partitioned from its peers in both directions.
    Isolated,
    /// The leader can connect to its peers, but traffic from them to its peer port is dropped.
    Deaf,
}

/// Pauses the leader until another member is elected, then resumes it with a read pending. The old leader
/// must notice the new term before it responds.
async fn pause_until_deposed(cluster: &mut Cluster, leader: usize) {
    let paused = cluster.client_of(leader, "operator/root").with_deadline(PATIENCE);
    let other = cluster.client_of((leader + 1) % 3, "operator/root");
    let other = other.with_deadline(Duration::from_secs(2));
    eventually("a write", async || paused.put("paused", "old").await.is_ok()).await;
    cluster.members[leader].signal(Signal::SIGSTOP);
    // Longer than an election takes.
    sleep(Duration::from_secs(4)).await;
    eventually("a new leader", async || other.put("paused", "new").await.is_ok()).await;
    let resume = async {
        // Give the read time to reach the paused member's socket.
        sleep(Duration::from_millis(100)).await;
        cluster.members[leader].signal(Signal::SIGCONT);
    };
    let (read, ()) = tokio::join!(paused.get("paused"), resume);
    if let Ok(entry) = read {
        assert_eq!(&entry.unwrap().value[..], b"new", "a stale read");
    }
}

async fn strike(cluster: &mut Cluster, island: Option<&Island>, fault: Fault) {
    let leader = cluster.leader().await;
    match (fault, island) {
        (Fault::Paused, _) => pause_until_deposed(cluster, leader).await,
        (Fault::Killed, _) | (_, None) => {
            cluster.members[leader].kill();
            sleep(Duration::from_secs(1)).await;
            cluster.members[leader].start();
        }
        (Fault::Isolated | Fault::Deaf, Some(island)) => {
            let own = cluster.members[leader].peer_port();
            for other in cluster.members.iter().map(common::Member::peer_port) {
                island.cut(other.into(), own).unwrap();
                if fault == Fault::Isolated {
                    island.cut(own.into(), other).unwrap();
                }
            }
            let client = |member: usize| {
                cluster
                    .client_of(member % 3, "operator/root")
                    .with_deadline(Duration::from_secs(2))
            };
            let alone = client(leader);
            let others = client(leader + 1);
            eventually("the majority accepts writes", async || {
                others.put("cut", "x").await.is_ok()
            })
            .await;
            assert!(
                alone.get("cut").await.is_err(),
                "the partitioned leader served a read"
            );
            assert!(island.heal().unwrap() > 0, "no packet was dropped");
            cluster.ready().await;
        }
    }
}

/// Increments a counter by compare-and-swap while faults are injected. Every read must return at least the
/// value that was acknowledged before the read began.
async fn count_through_faults(island: Option<&Island>) {
    let mut cluster = Cluster::start(3).await;
    let tasks = Tasks::new();
    let acknowledged = Arc::new(AtomicI64::new(0));
    let reads = Arc::new(AtomicU64::new(0));
    let writes = Arc::new(AtomicU64::new(0));
    let wrong = Arc::new(AtomicBool::new(false));

    let root = cluster
        .client("operator/root")
        .with_deadline(Duration::from_secs(4));
    root.put("counter", "0").await.unwrap();
    let stop = tasks.clone();
    let floor = acknowledged.clone();
    let done = writes.clone();
    tasks.spawn("writer", Kind::Background, async move {
        while !stop.is_stopping() {
            common::pace().await;
            let Ok(Some(kv)) = root.get("counter").await else {
                continue;
            };
            let value: i64 = String::from_utf8_lossy(&kv.value).parse()?;
            let swap = Txn::new()
                .when([Compare::mod_revision("counter").equal(kv.mod_revision)])
                .then([Op::put("counter", (value + 1).to_string())]);
            match root.txn(swap).await {
                Ok(outcome) if outcome.succeeded => {
                    floor.fetch_max(value + 1, Ordering::SeqCst);
                    done.fetch_add(1, Ordering::Relaxed);
                }
                Ok(_) | Err(Error::UnknownOutcome { .. } | Error::NoLeader | Error::Unavailable { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    });
    for member in 0..3 {
        let one = cluster
            .client_of(member, "operator/root")
            .with_deadline(Duration::from_secs(2));
        let stop = tasks.clone();
        let floor = acknowledged.clone();
        let wrong = wrong.clone();
        let reads = reads.clone();
        tasks.spawn("reader", Kind::Background, async move {
            while !stop.is_stopping() {
                common::pace().await;
                let least = floor.load(Ordering::SeqCst);
                if let Ok(Some(kv)) = one.get("counter").await {
                    let value: i64 = String::from_utf8_lossy(&kv.value).parse()?;
                    reads.fetch_add(1, Ordering::Relaxed);
                    if value < least {
                        println!("member {member} read {value} after {least} was acknowledged");
                        wrong.store(true, Ordering::SeqCst);
                    }
                }
            }
            Ok(())
        });
    }
    for fault in [
        Fault::Paused,
        Fault::Killed,
        Fault::Isolated,
        Fault::Paused,
        Fault::Killed,
        Fault::Deaf,
    ] {
        strike(&mut cluster, island, fault).await;
        let before = (writes.load(Ordering::Relaxed), reads.load(Ordering::Relaxed));
        eventually("reads and writes resume", async || {
            writes.load(Ordering::Relaxed) >= before.0 + 20 && reads.load(Ordering::Relaxed) >= before.1 + 60
        })
        .await;
    }
    tasks.stop("end of test");
    assert!(tasks.finished(PATIENCE).await);
    let reads = reads.load(Ordering::Relaxed);
    let writes = writes.load(Ordering::Relaxed);
    println!("{writes} swaps, {reads} reads");
    assert!(!wrong.load(Ordering::SeqCst), "a stale read");
    assert!(
        writes > 50 && reads > 50,
        "{writes} swaps and {reads} reads are too few for a meaningful test"
    );
    let last = cluster
        .client("operator/root")
        .get("counter")
        .await
        .unwrap()
        .unwrap();
    let value: i64 = String::from_utf8_lossy(&last.value).parse().unwrap();
    assert!(
        value >= acknowledged.load(Ordering::SeqCst),
        "an acknowledged write was lost"
    );
}
