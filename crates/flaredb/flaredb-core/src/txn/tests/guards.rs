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
    // Stands for any commit timestamp, seal timestamp, `for_update_ts` or TTL that is high enough.
    const HIGH: u64 = 50;
    // Makes a request for the transaction that started at the given timestamp, and returns its changes. A
    // refused request has none.
    type Request = fn(&MemoryStore, u64) -> Vec<Change>;

    // Each row has a name, the kind of lock that transaction 10 holds, and the request.
    let requests: [(&str, LockKind, Request); 9] = [
        ("commit", LockKind::Put, |db, ts| {
            commit(db, &[KEY.into()], ts, HIGH).unwrap().unwrap_or_default()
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
            let (_, changes) = seal(db, &[KEY.into()], ts, HIGH).unwrap().unwrap_or_default();
            changes
        }),
        ("heartbeat", LockKind::Put, |db, ts| {
            let (_, changes) = heartbeat(db, &KEY.into(), ts, HIGH).unwrap().unwrap_or_default();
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
            pessimistic_rollback(db, &[KEY.into()], ts, HIGH).unwrap()
        }),
        ("resolve", LockKind::Put, |db, ts| {
            let locked = Vec::from_iter(db.locks.clone());
            let commit_ts_of = |lock_start_ts: u64| (lock_start_ts == ts).then_some(HIGH);
            resolve(db, &locked, commit_ts_of).unwrap()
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
            let is_lock_changed = db.locks != before;
            let is_own_lock = start_ts == 10;
            assert_eq!(is_lock_changed, is_own_lock, "{name} of transaction {start_ts}");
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
    let prewritten = prewritten_lock();
    let sealed = Lock {
        sealed: true,
        ..prewritten_lock()
    };
    let pessimistic = lock_before_prewrite();

    for (lock, commit_ms, commits) in [
        (&prewritten, 20, true),
        (&prewritten, 19, false),  // before `min_commit_ts`
        (&pessimistic, 20, false), // not prewritten
    ] {
        let mut db = with_lock(lock.clone());
        let result = db.commit(KEY, ts_at_ms(10), ts_at_ms(commit_ms));
        assert_eq!(result.is_ok(), commits, "{lock:?} at {commit_ms}");
    }

    // Other clients roll a lock back by a cleanup or by a status check. Both follow the same rules.
    for (lock, now_ms, is_rolled_back) in [
        (&prewritten, 111, true),
        (&prewritten, 110, false), // not expired yet
        (&sealed, 111, false),     // expired, but possibly committed
    ] {
        let mut db = with_lock(lock.clone());
        let result = cleanup(&db, &KEY.into(), ts_at_ms(10), ts_at_ms(now_ms)).unwrap();
        // The cleanup's changes are not applied, so the status check meets the same lock.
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
        assert_eq!(released.len(), if is_pessimistic { 1 } else { 0 });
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
        // The rollback record stops transaction 20, but not transaction 21.
        let for_update_ts = 30;
        assert!(
            db.lock_pessimistic(KEY, 20, for_update_ts).is_err(),
            "transaction 20 was rolled back"
        );
        db.lock_pessimistic(KEY, 21, for_update_ts).unwrap();
    }
}

#[test]
fn an_unsealed_or_pessimistic_secondary_does_not_count_as_committed() {
    // The check lists a secondary's lock only if it counts toward the commit.
    for (kind, awaiting_seal, listed_locks) in [
        (LockKind::Put, false, 1),         // prewritten, and needs no seal any more
        (LockKind::Put, true, 0),          // not sealed yet
        (LockKind::Pessimistic, false, 0), // not prewritten yet
    ] {
        let db = with_lock(Lock {
            kind: kind.into(),
            start_ts: 10,
            awaiting_seal,
            ..Lock::default()
        });
        let status = check_secondaries(&db, &[KEY.into()], 10).unwrap();
        assert_eq!(status.locks.len(), listed_locks, "{kind:?}, {awaiting_seal}");
        // Only a lock that awaits its seal can be sealed.
        let accepts_seal = seal(&db, &[KEY.into()], 10, 20).unwrap().is_ok();
        assert_eq!(accepts_seal, awaiting_seal, "{kind:?}, {awaiting_seal}");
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
    // `for_pessimistic` says that the lock that blocked the caller was a pessimistic one.
    for (roll_back_absent, for_pessimistic, expected) in [
        // No rollback is requested. The check fails, so it reports no action.
        (false, false, None),
        // A rollback is requested, but the caller met only a pessimistic lock.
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
    // The caller was blocked by a pessimistic lock. The kind of the primary's lock alone decides the action.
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
    // A reader's status check moves the lock's `min_commit_ts` past the reader's own timestamp.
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
    // Transaction 50's rollback is the newest record, but the commit at 20 still causes conflicts. A prewrite
    // must start after that commit. A lock's `for_update_ts` may also equal it.
    let locker_start_ts = 15;
    for (ts, may_write, may_lock) in [(19, false, false), (20, false, true), (21, true, true)] {
        assert_eq!(db.clone().prewrite(KEY, "second", ts).is_ok(), may_write, "{ts}");
        assert_eq!(
            db.clone().lock_pessimistic(KEY, locker_start_ts, ts).is_ok(),
            may_lock,
            "{ts}"
        );
    }
}
