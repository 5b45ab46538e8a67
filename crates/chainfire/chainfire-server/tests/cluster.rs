//! Tests with real member processes: reads and writes through any member, `kill -9`, restarts, permissions,
//! and leases across a leader change.
//!
//! A client's certificate carries an identity, such as `operator/root` or `service/aegis`. A fixed table
//! gives each identity its permissions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::common;
use crate::common::{Cluster, WAIT_TIMEOUT, eventually};
use chainfire_client::{Client, Compare, Error, Op, Txn, WatchEvent, WatchUpdate};
use hearth_service::tasks::Tasks;
use tokio::time::{sleep, timeout};

/// The start revision with which a watch sees only new events.
const FROM_NOW: i64 = 0;

#[tokio::test(flavor = "multi_thread")]
async fn every_member_serves_requests_and_a_killed_member_catches_up() {
    let mut cluster = Cluster::start(3).await;
    let root = cluster.client("operator/root");
    check_writes_are_visible_through_every_member(&cluster).await;
    assert_eq!(root.member_list().await.unwrap().len(), 3);

    let mut watcher = root.watch("load/", FROM_NOW);
    // Poll the watcher so that its stream is open before the writes start.
    assert!(timeout(Duration::from_millis(500), watcher.next()).await.is_err());

    let acknowledged = write_while_killing_members(&mut cluster, &root).await;

    check_stored_pairs(&cluster, &acknowledged).await;
    check_watched_pairs(&mut watcher, &acknowledged).await;
    wait_for_equal_state_hashes(&cluster).await;
}

async fn check_writes_are_visible_through_every_member(cluster: &Cluster) {
    for writer in 0..3 {
        let key = format!("via/{writer}");
        let writing_client = cluster.client_of(writer, "operator/root");
        let put = writing_client.put(&key, "x").await.unwrap();
        for reader in 0..3 {
            let reading_client = cluster.client_of(reader, "operator/root");
            let read = reading_client.get(&key).await.unwrap().unwrap();
            assert_eq!(
                read.mod_revision, put.revision,
                "written through {writer}, read through {reader}"
            );
        }
    }
}

/// In each round, kills a member, writes, and restarts the member. Even rounds kill the leader, and odd
/// rounds take turns. Returns the acknowledged pairs.
async fn write_while_killing_members(cluster: &mut Cluster, root: &Client) -> BTreeMap<String, String> {
    let mut acknowledged = BTreeMap::new();
    for round in 0..6 {
        let victim = if round % 2 == 0 {
            cluster.leader().await
        } else {
            round % 3
        };
        cluster.members[victim].kill();
        for n in 0..20 {
            let key = format!("load/{round}/{n}");
            let value = format!("{round}-{n}");
            loop {
                match root.put(&key, &value).await {
                    Ok(_) => break,
                    // Retrying is safe, because the put is idempotent here.
                    Err(Error::UnknownOutcome { .. } | Error::NoLeader | Error::Unavailable { .. }) => {}
                    Err(error) => panic!("{error}\n{}", cluster.logs()),
                }
            }
            acknowledged.insert(key, value);
        }
        cluster.members[victim].start();
        cluster.ready().await;
    }
    acknowledged
}

/// Every member must return all acknowledged writes.
async fn check_stored_pairs(cluster: &Cluster, acknowledged: &BTreeMap<String, String>) {
    for n in 0..3 {
        let member_client = cluster.client_of(n, "operator/root");
        let listing = member_client.list("load/").await.unwrap();
        let stored: BTreeMap<String, String> = listing
            .kvs
            .iter()
            .map(|kv| {
                (
                    kv.key_text().into_owned(),
                    String::from_utf8_lossy(&kv.value).into_owned(),
                )
            })
            .collect();
        assert_eq!(&stored, acknowledged, "member {n}");
    }
}

/// The watcher failed over between members and must have seen every key once, in order.
async fn check_watched_pairs(
    watcher: &mut chainfire_client::Watcher,
    acknowledged: &BTreeMap<String, String>,
) {
    let mut last_revision = 0;
    let mut seen = BTreeMap::new();
    while seen.len() < acknowledged.len() {
        let update = timeout(WAIT_TIMEOUT, watcher.next())
            .await
            .expect("a lost event")
            .unwrap();
        let WatchUpdate::Events { events, .. } = update else {
            continue;
        };
        for event in events {
            let WatchEvent::Put { kv, .. } = event else {
                panic!("nothing was deleted")
            };
            assert!(
                kv.mod_revision > last_revision,
                "an event is out of order or duplicated"
            );
            last_revision = kv.mod_revision;
            seen.insert(
                kv.key_text().into_owned(),
                String::from_utf8_lossy(&kv.value).into_owned(),
            );
        }
    }
    assert_eq!(&seen, acknowledged);
}

/// Waits until all members report the same checksum of the whole history. Does nothing without etcdctl.
async fn wait_for_equal_state_hashes(cluster: &Cluster) {
    let is_etcdctl_installed = cluster.etcdctl(&["version"]).is_some();
    if !is_etcdctl_installed {
        return;
    }
    eventually("equal hashes", async || {
        let out = cluster.etcdctl(&["endpoint", "hashkv"]).unwrap();
        let text = String::from_utf8_lossy(&out.stdout).into_owned();
        // Each member has a line that starts with `ENDPOINT, HASH`.
        let hashes: BTreeSet<&str> = text.lines().filter_map(|line| line.split(", ").nth(1)).collect();
        text.lines().count() == cluster.members.len() && hashes.len() == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_all_members_at_once_loses_no_data() {
    let mut cluster = Cluster::start(3).await;
    let root = cluster.client("operator/root");
    for n in 0..50 {
        root.put(format!("k/{n:02}"), "v").await.unwrap();
    }
    let lease = root.lease_grant(600).await.unwrap();
    root.put_with_lease("leased", "v", lease.id()).await.unwrap();
    let before = root.list("k/").await.unwrap();

    cluster.members.iter_mut().for_each(common::Member::kill);
    cluster.members.iter_mut().for_each(common::Member::start);
    cluster.ready().await;

    let after = root.list("k/").await.unwrap();
    assert_eq!(after.kvs, before.kvs);
    assert_eq!(root.lease_time_to_live(lease.id()).await.unwrap().keys.len(), 1);
    lease.revoke().await.unwrap();
    assert_eq!(root.get("leased").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewed_lease_survives_a_leader_change_and_an_abandoned_one_expires() {
    let mut cluster = Cluster::start(3).await;
    let root = cluster.client("operator/root");
    let tasks = Tasks::new();
    let ttl_s = 4;
    let renewed = root.lease_grant(ttl_s).await.unwrap();
    let mut keep_alive = renewed.keep_alive_in(&tasks);
    let abandoned = root.lease_grant(ttl_s).await.unwrap();
    root.put_with_lease("kept", "v", renewed.id()).await.unwrap();
    root.put_with_lease("forgotten", "v", abandoned.id())
        .await
        .unwrap();

    let leader = cluster.leader().await;
    cluster.members[leader].kill();
    eventually("the abandoned lease expires", async || {
        matches!(root.get("forgotten").await, Ok(None))
    })
    .await;

    // Wait for longer than the TTL, so that only renewals with the new leader can have kept the lease.
    sleep(Duration::from_secs(5)).await;
    assert!(
        root.get("kept").await.unwrap().is_some(),
        "a renewed lease must not expire"
    );
    let is_reported_lost = timeout(Duration::from_millis(10), keep_alive.lost())
        .await
        .is_ok();
    assert!(!is_reported_lost);
    assert_eq!(abandoned.keep_alive_once().await, Err(Error::LeaseNotFound));
    tasks.stop("end of test");
    assert!(tasks.finished(WAIT_TIMEOUT).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_apply_to_reads_writes_transactions_and_watches() {
    let cluster = Cluster::start(1).await;
    let aegis = cluster.client("service/aegis");
    let node = cluster.client("node/node01");
    let plain = cluster.plain();

    // A service may write its own keys. It may neither write another service's keys nor list all keys.
    aegis.put("/aegis/v1/secret/x", "1").await.unwrap();
    assert_eq!(aegis.put("/plasmavmc/x", "1").await, Err(Error::PermissionDenied));
    assert_eq!(aegis.list("").await, Err(Error::PermissionDenied));

    // A node may access only its own keys. It cannot reach others through a longer name, a nested transaction
    // or a watch.
    node.put("/plasmavmc/v1/sessions/node01", "up").await.unwrap();
    assert_eq!(
        node.put("/plasmavmc/v1/sessions/node011", "up").await,
        Err(Error::PermissionDenied)
    );
    assert_eq!(
        node.get("/plasmavmc/v1/sessions/node02").await,
        Err(Error::PermissionDenied)
    );
    let nested_forbidden_read = Txn::new()
        .when([Compare::absent("/plasmavmc/v1/sessions/node01")])
        .otherwise([
            Op::get("/plasmavmc/v1/sessions/node01"),
            Op::txn(Txn::new().then([Op::get("/aegis/v1/secret/x")])),
        ]);
    assert_eq!(
        node.txn(nested_forbidden_read).await,
        Err(Error::PermissionDenied)
    );
    let mut watcher = node.watch("/aegis/", FROM_NOW);
    assert_eq!(
        timeout(WAIT_TIMEOUT, watcher.next()).await.unwrap(),
        Err(Error::PermissionDenied)
    );

    // A plain-text client may read the services' keys, but not write them.
    assert!(plain.get("/aegis/v1/secret/x").await.unwrap().is_some());
    assert_eq!(
        plain.put("/aegis/v1/secret/x", "2").await,
        Err(Error::PermissionDenied)
    );
    assert_eq!(plain.delete_prefix("/").await, Err(Error::PermissionDenied));
    plain.put("/other", "1").await.unwrap();

    // A client must not be able to delete another identity's keys by revoking their lease.
    let lease = aegis.lease_grant(60).await.unwrap();
    aegis
        .put_with_lease("/aegis/v1/leased", "1", lease.id())
        .await
        .unwrap();
    assert_eq!(node.lease_revoke(lease.id()).await, Err(Error::PermissionDenied));

    // An identity that is not in the access table has no permissions.
    let unknown_identity = cluster.client("user/somebody");
    assert_eq!(unknown_identity.get("/other").await, Err(Error::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_fail_with_no_leader_until_a_majority_is_back() {
    let mut cluster = Cluster::start(3).await;
    let root = cluster
        .client_of(0, "operator/root")
        .with_deadline(Duration::from_secs(8));
    root.put("k", "1").await.unwrap();
    cluster.members[1].kill();
    cluster.members[2].kill();
    eventually("the leader steps down", async || {
        matches!(root.get("k").await, Err(Error::NoLeader))
    })
    .await;
    assert_eq!(root.put("k", "2").await, Err(Error::NoLeader));
    cluster.members[1].start();
    eventually("writes succeed with two of three members", async || {
        root.put("k", "3").await.is_ok()
    })
    .await;
}
