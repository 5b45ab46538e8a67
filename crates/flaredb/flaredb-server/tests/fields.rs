//! Tests that each optional field of kvproto's requests either has its effect or is rejected with an error
//! that names it. kvproto's requests call timestamps *versions*.

use flaredb_client::wire::kvrpcpb as kv;
use flaredb_client::wire::pdpb::{self, pd_client::PdClient};
use hearth_service::client::{ChannelOptions, channel};

use crate::common::txn::{NO_WAIT, Txn, delete, key, put};
use crate::common::{Cluster, Options};

/// The TTL of the locks that these tests prewrite.
const PREWRITE_TTL_MS: u64 = 1;
/// The TTL with which `Txn::pessimistic_lock` takes a lock.
const PESSIMISTIC_LOCK_TTL_MS: u64 = 60_000;

/// Sends a request to the only region, keeping the context fields that the test has set. It is a macro
/// because each RPC has its own types.
macro_rules! call {
    ($db:ident.$method:ident($request:expr)) => {{
        let request = &$request;
        $db.call(&key(""), |mut stub, route| async move {
            let mut request = request.clone();
            let context = request.context.get_or_insert_default();
            context.region_id = route.region_id;
            context.region_epoch = route.region_epoch;
            context.api_version = route.api_version;
            let mut reply = stub.$method(request).await?.into_inner();
            Ok((reply.region_error.take(), reply))
        })
        .await
    }};
}

async fn start_cluster() -> (Cluster, Txn) {
    let mut cluster = Cluster::start(&Options::one_store());
    // Wait until the database is up.
    drop(cluster.raw("tenant/a", "DEFAULT").await);
    let db = Txn::new(&cluster);
    (cluster, db)
}

/// Builds a prewrite whose primary key is that of the first mutation.
fn prewrite(start_version: u64, mutations: &[kv::Mutation]) -> kv::PrewriteRequest {
    kv::PrewriteRequest {
        primary_lock: mutations[0].key.clone(),
        mutations: mutations.to_vec(),
        start_version,
        lock_ttl: PREWRITE_TTL_MS,
        ..Default::default()
    }
}

/// Returns the locks of the transaction that started at `start_ts`, in key order.
async fn locks(db: &Txn, start_ts: u64) -> Vec<kv::LockInfo> {
    let scan = kv::ScanLockRequest {
        max_version: start_ts,
        ..Default::default()
    };
    let mut locks = call!(db.kv_scan_lock(scan)).locks;
    locks.retain(|lock| lock.lock_version == start_ts);
    locks
}

/// Takes a pessimistic lock on the key `name`, which is also the transaction's primary key.
async fn lock_primary(db: &Txn, name: &str, start_ts: u64) {
    let primary = name;
    assert_eq!(db.pessimistic_lock(name, primary, start_ts, NO_WAIT).await, []);
}

#[tokio::test]
async fn a_rollback_without_keys_releases_only_that_transactions_pessimistic_locks() {
    // Together, the keys are so large that their rollback needs more than one log entry.
    const PESSIMISTIC_LOCKS: usize = 12;
    const KEY_BYTES: usize = 30_000;

    let (_cluster, db) = start_cluster().await;
    let abandoned_ts = db.now().await;
    let other_ts = db.now().await;

    // The abandoned transaction takes the pessimistic locks and prewrites one more key.
    let primary = "a";
    for number in 0..PESSIMISTIC_LOCKS {
        let padded_key = format!("{number:0>KEY_BYTES$}");
        let errors = db
            .pessimistic_lock(&padded_key, primary, abandoned_ts, NO_WAIT)
            .await;
        assert_eq!(errors, []);
    }
    let errors = db
        .prewrite(&put("written", "v"), primary, abandoned_ts, PREWRITE_TTL_MS)
        .await;
    assert_eq!(errors, []);
    lock_primary(&db, "other", other_ts).await;

    let rollback_up_to = |for_update_ts| kv::PessimisticRollbackRequest {
        start_version: abandoned_ts,
        for_update_ts,
        ..Default::default()
    };

    // A rollback from before the locks were taken releases none.
    let too_early = rollback_up_to(abandoned_ts - 1);
    assert_eq!(call!(db.kv_pessimistic_rollback(too_early)).errors, []);
    assert_eq!(locks(&db, abandoned_ts).await.len(), PESSIMISTIC_LOCKS + 1);

    // A later rollback leaves only the prewritten key, and the lock of the other transaction.
    let later = rollback_up_to(u64::MAX);
    assert_eq!(call!(db.kv_pessimistic_rollback(later)).errors, []);
    assert_eq!(locks(&db, abandoned_ts).await.len(), 1);
    assert_eq!(locks(&db, other_ts).await.len(), 1);
}

#[tokio::test]
async fn prewrite_checks_conflicts_only_on_the_requested_keys() {
    use kv::prewrite_request::PessimisticAction::{
        DoConstraintCheck, DoPessimisticCheck, SkipPessimisticCheck,
    };

    struct Case {
        index_check: kv::prewrite_request::PessimisticAction,
        is_retry: bool,
        expects_conflict: bool,
    }

    let (_cluster, db) = start_cluster().await;

    // The transaction locks `row` but not `index`, which another transaction writes after it has started.
    let start_ts = db.now().await;
    db.write(put("index", "newer")).await;
    lock_primary(&db, "row", start_ts).await;
    let mut request = prewrite(start_ts, &[put("row", "v"), put("index", "v")]);
    request.for_update_ts = start_ts;
    let cases = [
        Case {
            index_check: DoConstraintCheck,
            is_retry: false,
            expects_conflict: true,
        },
        // A retried request may be stale, so it is checked anyway.
        Case {
            index_check: SkipPessimisticCheck,
            is_retry: true,
            expects_conflict: true,
        },
        Case {
            index_check: SkipPessimisticCheck,
            is_retry: false,
            expects_conflict: false,
        },
    ];
    for case in cases {
        request.pessimistic_actions = vec![DoPessimisticCheck.into(), case.index_check.into()];
        request.context.get_or_insert_default().is_retry_request = case.is_retry;
        let errors = call!(db.kv_prewrite(request)).errors;
        assert_eq!(
            errors.iter().any(|error| error.conflict.is_some()),
            case.expects_conflict,
            "{errors:?}"
        );
        // A successful prewrite locks `index` in addition to `row`.
        let expected_locks = if case.expects_conflict { 1 } else { 2 };
        assert_eq!(locks(&db, start_ts).await.len(), expected_locks);
    }

    // The prewrite asked for a shorter TTL than the pessimistic lock on `row` had.
    let held_locks = locks(&db, start_ts).await;
    let row_lock = held_locks.iter().find(|lock| lock.key == key("row")).unwrap();
    assert_eq!(
        row_lock.lock_ttl, PESSIMISTIC_LOCK_TTL_MS,
        "the pessimistic lock's TTL is preserved"
    );
    assert_eq!(db.commit("index", start_ts, db.now().await).await, None);
    assert_eq!(db.get("index", db.now().await).await, Ok(Some("v".into())));

    // An optimistic transaction can skip the check too.
    let mut unchecked = prewrite(db.now().await, &[put("index", "blind")]);
    db.write(put("index", "newer")).await;
    unchecked.skip_constraint_check = true;
    assert_eq!(call!(db.kv_prewrite(unchecked)).errors, []);
}

#[tokio::test]
async fn a_false_assertion_commits_nothing() {
    use kv::Assertion::{Exist, NotExist};
    let (_cluster, db) = start_cluster().await;
    let written_ts = db.write(put("there", "old")).await;
    let never_written_ts = 0;
    // `reported_ts` is the key's commit timestamp in the expected error, or `None` if the assertion holds.
    for (name, assertion, reported_ts) in [
        ("there", NotExist, Some(written_ts)),
        ("absent", Exist, Some(never_written_ts)),
        ("there", Exist, None),
        ("absent", NotExist, None),
    ] {
        let assertion_holds = reported_ts.is_none();
        let mut request = prewrite(db.now().await, &[put(name, "new")]);
        request.mutations[0].set_assertion(assertion);
        request.set_assertion_level(kv::AssertionLevel::Strict);
        request.try_one_pc = true;
        let failed = call!(db.kv_prewrite(request)).errors.pop();
        assert_eq!(
            failed.map(|error| error.assertion_failed.unwrap().existing_commit_ts),
            reported_ts
        );
        assert_eq!(
            call!(db.kv_prewrite(request)).errors.is_empty(),
            assertion_holds,
            "when repeated"
        );
        let value = db.get(name, db.now().await).await.unwrap();
        assert_eq!(value.is_some_and(|value| value == "new"), assertion_holds);
    }
}

#[tokio::test]
async fn a_forced_lock_reports_its_conflict() {
    let (_cluster, db) = start_cluster().await;
    for (name, prewrite_knows_conflict) in [("a", true), ("b", false)] {
        // Another transaction writes the key after this one has started. A forced lock succeeds anyway.
        let start_ts = db.now().await;
        let newer_commit_ts = db.write(put(name, "newer")).await;
        let mut lock = kv::PessimisticLockRequest {
            mutations: vec![put(name, "")],
            primary_lock: key(name),
            start_version: start_ts,
            for_update_ts: start_ts,
            wake_up_mode: kv::PessimisticLockWakeUpMode::WakeUpModeForceLock.into(),
            ..Default::default()
        };
        lock.mutations[0].set_op(kv::Op::PessimisticLock);
        // A repeated request gets the same result.
        for _ in 0..2 {
            let result = call!(db.kv_pessimistic_lock(lock)).results.remove(0);
            assert_eq!(result.locked_with_conflict_ts, newer_commit_ts);
            assert_eq!(result.value, "newer");
        }

        // The prewrite succeeds only if it expects the timestamp at which the key was really locked.
        let mut request = prewrite(start_ts, &[put(name, "v")]);
        request.for_update_ts = newer_commit_ts;
        request.pessimistic_actions =
            vec![kv::prewrite_request::PessimisticAction::DoPessimisticCheck.into()];
        request.for_update_ts_constraints = vec![kv::prewrite_request::ForUpdateTsConstraint {
            index: 0,
            expected_for_update_ts: if prewrite_knows_conflict {
                newer_commit_ts
            } else {
                start_ts
            },
        }];
        assert_eq!(
            call!(db.kv_prewrite(request)).errors.is_empty(),
            prewrite_knows_conflict
        );
    }
}

#[tokio::test]
async fn reads_follow_their_options() {
    let (_cluster, db) = start_cluster().await;
    db.write(put("c", "old")).await;
    db.write(put("b", "old")).await;
    let last_commit_ts = db.write(put("a", "old")).await;

    // A `sample_step` of 2 returns every second key.
    let scan = kv::ScanRequest {
        version: last_commit_ts,
        limit: 9,
        sample_step: 2,
        ..Default::default()
    };
    let sampled = call!(db.kv_scan(scan)).pairs.into_iter().map(|pair| pair.key);
    assert_eq!(Vec::from_iter(sampled), [key("a"), key("c")]);

    let commit_ts_of_a = last_commit_ts;
    check_reads_of_locked_keys(&db, commit_ts_of_a).await;
}

/// Expects `a`, `b` and `c` to have the value `old`.
async fn check_reads_of_locked_keys(db: &Txn, commit_ts_of_a: u64) {
    const VALUE_ONLY: bool = false;
    const WITH_COMMIT_TS: bool = true;

    // A transaction prewrites a new value for `a` and the deletion of `b`, and so locks both.
    let start_ts = db.now().await;
    let long = "x".repeat(1_000);
    assert_eq!(
        call!(db.kv_prewrite(prewrite(start_ts, &[put("a", &long), delete("b")]))).errors,
        []
    );
    let version = db.now().await;
    let get = async |name: &str, level: kv::IsolationLevel, need_commit_ts| {
        let context = Some(kv::Context {
            isolation_level: level.into(),
            // The reader claims to know that the locks' transaction is committed.
            committed_locks: vec![start_ts],
            ..Default::default()
        });
        let request = kv::GetRequest {
            context,
            key: key(name),
            version,
            need_commit_ts,
        };
        call!(db.kv_get(request))
    };

    // A read with snapshot isolation (`Si`) therefore sees the prewritten changes.
    assert_eq!(get("a", kv::IsolationLevel::Si, VALUE_ONLY).await.value, long);
    assert!(get("b", kv::IsolationLevel::Si, VALUE_ONLY).await.not_found);
    // A lock has no commit timestamp, so it still blocks a read that asks for one.
    let with_commit_ts = get("a", kv::IsolationLevel::Si, WITH_COMMIT_TS).await;
    assert!(with_commit_ts.error.unwrap().locked.is_some());

    // `Rc` ignores locks. `RcCheckTs` fails on a pending or newer change.
    let read_committed = get("a", kv::IsolationLevel::Rc, WITH_COMMIT_TS).await;
    assert_eq!(read_committed.value, "old");
    assert_eq!(read_committed.commit_ts, commit_ts_of_a);
    assert_eq!(
        get("c", kv::IsolationLevel::RcCheckTs, VALUE_ONLY).await.value,
        "old"
    );
    db.write(put("c", "newer")).await;
    for name in ["a", "c"] {
        let response = get(name, kv::IsolationLevel::RcCheckTs, VALUE_ONLY).await;
        assert!(response.error.unwrap().conflict.is_some());
    }
}

#[tokio::test]
async fn a_primary_is_pushed_by_heartbeats_and_expires_when_forced() {
    let (_cluster, db) = start_cluster().await;
    check_heartbeat_raises_min_commit_ts(&db).await;
    check_async_commit_lock_is_rolled_back_only_if_expired_and_forced(&db).await;
}

async fn check_heartbeat_raises_min_commit_ts(db: &Txn) {
    let start_ts = db.now().await;
    let mut request = prewrite(start_ts, &[put("a", "v")]);
    request.min_commit_ts = start_ts + 1;
    assert_eq!(call!(db.kv_prewrite(request)).errors, []);

    let raised_ts = start_ts + 9;
    let heartbeat = kv::TxnHeartBeatRequest {
        primary_lock: key("a"),
        start_version: start_ts,
        min_commit_ts: raised_ts,
        ..Default::default()
    };
    assert_eq!(call!(db.kv_txn_heart_beat(heartbeat)).error, None);
    assert_eq!(locks(db, start_ts).await[0].min_commit_ts, raised_ts);
}

async fn check_async_commit_lock_is_rolled_back_only_if_expired_and_forced(db: &Txn) {
    let lock_ts = db.now().await;
    let mut request = prewrite(lock_ts, &[put("b", "v")]);
    request.use_async_commit = true;
    assert_eq!(call!(db.kv_prewrite(request)).errors, []);

    let before_expiry = lock_ts;
    let after_expiry = u64::MAX;
    for (force_sync_commit, current_ts, remaining_locks) in [
        (false, after_expiry, 1),
        (true, before_expiry, 1),
        (true, after_expiry, 0),
    ] {
        let check = kv::CheckTxnStatusRequest {
            primary_key: key("b"),
            lock_ts,
            current_ts,
            force_sync_commit,
            ..Default::default()
        };
        assert_eq!(call!(db.kv_check_txn_status(check)).error, None);
        assert_eq!(locks(db, lock_ts).await.len(), remaining_locks);
    }
}

#[tokio::test]
async fn unsupported_fields_are_rejected_by_name() {
    type Edit = fn(&mut kv::PrewriteRequest);
    let (_cluster, db) = start_cluster().await;
    let start_ts = db.now().await;
    // Each edit adds an unknown enum value or an unsupported feature, which the error must name.
    let cases: [(Edit, &str); 4] = [
        (|request| request.mutations[0].op = 99, "`op` 99"),
        (
            |request| request.mutations[0].set_op(kv::Op::SharedLock),
            "shared locks",
        ),
        (|request| request.txn_file_chunks = vec![1], "txn_file_chunks"),
        (
            |request| request.pessimistic_actions = vec![9],
            "`pessimistic_actions` 9",
        ),
    ];
    for (edit, name) in cases {
        let mut request = prewrite(start_ts, &[put("a", "v")]);
        edit(&mut request);
        let errors = call!(db.kv_prewrite(request)).errors;
        assert!(
            errors.iter().any(|error| error.abort.contains(name)),
            "{name}: {errors:?}"
        );
    }
    assert_eq!(locks(&db, start_ts).await, []);

    // Pipelined transactions are not supported at all.
    assert!(
        call!(db.kv_flush(kv::FlushRequest::default())).errors[0]
            .abort
            .contains("pipelined")
    );
    check_misrouted_request_is_rejected(&db).await;

    // A request for another cluster is rejected.
    let (mut stub, mut context) = db.locate(&key("a")).await.unwrap();
    context.cluster_id = 1;
    let get = kv::GetRequest {
        context: Some(context),
        key: key("a"),
        ..Default::default()
    };
    let status = stub.kv_get(get).await.unwrap_err();
    assert!(status.message().contains("for cluster 1"));
}

/// A request gets a region error if it names another store, another region version, or no epoch.
async fn check_misrouted_request_is_rejected(db: &Txn) {
    let (stub, route) = db.locate(&key("a")).await.unwrap();
    let version = db.now().await;
    let region_error = async |context: kv::Context| {
        let request = kv::GetRequest {
            context: Some(context),
            key: key("a"),
            version,
            ..Default::default()
        };
        let mut stub = stub.clone();
        stub.kv_get(request).await.unwrap().into_inner().region_error
    };

    // The error for a wrong store ID names the right one.
    let mut context = route.clone();
    context.peer.get_or_insert_default().store_id = u64::MAX;
    let mismatch = region_error(context.clone())
        .await
        .unwrap()
        .store_not_match
        .unwrap();
    context.peer.get_or_insert_default().store_id = mismatch.actual_store_id;
    assert_eq!(region_error(context).await, None);

    let current = route.region_epoch.unwrap().version;
    for other in [current - 1, current + 1] {
        let mut context = route.clone();
        context.region_epoch.get_or_insert_default().version = other;
        let error = region_error(context).await.unwrap();
        assert!(error.epoch_not_match.is_some(), "{other}: {error:?}");
    }

    let mut context = route.clone();
    context.region_epoch = None;
    assert!(region_error(context).await.unwrap().epoch_not_match.is_some());
}

#[tokio::test]
async fn a_client_advances_only_its_own_safe_point() {
    /// The keyspace ID that names no keyspace. The request then applies to the caller's own.
    const NULL_KEYSPACE: u32 = u32::MAX;

    let (cluster, db) = start_cluster().await;
    let identity = cluster.identity("tenant/a");
    let mut pd =
        PdClient::new(channel(&cluster.pd_address, Some(&identity), &ChannelOptions::default()).unwrap());

    // A service holds garbage collection back at `barrier_ts`, which is before `target`.
    let barrier_ts = db.now().await;
    let target = db.now().await;
    let barrier_request = pdpb::UpdateServiceGcSafePointRequest {
        service_id: "report".into(),
        ttl: 600,
        safe_point: barrier_ts,
        ..Default::default()
    };
    pd.update_service_gc_safe_point(barrier_request).await.unwrap();

    // The tenant cannot see the keyspace of the identity service.
    let flaredb_core::keys::KeyspaceId(foreign_keyspace) = flaredb_core::keys::IAM;
    let advance = |keyspace_id| pdpb::AdvanceTxnSafePointRequest {
        header: None,
        keyspace_scope: Some(pdpb::KeyspaceScope { keyspace_id }),
        target,
    };
    let foreign = pd.advance_txn_safe_point(advance(foreign_keyspace)).await;
    assert_eq!(foreign.unwrap_err().code(), tonic::Code::NotFound);

    // In the tenant's own keyspace, the safe point advances only to the barrier.
    let response = pd.advance_txn_safe_point(advance(NULL_KEYSPACE)).await.unwrap();
    assert_eq!(response.get_ref().new_txn_safe_point, barrier_ts);
    let state = pd.get_gc_state(pdpb::GetGcStateRequest::default()).await.unwrap();
    let state = state.into_inner().gc_state.unwrap();
    assert_eq!(state.txn_safe_point, barrier_ts);
    assert_eq!(state.gc_barriers[0].barrier_id.as_str(), "report");
}
