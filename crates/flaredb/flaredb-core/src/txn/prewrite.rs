//! The first phase: every key gets a lock with its new value, or none does.

use bytes::Bytes;

use super::read::visible;
use super::{
    Change, Found, INLINE_BYTES, KeyError, Lock, LockKind, Outcome, Reader, Reason, WriteKind, find,
};

/// What a transaction does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Op {
    /// Gives it a value.
    Put = 0,
    /// Deletes it.
    Delete = 1,
    /// Keeps others from changing it.
    Lock = 2,
    /// Gives it a value if it has none.
    Insert = 3,
    /// Only looks that it has no value.
    CheckAbsent = 4,
}

/// One key of a transaction, also as it stands in the log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Mutation {
    /// What to do.
    #[prost(enumeration = "Op", tag = "1")]
    pub op: i32,
    /// The key.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// Its new value.
    #[prost(bytes = "bytes", tag = "3")]
    pub value: Bytes,
    /// The transaction holds a pessimistic lock on it.
    #[prost(bool, tag = "4")]
    pub claimed: bool,
}

/// A prewrite, also as it stands in the log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Prewrite {
    /// The keys.
    #[prost(message, repeated, tag = "1")]
    pub mutations: Vec<Mutation>,
    /// The key that decides.
    #[prost(bytes = "bytes", tag = "2")]
    pub primary: Bytes,
    /// The transaction.
    #[prost(uint64, tag = "3")]
    pub start_ts: u64,
    /// How long its locks hold.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// Of a pessimistic transaction.
    #[prost(uint64, tag = "5")]
    pub for_update_ts: u64,
    /// Not before this.
    #[prost(uint64, tag = "6")]
    pub min_commit_ts: u64,
    /// How many keys, about.
    #[prost(uint64, tag = "7")]
    pub txn_size: u64,
    /// The locks will be sealed.
    #[prost(bool, tag = "8")]
    pub async_commit: bool,
    /// The other keys, when the primary is one of these.
    #[prost(bytes = "bytes", repeated, tag = "9")]
    pub secondaries: Vec<Bytes>,
}

/// The changes, or all that stands against them.
pub fn prewrite<R: Reader>(
    reader: &R,
    request: &Prewrite,
) -> Result<Result<Vec<Change>, Vec<KeyError>>, R::Error> {
    let mut changes = Vec::new();
    let mut errors = Vec::new();
    for mutation in &request.mutations {
        match one(reader, request, mutation, &mut changes)? {
            Ok(()) => {}
            Err(error) => errors.push(error),
        }
    }
    Ok(if errors.is_empty() {
        Ok(changes)
    } else {
        Err(errors)
    })
}

fn one<R: Reader>(
    reader: &R,
    request: &Prewrite,
    mutation: &Mutation,
    out: &mut Vec<Change>,
) -> Result<Result<(), KeyError>, R::Error> {
    let key = &mutation.key;
    match reader.lock(key)? {
        Some(lock) if lock.start_ts != request.start_ts => {
            return Ok(Err(if mutation.claimed {
                KeyError::PessimisticLockGone(key.clone(), request.start_ts)
            } else {
                lock.error(key)
            }));
        }
        // It came a second time.
        Some(lock) if lock.kind() != LockKind::Pessimistic => return Ok(Ok(())),
        Some(_) => {}
        None => {
            if let Err(error) = unlocked(reader, request, mutation)? {
                return Ok(match error {
                    Some(error) => Err(error),
                    None => Ok(()),
                });
            }
        }
    }
    if matches!(mutation.op(), Op::Insert | Op::CheckAbsent) && visible(reader, key, u64::MAX)?.is_some() {
        return Ok(Err(KeyError::Exists(key.clone())));
    }
    let kind = match mutation.op() {
        Op::CheckAbsent => return Ok(Ok(())),
        Op::Put | Op::Insert => LockKind::Put,
        Op::Delete => LockKind::Delete,
        Op::Lock => LockKind::Lock,
    };
    let is_value = kind == LockKind::Put;
    let inline = is_value && mutation.value.len() <= INLINE_BYTES;
    if is_value && !inline {
        out.push(Change::PutValue(
            key.clone(),
            request.start_ts,
            mutation.value.clone(),
        ));
    }
    let lock = Lock {
        kind: kind.into(),
        primary: request.primary.clone(),
        start_ts: request.start_ts,
        ttl_ms: request.ttl_ms,
        for_update_ts: request.for_update_ts,
        min_commit_ts: request.min_commit_ts,
        txn_size: request.txn_size,
        inline: inline.then(|| mutation.value.clone()),
        asking: request.async_commit,
        sealed: false,
        secondaries: if request.async_commit && *key == request.primary {
            request.secondaries.clone()
        } else {
            Vec::new()
        },
    };
    out.push(Change::PutLock(key.clone(), lock));
    Ok(Ok(()))
}

/// Seals the locks of an asynchronous commit with a timestamp that was given out since they can be seen; the latest seal of
/// the keys. Keys that were only looked at have no lock, and are not given.
pub fn seal<R: Reader>(reader: &R, keys: &[Bytes], start_ts: u64, ts: u64) -> Outcome<(u64, Vec<Change>), R> {
    let mut latest = 0;
    let mut out = Vec::new();
    for key in keys {
        match reader.lock(key)? {
            Some(lock) if lock.start_ts == start_ts && lock.sealed => latest = latest.max(lock.min_commit_ts),
            Some(mut lock) if lock.start_ts == start_ts && lock.asking => {
                lock.asking = false;
                lock.sealed = true;
                lock.min_commit_ts = lock.min_commit_ts.max(ts);
                latest = latest.max(lock.min_commit_ts);
                out.push(Change::PutLock(key.clone(), lock));
            }
            _ => match find(reader, key, start_ts)? {
                Found::Committed(at) => latest = latest.max(at),
                Found::RolledBack | Found::Nothing => {
                    return Ok(Err(KeyError::NoLock(key.clone(), start_ts)));
                }
            },
        }
    }
    Ok(Ok((latest, out)))
}

/// The checks of a key without a lock. `Err(None)`: the transaction is committed here already, all is well.
fn unlocked<R: Reader>(
    reader: &R,
    request: &Prewrite,
    mutation: &Mutation,
) -> Result<Result<(), Option<KeyError>>, R::Error> {
    let key = &mutation.key;
    let Some((commit_ts, newest)) = reader.write(key, u64::MAX)? else {
        return Ok(Ok(()));
    };
    if commit_ts < request.start_ts {
        return Ok(Ok(()));
    }
    let reason = match find(reader, key, request.start_ts)? {
        Found::Committed(_) => return Ok(Err(None)),
        Found::RolledBack => Reason::SelfRolledBack,
        // Nothing but the note of a rolled back transaction is newer, and that of another one.
        Found::Nothing
            if newest.kind() == WriteKind::Rollback && !changed_since(reader, key, request.start_ts)? =>
        {
            return Ok(Ok(()));
        }
        Found::Nothing => Reason::Optimistic,
    };
    if mutation.claimed {
        return Ok(Err(Some(KeyError::PessimisticLockGone(
            key.clone(),
            request.start_ts,
        ))));
    }
    Ok(Err(Some(KeyError::Conflict {
        key: key.clone(),
        start_ts: request.start_ts,
        other_start_ts: newest.start_ts,
        other_commit_ts: commit_ts,
        primary: request.primary.clone(),
        reason,
    })))
}

/// Whether anything was committed at or after `since`.
pub fn changed_since<R: Reader>(reader: &R, key: &[u8], since: u64) -> Result<bool, R::Error> {
    let mut at = u64::MAX;
    while let Some((commit_ts, write)) = reader.write(key, at)? {
        if commit_ts < since {
            return Ok(false);
        }
        if write.kind() != WriteKind::Rollback {
            return Ok(true);
        }
        if commit_ts == 0 {
            return Ok(false);
        }
        at = commit_ts - 1;
    }
    Ok(false)
}
