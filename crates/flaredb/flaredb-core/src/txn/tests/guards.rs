//! Tests of the safety checks that stop a request from committing, rolling back or taking over a lock when it
//! must not.
//!
//! Bare numbers are timestamps, and a transaction is named by its start timestamp. Commands return nested
//! results: the first `unwrap` is for the storage error, which cannot occur, and the inner result is the
//! reply.
//!
//! An async commit *seals* each lock after its prewrite, and is committed once all its locks are sealed.

use super::*;

const KEY: &str = "k";

/// Returns a store in which `lock` is a primary lock on `KEY`.
fn with_lock(lock: Lock) -> MemoryStore {
    let mut db = MemoryStore::default();
    db.locks.insert(
        KEY.into(),
        Lock {
            primary: KEY.into(),
            ..lock
        },
    );
    db
}

#[test]
fn a_request_changes_only_the_lock_of_its_own_transaction() {
    // Each row has a name, the kind of lock that transaction 10 holds, and a request that is made for the
    // transaction `ts` and returns its changes. A refused request has none. The 50 stands for any commit
    // timestamp, seal timestamp or TTL that is high enough.
    type Request = fn(&MemoryStore, u64) -> Vec<Change>;
    let requests: [(&str, LockKind, Request); 9] = [
        ("commit", LockKind::Put, |db, ts| {
            commit(db, &[KEY.into()], ts, 50).unwrap().unwrap_or_default()
        }),
        ("rollback", LockKind::Put, |db, ts| {
            rollback(db, &[KEY.into()], ts).unwrap().unwrap_or_default()
        }),
        ("cleanup", LockKind::Put, |db, ts| {
            let ignore_ttl = 0;
            cleanup(db, &KEY.into(), ts, ignore_ttl)
                .unwrap()
                .unwrap_or_default()
        }),
        ("seal", LockKind::Put, |db, ts| {
            let (_, changes) = seal(db, &[KEY.into()], ts, 50).unwrap().unwrap_or_default();
            changes
        }),
        ("heartbeat", LockKind::Put, |db, ts| {
            let (_, changes) = heartbeat(db, &KEY.into(), ts, 50).unwrap().unwrap_or_default();
            changes
        }),
        ("secondaries", LockKind::Put, |db, ts| {
            check_secondaries(db, &[KEY.into()], ts).unwrap().changes
        }),
        ("status", LockKind::Put, |db, ts| {
            let after_expiry = u64::MAX;
            db.clone()
                .check_txn_status(KEY, ts, after_expiry)
                .unwrap()
                .changes
        }),
        ("unlock", LockKind::Pessimistic, |db, ts| {
            pessimistic_rollback(db, &[KEY.into()], ts, 50).unwrap()
        }),
        ("resolve", LockKind::Put, |db, ts| {
            let locked = Vec::from_iter(db.locks.clone());
            resolve(db, &locked, |start_ts| (start_ts == ts).then_some(50)).unwrap()
        }),
    ];
    for (name, kind, request) in requests {
        for start_ts in [9, 10, 11] {
            let mut db = with_lock(Lock {
                kind: kind.into(),
                start_ts: 10,
                awaiting_seal: true,
                ..Lock::default()
            });
            let before = db.locks.clone();
            db.apply(request(&db, start_ts));
            assert_eq!(
                db.locks != before,
                start_ts == 10,
                "{name} of transaction {start_ts}"
            );
        }
    }
}

fn ts_at_ms(ms: u64) -> u64 {
    compose(ms, 0)
}

/// A lock that is alive up to millisecond 110.
fn prewritten_lock() -> Lock {
    Lock {
        start_ts: ts_at_ms(10),
        ttl_ms: 100,
        min_commit_ts: ts_at_ms(20),
        ..Lock::default()
    }
}

/// The same transaction's pessimistic lock, before its prewrite.
fn lock_before_prewrite() -> Lock {
    Lock {
        kind: LockKind::Pessimistic.into(),
        ..prewritten_lock()
    }
}

#[test]
fn lock_state_limits_commit_and_rollback() {
    let lock = prewritten_lock();
    let sealed = Lock {
        sealed: true,
        ..prewritten_lock()
    };
    let pessimistic = lock_before_prewrite();

    // A commit needs a prewritten lock and a timestamp of at least `min_commit_ts`.
    for (lock, commit_ms, commits) in [(&lock, 20, true), (&lock, 19, false), (&pessimistic, 20, false)] {
        let mut db = with_lock(lock.clone());
        let result = db.commit(KEY, ts_at_ms(10), ts_at_ms(commit_ms));
        assert_eq!(result.is_ok(), commits, "{lock:?} at {commit_ms}");
    }

    // Other clients can roll back only an expired lock, and never a sealed one.
    for (lock, now_ms, is_rolled_back) in [(&lock, 111, true), (&lock, 110, false), (&sealed, 111, false)] {
        let mut db = with_lock(lock.clone());
        let result = cleanup(&db, &KEY.into(), ts_at_ms(10), ts_at_ms(now_ms)).unwrap();
        assert_eq!(result.is_ok(), is_rolled_back, "{lock:?} at {now_ms}");
        db.check_txn_status(KEY, ts_at_ms(10), ts_at_ms(now_ms)).unwrap();
        assert_eq!(db.locks.is_empty(), is_rolled_back, "{lock:?} at {now_ms}");
    }
}

#[test]
fn only_a_pessimistic_lock_is_released_or_acquired_again() {
    for (lock, is_pessimistic) in [(prewritten_lock(), false), (lock_before_prewrite(), true)] {
        let mut db = with_lock(lock);
        let start_ts = ts_at_ms(10);
        let for_update_ts = start_ts;
        let released = pessimistic_rollback(&db, &[KEY.into()], start_ts, for_update_ts).unwrap();
        assert_eq!(released.len(), usize::from(is_pessimistic));
        let acquired = db.lock_pessimistic(KEY, start_ts, for_update_ts);
        assert_eq!(acquired.is_ok(), is_pessimistic);
    }
}

#[test]
fn a_status_check_that_verifies_the_primary_fails_on_a_secondary() {
    for (primary, is_primary) in [(KEY, true), ("other", false)] {
        let mut db = MemoryStore::default();
        db.locks.insert(
            KEY.into(),
            Lock {
                primary: primary.into(),
                ..prewritten_lock()
            },
        );
        let request = CheckStatus {
            primary: KEY.into(),
            start_ts: ts_at_ms(10),
            now_ts: ts_at_ms(999),
            verify_primary: true,
            ..CheckStatus::default()
        };
        assert_eq!(check_status(&db, &request).unwrap().is_ok(), is_primary);
    }
}

#[test]
fn rollback_and_commit_at_the_same_timestamp_are_both_preserved() {
    // Transaction 10 commits at 20, and transaction 20 is rolled back. Both records belong at timestamp 20.
    for is_rollback_first in [true, false] {
        let mut db = MemoryStore::default();
        db.prewrite(KEY, "kept", 10).unwrap();
        if is_rollback_first {
            db.rollback(KEY, 20).unwrap();
        }
        db.commit(KEY, 10, 20).unwrap();
        if !is_rollback_first {
            db.rollback(KEY, 20).unwrap();
        }
        assert_eq!(db.get(KEY, 30), value("kept"));
        assert!(
            db.lock_pessimistic(KEY, 20, 30).is_err(),
            "transaction 20 was rolled back"
        );
        db.lock_pessimistic(KEY, 21, 30).unwrap();
    }
}

#[test]
fn an_unsealed_or_pessimistic_secondary_does_not_count_as_committed() {
    for (kind, awaiting_seal, counts_as_locked) in [
        (LockKind::Put, false, true),
        (LockKind::Put, true, false),
        (LockKind::Pessimistic, false, false),
    ] {
        let db = with_lock(Lock {
            kind: kind.into(),
            start_ts: 10,
            awaiting_seal,
            ..Lock::default()
        });
        let status = check_secondaries(&db, &[KEY.into()], 10).unwrap();
        assert_eq!(
            status.locks.len(),
            usize::from(counts_as_locked),
            "{kind:?}, {awaiting_seal}"
        );
        // Only a lock that awaits its seal can be sealed.
        let is_sealed = seal(&db, &[KEY.into()], 10, 20).unwrap().is_ok();
        assert_eq!(is_sealed, awaiting_seal, "{kind:?}, {awaiting_seal}");
    }
}

#[test]
fn a_secondary_that_was_found_missing_cannot_arrive_later() {
    let mut db = MemoryStore::default();
    // The check finds no lock and rolls transaction 10 back. Other transactions are not affected.
    let status = check_secondaries(&db, &[KEY.into()], 10).unwrap();
    db.apply(status.changes);
    db.prewrite(KEY, "late", 10).unwrap_err();
    db.prewrite(KEY, "other", 11).unwrap();
}

#[test]
fn unknown_transaction_is_rolled_back_only_on_request() {
    for (roll_back_absent, for_pessimistic, expected) in [
        // The check fails, so it reports no action.
        (false, false, None),
        (true, true, Some(StatusAction::AbsentUnchanged)),
        (true, false, Some(StatusAction::AbsentRolledBack)),
    ] {
        let request = CheckStatus {
            primary: KEY.into(),
            start_ts: 10,
            roll_back_absent,
            for_pessimistic,
            ..CheckStatus::default()
        };
        let status = check_status(&MemoryStore::default(), &request).unwrap();
        assert_eq!(status.ok().map(|status| status.action), expected);
    }
}

#[test]
fn an_expired_prewrite_is_rolled_back_whatever_lock_the_caller_met() {
    for (kind, expected) in [
        (LockKind::Put, StatusAction::ExpiredRolledBack),
        (LockKind::Pessimistic, StatusAction::ExpiredPessimisticLockRemoved),
    ] {
        let db = with_lock(Lock {
            kind: kind.into(),
            start_ts: 10,
            ..Lock::default()
        });
        let request = CheckStatus {
            primary: KEY.into(),
            start_ts: 10,
            now_ts: u64::MAX,
            for_pessimistic: true,
            ..CheckStatus::default()
        };
        assert_eq!(check_status(&db, &request).unwrap().unwrap().action, expected);
    }
}

#[test]
fn a_transaction_commits_after_every_reader_that_passed_its_lock() {
    for caller_start_ts in [20, 30] {
        let mut db = with_lock(Lock {
            start_ts: 10,
            min_commit_ts: 20,
            ..Lock::default()
        });
        let request = CheckStatus {
            primary: KEY.into(),
            start_ts: 10,
            caller_start_ts,
            ..CheckStatus::default()
        };
        let status = check_status(&db, &request).unwrap().unwrap();
        assert_eq!(status.action, StatusAction::MinCommitTsPushed);
        db.apply(status.changes);
        db.commit(KEY, 10, caller_start_ts).unwrap_err();
        db.commit(KEY, 10, caller_start_ts + 1).unwrap();
    }
}

#[test]
fn newer_rollback_record_does_not_mask_a_conflict() {
    let mut db = MemoryStore::default();
    db.prewrite(KEY, "first", 10).unwrap();
    db.commit(KEY, 10, 20).unwrap();
    db.rollback(KEY, 50).unwrap();
    // A prewrite must start after the commit at 20. A lock's `for_update_ts` may also equal it.
    for (ts, may_write, may_lock) in [(19, false, false), (20, false, true), (21, true, true)] {
        assert_eq!(db.clone().prewrite(KEY, "second", ts).is_ok(), may_write, "{ts}");
        assert_eq!(db.clone().lock_pessimistic(KEY, 15, ts).is_ok(), may_lock, "{ts}");
    }
}
