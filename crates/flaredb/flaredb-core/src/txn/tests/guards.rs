//! Tests of the safety checks that stop a request from committing, rolling back or taking over a lock when it
//! must not.

use super::*;

const KEY: &str = "k";

fn with_lock(lock: Lock) -> Memory {
    let mut db = Memory::default();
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
    type Request = fn(&Memory, u64) -> Vec<Change>;
    let requests: [(&str, LockKind, Request); 9] = [
        ("commit", LockKind::Put, |db, ts| {
            commit(db, &[KEY.into()], ts, 50).unwrap().unwrap_or_default()
        }),
        ("rollback", LockKind::Put, |db, ts| {
            rollback(db, &[KEY.into()], ts).unwrap().unwrap_or_default()
        }),
        ("cleanup", LockKind::Put, |db, ts| {
            cleanup(db, &KEY.into(), ts, 0).unwrap().unwrap_or_default()
        }),
        ("seal", LockKind::Put, |db, ts| {
            seal(db, &[KEY.into()], ts, 50).unwrap().unwrap_or_default().1
        }),
        ("heartbeat", LockKind::Put, |db, ts| {
            heart_beat(db, &KEY.into(), ts, 50).unwrap().unwrap_or_default().1
        }),
        ("secondaries", LockKind::Put, |db, ts| {
            check_secondaries(db, &[KEY.into()], ts).unwrap().changes
        }),
        ("status", LockKind::Put, |db, ts| {
            db.clone().check(KEY, ts, u64::MAX).unwrap().changes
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
                asking: true,
                ..Lock::default()
            });
            let before = db.locks.clone();
            db.make(request(&db, start_ts));
            assert_eq!(
                db.locks != before,
                start_ts == 10,
                "{name} of transaction {start_ts}"
            );
        }
    }
}

#[test]
fn a_lock_ends_only_in_a_way_that_its_state_allows() {
    let at = |ms| compose(ms, 0);
    let lock = Lock {
        start_ts: at(10),
        ttl_ms: 100,
        min_commit_ts: at(20),
        ..Lock::default()
    };
    let sealed = Lock {
        sealed: true,
        ..lock.clone()
    };
    let pessimistic = Lock {
        kind: LockKind::Pessimistic.into(),
        ..lock.clone()
    };

    for (lock, commit_ms, commits) in [(&lock, 20, true), (&lock, 19, false), (&pessimistic, 20, false)] {
        assert_eq!(
            with_lock(lock.clone()).commit(KEY, at(10), at(commit_ms)).is_ok(),
            commits,
            "{lock:?} at {commit_ms}"
        );
    }
    for (lock, now_ms, is_rolled_back) in [(&lock, 111, true), (&lock, 110, false), (&sealed, 111, false)] {
        let mut db = with_lock(lock.clone());
        assert_eq!(
            cleanup(&db, &KEY.into(), at(10), at(now_ms)).unwrap().is_ok(),
            is_rolled_back,
            "{lock:?} at {now_ms}"
        );
        db.check(KEY, at(10), at(now_ms)).unwrap();
        assert_eq!(db.locks.is_empty(), is_rolled_back, "{lock:?} at {now_ms}");
    }
    for (lock, is_pessimistic) in [(&lock, false), (&pessimistic, true)] {
        let mut db = with_lock(lock.clone());
        assert_eq!(
            pessimistic_rollback(&db, &[KEY.into()], at(10), at(10))
                .unwrap()
                .len(),
            usize::from(is_pessimistic)
        );
        assert_eq!(db.claim(KEY, at(10), at(10)).is_ok(), is_pessimistic);
    }

    for (primary, is_primary) in [(KEY, true), ("other", false)] {
        let mut db = Memory::default();
        db.locks.insert(
            KEY.into(),
            Lock {
                primary: primary.into(),
                ..lock.clone()
            },
        );
        let request = CheckStatus {
            primary: KEY.into(),
            start_ts: at(10),
            now_ts: at(999),
            verify_primary: true,
            ..CheckStatus::default()
        };
        assert_eq!(check_status(&db, &request).unwrap().is_ok(), is_primary);
    }
}

#[test]
fn a_rollback_and_a_commit_at_the_same_timestamp_both_last() {
    for is_rollback_first in [true, false] {
        let mut db = Memory::default();
        db.prewrite(KEY, "kept", 10).unwrap();
        if is_rollback_first {
            db.rollback(KEY, 20).unwrap();
        }
        db.commit(KEY, 10, 20).unwrap();
        if !is_rollback_first {
            db.rollback(KEY, 20).unwrap();
        }
        assert_eq!(db.get(KEY, 30), value("kept"));
        assert!(db.claim(KEY, 20, 30).is_err(), "transaction 20 was rolled back");
        db.claim(KEY, 21, 30).unwrap();
    }
}

#[test]
fn an_unsealed_or_pessimistic_secondary_does_not_count_as_committed() {
    for (kind, asking, counts) in [
        (LockKind::Put, false, true),
        (LockKind::Put, true, false),
        (LockKind::Pessimistic, false, false),
    ] {
        let db = with_lock(Lock {
            kind: kind.into(),
            start_ts: 10,
            asking,
            ..Lock::default()
        });
        let found = check_secondaries(&db, &[KEY.into()], 10).unwrap();
        assert_eq!(found.locks.len(), usize::from(counts), "{kind:?}, {asking}");
        let is_sealed = seal(&db, &[KEY.into()], 10, 20).unwrap().is_ok();
        assert_eq!(is_sealed, asking, "{kind:?}, {asking}");
    }
}

#[test]
fn a_secondary_that_was_found_missing_cannot_arrive_later() {
    let mut db = Memory::default();
    let found = check_secondaries(&db, &[KEY.into()], 10).unwrap();
    db.make(found.changes);
    db.prewrite(KEY, "late", 10).unwrap_err();
    db.prewrite(KEY, "other", 11).unwrap();
}

#[test]
fn a_transaction_without_a_trace_is_rolled_back_only_on_request() {
    for (roll_back_absent, for_pessimistic, expected) in [
        (false, false, None),
        (true, true, Some(Action::AbsentLeft)),
        (true, false, Some(Action::AbsentRolledBack)),
    ] {
        let request = CheckStatus {
            primary: KEY.into(),
            start_ts: 10,
            roll_back_absent,
            for_pessimistic,
            ..CheckStatus::default()
        };
        let status = check_status(&Memory::default(), &request).unwrap();
        assert_eq!(status.ok().map(|status| status.action), expected);
    }
}

#[test]
fn an_expired_prewrite_is_rolled_back_whatever_lock_the_caller_met() {
    for (kind, expected) in [
        (LockKind::Put, Action::ExpiredRolledBack),
        (LockKind::Pessimistic, Action::ExpiredClaimGone),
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
        assert_eq!(status.action, Action::Pushed);
        db.make(status.changes);
        db.commit(KEY, 10, caller_start_ts).unwrap_err();
        db.commit(KEY, 10, caller_start_ts + 1).unwrap();
    }
}

#[test]
fn a_newer_rollback_hides_no_conflict() {
    let mut db = Memory::default();
    db.prewrite(KEY, "first", 10).unwrap();
    db.commit(KEY, 10, 20).unwrap();
    db.rollback(KEY, 50).unwrap();
    for (ts, may_write, may_lock) in [(19, false, false), (20, false, true), (21, true, true)] {
        assert_eq!(db.clone().prewrite(KEY, "second", ts).is_ok(), may_write, "{ts}");
        assert_eq!(db.clone().claim(KEY, 15, ts).is_ok(), may_lock, "{ts}");
    }
}
