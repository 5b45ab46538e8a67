//! The transaction commands stored in a region's Raft log. For compatibility, fields may only be added, with
//! new tags.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::txn::{CheckStatus, PessimisticLock, Prewrite};

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TxnCommand {
    #[prost(oneof = "TxnAction", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub(crate) action: Option<TxnAction>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum TxnAction {
    #[prost(message, tag = "1")]
    Prewrite(Prewrite),
    #[prost(message, tag = "2")]
    Commit(Commit),
    #[prost(message, tag = "3")]
    Rollback(Rollback),
    #[prost(message, tag = "4")]
    Cleanup(Cleanup),
    /// Acquires pessimistic locks.
    #[prost(message, tag = "5")]
    Claim(PessimisticLock),
    /// Releases pessimistic locks.
    #[prost(message, tag = "6")]
    Unclaim(PessimisticRollback),
    #[prost(message, tag = "7")]
    Resolve(Resolve),
    #[prost(message, tag = "8")]
    HeartBeat(HeartBeat),
    /// Checks a transaction's status at its primary key.
    #[prost(message, tag = "9")]
    Check(CheckStatus),
    /// Checks the secondary locks of an async commit. It has the same arguments as a rollback.
    #[prost(message, tag = "10")]
    Secondaries(Rollback),
    /// Deletes all transactional data in a range.
    #[prost(message, tag = "11")]
    Destroy(super::record::KeyRange),
    /// Fixes the minimum commit timestamp of an async commit's locks (see [`crate::early_commit`]). It has
    /// the same arguments as a commit.
    #[prost(message, tag = "12")]
    Seal(Commit),
    /// Garbage-collects old versions. Older releases cannot apply it, so it requires feature level 1.
    #[prost(message, tag = "13")]
    Collect(Collect),
}

/// Makes a region's leader its decider.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Appoint {
    #[prost(uint64, tag = "1")]
    pub(crate) store: u64,
    /// The term in which `store` leads. An entry of another term has no effect.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    /// The appointment that this one replaces, or 0 for none. With any other, the entry has no effect, so
    /// concurrent requests do not replace each other's appointments.
    #[prost(uint64, tag = "3")]
    pub(crate) replaces: u64,
}

/// The changes of a transaction command that the leader has evaluated.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DecidedChanges {
    /// See [`flaredb_core::region::Decider::basis`].
    #[prost(uint64, tag = "1")]
    pub(crate) basis: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) changes: Vec<StoredChange>,
}

/// A [`flaredb_core::txn::Change`] whose value is encoded as its table stores it.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct StoredChange {
    #[prost(enumeration = "TxnTable", tag = "1")]
    pub(crate) table: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) key: Bytes,
    /// The timestamp of the version. A lock has none.
    #[prost(uint64, tag = "3")]
    pub(crate) ts: u64,
    /// `None` for a deletion.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub(crate) value: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum TxnTable {
    Lock = 0,
    Write = 1,
    Value = 2,
}

/// Removes records that are invisible to every read at or after the safe point.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Collect {
    #[prost(uint64, tag = "1")]
    pub(crate) safe_point: u64,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) keys: Vec<Bytes>,
    /// Maximum number of records to remove.
    #[prost(uint32, tag = "3")]
    pub(crate) limit: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Commit {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) keys: Vec<Bytes>,
    #[prost(uint64, tag = "2")]
    pub(crate) start_ts: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) commit_ts: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Rollback {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) keys: Vec<Bytes>,
    #[prost(uint64, tag = "2")]
    pub(crate) start_ts: u64,
}

/// Rolls back a transaction at one key, if its lock has expired at `now_ts`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Cleanup {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(uint64, tag = "2")]
    pub(crate) start_ts: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) now_ts: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PessimisticRollback {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) keys: Vec<Bytes>,
    #[prost(uint64, tag = "2")]
    pub(crate) start_ts: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) for_update_ts: u64,
}

/// Commits or rolls back the locks of the given transactions on `keys`, or in the whole region if `keys` is
/// empty.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Resolve {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) keys: Vec<Bytes>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) decisions: Vec<TxnDecision>,
}

/// Whether a transaction was committed or rolled back.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TxnDecision {
    #[prost(uint64, tag = "1")]
    pub(crate) start_ts: u64,
    /// The commit timestamp, or 0 if the transaction was rolled back.
    #[prost(uint64, tag = "2")]
    pub(crate) commit_ts: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct HeartBeat {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) primary: Bytes,
    #[prost(uint64, tag = "2")]
    pub(crate) start_ts: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) ttl_ms: u64,
}

/// The result of applying a transaction command. It stays within this process; clients see only the kvproto
/// response built from it.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TxnOutcome {
    #[prost(message, repeated, tag = "1")]
    pub(crate) errors: Vec<kv::KeyError>,
    /// A command-specific value: the lock's TTL (heartbeat, status check), the minimum commit timestamp
    /// (seal), the lock's `for_update_ts` (pessimistic lock), or the number of records removed (garbage
    /// collection).
    #[prost(uint64, tag = "2")]
    pub(crate) number: u64,
    /// The current value of each key of a pessimistic lock.
    #[prost(message, repeated, tag = "3")]
    pub(crate) values: Vec<OptionalValue>,
    /// The locks that a check of a primary or secondary keys has found.
    #[prost(message, repeated, tag = "4")]
    pub(crate) locks: Vec<kv::LockInfo>,
    /// What a status check did to the primary lock.
    #[prost(enumeration = "kv::Action", tag = "5")]
    pub(crate) action: i32,
    #[prost(uint64, tag = "6")]
    pub(crate) commit_ts: u64,
}

/// The meanings of `number`, each valid only after the commands that it names.
impl TxnOutcome {
    /// After a heartbeat or a status check: the TTL of the primary lock.
    pub(crate) fn lock_ttl_ms(&self) -> u64 {
        self.number
    }

    /// After a prewrite: the minimum commit timestamp of an async commit, or 0 for any other commit.
    pub(crate) fn min_commit_ts(&self) -> u64 {
        self.number
    }

    /// After a prewrite: whether it has also completed its one-phase or async commit.
    pub(crate) fn has_committed_early(&self) -> bool {
        self.commit_ts != 0 || self.min_commit_ts() != 0
    }

    /// After a pessimistic lock: the `for_update_ts` of the lock that was written, or 0 if none was.
    pub(crate) fn lock_for_update_ts(&self) -> u64 {
        self.number
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct OptionalValue {
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub(crate) value: Option<Bytes>,
}
