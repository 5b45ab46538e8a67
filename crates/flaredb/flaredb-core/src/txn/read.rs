//! Reading at a timestamp.

use bytes::Bytes;

use super::commit::committed;
use super::{KeyError, Lock, LockKind, Outcome, Reader, Reason, Write, WriteKind};

/// How a read treats other transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// It stops at locks that may be committed before its timestamp.
    #[default]
    Snapshot,
    /// It passes all locks.
    ReadCommitted,
    /// It fails if the key has changed after its timestamp, or is being changed.
    CheckTimestamp,
}

/// What a reader asks for, and what it knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOptions<'a> {
    /// The timestamp to read at.
    pub ts: u64,
    /// How it treats other transactions.
    pub isolation: Isolation,
    /// Transactions that were rolled back, or are committed after `ts`.
    pub resolved: &'a [u64],
    /// Transactions that were committed at or before `ts`: their locks hold the value.
    pub committed: &'a [u64],
}

/// Whether a lock stops a reader of timestamp `ts`. `known`: transactions that the reader knows to be over, or to be
/// committed behind `ts`.
pub fn blocks(lock: &Lock, key: &[u8], ts: u64, known: &[u64]) -> bool {
    if matches!(lock.kind(), LockKind::Lock | LockKind::Pessimistic) || lock.start_ts > ts {
        return false;
    }
    // The newest value of the key that decides: what is not committed yet will be committed later than now. (What is
    // sealed may be committed.)
    if ts == u64::MAX && lock.primary == key && !lock.sealed {
        return false;
    }
    let pushed_behind = lock.min_commit_ts > ts;
    !pushed_behind && !known.contains(&lock.start_ts)
}

/// The value of a key at a timestamp.
pub fn get<R: Reader>(
    reader: &R,
    key: &Bytes,
    ts: u64,
    known: &[u64],
) -> Result<Result<Option<Bytes>, KeyError>, R::Error> {
    let options = ReadOptions {
        ts,
        resolved: known,
        ..ReadOptions::default()
    };
    Ok(read(reader, key, &options)?.map(|found| found.map(|(value, _)| value)))
}

/// The value of a key, and its commit timestamp. That is 0 for a value from a lock.
pub fn read<R: Reader>(
    reader: &R,
    key: &Bytes,
    options: &ReadOptions<'_>,
) -> Outcome<Option<(Bytes, u64)>, R> {
    let ts = options.ts;
    match options.isolation {
        Isolation::ReadCommitted => {}
        Isolation::Snapshot => match reader
            .lock(key)?
            .filter(|lock| blocks(lock, key, ts, options.resolved))
        {
            None => {}
            Some(lock) if !options.committed.contains(&lock.start_ts) => return Ok(Err(lock.error(key))),
            Some(lock) if lock.kind() == LockKind::Delete => return Ok(Ok(None)),
            Some(lock) => return Ok(Ok(Some((content(reader, key, &committed(&lock))?, 0)))),
        },
        Isolation::CheckTimestamp => {
            let writes = |lock: &Lock| {
                matches!(lock.kind(), LockKind::Put | LockKind::Delete)
                    && !options.resolved.contains(&lock.start_ts)
            };
            let locked = reader.lock(key)?.filter(writes).map(|lock| (lock.start_ts, 0));
            let newer = last_change(reader, key, u64::MAX)?.filter(|(at, _)| *at > ts);
            if let Some((other_start_ts, other_commit_ts)) =
                locked.or_else(|| newer.map(|(at, write)| (write.start_ts, at)))
            {
                return Ok(Err(KeyError::Conflict {
                    key: key.clone(),
                    start_ts: ts,
                    other_start_ts,
                    other_commit_ts,
                    primary: key.clone(),
                    reason: Reason::NewerThanRead,
                }));
            }
        }
    }
    Ok(Ok(visible(reader, key, ts)?))
}

/// What is committed at or before `ts`, locks or not, with the timestamp of its commit.
pub(crate) fn visible<R: Reader>(reader: &R, key: &[u8], ts: u64) -> Result<Option<(Bytes, u64)>, R::Error> {
    let put = last_change(reader, key, ts)?.filter(|(_, write)| write.kind() == WriteKind::Put);
    put.map(|(commit_ts, write)| Ok((content(reader, key, &write)?, commit_ts)))
        .transpose()
}

/// The newest put or deletion at or before `ts`, with its commit timestamp.
pub fn last_change<R: Reader>(reader: &R, key: &[u8], ts: u64) -> Result<Option<(u64, Write)>, R::Error> {
    let mut at = ts;
    while let Some((commit_ts, write)) = reader.write(key, at)? {
        match write.kind() {
            WriteKind::Put | WriteKind::Delete => return Ok(Some((commit_ts, write))),
            WriteKind::Lock | WriteKind::Rollback if commit_ts == 0 => break,
            WriteKind::Lock | WriteKind::Rollback => {
                at = write.last_change_ts.unwrap_or(u64::MAX).min(commit_ts - 1)
            }
        }
    }
    Ok(None)
}

fn content<R: Reader>(reader: &R, key: &[u8], write: &Write) -> Result<Bytes, R::Error> {
    match &write.inline {
        Some(value) => Ok(value.clone()),
        None => Ok(reader.value(key, write.start_ts)?.unwrap_or_default()),
    }
}
