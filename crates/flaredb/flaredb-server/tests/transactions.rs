//! Tests that drive transactions RPC by RPC: one-phase commit, lock waits, deadlocks, and reads of the newest
//! value.

use std::time::{Duration, Instant};

use flaredb_client::wire::kvrpcpb as kv;
use flaredb_client::wire::tikvpb::tikv_client::TikvClient;
use flaredb_client::{DEFAULT, Mode, Raw};
use hearth_service::client::{ChannelOptions, channel};

use crate::common;
use crate::common::txn::{NO_WAIT, Txn, put};
use crate::common::{Cluster, Options, WAIT_TIMEOUT};

const NO_TTL: u64 = 0;
/// The shortest lock wait that still reaches the deadlock detector.
const SHORT_WAIT_MS: i64 = 1;
/// Lets the store choose how long to wait for a lock.
const DEFAULT_WAIT: i64 = 0;
/// A lock TTL that outlasts the test.
const LONG_LOCK_TTL_MS: u64 = 600_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_phase_commit_lock_waits_and_deadlock_detection_work() {
    let mut cluster = Cluster::start(&Options::default());
    // Opening a client waits until the cluster is up.
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let db = Txn::new(&cluster);

    check_one_phase_commit(&db).await;
    check_deadlock_detection(&db).await;
    check_lock_waits(&db).await;
    check_read_at_max_timestamp(&db).await;
    check_single_key_operations(&cluster, &db).await;
    cluster.assert_alive();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_choose_commit_timestamps_only_after_finalization() {
    let mut cluster = Cluster::start(&Options {
        is_finalized: false,
        ..Options::default()
    });
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let db = Txn::new(&cluster);
    // A timestamp from the placement driver is later than every one that it has issued before.
    let commits_without_the_driver = async || {
        let start_ts = db.now().await;
        db.now().await;
        let issued_ts = db.now().await;
        db.commit_one_phase(&[put("c", "1")], start_ts).await.unwrap() <= issued_ts
    };
    check_one_phase_commit(&db).await;
    assert!(!commits_without_the_driver().await);

    // A new leader of the placement drivers reads the level at once.
    cluster.finalize();
    cluster.pd.kill();
    cluster.pd.start();
    common::until("a leader chooses a commit timestamp", commits_without_the_driver).await;

    // A commit follows a read on any replica.
    let key = common::txn::key("c");
    for address in &cluster.store_addresses {
        let start_ts = db.now().await;
        let read_ts = db.now().await;
        let identity = cluster.identity("tenant/a");
        let stub = TikvClient::new(channel(address, Some(&identity), &ChannelOptions::default()).unwrap());
        let read = |_, context| {
            let request = kv::GetRequest {
                context: Some(kv::Context {
                    replica_read: true,
                    ..context
                }),
                key: key.clone(),
                version: read_ts,
                ..Default::default()
            };
            let mut stub = stub.clone();
            async move { Ok((stub.kv_get(request).await?.into_inner().region_error, ())) }
        };
        db.call(&key, read).await;
        assert!(db.commit_one_phase(&[put("c", "2")], start_ts).await.unwrap() > read_ts);
    }
    cluster.assert_alive();
}

async fn check_one_phase_commit(db: &Txn) {
    let start_ts = db.now().await;
    let earlier_read_ts = db.now().await;
    assert_eq!(db.get("a", earlier_read_ts).await, Ok(None));
    let mutations = [put("a", "1"), put("b", "1")];
    let commit_ts = db.commit_one_phase(&mutations, start_ts).await.unwrap();

    // The commit timestamp is later than every read that did not see the write, and no second phase is
    // needed.
    assert!(commit_ts > earlier_read_ts);
    assert_eq!(db.get("a", earlier_read_ts).await, Ok(None));
    for key in ["a", "b"] {
        assert_eq!(db.get(key, commit_ts).await.unwrap().as_deref(), Some(&b"1"[..]));
    }

    // Repeating the request returns the same commit timestamp. A transaction that started before the commit
    // conflicts.
    assert_eq!(db.commit_one_phase(&mutations, start_ts).await, Ok(commit_ts));
    let errors = db
        .commit_one_phase(&mutations, earlier_read_ts)
        .await
        .unwrap_err();
    assert!(errors[0].conflict.is_some(), "{errors:?}");
}

/// Five transactions each hold a lock and wait for the next one's. The one that closes the cycle gets a
/// deadlock error.
async fn check_deadlock_detection(db: &Txn) {
    const MEMBERS: usize = 5;
    // Each transaction locks its own key, which is also its primary. `key` wraps around to close the ring.
    let key = |member: usize| format!("ring{}", member % MEMBERS);
    let mut starts = Vec::new();
    for member in 0..MEMBERS {
        let start = db.now().await;
        let own_key = key(member);
        let errors = db
            .pessimistic_lock(&own_key, &own_key, start, SHORT_WAIT_MS)
            .await;
        assert_eq!(errors, []);
        starts.push(start);
    }

    // Each transaction asks for the next one's key. The detector forgets a wait unless the request is
    // repeated, so a slow machine may need several rounds.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let (member, report) = 'found: loop {
        assert!(Instant::now() < deadline, "no deadlock was reported");
        for (member, start) in starts.iter().enumerate() {
            let errors = db
                .pessimistic_lock(&key(member + 1), &key(member), *start, SHORT_WAIT_MS)
                .await;
            if let Some(deadlock) = &errors[0].deadlock {
                break 'found (member, deadlock.clone());
            }
            assert!(errors[0].locked.is_some(), "{errors:?}");
        }
    };

    // The report names the transaction that `member` waited for, the whole ring, and the key that `member`
    // holds.
    assert_eq!(report.lock_ts, starts[(member + 1) % MEMBERS]);
    assert_eq!(report.wait_chain.len(), MEMBERS);
    assert_eq!(report.deadlock_key, common::txn::key(&key(member)));
}

/// A request for a held lock waits in the store until it times out or the holder releases the lock.
async fn check_lock_waits(db: &Txn) {
    // A wait for a lock that is never released times out. `holder` and `waiter` are start timestamps.
    let holder = db.now().await;
    assert_eq!(db.pessimistic_lock("w", "w", holder, NO_WAIT).await, []);
    let waiter = db.now().await;
    let started_at = Instant::now();
    let wait_ms = 300;
    let errors = db.pessimistic_lock("w", "w", waiter, wait_ms).await;
    assert!(errors[0].locked.is_some());
    assert!(started_at.elapsed() >= Duration::from_millis(300));

    // A release wakes the waiter, which then gets the lock. On a slow machine the wait can time out before
    // the release, so retry with a new key.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    for round in 0.. {
        assert!(
            Instant::now() < deadline,
            "releasing a lock never woke the waiter"
        );
        let name = format!("w{round}");
        let holder = db.now().await;
        let waiter = db.now().await;
        assert_eq!(db.pessimistic_lock(&name, &name, holder, NO_WAIT).await, []);
        let key = &common::txn::key(&name);
        let release = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            db.call(key, |mut stub, context| async move {
                let request = kv::PessimisticRollbackRequest {
                    context: Some(context),
                    start_version: holder,
                    for_update_ts: holder,
                    keys: vec![key.clone()],
                };
                let reply = stub.kv_pessimistic_rollback(request).await?.into_inner();
                Ok((reply.region_error, ()))
            })
            .await;
        };
        let (errors, ()) = tokio::join!(db.pessimistic_lock(&name, &name, waiter, DEFAULT_WAIT), release);
        if errors.is_empty() {
            return;
        }
    }
}

/// JuiceFS reads at the maximum timestamp. Such a reader may bypass the locks of a running transaction.
///
/// The transaction writes `n1`, its primary, and `n2`. Only the primary is committed, so `n2` stays locked.
async fn check_read_at_max_timestamp(db: &Txn) {
    let start = db.now().await;
    for key in ["n1", "n2"] {
        assert_eq!(
            db.prewrite(&put(key, "new"), "n1", start, LONG_LOCK_TTL_MS).await,
            []
        );
    }

    // The reader meets the lock and asks for the transaction's status. `MinCommitTsPushed` tells it that it
    // may bypass the lock.
    assert!(db.get("n2", u64::MAX).await.unwrap_err().locked.is_some());
    let primary = &common::txn::key("n1");
    let now = db.now().await;
    let status = db.call(primary, |mut stub, context| async move {
        let request = kv::CheckTxnStatusRequest {
            context: Some(context),
            primary_key: primary.clone(),
            lock_ts: start,
            caller_start_ts: u64::MAX,
            current_ts: now,
            ..Default::default()
        };
        let mut reply = stub.kv_check_txn_status(request).await?.into_inner();
        Ok((reply.region_error.take(), reply))
    });
    assert_eq!(status.await.action(), kv::Action::MinCommitTsPushed);

    // Despite that answer, the minimum commit timestamp did not become the maximum: the commit succeeds.
    assert_eq!(db.commit("n1", start, db.now().await).await, None);
}

/// Checks the single-key operations that the CLI and the REST gateway use. Expects the keys that
/// [`check_read_at_max_timestamp`] leaves: `n1` is committed, and `n2` still has that transaction's lock.
async fn check_single_key_operations(cluster: &Cluster, db: &Txn) {
    let keys = Raw::new(cluster.pd(), Some(cluster.identity("tenant/a")), DEFAULT).kv(Mode::Txn);

    // A read resolves the lock on `n2` and sees the committed value.
    assert_eq!(
        common::retry_transient(|| keys.get(b"n2"))
            .await
            .unwrap()
            .unwrap(),
        "new"
    );

    // Leave a lock as a crashed client would. A write rolls it back, so the value `lost` never appears.
    let lock_ttl_ms = 1;
    assert_eq!(
        db.prewrite(&put("n3", "lost"), "n3", db.now().await, lock_ttl_ms)
            .await,
        []
    );
    common::retry_transient(|| keys.set(b"n3", Some(b"1"), NO_TTL))
        .await
        .unwrap();
    assert_eq!(
        keys.compare_and_set(b"n3", Some(b"lost"), None, NO_TTL).await,
        Ok(false)
    );
    assert_eq!(
        keys.compare_and_set(b"n3", Some(b"1"), Some(b"2"), NO_TTL).await,
        Ok(true)
    );

    // Setting a key to `None` deletes it.
    common::retry_transient(|| keys.set(b"n1", None, NO_TTL))
        .await
        .unwrap();

    // A transactional key cannot have a TTL.
    let error = keys.set(b"n3", Some(b"3"), 60).await.unwrap_err();
    assert!(error.to_string().contains("TTL"));

    // A scan finds the two remaining keys, and excludes its end key.
    let scanned = common::pairs(&keys, b"n", b"o").await;
    assert_eq!(scanned, [("n2".into(), "new".into()), ("n3".into(), "2".into())]);
    assert_eq!(common::pairs(&keys, b"n", b"n3").await.len(), 1);
}
