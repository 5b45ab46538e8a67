//! Transactions: Percolator's rules over three tables, as functions of what is stored.
//!
//! ```text
//!   lock      key            -> who is changing it, and how            (prewrite, pessimistic lock)
//!   write     key, commit_ts -> what was committed, or rolled back     (commit, rollback)
//!   default   key, start_ts  -> values too long for the record itself
//!
//!   nothing --prewrite--> locked --commit--> committed at commit_ts
//!      |                    '------rollback--> rolled back at start_ts: a late prewrite finds this and fails
//!      '--pessimistic lock--> claimed --prewrite--> locked
//! ```
//! The primary's lock decides for the whole transaction. A function reads through [`Reader`] and returns [`Change`]s,
//! which are made all together or not at all. A reader of timestamp T sees what was committed at or before T, and stops
//! at the lock of a transaction that began at or before T: its commit may yet come to lie there.
//!
//! **Asynchronous commit**: a transaction is committed once all its keys are prewritten and *sealed*. A prewrite that asks
//! for it leaves locks that still count for nothing; then, with a timestamp that was given out after every reader can see
//! the locks, they are sealed: the commit's timestamp is the latest of all seals, later than that of any reader who has
//! missed a lock. The primary's lock names the other keys, and whoever meets a lock later finds out by them
//! ([`check_secondaries`]): all sealed, then it is committed; one missing or not sealed, then that one is rolled back, its
//! seal fails, and the transaction with it. A sealed lock does not expire.
//!
//! Old versions go by [`collect()`], up to a safe point.

mod collect;
mod commit;
mod pessimistic;
mod prewrite;
mod read;
mod status;
#[cfg(test)]
mod tests;

use bytes::Bytes;

pub use collect::{Collected, Survey, collect};
pub use commit::{cleanup, commit, committed_at, resolve, rollback};
pub use pessimistic::{Claimed, PessimisticLock, pessimistic_lock, pessimistic_rollback};
pub use prewrite::{Mutation, Op, Prewrite, changed_since, prewrite, seal};
pub use read::{Isolation, ReadOptions, blocks, get, last_change, read};
pub use status::{Action, CheckStatus, Secondaries, Status, check_secondaries, check_status, heart_beat};

/// Values up to this length lie in the record itself, bytes.
pub const INLINE_BYTES: usize = 255;

/// What a lock is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum LockKind {
    /// The key gets a value.
    Put = 0,
    /// The key is deleted.
    Delete = 1,
    /// The key stays what it is, and nobody else may change it.
    Lock = 2,
    /// The key may get any of these; it does not stop readers.
    Pessimistic = 3,
}

/// A lock, also as it is stored.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Lock {
    /// What for.
    #[prost(enumeration = "LockKind", tag = "1")]
    pub kind: i32,
    /// The key that decides.
    #[prost(bytes = "bytes", tag = "2")]
    pub primary: Bytes,
    /// The transaction.
    #[prost(uint64, tag = "3")]
    pub start_ts: u64,
    /// From `start_ts` on; afterwards others may end the transaction.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// Of a pessimistic transaction: when the key was claimed.
    #[prost(uint64, tag = "5")]
    pub for_update_ts: u64,
    /// The transaction is not committed before this; 0: it does not take part.
    #[prost(uint64, tag = "6")]
    pub min_commit_ts: u64,
    /// How many keys it changes, about.
    #[prost(uint64, tag = "7")]
    pub txn_size: u64,
    /// The value, when it is short.
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub inline: Option<Bytes>,
    /// Of an asynchronous commit, before the seal.
    #[prost(bool, tag = "9")]
    pub asking: bool,
    /// The transaction is committed when all its locks are sealed.
    #[prost(bool, tag = "10")]
    pub sealed: bool,
    /// The other keys of an asynchronous commit; in the primary's lock.
    #[prost(bytes = "bytes", repeated, tag = "11")]
    pub secondaries: Vec<Bytes>,
}

/// What became of a key in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum WriteKind {
    /// It got a value.
    Put = 0,
    /// It was deleted.
    Delete = 1,
    /// It stayed what it was.
    Lock = 2,
    /// The transaction was rolled back; stands at its `start_ts`.
    Rollback = 3,
}

/// A committed change, also as it is stored.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Write {
    /// What became of the key.
    #[prost(enumeration = "WriteKind", tag = "1")]
    pub kind: i32,
    /// The transaction.
    #[prost(uint64, tag = "2")]
    pub start_ts: u64,
    /// The value, when it is short.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub inline: Option<Bytes>,
    /// Another transaction, whose `start_ts` is this commit's timestamp, was rolled back.
    #[prost(bool, tag = "4")]
    pub hides_rollback: bool,
    /// Of a `Lock` record: no value was put or deleted after this timestamp and before the record, so readers continue there.
    /// Older releases neither write nor clear it. That is safe while commit timestamps are issued after the key was locked.
    #[prost(uint64, optional, tag = "5")]
    pub last_change_ts: Option<u64>,
}

/// Reads what is stored, in the state before the command.
pub trait Reader {
    /// What can go wrong.
    type Error;

    /// The lock of a key.
    fn lock(&self, key: &[u8]) -> Result<Option<Lock>, Self::Error>;

    /// The newest record of a key that is not newer than `ts`, with its timestamp.
    fn write(&self, key: &[u8], ts: u64) -> Result<Option<(u64, Write)>, Self::Error>;

    /// A value that did not fit into its record.
    fn value(&self, key: &[u8], start_ts: u64) -> Result<Option<Bytes>, Self::Error>;
}

/// One change of what is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key's lock.
    PutLock(Bytes, Lock),
    /// Removes it.
    DeleteLock(Bytes),
    /// Adds a record.
    PutWrite(Bytes, u64, Write),
    /// Removes one.
    DeleteWrite(Bytes, u64),
    /// Adds a long value.
    PutValue(Bytes, u64, Bytes),
    /// Removes one.
    DeleteValue(Bytes, u64),
}

/// Why a transaction cannot go on with a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KeyError {
    /// Somebody holds it.
    Locked(Bytes, Box<LockView>),
    /// Somebody has changed it since.
    Conflict {
        /// The key.
        key: Bytes,
        /// The transaction that fails.
        start_ts: u64,
        /// The one that was there.
        other_start_ts: u64,
        /// When it was committed.
        other_commit_ts: u64,
        /// The failing transaction's primary.
        primary: Bytes,
        /// In which check.
        reason: Reason,
    },
    /// It was to be absent.
    Exists(Bytes),
    /// The transaction has no lock here, and never had, or was rolled back.
    NoLock(Bytes, u64),
    /// Neither lock nor record of the transaction.
    NoTxn(Bytes, u64),
    /// It is to be committed later than that.
    CommitTooEarly {
        /// The key.
        key: Bytes,
        /// The transaction.
        start_ts: u64,
        /// What was tried.
        commit_ts: u64,
        /// What it needs.
        min_commit_ts: u64,
    },
    /// It is committed already.
    Committed(Bytes, u64, u64),
    /// The key is not the one that decides.
    NotPrimary(Bytes, Box<LockView>),
    /// The pessimistic lock is gone.
    PessimisticLockGone(Bytes, u64),
    /// What the transaction or the reader of this timestamp would need is collected.
    TooOld {
        /// The timestamp.
        ts: u64,
        /// Versions are collected up to here.
        collected: u64,
    },
}

/// Which check found a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// Prewrite.
    Optimistic,
    /// Pessimistic lock: try again with a newer `for_update_ts`.
    PessimisticRetry,
    /// The transaction itself was rolled back.
    SelfRolledBack,
    /// A read with [`Isolation::CheckTimestamp`].
    NewerThanRead,
}

/// A lock as others are told of it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LockView {
    /// What for.
    pub kind: LockKind,
    /// The key that decides.
    pub primary: Bytes,
    /// The transaction.
    pub start_ts: u64,
    /// How long from `start_ts` on.
    pub ttl_ms: u64,
    /// When it was claimed.
    pub for_update_ts: u64,
    /// Not before this.
    pub min_commit_ts: u64,
    /// How many keys, about.
    pub txn_size: u64,
    /// See [`Lock::sealed`].
    pub sealed: bool,
    /// See [`Lock::secondaries`].
    pub secondaries: Vec<Bytes>,
}

impl Lock {
    /// What others are told.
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

    pub(crate) fn error(&self, key: &Bytes) -> KeyError {
        KeyError::Locked(key.clone(), Box::new(self.view()))
    }

    /// Whether its time is over at the timestamp `now`.
    pub(crate) fn is_expired(&self, now: u64) -> bool {
        let end = crate::tso::physical_ms(self.start_ts).saturating_add(self.ttl_ms);
        end < crate::tso::physical_ms(now)
    }
}

/// What a command comes to at one key: an error of the key is an answer, one of the reader is not.
pub type Outcome<T, R> = Result<Result<T, KeyError>, <R as Reader>::Error>;

/// The record of a transaction at a key.
pub(crate) enum Found {
    Nothing,
    RolledBack,
    Committed(u64),
}

/// Looks for the record of the transaction `start_ts`, from the newest down.
pub(crate) fn find<R: Reader>(reader: &R, key: &[u8], start_ts: u64) -> Result<Found, R::Error> {
    let mut at = u64::MAX;
    while let Some((commit_ts, write)) = reader.write(key, at)? {
        if write.start_ts == start_ts {
            return Ok(match write.kind() {
                WriteKind::Rollback => Found::RolledBack,
                _ => Found::Committed(commit_ts),
            });
        }
        if commit_ts == start_ts && write.hides_rollback {
            return Ok(Found::RolledBack);
        }
        // Every record of a transaction stands at its start or later.
        if commit_ts <= start_ts || commit_ts == 0 {
            break;
        }
        at = commit_ts - 1;
    }
    Ok(Found::Nothing)
}

/// Notes that the transaction was rolled back at the key, so that what comes late fails.
pub(crate) fn note_rollback<R: Reader>(
    reader: &R,
    key: &Bytes,
    start_ts: u64,
    out: &mut Vec<Change>,
) -> Result<(), R::Error> {
    let write = match reader.write(key, start_ts)? {
        Some((at, mut other)) if at == start_ts && other.kind() != WriteKind::Rollback => {
            other.hides_rollback = true;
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

/// Takes a lock away without a trace but the note.
pub(crate) fn undo<R: Reader>(
    reader: &R,
    key: &Bytes,
    lock: &Lock,
    out: &mut Vec<Change>,
) -> Result<(), R::Error> {
    if lock.kind() == LockKind::Put && lock.inline.is_none() {
        out.push(Change::DeleteValue(key.clone(), lock.start_ts));
    }
    out.push(Change::DeleteLock(key.clone()));
    note_rollback(reader, key, lock.start_ts, out)
}
