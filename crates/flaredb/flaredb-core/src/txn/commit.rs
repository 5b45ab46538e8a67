//! The second phase of a transaction: commit, rollback and lock resolution.
//!
//! An async commit *seals* each lock after its prewrite, and is committed once all its locks are sealed.

use bytes::Bytes;

use super::{
    Change, KeyError, Lock, LockKind, Reader, TxnRecord, Write, WriteKind, find_txn_record, last_change,
    roll_back_lock, write_rollback_record,
};

/// The commit timestamp with which a caller of [`resolve`] asks for a rollback.
const ROLL_BACK: u64 = 0;

/// Returns the write record that committing `lock` produces.
pub(super) fn write_for_lock(lock: &Lock) -> Write {
    let kind = match lock.kind() {
        LockKind::Put => WriteKind::Put,
        LockKind::Delete => WriteKind::Delete,
        LockKind::Lock | LockKind::Pessimistic => WriteKind::Lock,
    };
    Write {
        kind: kind.into(),
        start_ts: lock.start_ts,
        inline: lock.inline.clone(),
        ..Write::default()
    }
}

/// Replaces `lock` with a write record at `commit_ts`.
pub(super) fn commit_lock<R: Reader>(
    reader: &R,
    key: &Bytes,
    lock: &Lock,
    commit_ts: u64,
    changes: &mut Vec<Change>,
) -> Result<(), R::Error> {
    let mut write = write_for_lock(lock);
    if write.kind() == WriteKind::Lock {
        // Let readers jump over this record to the last put or delete, or to 0 if there is none.
        let previous_change = last_change(reader, key, commit_ts.saturating_sub(1))?;
        write.last_change_ts = Some(previous_change.map_or(0, |(record_ts, _)| record_ts));
    }

    // Clients choose the commit timestamp, so newer records can exist. Clear their `last_change_ts`, which
    // would let readers skip this commit.
    let mut seek_ts = u64::MAX;
    while let Some((record_ts, mut record)) = reader.write(key, seek_ts)? {
        if record_ts <= commit_ts {
            // This commit overwrites a record at the same timestamp. If that record marks the rollback of
            // another transaction, the new record must keep the mark.
            let marks_rollback = record.kind() == WriteKind::Rollback || record.has_overlapped_rollback;
            write.has_overlapped_rollback = record_ts == commit_ts && marks_rollback;
            break;
        }
        if record.last_change_ts.is_some() {
            record.last_change_ts = None;
            changes.push(Change::PutWrite(key.clone(), record_ts, record));
        }
        seek_ts = record_ts - 1;
    }

    changes.push(Change::PutWrite(key.clone(), commit_ts, write));
    changes.push(Change::DeleteLock(key.clone()));
    Ok(())
}

/// Commits `keys` at `commit_ts`. Keys that the transaction has already committed are skipped, so retries are
/// safe.
pub fn commit<R: Reader>(
    reader: &R,
    keys: &[Bytes],
    start_ts: u64,
    commit_ts: u64,
) -> Result<Result<Vec<Change>, KeyError>, R::Error> {
    let mut changes = Vec::new();
    for key in keys {
        match reader.lock(key)? {
            Some(lock) if lock.start_ts == start_ts && lock.kind() != LockKind::Pessimistic => {
                if commit_ts < lock.min_commit_ts || commit_ts <= start_ts {
                    return Ok(Err(KeyError::CommitTooEarly {
                        key: key.clone(),
                        start_ts,
                        commit_ts,
                        min_commit_ts: lock.min_commit_ts.max(start_ts + 1),
                    }));
                }
                commit_lock(reader, key, &lock, commit_ts, &mut changes)?;
            }
            _ => match find_txn_record(reader, key, start_ts)? {
                TxnRecord::Committed(_) => {}
                TxnRecord::RolledBack | TxnRecord::Missing => {
                    return Ok(Err(KeyError::NoLock(key.clone(), start_ts)));
                }
            },
        }
    }
    Ok(Ok(changes))
}

/// Returns the timestamp at which the transaction committed `key`, if it did.
pub fn committed_at<R: Reader>(reader: &R, key: &[u8], start_ts: u64) -> Result<Option<u64>, R::Error> {
    Ok(match find_txn_record(reader, key, start_ts)? {
        TxnRecord::Committed(record_ts) => Some(record_ts),
        TxnRecord::RolledBack | TxnRecord::Missing => None,
    })
}

/// Rolls back `keys`. A key without a lock also gets a rollback record, so that a delayed prewrite fails.
pub fn rollback<R: Reader>(
    reader: &R,
    keys: &[Bytes],
    start_ts: u64,
) -> Result<Result<Vec<Change>, KeyError>, R::Error> {
    let mut changes = Vec::new();
    for key in keys {
        match reader.lock(key)? {
            Some(lock) if lock.start_ts == start_ts => roll_back_lock(reader, key, &lock, &mut changes)?,
            _ => match find_txn_record(reader, key, start_ts)? {
                TxnRecord::Committed(record_ts) => {
                    return Ok(Err(KeyError::Committed(key.clone(), start_ts, record_ts)));
                }
                TxnRecord::RolledBack => {}
                TxnRecord::Missing => write_rollback_record(reader, key, start_ts, &mut changes)?,
            },
        }
    }
    Ok(Ok(changes))
}

/// Rolls back `key` if its lock has expired, or regardless of the TTL if `now` is 0. A sealed lock is never
/// rolled back, because its transaction may be committed.
pub fn cleanup<R: Reader>(
    reader: &R,
    key: &Bytes,
    start_ts: u64,
    now: u64,
) -> Result<Result<Vec<Change>, KeyError>, R::Error> {
    if let Some(lock) = reader.lock(key)?
        && lock.start_ts == start_ts
    {
        let is_within_ttl = now != 0 && !lock.is_expired(now);
        if lock.sealed || is_within_ttl {
            return Ok(Err(lock.locked_error(key)));
        }
    }
    rollback(reader, std::slice::from_ref(key), start_ts)
}

/// Commits or rolls back the given locks. `commit_ts_of` maps a lock's start timestamp to the commit
/// timestamp, to 0 for a rollback, or to `None` to leave the lock in place.
pub fn resolve<R: Reader>(
    reader: &R,
    locked: &[(Bytes, Lock)],
    commit_ts_of: impl Fn(u64) -> Option<u64>,
) -> Result<Vec<Change>, R::Error> {
    let mut changes = Vec::new();
    for (key, lock) in locked {
        match commit_ts_of(lock.start_ts) {
            None => {}
            Some(ROLL_BACK) => roll_back_lock(reader, key, lock, &mut changes)?,
            // A pessimistic lock was never prewritten, so there is nothing to commit.
            Some(_) if lock.kind() == LockKind::Pessimistic => changes.push(Change::DeleteLock(key.clone())),
            Some(commit_ts) => commit_lock(reader, key, lock, commit_ts, &mut changes)?,
        }
    }
    Ok(changes)
}
