//! Transaction heartbeats, and the status checks with which blocked clients resolve another transaction's
//! locks.
//!
//! An async commit *seals* each lock after its prewrite, and is committed once all its locks are sealed.

use bytes::Bytes;

use super::{
    Change, KeyError, KeyResult, Lock, LockKind, LockView, Reader, TxnRecord, find_txn_record,
    roll_back_lock, write_rollback_record,
};

/// The commit timestamp reported for a transaction that has not committed.
const NOT_COMMITTED: u64 = 0;
/// The [`CheckStatus::caller_start_ts`] of a caller that reads the newest value.
const READS_NEWEST: u64 = u64::MAX;
/// The [`CheckStatus::caller_start_ts`] of a caller that is not reading.
const NOT_READING: u64 = 0;

/// Extends the TTL of the primary lock to at least `ttl_ms`, and returns the resulting TTL.
pub fn heartbeat<R: Reader>(
    reader: &R,
    primary: &Bytes,
    start_ts: u64,
    ttl_ms: u64,
) -> KeyResult<(u64, Vec<Change>), R> {
    match reader.lock(primary)? {
        Some(mut lock) if lock.start_ts == start_ts => {
            if lock.ttl_ms >= ttl_ms {
                return Ok(Ok((lock.ttl_ms, Vec::new())));
            }
            lock.ttl_ms = ttl_ms;
            Ok(Ok((ttl_ms, vec![Change::PutLock(primary.clone(), lock)])))
        }
        _ => Ok(Err(KeyError::NoTxn(primary.clone(), start_ts))),
    }
}

/// A request for a transaction's status. This is also its format in the Raft log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CheckStatus {
    /// The transaction's primary key.
    #[prost(bytes = "bytes", tag = "1")]
    pub primary: Bytes,
    /// The start timestamp of the transaction to check.
    #[prost(uint64, tag = "2")]
    pub start_ts: u64,
    /// The caller's read timestamp. If possible, the checked transaction is made to commit after it. It is
    /// `u64::MAX` for a read of the newest value, and 0 if the caller is not reading.
    #[prost(uint64, tag = "3")]
    pub caller_start_ts: u64,
    /// A current timestamp, against which the lock's TTL is checked.
    #[prost(uint64, tag = "4")]
    pub now_ts: u64,
    /// Whether to roll the transaction back if the primary has neither its lock nor its record.
    #[prost(bool, tag = "5")]
    pub roll_back_absent: bool,
    /// Whether the lock that blocked the caller is a pessimistic one.
    #[prost(bool, tag = "6")]
    pub for_pessimistic: bool,
    /// Whether to fail if the lock on `primary` names another key as its primary.
    #[prost(bool, tag = "7")]
    pub verify_primary: bool,
}

/// The action that a status check took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusAction {
    None,
    /// The lock had expired, so the transaction was rolled back.
    ExpiredRolledBack,
    /// There was no lock or record, so a rollback record was written.
    AbsentRolledBack,
    /// The transaction will commit after the caller's timestamp.
    MinCommitTsPushed,
    /// The pessimistic lock had expired and was removed.
    ExpiredPessimisticLockRemoved,
    /// There was no lock or record, and nothing was written.
    AbsentUnchanged,
}

/// The status of a transaction, as determined from its primary key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryStatus {
    pub action: StatusAction,
    /// The primary lock, if it still exists.
    pub lock: Option<LockView>,
    /// The commit timestamp, or 0 if the primary is not committed.
    pub commit_ts: u64,
    pub changes: Vec<Change>,
}

impl PrimaryStatus {
    fn without_lock(action: StatusAction, commit_ts: u64, changes: Vec<Change>) -> PrimaryStatus {
        PrimaryStatus {
            action,
            lock: None,
            commit_ts,
            changes,
        }
    }
}

/// Determines a transaction's status from its primary key, and rolls it back if its lock has expired.
pub fn check_status<R: Reader>(
    reader: &R,
    request: &CheckStatus,
) -> Result<Result<PrimaryStatus, KeyError>, R::Error> {
    let key = &request.primary;
    let primary_lock = reader.lock(key)?.filter(|lock| lock.start_ts == request.start_ts);
    let Some(lock) = primary_lock else {
        return status_without_lock(reader, request);
    };
    if request.verify_primary && lock.primary != *key {
        return Ok(Err(KeyError::NotPrimary(key.clone(), Box::new(lock.view()))));
    }
    if lock.sealed {
        // The transaction may already be committed, so it must not be expired. The caller has to check the
        // secondaries.
        return Ok(Ok(PrimaryStatus {
            action: StatusAction::None,
            lock: Some(lock.view()),
            commit_ts: NOT_COMMITTED,
            changes: Vec::new(),
        }));
    }
    if lock.is_expired(request.now_ts) {
        return Ok(Ok(remove_expired_lock(reader, request, &lock)?));
    }
    Ok(Ok(push_min_commit_ts(request, lock)))
}

fn remove_expired_lock<R: Reader>(
    reader: &R,
    request: &CheckStatus,
    lock: &Lock,
) -> Result<PrimaryStatus, R::Error> {
    let key = &request.primary;
    let mut changes = Vec::new();
    let action = if request.for_pessimistic && lock.kind() == LockKind::Pessimistic {
        // A pessimistic lock holds no data, so it can go without a rollback record.
        changes.push(Change::DeleteLock(key.clone()));
        StatusAction::ExpiredPessimisticLockRemoved
    } else {
        roll_back_lock(reader, key, lock, &mut changes)?;
        StatusAction::ExpiredRolledBack
    };
    Ok(PrimaryStatus::without_lock(action, NOT_COMMITTED, changes))
}

/// Makes a running transaction commit after the caller's read if possible, so that the read need not wait.
fn push_min_commit_ts(request: &CheckStatus, mut lock: Lock) -> PrimaryStatus {
    let key = &request.primary;
    let mut changes = Vec::new();
    let mut action = StatusAction::None;
    let caller_ts = request.caller_start_ts;
    let caller_is_reader = caller_ts != NOT_READING;
    // A transaction that did not set `min_commit_ts` ignores the field when it commits.
    let can_be_pushed = lock.min_commit_ts != 0;
    if caller_ts == READS_NEWEST {
        // The transaction is not committed yet, so it takes effect after this read began. The read may
        // therefore ignore the lock, just as after a push, and nothing has to be written.
        action = StatusAction::MinCommitTsPushed;
    } else if can_be_pushed && caller_is_reader {
        if lock.min_commit_ts <= caller_ts {
            lock.min_commit_ts = caller_ts + 1;
            changes.push(Change::PutLock(key.clone(), lock.clone()));
        }
        action = StatusAction::MinCommitTsPushed;
    }
    PrimaryStatus {
        action,
        lock: Some(lock.view()),
        commit_ts: NOT_COMMITTED,
        changes,
    }
}

/// Determines the status of a transaction that holds no lock on its primary key.
fn status_without_lock<R: Reader>(
    reader: &R,
    request: &CheckStatus,
) -> Result<Result<PrimaryStatus, KeyError>, R::Error> {
    let key = &request.primary;
    let mut changes = Vec::new();
    let (action, commit_ts) = match find_txn_record(reader, key, request.start_ts)? {
        TxnRecord::Committed(commit_ts) => (StatusAction::None, commit_ts),
        TxnRecord::RolledBack => (StatusAction::None, NOT_COMMITTED),
        TxnRecord::Missing if !request.roll_back_absent => {
            return Ok(Err(KeyError::NoTxn(key.clone(), request.start_ts)));
        }
        // A pessimistic lock holds no data, so the caller can remove it without ending the transaction.
        TxnRecord::Missing if request.for_pessimistic => (StatusAction::AbsentUnchanged, NOT_COMMITTED),
        TxnRecord::Missing => {
            write_rollback_record(reader, key, request.start_ts, &mut changes)?;
            (StatusAction::AbsentRolledBack, NOT_COMMITTED)
        }
    };
    Ok(Ok(PrimaryStatus::without_lock(action, commit_ts, changes)))
}

/// The state of some secondary keys of an async-commit transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecondariesStatus {
    /// The locks, if the transaction holds one on every checked key. Otherwise empty.
    pub locks: Vec<(Bytes, LockView)>,
    /// If `locks` is empty, the commit timestamp, or 0 if the transaction is rolled back.
    pub commit_ts: u64,
    pub changes: Vec<Change>,
}

impl SecondariesStatus {
    fn all_locked(locks: Vec<(Bytes, LockView)>) -> SecondariesStatus {
        SecondariesStatus {
            locks,
            ..SecondariesStatus::default()
        }
    }

    fn committed(commit_ts: u64) -> SecondariesStatus {
        SecondariesStatus {
            commit_ts,
            ..SecondariesStatus::default()
        }
    }

    fn rolled_back(changes: Vec<Change>) -> SecondariesStatus {
        SecondariesStatus {
            locks: Vec::new(),
            commit_ts: NOT_COMMITTED,
            changes,
        }
    }
}

/// Checks secondary keys of an async-commit transaction. Returns their locks if all are present, and
/// otherwise the transaction's outcome.
///
/// The check stops at the first key whose lock is missing, pessimistic or not yet sealed. Unless that key is
/// committed, it is rolled back. A delayed prewrite or seal of the key then fails, so the transaction cannot
/// commit after it was reported as rolled back.
pub fn check_secondaries<R: Reader>(
    reader: &R,
    keys: &[Bytes],
    start_ts: u64,
) -> Result<SecondariesStatus, R::Error> {
    let mut locks = Vec::new();
    for key in keys {
        let own_lock = reader.lock(key)?.filter(|lock| lock.start_ts == start_ts);
        let Some(lock) = own_lock else {
            return status_of_unlocked_secondary(reader, key, start_ts);
        };
        if lock.kind() == LockKind::Pessimistic || lock.awaiting_seal {
            let mut changes = Vec::new();
            roll_back_lock(reader, key, &lock, &mut changes)?;
            return Ok(SecondariesStatus::rolled_back(changes));
        }
        locks.push((key.clone(), lock.view()));
    }
    Ok(SecondariesStatus::all_locked(locks))
}

/// Determines a transaction's outcome from a secondary key on which it holds no lock.
fn status_of_unlocked_secondary<R: Reader>(
    reader: &R,
    key: &Bytes,
    start_ts: u64,
) -> Result<SecondariesStatus, R::Error> {
    match find_txn_record(reader, key, start_ts)? {
        TxnRecord::Committed(commit_ts) => Ok(SecondariesStatus::committed(commit_ts)),
        TxnRecord::RolledBack => Ok(SecondariesStatus::rolled_back(Vec::new())),
        TxnRecord::Missing => {
            let mut changes = Vec::new();
            write_rollback_record(reader, key, start_ts, &mut changes)?;
            Ok(SecondariesStatus::rolled_back(changes))
        }
    }
}
