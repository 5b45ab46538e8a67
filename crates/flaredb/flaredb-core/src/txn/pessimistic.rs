//! Pessimistic locks, which a transaction acquires before it prewrites.

use bytes::Bytes;

use super::prewrite::changed_since;
use super::read::committed_value;
use super::{Change, ConflictReason, KeyError, Lock, LockKind, Reader, TxnRecord, find_txn_record};

/// A request for pessimistic locks. This is also its format in the Raft log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PessimisticLock {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub keys: Vec<Bytes>,
    /// Indexes into `keys` of the keys that must have no value.
    #[prost(uint32, repeated, tag = "2")]
    pub must_be_absent: Vec<u32>,
    /// The transaction's primary key.
    #[prost(bytes = "bytes", tag = "3")]
    pub primary: Bytes,
    /// The start timestamp of the transaction.
    #[prost(uint64, tag = "4")]
    pub start_ts: u64,
    /// The lifetime of the locks, counted from `start_ts`.
    #[prost(uint64, tag = "5")]
    pub ttl_ms: u64,
    /// Locking a key fails if it has a commit after this timestamp.
    #[prost(uint64, tag = "6")]
    pub for_update_ts: u64,
    /// See [`Lock::min_commit_ts`].
    #[prost(uint64, tag = "7")]
    pub min_commit_ts: u64,
    /// If set, keys without a value are not locked.
    #[prost(bool, tag = "8")]
    pub only_existing: bool,
}

/// The result of a successful [`pessimistic_lock`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcquiredLocks {
    pub changes: Vec<Change>,
    /// The newest value of each requested key, in request order.
    pub values: Vec<Option<Bytes>>,
}

/// Locks all requested keys, or none of them if any fails.
pub fn pessimistic_lock<R: Reader>(
    reader: &R,
    request: &PessimisticLock,
) -> Result<Result<AcquiredLocks, Vec<KeyError>>, R::Error> {
    let mut acquired = AcquiredLocks {
        changes: Vec::new(),
        values: Vec::new(),
    };
    let mut errors = Vec::new();
    for (key, index) in request.keys.iter().zip(0u32..) {
        let must_be_absent = request.must_be_absent.contains(&index);
        let result = lock_key(reader, request, key, must_be_absent, &mut acquired)?;
        if let Err(error) = result {
            errors.push(error);
        }
    }
    Ok(if errors.is_empty() {
        Ok(acquired)
    } else {
        Err(errors)
    })
}

fn lock_key<R: Reader>(
    reader: &R,
    request: &PessimisticLock,
    key: &Bytes,
    must_be_absent: bool,
    out: &mut AcquiredLocks,
) -> Result<Result<(), KeyError>, R::Error> {
    let existing_lock = reader.lock(key)?;
    match &existing_lock {
        Some(lock) if lock.start_ts != request.start_ts => return Ok(Err(lock.locked_error(key))),
        // The transaction's prewrite has already replaced the pessimistic lock.
        Some(lock) if lock.kind() != LockKind::Pessimistic => {
            return Ok(Err(KeyError::PessimisticLockGone(key.clone(), request.start_ts)));
        }
        // The transaction already holds the lock, which is refreshed below.
        Some(_) => {}
        None => {
            if let Err(error) = check_unlocked_key(reader, request, key)? {
                return Ok(Err(error));
            }
        }
    }
    let value = committed_value(reader, key, u64::MAX)?.map(|(value, _)| value);
    if must_be_absent && value.is_some() {
        return Ok(Err(KeyError::Exists(key.clone())));
    }
    let should_lock = value.is_some() || !request.only_existing;
    if should_lock {
        // A delayed request must not lower the timestamp or the TTL of an existing lock.
        let held_for_update_ts = existing_lock.as_ref().map_or(0, |lock| lock.for_update_ts);
        let held_ttl_ms = existing_lock.as_ref().map_or(0, |lock| lock.ttl_ms);
        let lock = Lock {
            kind: LockKind::Pessimistic.into(),
            primary: request.primary.clone(),
            start_ts: request.start_ts,
            ttl_ms: held_ttl_ms.max(request.ttl_ms),
            for_update_ts: held_for_update_ts.max(request.for_update_ts),
            min_commit_ts: request.min_commit_ts,
            ..Lock::default()
        };
        out.changes.push(Change::PutLock(key.clone(), lock));
    }
    out.values.push(value);
    Ok(Ok(()))
}

/// Checks that an unlocked key may be locked: the transaction has not already ended there, and nothing was
/// committed after `for_update_ts`.
fn check_unlocked_key<R: Reader>(
    reader: &R,
    request: &PessimisticLock,
    key: &Bytes,
) -> Result<Result<(), KeyError>, R::Error> {
    let Some((commit_ts, newest)) = reader.write(key, u64::MAX)? else {
        return Ok(Ok(()));
    };
    let conflict = |reason| KeyError::Conflict {
        key: key.clone(),
        start_ts: request.start_ts,
        other_start_ts: newest.start_ts,
        other_commit_ts: commit_ts,
        primary: request.primary.clone(),
        reason,
    };
    if commit_ts >= request.start_ts {
        let own_record = find_txn_record(reader, key, request.start_ts)?;
        let has_ended = !matches!(own_record, TxnRecord::Missing);
        if has_ended {
            // A transaction that has already committed the key is refused with the same reason.
            return Ok(Err(conflict(ConflictReason::SelfRolledBack)));
        }
    }
    // The newer records may all be rollbacks, which are not conflicts.
    if commit_ts > request.for_update_ts && changed_since(reader, key, request.for_update_ts + 1)? {
        return Ok(Err(conflict(ConflictReason::PessimisticRetry)));
    }
    Ok(Ok(()))
}

/// Releases the transaction's pessimistic locks that were acquired at or before `for_update_ts`. A delayed
/// request therefore cannot release a lock that was acquired again later.
pub fn pessimistic_rollback<R: Reader>(
    reader: &R,
    keys: &[Bytes],
    start_ts: u64,
    for_update_ts: u64,
) -> Result<Vec<Change>, R::Error> {
    let mut out = Vec::new();
    for key in keys {
        if let Some(lock) = reader.lock(key)?
            && lock.start_ts == start_ts
            && lock.kind() == LockKind::Pessimistic
            && lock.for_update_ts <= for_update_ts
        {
            out.push(Change::DeleteLock(key.clone()));
        }
    }
    Ok(out)
}
