//! Tests the client against Debian's etcd, the reference implementation of the protocol. If etcd is not
//! installed, the tests print a message and are skipped.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use std::{
    process::{Child, Command, Stdio},
    time::Duration,
};

use chainfire_client::{
    Client, ClientConfig, Compare, Error, KeyValue, Op, Table, TableError, Txn, Update, WatchEvent,
    WatchUpdate,
};
use hearth_service::{format::Format, tasks::Tasks};
use tokio::time::timeout;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// An empty store is at revision 1, and each of the dry-run test's 11 setup transactions adds one.
const REVISION_AFTER_SETUP: i64 = 12;

/// A single-member etcd process that is killed on drop.
struct Etcd {
    child: Child,
    dir: tempfile::TempDir,
    port: u16,
    peer_port: u16,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn free_port() -> u16 {
    test_env::reserve_port().unwrap()
}

fn spawn_etcd(dir: &std::path::Path, port: u16, peer_port: u16) -> Child {
    Command::new("etcd")
        .args([
            "--data-dir",
            dir.to_str().unwrap(),
            "--log-level",
            "error",
            "--name",
            "one",
        ])
        .args(["--listen-client-urls", &format!("http://127.0.0.1:{port}")])
        .args(["--advertise-client-urls", &format!("http://127.0.0.1:{port}")])
        .args(["--listen-peer-urls", &format!("http://127.0.0.1:{peer_port}")])
        .args([
            "--initial-advertise-peer-urls",
            &format!("http://127.0.0.1:{peer_port}"),
        ])
        .args(["--initial-cluster", &format!("one=http://127.0.0.1:{peer_port}")])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// Starts etcd, which is not ready yet on return. Returns `None` if etcd is not installed.
fn start_etcd() -> Option<(Etcd, Client)> {
    let version_check = Command::new("etcd")
        .arg("--version")
        .stdout(Stdio::null())
        .status();
    if version_check.is_err() {
        println!("SKIPPED: etcd is not installed (apt install etcd-server)");
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let peer_port = free_port();
    let child = spawn_etcd(dir.path(), port, peer_port);
    let client = Client::connect(&ClientConfig::new([format!("127.0.0.1:{port}")]), None).unwrap();
    Some((
        Etcd {
            child,
            dir,
            port,
            peer_port,
        },
        client,
    ))
}

async fn wait_until_ready(client: &Client) {
    timeout(WAIT_TIMEOUT, async {
        while client.get("ready").await.is_err() {}
    })
    .await
    .expect("etcd did not start");
}

async fn next_update(watcher: &mut chainfire_client::Watcher) -> WatchUpdate {
    timeout(WAIT_TIMEOUT, watcher.next())
        .await
        .expect("no update in time")
        .unwrap()
}

#[tokio::test]
async fn keys_lists_and_transactions() {
    let Some((_etcd, client)) = start_etcd() else {
        return;
    };
    wait_until_ready(&client).await;
    assert_eq!(client.get("a").await.unwrap(), None);
    let put = client.put("a", "1").await.unwrap();
    let kv = client.get("a").await.unwrap().unwrap();
    assert_eq!(kv.value.as_ref(), b"1");
    assert_eq!(kv.mod_revision, put.revision);
    assert_eq!(kv.version, 1);

    check_list_of_several_pages(&client).await;

    check_transactions(&client).await;
}

async fn check_list_of_several_pages(client: &Client) {
    // Two full pages of 500 keys and a partial one.
    const KEY_COUNT: usize = 1203;
    for n in 0..KEY_COUNT {
        client.put(format!("many/{n:05}"), "x").await.unwrap();
    }
    let listing = client.list("many/").await.unwrap();
    assert_eq!(listing.kvs.len(), KEY_COUNT);
    assert!(listing.kvs.is_sorted_by(|a, b| a.key < b.key));
    let deleted = client.delete_prefix("many/").await.unwrap().deleted;
    assert_eq!(deleted, i64::try_from(KEY_COUNT).unwrap());
}

/// Checks that only the first of two transactions claims a key, and that no key can be written twice.
async fn check_transactions(client: &Client) {
    let claim = |value: &'static str| {
        Txn::new()
            .when([Compare::absent("claim")])
            .then([Op::put("claim", value)])
            .otherwise([Op::get("claim")])
    };
    assert!(client.txn(claim("first")).await.unwrap().succeeded);
    let second = client.txn(claim("second")).await.unwrap();
    assert!(!second.succeeded);
    assert_eq!(second.get(0).unwrap().value.as_ref(), b"first");

    let duplicate_key = Txn::new().then([Op::put("twice", "1"), Op::put("twice", "2")]);
    assert!(matches!(
        client.txn(duplicate_key).await,
        Err(Error::Etcd {
            code: tonic::Code::InvalidArgument,
            ..
        })
    ));
}

#[tokio::test]
async fn a_watcher_survives_a_restart_without_gap_or_duplicate() {
    let Some((mut etcd, client)) = start_etcd() else {
        return;
    };
    wait_until_ready(&client).await;

    // The watcher sees `w/0` to `w/5`.
    let first_revision = client.put("w/0", "0").await.unwrap().revision;
    let mut watcher = client.watch("w/", first_revision);
    let mut keys = Vec::new();
    for n in 1..=5 {
        client.put(format!("w/{n}"), "x").await.unwrap();
    }
    collect_keys(&mut watcher, &mut keys, 6).await;

    // The watcher resumes after a restart.
    etcd.child.kill().unwrap();
    etcd.child.wait().unwrap();
    etcd.child = spawn_etcd(etcd.dir.path(), etcd.port, etcd.peer_port);
    wait_until_ready(&client).await;
    for n in 6..=9 {
        client.put(format!("w/{n}"), "x").await.unwrap();
    }
    collect_keys(&mut watcher, &mut keys, 10).await;
    let expected: Vec<String> = (0..10).map(|n| format!("w/{n}")).collect();
    assert_eq!(keys, expected);

    // A watch from a compacted revision reports that once, and then ends.
    let latest_revision = client.put("w/0", "y").await.unwrap().revision;
    client.compact(latest_revision).await.unwrap();
    let mut late_watcher = client.watch("w/", first_revision);
    assert_eq!(
        next_update(&mut late_watcher).await,
        WatchUpdate::Compacted {
            revision: latest_revision
        }
    );
    assert_eq!(late_watcher.next().await, Err(Error::Compacted));
}

/// Appends the keys of the watcher's events to `keys`, until it holds `count` keys in total.
async fn collect_keys(watcher: &mut chainfire_client::Watcher, keys: &mut Vec<String>, count: usize) {
    while keys.len() < count {
        if let WatchUpdate::Events { events, .. } = next_update(watcher).await {
            keys.extend(
                events
                    .iter()
                    .map(|event| String::from_utf8_lossy(event.key()).into_owned()),
            );
        }
    }
}

#[tokio::test]
async fn revoking_a_lease_deletes_its_keys_and_elects_the_next_candidate() {
    let Some((_etcd, client)) = start_etcd() else {
        return;
    };
    wait_until_ready(&client).await;
    let tasks = Tasks::new();

    // Two candidates campaign, each under its own lease. The first wins, so the election's key is attached to
    // its lease.
    let first_lease = client.lease_grant(5).await.unwrap();
    let mut keep_alive = first_lease.keep_alive_in(&tasks);
    let second_lease = client.lease_grant(60).await.unwrap();
    let election = client.election("leader");
    let first_leader = election.campaign(&first_lease, "first").await.unwrap();
    let lease_status = client.lease_time_to_live(first_lease.id()).await.unwrap();
    assert_eq!(lease_status.keys.len(), 1);

    // The second candidate waits while the first one leads.
    let second_campaign = election.campaign(&second_lease, "second");
    tokio::pin!(second_campaign);
    assert!(
        timeout(Duration::from_millis(300), &mut second_campaign)
            .await
            .is_err(),
        "the second candidate must wait"
    );

    // A leader's guard is a comparison that holds only during its term, and its token grows with each term.
    let write_as_first_leader = Txn::new()
        .when([first_leader.guard()])
        .then([Op::put("act", "1")]);
    assert!(client.txn(write_as_first_leader.clone()).await.unwrap().succeeded);

    // Revoking the lease elects the second candidate, and the first can no longer write.
    first_lease.clone().revoke().await.unwrap();
    let successor = timeout(WAIT_TIMEOUT, second_campaign).await.unwrap().unwrap();
    assert!(successor.token() > first_leader.token(), "tokens must grow");
    timeout(WAIT_TIMEOUT, first_leader.lost()).await.unwrap().unwrap();
    assert!(
        !client.txn(write_as_first_leader).await.unwrap().succeeded,
        "the old leader's guard must fail"
    );

    // The revoked lease is gone for every call.
    timeout(WAIT_TIMEOUT, keep_alive.lost())
        .await
        .expect("the loss of the lease must be seen");
    assert_eq!(first_lease.keep_alive_once().await, Err(Error::LeaseNotFound));
    assert_eq!(
        client.lease_revoke(first_lease.id()).await,
        Err(Error::LeaseNotFound)
    );

    // The former leader resigns late. The successor must keep its term, so campaigning again returns the
    // same token.
    first_leader.clone().resign().await.unwrap();
    let repeated_campaign = timeout(WAIT_TIMEOUT, election.campaign(&second_lease, "second"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        repeated_campaign.token(),
        successor.token(),
        "a former leader must not depose its successor"
    );

    check_resignation_deletes_the_key(&client, async { successor.resign().await.unwrap() }).await;
    tasks.stop("end of test");
    assert!(tasks.finished(WAIT_TIMEOUT).await);

    // The table checks are independent of the election. They only share its etcd process.
    tables_lose_no_update_and_keep_unreadable_records(&client).await;
}

/// Checks that running `resign` deletes the election's key.
async fn check_resignation_deletes_the_key(client: &Client, resign: impl Future<Output = ()>) {
    let from_now = 0;
    let mut watcher = client.watch("leader", from_now);
    // The watch starts only when it is polled, so the resignation waits for it.
    let delayed_resignation = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        resign.await;
    };
    let (update, ()) = tokio::join!(next_update(&mut watcher), delayed_resignation);
    let WatchUpdate::Events { events, .. } = update else {
        panic!("expected events, got {update:?}");
    };
    assert!(matches!(events[..], [WatchEvent::Delete { .. }]));
}

async fn tables_lose_no_update_and_keep_unreadable_records(client: &Client) {
    let counters = Table::<u64>::new(client, "counters/");
    let increment = |count: Option<u64>| Ok::<_, TableError>((Update::Put(count.unwrap_or(0) + 1), ()));
    // Each round runs two increments at once. The first round races to create the record, the second to
    // replace it.
    for expected in [2, 4] {
        let (first, second) = tokio::join!(counters.update("a", increment), counters.update("a", increment));
        first.unwrap();
        second.unwrap();
        assert_eq!(counters.get("a").await.unwrap().unwrap().value, expected);
    }

    // A record that cannot be decoded fails every call that reads it, instead of being replaced or skipped.
    client.put("counters/b", "damaged").await.unwrap();
    assert!(matches!(
        counters.update("b", increment).await,
        Err(TableError::Invalid { .. })
    ));
    assert!(matches!(counters.list().await, Err(TableError::Invalid { .. })));
    assert!(matches!(
        counters.page(None, 10).await,
        Err(TableError::Invalid { .. })
    ));

    // This table supports format version 1, and finds a record's version in the field `v`.
    let records =
        Table::<serde_json::Value>::new(client, "records/").versioned(Format::new("a record", 1), "v");
    client.put("records/current", r#"{"v":1}"#).await.unwrap();
    client.put("records/newer", r#"{"v":2}"#).await.unwrap();
    // A clone must keep the version check.
    for table in [records.clone(), records] {
        assert!(table.get("current").await.unwrap().is_some());
        assert!(matches!(table.get("newer").await, Err(TableError::Version(_))));
    }
}

#[tokio::test]
async fn a_dead_endpoint_is_skipped_and_calls_fail_when_all_are_dead() {
    let Some((etcd, client)) = start_etcd() else {
        return;
    };
    wait_until_ready(&client).await;

    // Nothing listens on the first endpoint.
    let endpoints = [
        format!("127.0.0.1:{}", free_port()),
        format!("127.0.0.1:{}", etcd.port),
    ];
    let failover_client = Client::connect(&ClientConfig::new(endpoints), None).unwrap();
    failover_client.put("k", "v").await.unwrap();
    assert_eq!(failover_client.member_list().await.unwrap().len(), 1);
    let status = failover_client.status().await;
    let (_, dead_status) = &status[0];
    assert!(dead_status.is_err());
    let (_, live_status) = &status[1];
    let member = live_status.as_ref().unwrap();
    assert_eq!(member.leader, member.id);

    // The only endpoint is dead. The write was never sent, so its outcome is not unknown.
    let offline_client =
        Client::connect(&ClientConfig::new([format!("127.0.0.1:{}", free_port())]), None).unwrap();
    let offline_client = offline_client.with_deadline(Duration::from_millis(500));
    assert!(matches!(
        offline_client.put("k", "v").await,
        Err(Error::Unavailable { .. })
    ));
    assert!(matches!(
        offline_client.get("k").await,
        Err(Error::Unavailable { .. } | Error::Timeout)
    ));
}

/// The result of a transaction, and the state in which it leaves the store.
#[derive(PartialEq)]
struct Observation {
    succeeded: bool,
    revision: i64,
    /// The pair that the transaction's second operation has read, if that operation is a get.
    pair_read: Option<KeyValue>,
    pairs_afterwards: Vec<KeyValue>,
}

/// Runs a fixed series of transactions. Expects the keys `/k/NN/NN` with the value `old`, all written by
/// [`REVISION_AFTER_SETUP`].
async fn run_transactions(client: &Client) -> Vec<Observation> {
    let nested = Txn::new()
        .when([Compare::absent("/k/new")])
        .then([Op::put("/k/nested", "1")]);
    let unchanged_since_setup = Compare::mod_revision("/k/05/")
        .with_prefix()
        .less(REVISION_AFTER_SETUP + 1);
    let transactions = [
        // The nested comparison does not see the put before it.
        Txn::new().then([
            Op::put("/k/new", "1"),
            Op::txn(nested),
            Op::delete_prefix("/k/01/"),
        ]),
        // The comparison fails, because the first transaction deleted the key.
        Txn::new()
            .when([Compare::exists("/k/01/00")])
            .otherwise([Op::put("/k/01/00", "back"), Op::delete("/k/new")]),
        // The get sees the put before it.
        Txn::new()
            .when([Compare::value("/k/05/00").equal("old")])
            .then([Op::put("/k/05/00", "2"), Op::get("/k/05/00")]),
        // The comparison fails, because the previous transaction changed `/k/05/00`.
        Txn::new()
            .when([unchanged_since_setup])
            .then([Op::delete_prefix("/k/")]),
    ];

    let mut observations = Vec::new();
    for txn in transactions {
        let outcome = client.txn(txn).await.unwrap();
        observations.push(Observation {
            succeeded: outcome.succeeded,
            revision: outcome.revision,
            pair_read: outcome.get(1).cloned(),
            pairs_afterwards: client.list("/k/").await.unwrap().kvs,
        });
    }
    observations
}

#[tokio::test]
async fn a_dry_run_sees_what_etcd_would_and_writes_nothing() {
    let Some((_etcd, client)) = start_etcd() else {
        return;
    };
    wait_until_ready(&client).await;
    // Write more keys than fit in one page.
    for batch in 0..11 {
        let puts = (0..100).map(|key| Op::put(format!("/k/{batch:02}/{key:02}"), "old"));
        client.txn(Txn::new().then(puts)).await.unwrap();
    }

    // The dry run leaves the store unchanged, and refuses a call that it cannot simulate.
    let before = client.list("/k/").await.unwrap().kvs;
    let dry_run = client.for_dry_run();
    let dry_run_results = run_transactions(&dry_run).await;
    assert!(dry_run.compact(5).await.is_err());
    assert!(client.list("/k/").await.unwrap().kvs == before);

    // The same transactions give the same results when they really run.
    assert!(dry_run_results == run_transactions(&client).await);
}
