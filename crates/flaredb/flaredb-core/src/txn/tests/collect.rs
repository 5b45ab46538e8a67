//! Garbage collection tests: collection never changes what readers see in random histories, and injected bugs
//! are detected.

use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};

use super::*;

/// Generates the kind of one record in a key's history.
fn record() -> impl Strategy<Value = WriteKind> {
    prop_oneof![
        4 => Just(WriteKind::Put),
        2 => Just(WriteKind::Delete),
        1 => Just(WriteKind::Lock),
        1 => Just(WriteKind::Rollback),
    ]
}

/// A garbage collection function: either the real one or a variant with an injected bug.
type Collect = fn(&Memory, &Bytes, u64, usize) -> Collected;

fn right(db: &Memory, key: &Bytes, safe_point: u64, limit: usize) -> Collected {
    let Ok(found) = collect(db, key, safe_point, limit);
    found
}

/// Bug: collects one timestamp past the safe point.
fn beyond(db: &Memory, key: &Bytes, safe_point: u64, limit: usize) -> Collected {
    right(db, key, safe_point + 1, limit)
}

/// Bug: removes a delete record before the older versions that it hides.
fn deletion_first(db: &Memory, key: &Bytes, safe_point: u64, limit: usize) -> Collected {
    let mut found = right(db, key, safe_point, usize::MAX);
    found.changes.reverse();
    found.changes.truncate(limit);
    found.records = found.changes.len();
    found
}

/// Bug: also removes the version that is visible at the safe point.
fn keeps_none(db: &Memory, key: &Bytes, safe_point: u64, limit: usize) -> Collected {
    let mut found = right(db, key, safe_point, limit);
    let Ok(newest) = db.write(key, safe_point);
    if let Some((at, _)) = newest.filter(|_| found.records == 0) {
        found.changes = vec![Change::DeleteWrite(key.clone(), at)];
        found.records = 1;
    }
    found
}

/// Returns what a reader sees at each timestamp in `from..=to`.
fn seen(db: &Memory, key: &Bytes, from: u64, to: u64) -> Vec<Option<(Bytes, u64)>> {
    let at = |ts| {
        let Ok(found) = read::visible(db, key, ts);
        found
    };
    (from..=to).map(at).collect()
}

/// Collects a key's history in batches of `limit`, and checks that no batch changes what readers see.
fn one_key(
    history: &[WriteKind],
    safe_points: &[u64],
    limit: usize,
    by: Collect,
) -> Result<(), TestCaseError> {
    let mut db = Memory::default();
    let key = Bytes::from("k");
    let end = history.len() as u64 + 2;
    for (kind, ts) in history.iter().zip(1u64..) {
        // Every second value is stored in the value table instead of inline.
        let long = ts % 2 == 0 && *kind == WriteKind::Put;
        let text = Bytes::from(ts.to_string());
        if long {
            db.make(vec![Change::PutValue(key.clone(), ts, text.clone())]);
        }
        let write = Write {
            kind: (*kind).into(),
            start_ts: ts,
            inline: (*kind == WriteKind::Put && !long).then_some(text),
            ..Write::default()
        };
        db.make(vec![Change::PutWrite(key.clone(), ts, write)]);
    }
    let mut reached = 0;
    for safe_point in safe_points {
        reached = reached.max(*safe_point);
        let mut survey = Survey::new(reached);
        for ((_, at), write) in &db.writes {
            survey.see(at.0, write.kind());
        }
        let mut expected = survey.end_key();
        // No further garbage appears before the predicted timestamp.
        for between in reached + 1..survey.due().min(end) {
            prop_assert_eq!(right(&db, &key, between, usize::MAX).records, expected);
        }
        loop {
            let before = seen(&db, &key, reached, end);
            let found = by(&db, &key, reached, limit);
            prop_assert!(found.records <= limit.max(1));
            db.make(found.changes);
            prop_assert_eq!(before, seen(&db, &key, reached, end), "at {}", reached);
            if found.records == 0 {
                break;
            }
            expected = expected.saturating_sub(found.records);
        }
        prop_assert_eq!(expected, 0);
        let old = db.writes.keys().filter(|(_, at)| at.0 <= reached).count();
        prop_assert!(old <= 1, "{} old records are left", old);
        // No long value outlives its write record.
        for (_, start_ts) in db.values.keys() {
            prop_assert!(db.writes.values().any(|write| write.start_ts == *start_ts));
        }
    }
    Ok(())
}

fn keys() -> impl Strategy<Value = (Vec<WriteKind>, Vec<u64>, usize)> {
    (
        proptest::collection::vec(record(), 0..24),
        proptest::collection::vec(0u64..26, 1..4),
        1usize..6,
    )
}

/// Which of the collector's preconditions, if any, the test violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rules {
    Kept,
    /// Locks from before the safe point are not resolved.
    Unsettled,
    /// Transactions that started before the safe point are not rejected afterwards.
    Unfenced,
}

/// Runs one garbage collection round. Each account acts as its own region, and the bits of `pick` select the
/// ones to skip.
fn round(db: &mut Memory, running: &[Running], clock: u64, pick: usize, rules: Rules) {
    let mut safe_point = clock.saturating_sub(pick as u64 % 4);
    if rules != Rules::Unsettled {
        let old = db.locks.iter().filter(|(_, lock)| lock.start_ts <= safe_point);
        let old: Vec<(Bytes, Lock)> = old.map(|(key, lock)| (key.clone(), lock.clone())).collect();
        for (key, lock) in old {
            let owner = running.iter().find(|txn| txn.start_ts == lock.start_ts);
            if owner.is_some_and(|txn| !txn.over) {
                safe_point = safe_point.min(lock.start_ts - 1);
            } else if db.locks.get(&key) == Some(&lock) {
                resolve_way(db, &lock.error(&key), clock);
            }
        }
    }
    for number in (0..ACCOUNTS).filter(|number| pick >> number & 1 == 0) {
        let key = Bytes::from(account(number));
        if safe_point < db.collected.get(&key).copied().unwrap_or(0) {
            continue;
        }
        let before = seen(db, &key, safe_point, clock + 1);
        let found = right(db, &key, safe_point, usize::MAX);
        db.make(found.changes);
        assert_eq!(before, seen(db, &key, safe_point, clock + 1));
        if rules != Rules::Unfenced {
            db.collected.insert(key, safe_point);
        }
    }
}

/// Simulates a client that resumes long after its prewrites: the primary's prewrite is delivered again, and
/// the client commits.
fn straggler(db: &mut Memory, txn: &Running, clock: &mut u64) {
    let from = account(txn.plan.from);
    let to = account(txn.plan.to);
    if txn.step != 2 || txn.plan.asynchronous {
        return;
    }
    let value = (txn.balances[0] - txn.plan.amount).to_string();
    let primary = [(from.as_str(), Op::Put, value.as_str())];
    *clock += 1;
    if db.prewrite_all(&primary, txn.start_ts, false).is_ok()
        && db.commit(&from, txn.start_ts, *clock).is_ok()
    {
        // This may fail if another client has already resolved the lock.
        let _ = db.commit(&to, txn.start_ts, *clock);
    }
}

fn transfers(plans: Vec<Plan>, order: &[usize], rules: Rules) -> Result<(), TestCaseError> {
    let mut db = Memory::default();
    let mut clock = 10;
    for number in 0..ACCOUNTS {
        db.prewrite(&account(number), "100", 1).unwrap();
        db.commit(&account(number), 1, 2).unwrap();
    }
    let running = plans.into_iter().map(|plan| Running {
        plan,
        start_ts: 0,
        commit_ts: 0,
        step: 0,
        balances: [0; 2],
        over: false,
        acknowledged: false,
    });
    let mut running: Vec<Running> = running.collect();
    for (place, pick) in order.iter().enumerate() {
        let count = running.len();
        let txn = &mut running[pick % count];
        if txn.over {
            straggler(&mut db, txn, &mut clock);
        } else {
            txn.advance(&mut db, &mut clock);
        }
        if place % 4 == 3 {
            clock += 1;
            round(&mut db, &running, clock, *pick, rules);
        }
        // Check the total only rarely, because reading resolves the locks that it meets.
        if place % 17 == 16 {
            clock += 1;
            prop_assert_eq!(sum(&mut db, clock), TOTAL);
        }
    }
    let from = db.collected.values().copied().max().unwrap_or(2);
    for ts in from..=clock + 1 {
        prop_assert_eq!(sum(&mut db, ts), TOTAL, "at {}", ts);
    }
    Ok(())
}

fn interleaved() -> impl Strategy<Value = (Vec<Plan>, Vec<usize>)> {
    (plans(), proptest::collection::vec(0usize..64, 1..80))
}

proptest! {
    #[test]
    fn collection_does_not_change_reads(case in keys()) {
        one_key(&case.0, &case.1, case.2, right)?;
    }

    #[test]
    fn collection_preserves_the_total_balance(case in interleaved()) {
        transfers(case.0, &case.1, Rules::Kept)?;
    }
}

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
fn planted_bugs_are_found() {
    let bugs: [(&str, Collect); 3] = [
        ("past the safe point", beyond),
        ("deletion first", deletion_first),
        ("visible version", keeps_none),
    ];
    for (name, bug) in bugs {
        let found = runner().run(&keys(), |case| one_key(&case.0, &case.1, case.2, bug));
        assert!(found.is_err(), "`{name}` was not detected");
    }
    for rules in [Rules::Unsettled, Rules::Unfenced] {
        let found = runner().run(&interleaved(), |case| transfers(case.0, &case.1, rules));
        assert!(found.is_err(), "{rules:?} was not detected");
    }
}
