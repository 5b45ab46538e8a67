//! Reads of a key's value at a timestamp.

use bytes::Bytes;

use super::commit::write_for_lock;
use super::{ConflictReason, KeyError, KeyResult, Lock, LockKind, Reader, Write, WriteKind};

/// How a read treats other transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// The read is blocked by locks that could commit at or before its timestamp.
    #[default]
    Snapshot,
    /// The read ignores all locks.
    ReadCommitted,
    /// The read fails if the key changed after its timestamp or has a pending change.
    CheckTimestamp,
}

/// The parameters of a read, including the transaction outcomes that the client already knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOptions<'a> {
    /// The timestamp to read at.
    pub ts: u64,
    pub isolation: Isolation,
    /// Start timestamps of transactions that were rolled back or commit after `ts`. Their locks are ignored.
    pub resolved: &'a [u64],
    /// Start timestamps of transactions that committed at or before `ts`. Their values are read from their
    /// locks.
    pub committed: &'a [u64],
}

/// Returns whether `lock` blocks a read at `ts`. `resolved` lists the transactions that the reader knows to
/// have been rolled back or to commit after `ts`.
pub fn blocks_read(lock: &Lock, key: &[u8], ts: u64, resolved: &[u64]) -> bool {
    if matches!(lock.kind(), LockKind::Lock | LockKind::Pessimistic) || lock.start_ts > ts {
        return false;
    }
    // A read of the latest value may ignore a primary lock: the transaction is not committed yet, so it takes
    // effect after this read. That does not hold for a sealed lock: an async-commit transaction is committed
    // as soon as all its locks are sealed.
    let reads_latest = ts == u64::MAX;
    if reads_latest && lock.primary == key && !lock.sealed {
        return false;
    }
    let commits_after_read = lock.min_commit_ts > ts;
    !commits_after_read && !resolved.contains(&lock.start_ts)
}

/// Returns the value of `key` at `ts` under snapshot isolation.
pub fn get<R: Reader>(
    reader: &R,
    key: &Bytes,
    ts: u64,
    resolved: &[u64],
) -> Result<Result<Option<Bytes>, KeyError>, R::Error> {
    let options = ReadOptions {
        ts,
        resolved,
        ..ReadOptions::default()
    };
    let result = read(reader, key, &options)?;
    Ok(result.map(|version| version.map(|(value, _commit_ts)| value)))
}

/// Returns the value of `key` and its commit timestamp. The timestamp is 0 if the value was read from a lock.
pub fn read<R: Reader>(
    reader: &R,
    key: &Bytes,
    options: &ReadOptions<'_>,
) -> KeyResult<Option<(Bytes, u64)>, R> {
    let ts = options.ts;
    match options.isolation {
        Isolation::ReadCommitted => {}
        Isolation::Snapshot => {
            if let Some(lock) = reader.lock(key)?
                && blocks_read(&lock, key, ts, options.resolved)
            {
                if !options.committed.contains(&lock.start_ts) {
                    return Ok(Err(lock.locked_error(key)));
                }
                // The client knows that the transaction committed, so the lock holds the visible change.
                if lock.kind() == LockKind::Delete {
                    return Ok(Ok(None));
                }
                let value = load_value(reader, key, &write_for_lock(&lock))?;
                return Ok(Ok(Some((value, 0))));
            }
        }
        Isolation::CheckTimestamp => {
            if let Some(conflict) = newer_change_conflict(reader, key, options)? {
                return Ok(Err(conflict));
            }
        }
    }
    Ok(Ok(committed_value(reader, key, ts)?))
}

/// Returns a conflict if `key` has a pending change, or was changed after the read's timestamp.
fn newer_change_conflict<R: Reader>(
    reader: &R,
    key: &Bytes,
    options: &ReadOptions<'_>,
) -> Result<Option<KeyError>, R::Error> {
    let conflict = |other_start_ts, other_commit_ts| KeyError::Conflict {
        key: key.clone(),
        start_ts: options.ts,
        other_start_ts,
        other_commit_ts,
        primary: key.clone(),
        reason: ConflictReason::NewerThanRead,
    };
    let lock = reader.lock(key)?;
    let newest_change = last_change(reader, key, u64::MAX)?;

    if let Some(lock) = lock
        && matches!(lock.kind(), LockKind::Put | LockKind::Delete)
        && !options.resolved.contains(&lock.start_ts)
    {
        // A pending change has no commit timestamp yet.
        return Ok(Some(conflict(lock.start_ts, 0)));
    }
    if let Some((commit_ts, write)) = newest_change
        && commit_ts > options.ts
    {
        return Ok(Some(conflict(write.start_ts, commit_ts)));
    }
    Ok(None)
}

/// Returns the value committed at or before `ts` and its commit timestamp, ignoring locks.
pub(crate) fn committed_value<R: Reader>(
    reader: &R,
    key: &[u8],
    ts: u64,
) -> Result<Option<(Bytes, u64)>, R::Error> {
    match last_change(reader, key, ts)? {
        Some((commit_ts, write)) if write.kind() == WriteKind::Put => {
            Ok(Some((load_value(reader, key, &write)?, commit_ts)))
        }
        _ => Ok(None),
    }
}

/// Returns the newest put or delete record at or before `ts`, with its commit timestamp.
pub fn last_change<R: Reader>(reader: &R, key: &[u8], ts: u64) -> Result<Option<(u64, Write)>, R::Error> {
    let mut seek_ts = ts;
    while let Some((commit_ts, write)) = reader.write(key, seek_ts)? {
        match write.kind() {
            WriteKind::Put | WriteKind::Delete => return Ok(Some((commit_ts, write))),
            WriteKind::Lock | WriteKind::Rollback if commit_ts == 0 => break,
            WriteKind::Lock | WriteKind::Rollback => {
                // Continue below this record, or jump to the last change if the record names it.
                let below_record = commit_ts - 1;
                seek_ts = match write.last_change_ts {
                    Some(last_change_ts) => last_change_ts.min(below_record),
                    None => below_record,
                };
            }
        }
    }
    Ok(None)
}

fn load_value<R: Reader>(reader: &R, key: &[u8], write: &Write) -> Result<Bytes, R::Error> {
    match &write.inline {
        Some(value) => Ok(value.clone()),
        None => Ok(reader.value(key, write.start_ts)?.unwrap_or_default()),
    }
}
