//! Tests of individual transaction commands, and random bank transfers that check snapshot isolation.
//!
//! Bare numbers are timestamps, as in `prewrite(key, value, start_ts)` and `commit(key, start_ts, commit_ts)`.
//! A transaction is named after its start timestamp.
//! An async commit *seals* each lock after its prewrite, and is committed once all its locks are sealed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::tso::compose;

mod collect;
mod guards;

const LOCK_TTL_MS: u64 = 100;

/// An in-memory implementation of the three transaction tables: `locks`, `writes` (the records of commits and
/// rollbacks) and `values`. The other fields are bookkeeping for the tests.
#[derive(Clone, Default)]
struct MemoryStore {
    locks: BTreeMap<Bytes, Lock>,
    writes: BTreeMap<(Bytes, Reverse<u64>), Write>,
    values: BTreeMap<(Bytes, u64), Bytes>,
    /// The garbage collection timestamp of each key, as if each key were its own region.
    collected: BTreeMap<Bytes, u64>,
    /// The number of lookups in `writes`.
    seeks: std::cell::Cell<usize>,
}

impl Reader for MemoryStore {
    type Error = Infallible;

    fn lock(&self, key: &[u8]) -> Result<Option<Lock>, Infallible> {
        Ok(self.locks.get(key).cloned())
    }

    /// Looks up the newest record of `key` in `writes` at or before `max_ts`.
    fn write(&self, key: &[u8], max_ts: u64) -> Result<Option<(u64, Write)>, Infallible> {
        self.seeks.update(|seeks| seeks + 1);
        let from = (Bytes::copy_from_slice(key), Reverse(max_ts));
        let Some(((found_key, Reverse(record_ts)), write)) = self.writes.range(from..).next() else {
            return Ok(None);
        };
        Ok((found_key == key).then(|| (*record_ts, write.clone())))
    }

    fn value(&self, key: &[u8], start_ts: u64) -> Result<Option<Bytes>, Infallible> {
        Ok(self.values.get(&(Bytes::copy_from_slice(key), start_ts)).cloned())
    }
}

impl MemoryStore {
    fn apply(&mut self, changes: Vec<Change>) {
        for change in changes {
            match change {
                Change::PutLock(key, lock) => drop(self.locks.insert(key, lock)),
                Change::DeleteLock(key) => drop(self.locks.remove(&key)),
                Change::PutWrite(key, ts, write) => drop(self.writes.insert((key, Reverse(ts)), write)),
                Change::DeleteWrite(key, ts) => drop(self.writes.remove(&(key, Reverse(ts)))),
                Change::PutValue(key, ts, value) => drop(self.values.insert((key, ts), value)),
                Change::DeleteValue(key, ts) => drop(self.values.remove(&(key, ts))),
            }
        }
    }

    /// Rejects a transaction that started at or before a key's garbage collection timestamp, as a region
    /// does.
    fn check_not_collected(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
        ts: u64,
    ) -> Result<(), Vec<KeyError>> {
        let gc_timestamps = keys
            .into_iter()
            .filter_map(|key| self.collected.get(key.as_ref()).copied());
        match gc_timestamps.max() {
            Some(collected) if ts <= collected => Err(vec![KeyError::TooOld { ts, collected }]),
            _ => Ok(()),
        }
    }

    fn prewrite(&mut self, key: &str, value: &str, start_ts: u64) -> Result<(), Vec<KeyError>> {
        self.prewrite_optimistic(&[(key, Op::Put, value)], start_ts)
    }

    fn prewrite_optimistic(&mut self, keys: &[(&str, Op, &str)], start_ts: u64) -> Result<(), Vec<KeyError>> {
        let has_pessimistic_lock = false;
        self.prewrite_all(keys, start_ts, has_pessimistic_lock)
    }

    /// Prewrites keys on which the transaction claims to hold pessimistic locks.
    fn prewrite_pessimistic(
        &mut self,
        keys: &[(&str, Op, &str)],
        start_ts: u64,
    ) -> Result<(), Vec<KeyError>> {
        let has_pessimistic_lock = true;
        self.prewrite_all(keys, start_ts, has_pessimistic_lock)
    }

    /// Prewrites `keys`, of which the first is the primary.
    fn prewrite_all(
        &mut self,
        keys: &[(&str, Op, &str)],
        start_ts: u64,
        has_pessimistic_lock: bool,
    ) -> Result<(), Vec<KeyError>> {
        let mutation = |(key, op, value): &(&str, Op, &str)| Mutation {
            op: (*op).into(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_bytes()),
            has_pessimistic_lock,
        };
        let (primary, ..) = keys[0];
        let request = Prewrite {
            mutations: keys.iter().map(mutation).collect(),
            primary: Bytes::copy_from_slice(primary.as_bytes()),
            start_ts,
            ttl_ms: LOCK_TTL_MS,
            ..Prewrite::default()
        };
        self.check_not_collected(keys.iter().map(|(key, ..)| key), start_ts)?;
        let Ok(result) = prewrite(self, &request);
        result.map(|changes| self.apply(changes))
    }

    fn commit(&mut self, key: &str, start_ts: u64, commit_ts: u64) -> Result<(), KeyError> {
        self.commit_all(&[key.to_owned().into()], start_ts, commit_ts)
    }

    fn commit_all(&mut self, keys: &[Bytes], start_ts: u64, commit_ts: u64) -> Result<(), KeyError> {
        let Ok(result) = commit(self, keys, start_ts, commit_ts);
        match result {
            Ok(changes) => {
                self.apply(changes);
                Ok(())
            }
            // The transaction may have committed and its record may have been collected since. The outcome is
            // then unknown, so `TooOld` is reported instead.
            Err(KeyError::NoLock(key, ts)) => {
                self.check_not_collected([&key], ts).map_err(first_error)?;
                Err(KeyError::NoLock(key, ts))
            }
            Err(error) => Err(error),
        }
    }

    fn rollback(&mut self, key: &str, start_ts: u64) -> Result<(), KeyError> {
        let Ok(result) = rollback(self, &[key.to_owned().into()], start_ts);
        result.map(|changes| self.apply(changes))
    }

    fn get(&self, key: &str, ts: u64) -> Result<Option<String>, KeyError> {
        let Ok(result) = get(self, &key.to_owned().into(), ts, &[]);
        result.map(|stored| stored.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap()))
    }

    fn lock_pessimistic(
        &mut self,
        key: &str,
        start_ts: u64,
        for_update_ts: u64,
    ) -> Result<Vec<Option<Bytes>>, Vec<KeyError>> {
        let request = PessimisticLock {
            keys: vec![key.to_owned().into()],
            primary: key.to_owned().into(),
            start_ts,
            for_update_ts,
            ttl_ms: LOCK_TTL_MS,
            ..PessimisticLock::default()
        };
        self.check_not_collected([key], start_ts)?;
        let Ok(result) = pessimistic_lock(self, &request);
        result.map(|acquired| {
            self.apply(acquired.changes);
            acquired.values
        })
    }

    fn check_txn_status(&mut self, key: &str, start_ts: u64, now_ts: u64) -> Result<PrimaryStatus, KeyError> {
        let request = CheckStatus {
            primary: key.to_owned().into(),
            start_ts,
            now_ts,
            roll_back_absent: true,
            ..CheckStatus::default()
        };
        let Ok(result) = check_status(self, &request);
        result.inspect(|status| self.apply(status.changes.clone()))
    }
}

fn first_error(mut errors: Vec<KeyError>) -> KeyError {
    errors.remove(0)
}

/// The result of a read that finds `text`.
fn value(text: &str) -> Result<Option<String>, KeyError> {
    Ok(Some(text.to_owned()))
}

#[test]
fn value_is_visible_from_its_commit_timestamp() {
    let mut db = MemoryStore::default();
    db.prewrite("a", "1", 10).unwrap();
    assert!(matches!(db.get("a", 15), Err(KeyError::Locked(..))));
    assert_eq!(db.get("a", 9), Ok(None));
    db.commit("a", 10, 20).unwrap();
    assert_eq!(db.get("a", 19), Ok(None));
    assert_eq!(db.get("a", 20), value("1"));

    // Repeating a commit or prewrite is harmless.
    db.commit("a", 10, 20).unwrap();
    db.prewrite("a", "1", 10).unwrap();
    assert!(db.locks.is_empty());

    // A commit must be later than the start timestamp.
    db.prewrite("a", "2", 30).unwrap();
    assert!(matches!(
        db.commit("a", 30, 30),
        Err(KeyError::CommitTooEarly { .. })
    ));
    db.rollback("a", 30).unwrap();

    // A value that is too long to be stored inline is also visible from its commit timestamp.
    let long = "x".repeat(MAX_INLINE_BYTES + 1);
    db.prewrite("a", &long, 31).unwrap();
    db.commit("a", 31, 32).unwrap();
    assert_eq!(db.get("a", 40), value(&long));
    assert_eq!(db.get("a", 31), value("1"));
}

#[test]
fn conflicting_and_delayed_requests_fail() {
    let mut db = MemoryStore::default();
    // The first prewrite that competes with transaction 10 meets its lock, and the second its commit.
    db.prewrite("a", "1", 10).unwrap();
    let locked = db.prewrite("a", "2", 11).unwrap_err();
    assert!(matches!(locked[0], KeyError::Locked(..)));
    db.commit("a", 10, 20).unwrap();
    let late = db.prewrite("a", "2", 15).unwrap_err();
    assert!(matches!(
        late[0],
        KeyError::Conflict {
            reason: ConflictReason::Optimistic,
            ..
        }
    ));
    db.prewrite("a", "2", 21).unwrap();

    // After a rollback, both a commit and a repeated prewrite fail.
    db.rollback("a", 21).unwrap();
    assert!(matches!(db.commit("a", 21, 22), Err(KeyError::NoLock(..))));
    let late = db.prewrite("a", "2", 21).unwrap_err();
    assert!(matches!(
        late[0],
        KeyError::Conflict {
            reason: ConflictReason::SelfRolledBack,
            ..
        }
    ));

    // A committed transaction cannot be rolled back.
    assert!(matches!(db.rollback("a", 10), Err(KeyError::Committed(..))));
}

#[test]
fn a_rollback_that_overtakes_its_prewrite_makes_it_fail() {
    let mut db = MemoryStore::default();
    db.rollback("b", 5).unwrap();
    assert!(db.prewrite("b", "1", 5).is_err());
}

#[test]
fn a_newer_rollback_of_another_transaction_is_not_a_conflict() {
    let mut db = MemoryStore::default();
    db.rollback("c", 50).unwrap();
    db.prewrite("c", "1", 40).unwrap();
    db.commit("c", 40, 60).unwrap();
    assert_eq!(db.get("c", 60), value("1"));
}

#[test]
fn insert_requires_an_absent_key() {
    let mut db = MemoryStore::default();
    db.prewrite_optimistic(&[("a", Op::Insert, "1")], 10).unwrap();
    db.commit("a", 10, 11).unwrap();
    let again = db.prewrite_optimistic(&[("a", Op::Insert, "2")], 20);
    assert_eq!(again, Err(vec![KeyError::Exists("a".into())]));
    assert!(db.prewrite_optimistic(&[("a", Op::CheckAbsent, "")], 20).is_err());

    // After a delete, the key counts as absent again.
    db.prewrite_optimistic(&[("a", Op::Delete, "")], 20).unwrap();
    db.commit("a", 20, 21).unwrap();
    db.prewrite_optimistic(&[("a", Op::CheckAbsent, "")], 22).unwrap();
    db.prewrite_optimistic(&[("a", Op::Insert, "2")], 22).unwrap();

    // If one key fails, no key is locked.
    let both = db.prewrite_optimistic(&[("b", Op::Put, "1"), ("a", Op::Put, "1")], 23);
    assert_eq!(both.unwrap_err().len(), 1);
    assert!(!db.locks.contains_key(&b"b"[..]));
}

#[test]
fn pessimistic_locks_block_writers_but_not_readers() {
    let mut db = MemoryStore::default();
    db.prewrite("a", "1", 1).unwrap();
    db.commit("a", 1, 2).unwrap();

    // While transaction 10 holds the lock, transaction 11 can neither lock nor prewrite. A read is blocked
    // only by the prewrite.
    assert_eq!(db.lock_pessimistic("a", 10, 10), Ok(vec![Some("1".into())]));
    assert_eq!(db.get("a", 15), value("1"));
    assert!(db.lock_pessimistic("a", 11, 11).is_err());
    assert!(db.prewrite("a", "2", 11).is_err());
    db.prewrite_pessimistic(&[("a", Op::Put, "2")], 10).unwrap();
    assert!(db.get("a", 15).is_err());
    db.commit("a", 10, 20).unwrap();

    // The key changed after `for_update_ts`, so the client must retry with a newer one.
    let stale = db.lock_pessimistic("a", 12, 15).unwrap_err();
    assert!(matches!(
        stale[0],
        KeyError::Conflict {
            reason: ConflictReason::PessimisticRetry,
            ..
        }
    ));
    assert_eq!(db.lock_pessimistic("a", 12, 21), Ok(vec![Some("2".into())]));

    // A rollback with an older `for_update_ts` leaves the lock in place. One with the lock's own releases it.
    let start_ts = 12;
    let locked_at_ts = 21;
    let Ok(changes) = pessimistic_rollback(&db, &["a".into()], start_ts, locked_at_ts - 1);
    assert_eq!(changes, vec![]);
    let Ok(changes) = pessimistic_rollback(&db, &["a".into()], start_ts, locked_at_ts);
    db.apply(changes);
    assert!(db.locks.is_empty());

    // The pessimistic lock was released, and another transaction has written the key since.
    db.prewrite("a", "3", 30).unwrap();
    db.commit("a", 30, 31).unwrap();
    let errors = db.prewrite_pessimistic(&[("a", Op::Put, "4")], 12).unwrap_err();
    assert!(matches!(errors[0], KeyError::PessimisticLockGone(..)));
}

#[test]
fn status_check_reports_live_expired_and_committed_transactions() {
    let mut db = MemoryStore::default();
    let ts = |ms| compose(ms, 0);
    db.prewrite("a", "1", ts(1_000)).unwrap();
    let alive = db.check_txn_status("a", ts(1_000), ts(1_050)).unwrap();
    assert!(alive.lock.is_some() && alive.action == StatusAction::None);

    // A heartbeat extends the lock's TTL. Once that has passed, a status check rolls the transaction back.
    let Ok(beat) = heartbeat(&db, &"a".into(), ts(1_000), 500);
    let (ttl_ms, changes) = beat.unwrap();
    db.apply(changes);
    assert_eq!(ttl_ms, 500);
    let extended = db.check_txn_status("a", ts(1_000), ts(1_400)).unwrap();
    assert!(extended.lock.is_some());
    let expired = db.check_txn_status("a", ts(1_000), ts(1_600)).unwrap();
    assert_eq!(expired.action, StatusAction::ExpiredRolledBack);
    assert_eq!(expired.commit_ts, 0);
    assert!(db.commit("a", ts(1_000), ts(1_700)).is_err());

    // An unknown transaction is rolled back, and a committed one reports its commit timestamp.
    let absent = db.check_txn_status("b", ts(1_000), ts(1_600)).unwrap();
    assert_eq!(absent.action, StatusAction::AbsentRolledBack);
    assert!(db.prewrite("b", "1", ts(1_000)).is_err());
    db.prewrite("c", "1", ts(2_000)).unwrap();
    db.commit("c", ts(2_000), ts(2_001)).unwrap();
    assert_eq!(
        db.check_txn_status("c", ts(2_000), ts(9_000)).unwrap().commit_ts,
        ts(2_001)
    );
}

#[test]
fn a_lock_blocks_only_readers_that_could_see_its_commit() {
    let start_ts = 10;
    let mut lock = Lock {
        start_ts,
        min_commit_ts: 30,
        ..Lock::default()
    };

    // The transaction cannot commit before 30, so it does not block an earlier read.
    let none_resolved: &[u64] = &[];
    assert!(!blocks_read(&lock, b"k", 20, none_resolved));
    assert!(blocks_read(&lock, b"k", 30, none_resolved));

    // A reader ignores the locks of transactions that it knows to be rolled back or to commit after its read.
    let resolved_txns = [start_ts];
    assert!(!blocks_read(&lock, b"k", 30, &resolved_txns));

    // A read of the newest value ignores a lock on the primary key, whose transaction has not committed yet.
    // A lock on a secondary key, such as "j", still blocks it.
    let newest_ts = u64::MAX;
    lock.primary = "k".into();
    assert!(!blocks_read(&lock, b"k", newest_ts, none_resolved));
    assert!(blocks_read(&lock, b"j", newest_ts, none_resolved));

    // Once the primary's lock is sealed, the transaction may be committed, so that lock blocks the read too.
    lock.sealed = true;
    assert!(blocks_read(&lock, b"k", newest_ts, none_resolved));
}

/// The parameters of one transfer in a random history.
#[derive(Clone, Debug)]
struct TransferPlan {
    from: usize,
    to: usize,
    amount: i64,
    /// The number of steps after which the client crashes and leaves its locks for others to resolve.
    crash_after_steps: usize,
    pessimistic: bool,
    asynchronous: bool,
}

/// A transfer in progress.
#[derive(Clone, Debug)]
struct Transfer {
    plan: TransferPlan,
    start_ts: u64,
    commit_ts: u64,
    /// The number of the current step, counted from [`Transfer::START`].
    step: usize,
    /// The balances of the source and the destination account, as read in the first step.
    balances: [i64; 2],
    /// Whether the client has completed, failed or crashed.
    is_finished: bool,
    /// Whether all locks of an async commit are sealed, so that the client has reported success.
    acknowledged: bool,
}

/// The indexes of a transfer's two accounts. The source is the transaction's primary key.
const SOURCE: usize = 0;
const DESTINATION: usize = 1;

const ACCOUNTS: usize = 4;
const INITIAL_BALANCE: i64 = 100;
const TOTAL: i64 = INITIAL_BALANCE * ACCOUNTS as i64;
/// The commit timestamp of the initial balances.
const ACCOUNTS_CREATED_TS: u64 = 2;

fn account(number: usize) -> String {
    format!("acc{number}")
}

fn store_with_accounts() -> MemoryStore {
    let mut db = MemoryStore::default();
    for number in 0..ACCOUNTS {
        db.prewrite(&account(number), &INITIAL_BALANCE.to_string(), 1)
            .unwrap();
        db.commit(&account(number), 1, ACCOUNTS_CREATED_TS).unwrap();
    }
    db
}

/// Decides the outcome of an async commit from its secondaries. Returns the commit timestamp, or 0 if the
/// transaction is rolled back.
fn async_commit_outcome(db: &mut MemoryStore, primary_lock: &LockView, start_ts: u64) -> u64 {
    let Ok(secondaries) = check_secondaries(db, &primary_lock.secondaries, start_ts);
    db.apply(secondaries.changes);
    let are_all_sealed = secondaries.locks.len() == primary_lock.secondaries.len();
    if !are_all_sealed {
        // A secondary is already committed or rolled back, and the transaction has the same outcome.
        return secondaries.commit_ts;
    }

    // The transaction is committed at the highest seal timestamp, which each lock keeps in `min_commit_ts`.
    let seals = secondaries.locks.iter().map(|(_, lock)| lock.min_commit_ts);
    seals.max().unwrap_or(0).max(primary_lock.min_commit_ts)
}

/// Resolves the lock reported in `error` as a client would, from the status of its primary.
fn resolve_blocking_lock(db: &mut MemoryStore, error: &KeyError, now: u64) {
    let KeyError::Locked(_, view) = error else { return };
    let primary = String::from_utf8(view.primary.to_vec()).unwrap();

    let after_every_ttl = now + compose(1_000_000, 0);
    let status = db
        .check_txn_status(&primary, view.start_ts, after_every_ttl)
        .unwrap();
    let locked: Vec<_> = db
        .locks
        .iter()
        .filter(|(_, lock)| lock.start_ts == view.start_ts)
        .map(|(key, lock)| (key.clone(), lock.clone()))
        .collect();

    // For a transaction that is rolled back, `commit_ts` is 0, which makes `resolve` roll the locks back.
    let commit_ts = match &status.lock {
        Some(primary_lock) => {
            // Only a sealed lock survives the status check.
            assert!(primary_lock.sealed);
            async_commit_outcome(db, primary_lock, view.start_ts)
        }
        None => status.commit_ts,
    };
    // `locked` holds only the locks of this transaction.
    let Ok(changes) = resolve(db, &locked, |_start_ts| Some(commit_ts));
    db.apply(changes);
}

fn total_balance(db: &mut MemoryStore, ts: u64) -> i64 {
    (0..ACCOUNTS).map(|number| balance(db, number, ts)).sum()
}

/// Reads a balance at `ts`, and resolves every lock that blocks the read.
fn balance(db: &mut MemoryStore, number: usize, ts: u64) -> i64 {
    loop {
        match db.get(&account(number), ts) {
            Ok(stored) => return stored.unwrap().parse().unwrap(),
            Err(error) => resolve_blocking_lock(db, &error, ts),
        }
    }
}

/// Treats `TooOld` as success when committing a key of a committed transaction: another client may have
/// committed the key so long ago that its record was collected.
fn ignore_too_old(result: Result<(), KeyError>) -> Result<(), KeyError> {
    match result {
        Err(KeyError::TooOld { .. }) => Ok(()),
        result => result,
    }
}

impl Transfer {
    /// The first step of every transfer.
    const START: usize = 1;

    // The further steps of a two-phase commit. The commit of the primary commits the transaction.
    const PREWRITE_BOTH: usize = 2;
    const COMMIT_PRIMARY: usize = 3;
    const COMMIT_SECONDARY: usize = 4;

    // The further steps of an async commit. The last seal commits the transaction.
    const PREWRITE_PRIMARY: usize = 2;
    const SEAL_PRIMARY: usize = 3;
    const PREWRITE_SECONDARY: usize = 4;
    const SEAL_SECONDARY: usize = 5;

    fn new(plan: TransferPlan) -> Transfer {
        Transfer {
            plan,
            start_ts: 0,
            commit_ts: 0,
            step: 0,
            balances: [0; 2],
            is_finished: false,
            acknowledged: false,
        }
    }

    fn new_balances(&self) -> [i64; 2] {
        [
            self.balances[SOURCE] - self.plan.amount,
            self.balances[DESTINATION] + self.plan.amount,
        ]
    }

    /// Takes a start timestamp and reads both balances. A pessimistic transfer reads them by locking the
    /// accounts, and tries the second account even if the first fails.
    fn start(&mut self, db: &mut MemoryStore, clock: &mut u64) -> Result<(), KeyError> {
        *clock += 1;
        self.start_ts = *clock;
        if !self.plan.pessimistic {
            self.balances = [
                balance(db, self.plan.from, self.start_ts),
                balance(db, self.plan.to, self.start_ts),
            ];
            return Ok(());
        }
        let mut result = Ok(());
        for (index, number) in [(SOURCE, self.plan.from), (DESTINATION, self.plan.to)] {
            let for_update_ts = *clock;
            match db.lock_pessimistic(&account(number), self.start_ts, for_update_ts) {
                Ok(values) => {
                    let text = values[0].clone().unwrap();
                    self.balances[index] = std::str::from_utf8(&text).unwrap().parse().unwrap();
                }
                Err(errors) => result = Err(first_error(errors)),
            }
        }
        result
    }

    /// The keys of the source account, which is the primary, and of the destination account.
    fn keys(&self) -> [String; 2] {
        [account(self.plan.from), account(self.plan.to)]
    }

    /// Prewrites the account at `index` of [`Self::keys`] for an async commit.
    fn prewrite_async(&self, db: &mut MemoryStore, index: usize) -> Result<(), KeyError> {
        let keys = self.keys();
        let values = self.new_balances();
        let request = Prewrite {
            mutations: vec![Mutation {
                op: Op::Put.into(),
                key: keys[index].clone().into(),
                value: values[index].to_string().into(),
                has_pessimistic_lock: self.plan.pessimistic,
            }],
            primary: keys[SOURCE].clone().into(),
            start_ts: self.start_ts,
            ttl_ms: LOCK_TTL_MS,
            async_commit: true,
            secondaries: vec![keys[DESTINATION].clone().into()],
            ..Prewrite::default()
        };
        db.check_not_collected([&keys[index]], self.start_ts)
            .map_err(first_error)?;
        let Ok(result) = prewrite(db, &request);
        result.map(|changes| db.apply(changes)).map_err(first_error)
    }

    /// Seals the lock on the account at `index` of [`Self::keys`].
    fn seal_lock(&mut self, db: &mut MemoryStore, clock: &mut u64, index: usize) -> Result<(), KeyError> {
        let keys = self.keys();
        *clock += 1;
        let Ok(result) = seal(db, &[keys[index].clone().into()], self.start_ts, *clock);
        let (seal_ts, changes) = result?;
        db.apply(changes);
        self.commit_ts = self.commit_ts.max(seal_ts);
        let is_last_seal = index == DESTINATION;
        self.acknowledged = is_last_seal;
        Ok(())
    }

    fn advance_async_commit(&mut self, db: &mut MemoryStore, clock: &mut u64) -> Result<(), KeyError> {
        match self.step {
            Self::PREWRITE_PRIMARY => self.prewrite_async(db, SOURCE),
            Self::SEAL_PRIMARY => self.seal_lock(db, clock, SOURCE),
            Self::PREWRITE_SECONDARY => self.prewrite_async(db, DESTINATION),
            Self::SEAL_SECONDARY => self.seal_lock(db, clock, DESTINATION),
            _ => {
                // All locks are sealed, so the transaction is committed even if the client crashes now.
                self.acknowledged = true;
                self.is_finished = true;
                let keys = self.keys().map(Bytes::from);
                ignore_too_old(db.commit_all(&keys, self.start_ts, self.commit_ts))
            }
        }
    }

    fn advance_two_phase_commit(&mut self, db: &mut MemoryStore, clock: &mut u64) -> Result<(), KeyError> {
        let [primary, secondary] = self.keys();
        match self.step {
            Self::PREWRITE_BOTH => {
                let texts = self.new_balances().map(|balance| balance.to_string());
                let mutations = [
                    (primary.as_str(), Op::Put, texts[SOURCE].as_str()),
                    (secondary.as_str(), Op::Put, texts[DESTINATION].as_str()),
                ];
                db.prewrite_all(&mutations, self.start_ts, self.plan.pessimistic)
                    .map_err(first_error)
            }
            Self::COMMIT_PRIMARY => {
                *clock += 1;
                self.commit_ts = *clock;
                db.commit(&primary, self.start_ts, self.commit_ts)
            }
            Self::COMMIT_SECONDARY => ignore_too_old(db.commit(&secondary, self.start_ts, self.commit_ts)),
            _ => {
                self.is_finished = true;
                Ok(())
            }
        }
    }

    /// Performs the next step of the transfer, in the order that a real client uses.
    fn advance(&mut self, db: &mut MemoryStore, clock: &mut u64) {
        self.step += 1;
        let result = if self.step == Self::START {
            self.start(db, clock)
        } else if self.plan.asynchronous {
            self.advance_async_commit(db, clock)
        } else {
            self.advance_two_phase_commit(db, clock)
        };

        // A client whose step fails resolves the lock that blocked it, if any, and rolls its transfer back.
        if let Err(error) = result {
            let is_primary_committed = !self.plan.asynchronous && self.step > Self::COMMIT_PRIMARY;
            assert!(
                !self.acknowledged && !is_primary_committed,
                "a committed transaction cannot fail: {error:?}"
            );
            resolve_blocking_lock(db, &error, *clock);
            for key in self.keys() {
                // The test checks the resulting balances, not the outcome of the rollback.
                let _ = db.rollback(&key, self.start_ts);
            }
            self.is_finished = true;
        }
        let has_crashed = self.step >= self.plan.crash_after_steps;
        self.is_finished |= has_crashed;
    }
}

fn plans() -> impl Strategy<Value = Vec<TransferPlan>> {
    let from = 0..ACCOUNTS;
    // The destination is given as a distance from the source, so that the two always differ.
    let distance = 1..ACCOUNTS;
    let amount = 1i64..50;
    let crash_after_steps = 1usize..9;
    let plan = (
        from,
        distance,
        amount,
        crash_after_steps,
        any::<bool>(),
        any::<bool>(),
    );
    let plan = plan.prop_map(
        |(from, distance, amount, crash_after_steps, pessimistic, asynchronous)| TransferPlan {
            from,
            to: (from + distance) % ACCOUNTS,
            amount,
            crash_after_steps,
            pessimistic,
            asynchronous,
        },
    );
    proptest::collection::vec(plan, 1..12)
}

proptest! {
    /// Every snapshot has the same total, however transfers interleave and whenever clients crash.
    #[test]
    fn transfers_preserve_the_total_balance(plans in plans(), order in proptest::collection::vec(0usize..12, 1..80)) {
        let mut db = store_with_accounts();
        let mut clock = 10;
        let mut running: Vec<Transfer> = plans.into_iter().map(Transfer::new).collect();

        // Each element of `order` picks the transfer that takes the next step. At every fifth step, a reader
        // checks the total, and resolves the locks that it meets.
        for (index, pick) in order.into_iter().enumerate() {
            let count = running.len();
            let txn = &mut running[pick % count];
            if !txn.is_finished {
                txn.advance(&mut db, &mut clock);
            }
            if index % 5 == 0 {
                clock += 1;
                prop_assert_eq!(total_balance(&mut db, clock), TOTAL);
            }
        }

        // An acknowledged transfer must resolve to committed, at the acknowledged timestamp.
        for txn in running.iter().filter(|txn| txn.acknowledged) {
            for key in [account(txn.plan.from), account(txn.plan.to)] {
                if let Some(lock) = db.locks.get(key.as_bytes()).cloned() {
                    let error = lock.locked_error(&key.clone().into());
                    resolve_blocking_lock(&mut db, &error, clock);
                }
                let Ok(record) = find_txn_record(&db, key.as_bytes(), txn.start_ts);
                prop_assert!(matches!(record, TxnRecord::Committed(commit_ts) if commit_ts == txn.commit_ts));
            }
        }

        // Every past snapshot still has the same total.
        for ts in ACCOUNTS_CREATED_TS..=clock {
            prop_assert_eq!(total_balance(&mut db, ts), TOTAL, "at {}", ts);
        }
    }
}

#[test]
fn a_read_skips_the_records_of_transactions_that_only_locked() {
    let mut db = MemoryStore::default();
    db.prewrite("k", "old", 1).unwrap();
    db.commit("k", 1, 2).unwrap();

    // Each of these transactions only locks the key. Its commit leaves a lock-only record in `writes`.
    for start_ts in (10..1_000).step_by(10) {
        db.prewrite_optimistic(&[("k", Op::Lock, "")], start_ts).unwrap();
        db.commit("k", start_ts, start_ts + 1).unwrap();
    }

    // A read after all those commits takes two lookups: the newest lock-only record, and the put to which
    // that record points.
    let read_ts = 2_000;
    db.seeks.set(0);
    assert_eq!(db.get("k", read_ts), Ok(Some("old".to_owned())));
    assert_eq!(db.seeks.get(), 2);

    // A new put commits between the lock-only records at 501 and 511. The later records pointed past it to
    // the old put, but a read must not skip it. Its `for_update_ts` is late enough to avoid a conflict.
    let start_ts = 505;
    let for_update_ts = read_ts;
    db.lock_pessimistic("k", start_ts, for_update_ts).unwrap();
    db.prewrite_pessimistic(&[("k", Op::Put, "new")], start_ts)
        .unwrap();
    db.commit("k", start_ts, start_ts + 1).unwrap();
    assert_eq!(db.get("k", read_ts), Ok(Some("new".to_owned())));
}
