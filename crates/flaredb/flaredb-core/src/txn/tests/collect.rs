//! Garbage collection tests: collection never changes what readers see in random histories, and injected bugs
//! are detected.
//!
//! The store and the bank transfers come from the parent module.

use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};

use super::*;

/// Generates the kind of one record in a key's history.
fn record_kind() -> impl Strategy<Value = WriteKind> {
    prop_oneof![
        4 => Just(WriteKind::Put),
        2 => Just(WriteKind::Delete),
        1 => Just(WriteKind::Lock),
        1 => Just(WriteKind::Rollback),
    ]
}

/// A garbage collection function: either the real one or a variant with an injected bug.
type CollectFn = fn(&MemoryStore, &Bytes, u64, usize) -> GcChanges;

fn collect_correctly(db: &MemoryStore, key: &Bytes, safe_point: u64, limit: usize) -> GcChanges {
    let Ok(removals) = collect(db, key, safe_point, limit);
    removals
}

/// Bug: collects one timestamp past the safe point.
fn collect_past_safe_point(db: &MemoryStore, key: &Bytes, safe_point: u64, limit: usize) -> GcChanges {
    collect_correctly(db, key, safe_point + 1, limit)
}

/// Bug: removes a delete record before the older versions that it hides.
fn collect_delete_first(db: &MemoryStore, key: &Bytes, safe_point: u64, limit: usize) -> GcChanges {
    let mut removals = collect_correctly(db, key, safe_point, usize::MAX);
    removals.changes.reverse();
    removals.changes.truncate(limit);
    removals.records = removals.changes.len();
    removals
}

/// Bug: also removes the version that is visible at the safe point.
fn collect_visible_version(db: &MemoryStore, key: &Bytes, safe_point: u64, limit: usize) -> GcChanges {
    let mut removals = collect_correctly(db, key, safe_point, limit);
    let Ok(newest) = db.write(key, safe_point);
    if let Some((commit_ts, _)) = newest
        && removals.records == 0
    {
        removals.changes = vec![Change::DeleteWrite(key.clone(), commit_ts)];
        removals.records = 1;
    }
    removals
}

/// Returns what a reader sees at each timestamp in `from..=to`.
fn read_all_timestamps(db: &MemoryStore, key: &Bytes, from: u64, to: u64) -> Vec<Option<(Bytes, u64)>> {
    let read_at = |ts| {
        let Ok(version) = read::committed_value(db, key, ts);
        version
    };
    (from..=to).map(read_at).collect()
}

/// Collects a key's history at each of `safe_points` in batches of `limit`, and checks that no batch changes
/// what readers see.
fn check_key_history(
    history: &[WriteKind],
    safe_points: &[u64],
    limit: usize,
    collect_fn: CollectFn,
) -> Result<(), TestCaseError> {
    let key = Bytes::from("k");
    // Reads continue a little past the newest record.
    let last_read_ts = history.len() as u64 + 2;
    let mut db = store_with_history(&key, history);
    let mut gc_ts = 0;
    for safe_point in safe_points {
        // The safe point never moves back.
        gc_ts = gc_ts.max(*safe_point);

        // Predict how many records the collection will remove.
        let mut counter = GarbageCounter::new(gc_ts);
        for ((_, record_ts), write) in &db.writes {
            counter.add_record(record_ts.0, write.kind());
        }
        let mut predicted_garbage = counter.finish_key();

        // No further garbage appears before the predicted timestamp.
        for later_safe_point in gc_ts + 1..counter.next_garbage_ts().min(last_read_ts) {
            prop_assert_eq!(
                collect_correctly(&db, &key, later_safe_point, usize::MAX).records,
                predicted_garbage
            );
        }

        // Collect in batches until nothing is left to remove.
        loop {
            let before = read_all_timestamps(&db, &key, gc_ts, last_read_ts);
            let removals = collect_fn(&db, &key, gc_ts, limit);
            prop_assert!(removals.records <= limit.max(1));
            db.apply(removals.changes);
            prop_assert_eq!(
                before,
                read_all_timestamps(&db, &key, gc_ts, last_read_ts),
                "at {}",
                gc_ts
            );
            if removals.records == 0 {
                break;
            }
            predicted_garbage = predicted_garbage.saturating_sub(removals.records);
        }
        prop_assert_eq!(predicted_garbage, 0);

        // At or before the safe point, only the visible version may remain.
        let old_records = db
            .writes
            .keys()
            .filter(|(_, record_ts)| record_ts.0 <= gc_ts)
            .count();
        prop_assert!(old_records <= 1, "{} old records are left", old_records);

        // No long value outlives its write record.
        for (_, start_ts) in db.values.keys() {
            prop_assert!(db.writes.values().any(|write| write.start_ts == *start_ts));
        }
    }
    Ok(())
}

/// Builds a store that has the records of `history` at timestamps 1, 2 and so on.
fn store_with_history(key: &Bytes, history: &[WriteKind]) -> MemoryStore {
    let mut db = MemoryStore::default();
    for (kind, ts) in history.iter().zip(1u64..) {
        // Every second value is stored in the value table instead of inline.
        let is_long = ts % 2 == 0 && *kind == WriteKind::Put;
        let text = Bytes::from(ts.to_string());
        if is_long {
            db.apply(vec![Change::PutValue(key.clone(), ts, text.clone())]);
        }
        let write = Write {
            kind: (*kind).into(),
            start_ts: ts,
            inline: (*kind == WriteKind::Put && !is_long).then_some(text),
            ..Write::default()
        };
        db.apply(vec![Change::PutWrite(key.clone(), ts, write)]);
    }
    db
}

/// Generates a key's records, the safe points to collect at, and the batch limit.
fn key_histories() -> impl Strategy<Value = (Vec<WriteKind>, Vec<u64>, usize)> {
    (
        proptest::collection::vec(record_kind(), 0..24),
        proptest::collection::vec(0u64..26, 1..4),
        1usize..6,
    )
}

/// Which of the collector's preconditions, if any, the test violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    Nothing,
    /// Locks from before the safe point are not resolved.
    LocksNotResolved,
    /// Transactions that started before the safe point are not rejected afterwards.
    OldTxnsNotRejected,
}

/// Runs one garbage collection round, in which each account acts as its own region. The random number `pick`
/// decides how far the safe point lags behind `clock`, and its bits select the accounts to skip.
fn run_gc_round(db: &mut MemoryStore, running: &[Transfer], clock: u64, pick: usize, violation: Violation) {
    let random_lag = pick as u64 % 4;
    let mut safe_point = clock.saturating_sub(random_lag);
    if violation != Violation::LocksNotResolved {
        let old_locks = db.locks.iter().filter(|(_, lock)| lock.start_ts <= safe_point);
        let old_locks: Vec<(Bytes, Lock)> =
            old_locks.map(|(key, lock)| (key.clone(), lock.clone())).collect();
        for (key, lock) in old_locks {
            // The safe point must stay before the start of a running transfer. The locks of finished or
            // crashed transfers are resolved, unless an earlier iteration has already done so.
            let owner = running.iter().find(|txn| txn.start_ts == lock.start_ts);
            if owner.is_some_and(|txn| !txn.is_finished) {
                safe_point = safe_point.min(lock.start_ts - 1);
            } else if db.locks.get(&key) == Some(&lock) {
                resolve_blocking_lock(db, &lock.locked_error(&key), clock);
            }
        }
    }

    for number in 0..ACCOUNTS {
        let is_skipped = (pick >> number) & 1 == 1;
        if is_skipped {
            continue;
        }
        let key = Bytes::from(account(number));
        let collected_up_to = db.collected.get(&key).copied().unwrap_or(0);
        if safe_point < collected_up_to {
            continue;
        }
        let before = read_all_timestamps(db, &key, safe_point, clock + 1);
        let removals = collect_correctly(db, &key, safe_point, usize::MAX);
        db.apply(removals.changes);
        assert_eq!(before, read_all_timestamps(db, &key, safe_point, clock + 1));
        if violation != Violation::OldTxnsNotRejected {
            db.collected.insert(key, safe_point);
        }
    }
}

/// Simulates a client that resumes long after its prewrites: the primary's prewrite is delivered again, and
/// the client commits.
fn resume_stalled_client(db: &mut MemoryStore, txn: &Transfer, clock: &mut u64) {
    let from = account(txn.plan.from);
    let to = account(txn.plan.to);
    // Step 2 of an ordinary two-phase commit is the prewrite of both accounts.
    let stopped_after_prewrite = txn.step == 2 && !txn.plan.asynchronous;
    if !stopped_after_prewrite {
        return;
    }
    let value = (txn.balances[0] - txn.plan.amount).to_string();
    let primary = [(from.as_str(), Op::Put, value.as_str())];
    *clock += 1;
    let has_pessimistic_lock = false;
    let prewritten = db.prewrite_all(&primary, txn.start_ts, has_pessimistic_lock);
    if prewritten.is_err() {
        return;
    }
    let committed = db.commit(&from, txn.start_ts, *clock);
    if committed.is_ok() {
        // This may fail if another client has already resolved the lock.
        let _ = db.commit(&to, txn.start_ts, *clock);
    }
}

/// Interleaves transfers with collection, and checks the total balance. Each element of `order` picks the
/// transfer that takes the next step.
fn check_transfers(
    plans: Vec<TransferPlan>,
    order: &[usize],
    violation: Violation,
) -> Result<(), TestCaseError> {
    let mut db = store_with_accounts();
    let mut clock = 10;
    let mut running: Vec<Transfer> = plans.into_iter().map(Transfer::new).collect();
    for (index, pick) in order.iter().enumerate() {
        let count = running.len();
        let txn = &mut running[pick % count];
        if txn.is_finished {
            resume_stalled_client(&mut db, txn, &mut clock);
        } else {
            txn.advance(&mut db, &mut clock);
        }

        // Collect after every fourth step.
        if index % 4 == 3 {
            clock += 1;
            run_gc_round(&mut db, &running, clock, *pick, violation);
        }

        // Check the total only rarely, because reading resolves the locks that it meets.
        if index % 17 == 16 {
            clock += 1;
            prop_assert_eq!(total_balance(&mut db, clock), TOTAL);
        }
    }

    // Check every snapshot that is still readable.
    let oldest_readable_ts = db
        .collected
        .values()
        .copied()
        .max()
        .unwrap_or(ACCOUNTS_CREATED_TS);
    for ts in oldest_readable_ts..=clock + 1 {
        prop_assert_eq!(total_balance(&mut db, ts), TOTAL, "at {}", ts);
    }
    Ok(())
}

fn interleaved_transfers() -> impl Strategy<Value = (Vec<TransferPlan>, Vec<usize>)> {
    (plans(), proptest::collection::vec(0usize..64, 1..80))
}

proptest! {
    #[test]
    fn collection_does_not_change_reads((history, safe_points, limit) in key_histories()) {
        check_key_history(&history, &safe_points, limit, collect_correctly)?;
    }

    #[test]
    fn collection_preserves_the_total_balance((plans, order) in interleaved_transfers()) {
        check_transfers(plans, &order, Violation::Nothing)?;
    }
}

/// Returns a deterministic runner that does not shrink or record failures, because they are expected.
fn runner() -> TestRunner {
    let config = Config {
        cases: 4_096,
        failure_persistence: None,
        max_shrink_iters: 0,
        ..Config::default()
    };
    TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha))
}

#[test]
fn injected_bugs_are_detected() {
    let bugs: [(&str, CollectFn); 3] = [
        ("past the safe point", collect_past_safe_point),
        ("deletion first", collect_delete_first),
        ("visible version", collect_visible_version),
    ];
    for (name, bug) in bugs {
        let result = runner().run(&key_histories(), |(history, safe_points, limit)| {
            check_key_history(&history, &safe_points, limit, bug)
        });
        assert!(result.is_err(), "`{name}` was not detected");
    }
    for violation in [Violation::LocksNotResolved, Violation::OldTxnsNotRejected] {
        let result = runner().run(&interleaved_transfers(), |(plans, order)| {
            check_transfers(plans, &order, violation)
        });
        assert!(result.is_err(), "{violation:?} was not detected");
    }
}
