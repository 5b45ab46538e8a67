//! The first phase of a transaction: locks all keys with their new values, or none of them.

use bytes::Bytes;

use super::read::committed_value;
use super::{
    Change, ConflictReason, KeyError, KeyResult, Lock, LockKind, MAX_INLINE_BYTES, Reader, TxnRecord,
    WriteKind, find_txn_record,
};

/// What a transaction does to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Op {
    /// Writes a value.
    Put = 0,
    /// Deletes the key.
    Delete = 1,
    /// Locks the key without changing it.
    Lock = 2,
    /// Writes a value, and fails if the key already has one.
    Insert = 3,
    /// Checks that the key has no value, without locking it.
    CheckAbsent = 4,
}

/// The change of one key. This is also its format in the Raft log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Mutation {
    #[prost(enumeration = "Op", tag = "1")]
    pub op: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// The new value, for `Put` and `Insert`.
    #[prost(bytes = "bytes", tag = "3")]
    pub value: Bytes,
    /// Whether the transaction expects to hold a pessimistic lock on the key.
    #[prost(bool, tag = "4")]
    pub has_pessimistic_lock: bool,
}

/// A prewrite request. This is also its format in the Raft log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Prewrite {
    #[prost(message, repeated, tag = "1")]
    pub mutations: Vec<Mutation>,
    /// The transaction's primary key.
    #[prost(bytes = "bytes", tag = "2")]
    pub primary: Bytes,
    /// The start timestamp of the transaction.
    #[prost(uint64, tag = "3")]
    pub start_ts: u64,
    /// The lifetime of the locks, counted from `start_ts`.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// See [`Lock::for_update_ts`].
    #[prost(uint64, tag = "5")]
    pub for_update_ts: u64,
    /// See [`Lock::min_commit_ts`].
    #[prost(uint64, tag = "6")]
    pub min_commit_ts: u64,
    /// See [`Lock::txn_size`].
    #[prost(uint64, tag = "7")]
    pub txn_size: u64,
    /// Whether the transaction uses async commit, so that its locks must be sealed afterwards.
    #[prost(bool, tag = "8")]
    pub async_commit: bool,
    /// The secondary keys of an async commit, if this request contains the primary.
    #[prost(bytes = "bytes", repeated, tag = "9")]
    pub secondaries: Vec<Bytes>,
}

/// Returns the changes that lock all keys, or the errors of all keys that cannot be locked.
pub fn prewrite<R: Reader>(
    reader: &R,
    request: &Prewrite,
) -> Result<Result<Vec<Change>, Vec<KeyError>>, R::Error> {
    prewrite_with_conflicts_since(reader, request, request.start_ts)
}

/// Like [`prewrite`], but only commits at or after `conflicts_since` are write conflicts.
///
/// A commit timestamp that a leader has chosen can equal the start timestamp of a later transaction. That
/// transaction reads the commit, so it does not conflict with it.
pub fn prewrite_with_conflicts_since<R: Reader>(
    reader: &R,
    request: &Prewrite,
    conflicts_since: u64,
) -> Result<Result<Vec<Change>, Vec<KeyError>>, R::Error> {
    let mut changes = Vec::new();
    let mut errors = Vec::new();
    for mutation in &request.mutations {
        match prewrite_key(reader, request, mutation, conflicts_since, &mut changes)? {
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

fn prewrite_key<R: Reader>(
    reader: &R,
    request: &Prewrite,
    mutation: &Mutation,
    conflicts_since: u64,
    out: &mut Vec<Change>,
) -> Result<Result<(), KeyError>, R::Error> {
    let key = &mutation.key;

    // Check for other transactions' locks and commits.
    match reader.lock(key)? {
        Some(lock) if lock.start_ts != request.start_ts => {
            return Ok(Err(if mutation.has_pessimistic_lock {
                KeyError::PessimisticLockGone(key.clone(), request.start_ts)
            } else {
                lock.locked_error(key)
            }));
        }
        // The key is already prewritten, so this request is a retry.
        Some(lock) if lock.kind() != LockKind::Pessimistic => return Ok(Ok(())),
        // The transaction holds a pessimistic lock, which is replaced below.
        Some(_) => {}
        None => match check_unlocked_key(reader, request, mutation, conflicts_since)? {
            UnlockedKey::Writable => {}
            UnlockedKey::AlreadyCommitted => return Ok(Ok(())),
            UnlockedKey::Conflict(error) => return Ok(Err(error)),
        },
    }
    if matches!(mutation.op(), Op::Insert | Op::CheckAbsent)
        && committed_value(reader, key, u64::MAX)?.is_some()
    {
        return Ok(Err(KeyError::Exists(key.clone())));
    }

    // Write the lock, and the value too if it does not fit into the lock.
    let kind = match mutation.op() {
        Op::CheckAbsent => return Ok(Ok(())),
        Op::Put | Op::Insert => LockKind::Put,
        Op::Delete => LockKind::Delete,
        Op::Lock => LockKind::Lock,
    };
    let has_value = kind == LockKind::Put;
    let is_inline = has_value && mutation.value.len() <= MAX_INLINE_BYTES;
    if has_value && !is_inline {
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
        inline: is_inline.then(|| mutation.value.clone()),
        awaiting_seal: request.async_commit,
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

/// Seals the locks of an async commit and returns the highest seal timestamp among `keys`. An async-commit
/// transaction is committed once all its locks are sealed. A sealed lock keeps its seal timestamp in
/// `min_commit_ts`.
///
/// `seal_ts` must have been issued after the locks became visible to readers. `keys` must not include keys
/// that were only checked with [`Op::CheckAbsent`], because they have no lock.
pub fn seal<R: Reader>(
    reader: &R,
    keys: &[Bytes],
    start_ts: u64,
    seal_ts: u64,
) -> KeyResult<(u64, Vec<Change>), R> {
    let mut max_seal_ts = 0;
    let mut out = Vec::new();
    for key in keys {
        match reader.lock(key)? {
            // An earlier attempt has already sealed the lock.
            Some(lock) if lock.start_ts == start_ts && lock.sealed => {
                max_seal_ts = max_seal_ts.max(lock.min_commit_ts)
            }
            Some(mut lock) if lock.start_ts == start_ts && lock.awaiting_seal => {
                lock.awaiting_seal = false;
                lock.sealed = true;
                lock.min_commit_ts = lock.min_commit_ts.max(seal_ts);
                max_seal_ts = max_seal_ts.max(lock.min_commit_ts);
                out.push(Change::PutLock(key.clone(), lock));
            }
            _ => match find_txn_record(reader, key, start_ts)? {
                TxnRecord::Committed(commit_ts) => max_seal_ts = max_seal_ts.max(commit_ts),
                TxnRecord::RolledBack | TxnRecord::Missing => {
                    return Ok(Err(KeyError::NoLock(key.clone(), start_ts)));
                }
            },
        }
    }
    Ok(Ok((max_seal_ts, out)))
}

/// What the write records of an unlocked key mean for a prewrite.
enum UnlockedKey {
    Writable,
    /// The transaction has already committed the key, so the prewrite is a retry and has nothing to do.
    AlreadyCommitted,
    Conflict(KeyError),
}

fn check_unlocked_key<R: Reader>(
    reader: &R,
    request: &Prewrite,
    mutation: &Mutation,
    conflicts_since: u64,
) -> Result<UnlockedKey, R::Error> {
    let key = &mutation.key;
    let Some((commit_ts, newest)) = reader.write(key, u64::MAX)? else {
        return Ok(UnlockedKey::Writable);
    };
    if commit_ts < request.start_ts {
        return Ok(UnlockedKey::Writable);
    }
    let reason = match find_txn_record(reader, key, request.start_ts)? {
        TxnRecord::Committed(_) => return Ok(UnlockedKey::AlreadyCommitted),
        TxnRecord::RolledBack => ConflictReason::SelfRolledBack,
        // The only newer records are rollbacks of other transactions, which are not conflicts.
        TxnRecord::Missing if !changed_since(reader, key, conflicts_since)? => {
            return Ok(UnlockedKey::Writable);
        }
        TxnRecord::Missing => ConflictReason::Optimistic,
    };
    if mutation.has_pessimistic_lock {
        let error = KeyError::PessimisticLockGone(key.clone(), request.start_ts);
        return Ok(UnlockedKey::Conflict(error));
    }
    Ok(UnlockedKey::Conflict(KeyError::Conflict {
        key: key.clone(),
        start_ts: request.start_ts,
        other_start_ts: newest.start_ts,
        other_commit_ts: commit_ts,
        primary: request.primary.clone(),
        reason,
    }))
}

/// Returns whether any transaction committed `key` at or after `since`.
pub fn changed_since<R: Reader>(reader: &R, key: &[u8], since: u64) -> Result<bool, R::Error> {
    let mut seek_ts = u64::MAX;
    while let Some((commit_ts, write)) = reader.write(key, seek_ts)? {
        if commit_ts < since {
            return Ok(false);
        }
        if write.kind() != WriteKind::Rollback {
            return Ok(true);
        }
        if commit_ts == 0 {
            return Ok(false);
        }
        seek_ts = commit_ts - 1;
    }
    Ok(false)
}
