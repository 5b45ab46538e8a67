//! Percolator-style transactions, implemented as pure functions over three tables.
//!
//! ```text
//!   lock      key            -> the transaction that is changing the key   (prewrite, pessimistic lock)
//!   write     key, commit_ts -> a commit or rollback record                (commit, rollback)
//!   default   key, start_ts  -> values too long to be stored inline        (prewrite)
//!
//!   unlocked --prewrite--> locked --commit--> committed at commit_ts
//!      |                     '------rollback--> rollback record at start_ts, which fails a late prewrite
//!      '--pessimistic lock--> pessimistically locked --prewrite--> locked
//! ```
//! The state of the primary key decides the outcome of the whole transaction. Each command reads through a
//! [`Reader`] and returns [`Change`]s, which the caller must apply atomically. A read at timestamp T sees
//! what was committed at or before T. It is blocked by the lock of a transaction that started at or before T,
//! because that transaction could still commit at or before T.
//!
//! # Async commit
//!
//! An async-commit transaction is committed as soon as all its keys are prewritten and *sealed*:
//!
//! 1. The prewrite leaves unsealed locks, which do not count towards the commit yet.
//! 2. The locks are sealed with a timestamp that was issued after they became visible to readers.
//! 3. The commit timestamp is the highest seal timestamp, so it is later than any read that missed a lock.
//!
//! A leader that knows the highest read timestamp does all three at once ([`seal_prewritten`]).
//!
//! The primary's lock lists the secondary keys, so a client that meets a lock can recover the outcome
//! ([`check_secondaries`]). If all locks are sealed, the transaction is committed. A missing or unsealed lock
//! is rolled back, which makes its seal, and with it the transaction, fail. Sealed locks never expire.
//!
//! # Garbage collection
//!
//! [`collect()`] removes obsolete versions up to a safe point.

mod collect;
mod commit;
mod one_round;
mod pessimistic;
mod prewrite;
mod read;
mod status;
#[cfg(test)]
mod tests;

use bytes::Bytes;

pub use collect::{GarbageCounter, GcChanges, collect};
pub use commit::{cleanup, commit, committed_at, resolve, rollback};
pub use one_round::{commit_prewritten, lowest_commit_ts, seal_prewritten};
pub use pessimistic::{AcquiredLocks, PessimisticLock, pessimistic_lock, pessimistic_rollback};
pub use prewrite::{Mutation, Op, Prewrite, changed_since, prewrite, prewrite_with_conflicts_since, seal};
pub use read::{Isolation, ReadOptions, blocks_read, get, last_change, read};
pub use status::{
    CheckStatus, PrimaryStatus, SecondariesStatus, StatusAction, check_secondaries, check_status, heartbeat,
};

/// Maximum size of a value that is stored inline in its lock and write record.
pub const MAX_INLINE_BYTES: usize = 255;

/// The operation that a lock protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum LockKind {
    /// The transaction writes a value.
    Put = 0,
    /// The transaction deletes the key.
    Delete = 1,
    /// The transaction leaves the value unchanged but excludes other writers.
    Lock = 2,
    /// A pessimistic lock, which a prewrite later turns into one of the other kinds. It does not block
    /// readers.
    Pessimistic = 3,
}

/// A transaction's lock on a key. This is also the persisted format.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Lock {
    #[prost(enumeration = "LockKind", tag = "1")]
    pub kind: i32,
    /// The transaction's primary key.
    #[prost(bytes = "bytes", tag = "2")]
    pub primary: Bytes,
    /// The start timestamp, which identifies the transaction.
    #[prost(uint64, tag = "3")]
    pub start_ts: u64,
    /// The lock's lifetime, counted from `start_ts`. After it, other clients may roll the transaction back.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// For a pessimistic transaction, the timestamp at which the key was locked.
    #[prost(uint64, tag = "5")]
    pub for_update_ts: u64,
    /// The lowest allowed commit timestamp. A reader can raise it above its own timestamp, so that it need
    /// not wait for the lock. It is 0 if the transaction does not support that.
    #[prost(uint64, tag = "6")]
    pub min_commit_ts: u64,
    /// Approximate number of keys that the transaction changes.
    #[prost(uint64, tag = "7")]
    pub txn_size: u64,
    /// The new value, if it is at most [`MAX_INLINE_BYTES`] long.
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub inline: Option<Bytes>,
    /// Set on an async-commit lock until it is sealed.
    #[prost(bool, tag = "9")]
    pub awaiting_seal: bool,
    /// Set on a sealed async-commit lock. The transaction is committed once all its locks are sealed.
    #[prost(bool, tag = "10")]
    pub sealed: bool,
    /// The secondary keys of an async commit. Only set in the primary's lock.
    #[prost(bytes = "bytes", repeated, tag = "11")]
    pub secondaries: Vec<Bytes>,
}

/// What a transaction did to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum WriteKind {
    /// A value was written.
    Put = 0,
    /// The key was deleted.
    Delete = 1,
    /// The key was locked but not changed.
    Lock = 2,
    /// The transaction was rolled back. This record is stored at its `start_ts`.
    Rollback = 3,
}

/// A commit or rollback record in the write table. This is also the persisted format.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Write {
    #[prost(enumeration = "WriteKind", tag = "1")]
    pub kind: i32,
    /// The start timestamp of the transaction.
    #[prost(uint64, tag = "2")]
    pub start_ts: u64,
    /// The value, if it is at most [`MAX_INLINE_BYTES`] long.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub inline: Option<Bytes>,
    /// This record also stands for the rollback of another transaction, whose `start_ts` equals this commit
    /// timestamp. The two records would otherwise overwrite each other.
    #[prost(bool, tag = "4")]
    pub has_overlapped_rollback: bool,
    /// Only on `Lock` records: no put or delete exists between this timestamp and the record, so readers can
    /// skip the records in between.
    ///
    /// Older releases neither write this field nor clear it when they commit into the skipped range. That is
    /// safe as long as a commit timestamp is issued after the key was locked, because the commit is then
    /// newer than every record that has the field.
    #[prost(uint64, optional, tag = "5")]
    pub last_change_ts: Option<u64>,
}

/// Read access to the three tables, in their state before the current command.
pub trait Reader {
    type Error;

    fn lock(&self, key: &[u8]) -> Result<Option<Lock>, Self::Error>;

    /// Returns the key's newest write record at or before `ts`, with its timestamp.
    fn write(&self, key: &[u8], ts: u64) -> Result<Option<(u64, Write)>, Self::Error>;

    /// Returns a value that was too long to be stored inline.
    fn value(&self, key: &[u8], start_ts: u64) -> Result<Option<Bytes>, Self::Error>;
}

/// A modification of one of the three tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key's lock.
    PutLock(Bytes, Lock),
    /// Removes a key's lock.
    DeleteLock(Bytes),
    /// Stores a write record for a key at a commit timestamp.
    PutWrite(Bytes, u64, Write),
    /// Removes the write record of a key at a commit timestamp.
    DeleteWrite(Bytes, u64),
    /// Stores a long value for a key and start timestamp.
    PutValue(Bytes, u64, Bytes),
    /// Removes the long value of a key and start timestamp.
    DeleteValue(Bytes, u64),
}

/// The reason why a command fails for a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyError {
    /// The key is locked by an unresolved transaction.
    Locked(Bytes, Box<LockView>),
    /// A write conflict with a newer record.
    Conflict {
        key: Bytes,
        /// The start timestamp of the failing transaction.
        start_ts: u64,
        /// The start timestamp of the conflicting transaction.
        other_start_ts: u64,
        /// The commit timestamp of the conflicting transaction.
        other_commit_ts: u64,
        /// The failing transaction's primary key.
        primary: Bytes,
        /// The check that found the conflict.
        reason: ConflictReason,
    },
    /// The key was required to be absent but has a value.
    Exists(Bytes),
    /// The transaction with this start timestamp never locked the key, or was rolled back.
    NoLock(Bytes, u64),
    /// The key has neither a lock nor a record of the transaction with this start timestamp.
    NoTxn(Bytes, u64),
    /// The requested commit timestamp is too low.
    CommitTooEarly {
        key: Bytes,
        /// The start timestamp of the transaction.
        start_ts: u64,
        /// The requested commit timestamp.
        commit_ts: u64,
        /// The lowest acceptable commit timestamp.
        min_commit_ts: u64,
    },
    /// The transaction is already committed. The fields are the key, start timestamp and commit timestamp.
    Committed(Bytes, u64, u64),
    /// The key is not the transaction's primary.
    NotPrimary(Bytes, Box<LockView>),
    /// The transaction with this start timestamp no longer holds its pessimistic lock.
    PessimisticLockGone(Bytes, u64),
    /// Versions that the transaction or read needs may have been garbage collected.
    TooOld {
        /// The timestamp of the transaction or read.
        ts: u64,
        /// The timestamp up to which versions have been collected.
        collected: u64,
    },
}

/// The check that found a write conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConflictReason {
    /// A prewrite found a commit at or after the transaction's start.
    Optimistic,
    /// A pessimistic lock request found a newer commit. The client should retry with a newer `for_update_ts`.
    PessimisticRetry,
    /// The transaction itself was rolled back.
    SelfRolledBack,
    /// A read with [`Isolation::CheckTimestamp`] found a newer or pending change.
    NewerThanRead,
}

/// The fields of a [`Lock`] that are reported to other clients.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LockView {
    pub kind: LockKind,
    /// The transaction's primary key.
    pub primary: Bytes,
    /// The start timestamp of the transaction.
    pub start_ts: u64,
    /// See [`Lock::ttl_ms`].
    pub ttl_ms: u64,
    /// See [`Lock::for_update_ts`].
    pub for_update_ts: u64,
    /// See [`Lock::min_commit_ts`].
    pub min_commit_ts: u64,
    /// See [`Lock::txn_size`].
    pub txn_size: u64,
    /// See [`Lock::sealed`].
    pub sealed: bool,
    /// See [`Lock::secondaries`].
    pub secondaries: Vec<Bytes>,
}

impl Lock {
    /// Returns the fields that are reported to other clients.
    pub fn view(&self) -> LockView {
        LockView {
            kind: self.kind(),
            primary: self.primary.clone(),
            start_ts: self.start_ts,
            ttl_ms: self.ttl_ms,
            for_update_ts: self.for_update_ts,
            min_commit_ts: self.min_commit_ts,
            txn_size: self.txn_size,
            sealed: self.sealed,
            secondaries: self.secondaries.clone(),
        }
    }

    pub(crate) fn locked_error(&self, key: &Bytes) -> KeyError {
        KeyError::Locked(key.clone(), Box::new(self.view()))
    }

    /// Returns whether the lock's TTL has passed at the timestamp `now`.
    pub(crate) fn is_expired(&self, now: u64) -> bool {
        let end = crate::tso::physical_ms(self.start_ts).saturating_add(self.ttl_ms);
        end < crate::tso::physical_ms(now)
    }
}

/// The result of a command. The outer error is a storage failure; the inner one is a regular response to the
/// client.
pub type KeyResult<T, R> = Result<Result<T, KeyError>, <R as Reader>::Error>;

/// What a key's write records say about one transaction.
pub(crate) enum TxnRecord {
    Missing,
    RolledBack,
    /// The transaction committed the key at this timestamp.
    Committed(u64),
}

/// Searches the key's write records, newest first, for the transaction that started at `start_ts`.
pub(crate) fn find_txn_record<R: Reader>(
    reader: &R,
    key: &[u8],
    start_ts: u64,
) -> Result<TxnRecord, R::Error> {
    let mut seek_ts = u64::MAX;
    while let Some((commit_ts, write)) = reader.write(key, seek_ts)? {
        if write.start_ts == start_ts {
            return Ok(match write.kind() {
                WriteKind::Rollback => TxnRecord::RolledBack,
                _ => TxnRecord::Committed(commit_ts),
            });
        }
        if commit_ts == start_ts && write.has_overlapped_rollback {
            return Ok(TxnRecord::RolledBack);
        }
        // A transaction's record is never older than its start timestamp.
        if commit_ts <= start_ts || commit_ts == 0 {
            break;
        }
        seek_ts = commit_ts - 1;
    }
    Ok(TxnRecord::Missing)
}

/// Writes a rollback record, so that a delayed prewrite or lock request of the transaction fails. If another
/// transaction committed at `start_ts`, its record is flagged instead of overwritten.
pub(crate) fn write_rollback_record<R: Reader>(
    reader: &R,
    key: &Bytes,
    start_ts: u64,
    out: &mut Vec<Change>,
) -> Result<(), R::Error> {
    let write = match reader.write(key, start_ts)? {
        Some((record_ts, mut other)) if record_ts == start_ts && other.kind() != WriteKind::Rollback => {
            other.has_overlapped_rollback = true;
            other
        }
        _ => Write {
            kind: WriteKind::Rollback.into(),
            start_ts,
            ..Write::default()
        },
    };
    out.push(Change::PutWrite(key.clone(), start_ts, write));
    Ok(())
}

/// Removes a lock and its long value, if any, and writes a rollback record.
pub(crate) fn roll_back_lock<R: Reader>(
    reader: &R,
    key: &Bytes,
    lock: &Lock,
    out: &mut Vec<Change>,
) -> Result<(), R::Error> {
    if lock.kind() == LockKind::Put && lock.inline.is_none() {
        out.push(Change::DeleteValue(key.clone(), lock.start_ts));
    }
    out.push(Change::DeleteLock(key.clone()));
    write_rollback_record(reader, key, lock.start_ts, out)
}
