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
use crate::common::{Cluster, WAIT_TIMEOUT, eventually};
use chainfire_client::{Client, Compare, Error, Op, Txn, WatchUpdate};
use hearth_service::tasks::{Kind, Tasks};
use nix::sys::signal::Signal;
use testkit::isolation::IsolatedNamespace;
use tokio::time::{sleep, timeout};

/// Number of concurrent puts through one client.
const CONCURRENT_PUTS: usize = 64;

#[tokio::test(flavor = "multi_thread")]
async fn lagging_member_catches_up_from_a_snapshot_with_watch_history() {
    // Keep the log short, so that a member cannot catch up on a thousand writes from it.
    let mut cluster = Cluster::start_with(3, "keep_log_entries = 100").await;
    let root = cluster.client("operator/root");
    let first_revision = root.put("before", "x").await.unwrap().revision;
    let lagging = (cluster.leader().await + 1) % 3;
    cluster.members[lagging].kill();
    // Write through a running member. A write in flight to the killed member would have an unknown outcome,
    // and retrying it could create an extra event.
    let survivor = (lagging + 1) % 3;
    let survivor_client = cluster.client_of(survivor, "operator/root");
    let total = 1_000;
    put_concurrently(&survivor_client, total).await;

    let expected = survivor_client.list("k/").await.unwrap();
    cluster.members[lagging].start();
    cluster.ready().await;
    let lagging_client = cluster.client_of(lagging, "operator/root");
    let actual = lagging_client.list("k/").await.unwrap();
    assert_eq!(actual.kvs, expected.kvs);

    // The snapshot includes the history: a watch on the lagging member from the first revision sees every
    // event.
    let mut watcher = lagging_client.watch("k/", first_revision);
    let mut seen = 0;
    while seen < total {
        let update = timeout(WAIT_TIMEOUT, watcher.next())
            .await
            .expect("the watch missed events")
            .unwrap();
        if let WatchUpdate::Events { events, .. } = update {
            seen += events.len() as u64;
        }
    }
    assert_eq!(seen, total);

    // The member also counts towards the quorum: with another member killed, the remaining two are a
    // majority.
    cluster.members[survivor].kill();
    eventually("the lagging member completes a quorum", async || {
        root.put("after", "x").await.is_ok()
    })
    .await;
}

/// Makes `total` puts, spread over 300 keys under `k/`.
async fn put_concurrently(client: &Client, total: u64) {
    let next = Arc::new(AtomicU64::new(0));
    let workers = (0..CONCURRENT_PUTS).map(|_| {
        let client = client.clone();
        let next = next.clone();
        async move {
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if n >= total {
                    return;
                }
                client
                    .put(format!("k/{:04}", n % 300), n.to_string())
                    .await
                    .unwrap();
            }
        }
    });
    timeout(WAIT_TIMEOUT * 4, futures::future::join_all(workers))
        .await
        .expect("too slow");
}

#[test]
fn leader_faults_cause_no_stale_reads_or_lost_writes() {
    // The test gets a network namespace in which it can drop packets, or `None` if the host cannot provide
    // one.
    IsolatedNamespace::run(|namespace| {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(increment_counter_under_faults(namespace))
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
    InboundBlocked,
}

/// Pauses the leader until another member is elected, then resumes it with a read pending. The old leader
/// must notice the new term before it responds.
async fn pause_until_deposed(cluster: &mut Cluster, leader: usize) {
    let leader_client = cluster
        .client_of(leader, "operator/root")
        .with_deadline(WAIT_TIMEOUT);
    let follower_client = cluster
        .client_of((leader + 1) % 3, "operator/root")
        .with_deadline(Duration::from_secs(2));
    eventually("a write", async || {
        leader_client.put("paused", "old").await.is_ok()
    })
    .await;

    cluster.members[leader].signal(Signal::SIGSTOP);
    // Longer than an election takes.
    sleep(Duration::from_secs(4)).await;
    eventually("a new leader", async || {
        follower_client.put("paused", "new").await.is_ok()
    })
    .await;

    let resume = async {
        // Give the read time to reach the paused member's socket.
        sleep(Duration::from_millis(100)).await;
        cluster.members[leader].signal(Signal::SIGCONT);
    };
    let (read, ()) = tokio::join!(leader_client.get("paused"), resume);
    // The read may fail, but must not return the old value.
    if let Ok(entry) = read {
        assert_eq!(&entry.unwrap().value[..], b"new", "no read may be stale");
    }
}

async fn kill_and_restart(cluster: &mut Cluster, member: usize) {
    cluster.members[member].kill();
    sleep(Duration::from_secs(1)).await;
    cluster.members[member].start();
}

/// Partitions the leader as `fault` says, checks that only the majority serves, and heals the partition.
async fn partition_until_deposed(
    cluster: &Cluster,
    namespace: &IsolatedNamespace,
    leader: usize,
    fault: Fault,
) {
    // `cut(group, port)` drops the packets that a Unix group sends to a port. The fixture runs each member in
    // a group whose id is the member's peer port.
    let leader_port = cluster.members[leader].peer_port();
    let leader_group = u32::from(leader_port);
    for member in &cluster.members {
        let member_port = member.peer_port();
        let member_group = u32::from(member_port);
        namespace.cut(member_group, leader_port).unwrap();
        if fault == Fault::Isolated {
            namespace.cut(leader_group, member_port).unwrap();
        }
    }

    let client = |member: usize| {
        cluster
            .client_of(member, "operator/root")
            .with_deadline(Duration::from_secs(2))
    };
    let isolated_client = client(leader);
    let majority_client = client((leader + 1) % 3);
    eventually("the majority accepts writes", async || {
        majority_client.put("cut", "x").await.is_ok()
    })
    .await;
    assert!(
        isolated_client.get("cut").await.is_err(),
        "the partitioned leader served a read"
    );

    let dropped_packets = namespace.heal().unwrap();
    assert!(dropped_packets > 0, "no packet was dropped");
    cluster.ready().await;
}

async fn inject_fault(cluster: &mut Cluster, namespace: Option<&IsolatedNamespace>, fault: Fault) {
    let leader = cluster.leader().await;
    match fault {
        Fault::Paused => pause_until_deposed(cluster, leader).await,
        Fault::Killed => kill_and_restart(cluster, leader).await,
        Fault::Isolated | Fault::InboundBlocked => match namespace {
            Some(namespace) => partition_until_deposed(cluster, namespace, leader, fault).await,
            // Without a network namespace there are no partitions, so a kill takes their place.
            None => kill_and_restart(cluster, leader).await,
        },
    }
}

/// Increments a counter by compare-and-swap while faults are injected. Every read must return at least the
/// value that was acknowledged before the read began.
async fn increment_counter_under_faults(namespace: Option<&IsolatedNamespace>) {
    let mut cluster = Cluster::start(3).await;
    let tasks = Tasks::new();
    // The highest value of the counter that the writer has had acknowledged.
    let acknowledged = Arc::new(AtomicI64::new(0));
    let reads = Arc::new(AtomicU64::new(0));
    let writes = Arc::new(AtomicU64::new(0));
    let saw_stale_read = Arc::new(AtomicBool::new(false));

    let root = cluster
        .client("operator/root")
        .with_deadline(Duration::from_secs(4));
    root.put("counter", "0").await.unwrap();

    spawn_writer(&tasks, root, &acknowledged, &writes);
    spawn_readers(&tasks, &cluster, &acknowledged, &reads, &saw_stale_read);

    for fault in [
        Fault::Paused,
        Fault::Killed,
        Fault::Isolated,
        Fault::Paused,
        Fault::Killed,
        Fault::InboundBlocked,
    ] {
        inject_fault(&mut cluster, namespace, fault).await;
        let writes_before = writes.load(Ordering::Relaxed);
        let reads_before = reads.load(Ordering::Relaxed);
        eventually("reads and writes resume", async || {
            writes.load(Ordering::Relaxed) >= writes_before + 20
                && reads.load(Ordering::Relaxed) >= reads_before + 60
        })
        .await;
    }

    tasks.stop("end of test");
    assert!(tasks.finished(WAIT_TIMEOUT).await);
    let reads = reads.load(Ordering::Relaxed);
    let writes = writes.load(Ordering::Relaxed);
    println!("{writes} swaps, {reads} reads");
    assert!(!saw_stale_read.load(Ordering::SeqCst), "no read may be stale");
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

/// One writer increments the counter, and publishes each acknowledged value.
fn spawn_writer(tasks: &Tasks, root: Client, acknowledged: &Arc<AtomicI64>, writes: &Arc<AtomicU64>) {
    let stop = tasks.clone();
    let last_acknowledged = acknowledged.clone();
    let write_count = writes.clone();
    tasks.spawn("writer", Kind::Background, async move {
        while !stop.is_stopping() {
            // Slows the loop down, so that it does not use a whole core.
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
                    last_acknowledged.fetch_max(value + 1, Ordering::SeqCst);
                    write_count.fetch_add(1, Ordering::Relaxed);
                }
                // A lost swap and the errors of an outage are expected. The next round reads the counter
                // again.
                Ok(_) | Err(Error::UnknownOutcome { .. } | Error::NoLeader | Error::Unavailable { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    });
}

/// One reader for each member checks its reads against the last acknowledged value.
fn spawn_readers(
    tasks: &Tasks,
    cluster: &Cluster,
    acknowledged: &Arc<AtomicI64>,
    reads: &Arc<AtomicU64>,
    saw_stale_read: &Arc<AtomicBool>,
) {
    for member in 0..3 {
        let member_client = cluster
            .client_of(member, "operator/root")
            .with_deadline(Duration::from_secs(2));
        let stop = tasks.clone();
        let last_acknowledged = acknowledged.clone();
        let saw_stale_read = saw_stale_read.clone();
        let reads = reads.clone();
        tasks.spawn("reader", Kind::Background, async move {
            while !stop.is_stopping() {
                common::pace().await;
                let minimum = last_acknowledged.load(Ordering::SeqCst);
                if let Ok(Some(kv)) = member_client.get("counter").await {
                    let value: i64 = String::from_utf8_lossy(&kv.value).parse()?;
                    reads.fetch_add(1, Ordering::Relaxed);
                    if value < minimum {
                        println!("member {member} read {value} after {minimum} was acknowledged");
                        saw_stale_read.store(true, Ordering::SeqCst);
                    }
                }
            }
            Ok(())
        });
    }
}
