//! Each check that keeps one transaction from committing, ending or taking over the lock of another.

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
