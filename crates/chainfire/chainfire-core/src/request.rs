//! Commands, requests and their replies. Fields have the same meaning as etcd's fields of the same name.

use bytes::Bytes;

use crate::{Alarm, KeyRange, KeyValue, LeaseRef, OpError, auth::AuthCommand};

/// Direction of a sorted range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SortOrder {
    /// Key order. With a sort target other than the key, this means ascending.
    #[default]
    None,
    Ascend,
    Descend,
}

/// The field by which a range is sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// A read request: etcd's `RangeRequest`. A limit or a revision bound of 0 is disabled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Range {
    pub keys: KeyRange,
    pub limit: i64,
    pub revision: i64,
    pub sort_order: SortOrder,
    pub sort_target: SortTarget,
    pub keys_only: bool,
    pub count_only: bool,
    pub min_mod_revision: i64,
    pub max_mod_revision: i64,
    pub min_create_revision: i64,
    pub max_create_revision: i64,
}

impl Range {
    /// Creates a request for all of `keys` at the current revision.
    pub fn for_keys(keys: KeyRange) -> Range {
        Range {
            keys,
            limit: 0,
            revision: 0,
            sort_order: SortOrder::None,
            sort_target: SortTarget::Key,
            keys_only: false,
            count_only: false,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
        }
    }
}

/// The result of a [`Range`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeOutcome {
    /// The store's revision at the time of the read.
    pub revision: i64,
    pub kvs: Vec<KeyValue>,
    /// Whether the limit truncated the result.
    pub more: bool,
    /// Number of keys in the whole range, regardless of the limit.
    pub count: i64,
}

/// A request to write one key: etcd's `PutRequest`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Put {
    pub key: Bytes,
    pub value: Bytes,
    pub lease: i64,
    pub prev_kv: bool,
    pub ignore_value: bool,
    pub ignore_lease: bool,
}

/// The result of a [`Put`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PutOutcome {
    /// The revision of the write.
    pub revision: i64,
    /// The previous key-value pair, if it was requested.
    pub prev_kv: Option<KeyValue>,
}

/// A request to delete keys: etcd's `DeleteRangeRequest`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteRange {
    pub keys: KeyRange,
    pub prev_kv: bool,
}

/// The result of a [`DeleteRange`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeleteOutcome {
    /// The store's revision after the delete.
    pub revision: i64,
    /// Number of keys deleted.
    pub deleted: i64,
    /// The deleted key-value pairs, if they were requested.
    pub prev_kvs: Vec<KeyValue>,
}

/// How two values are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareOp {
    Equal,
    Greater,
    Less,
    NotEqual,
}

/// The field of a key to compare, and the value to compare it with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompareTarget {
    Version(i64),
    Create(i64),
    Mod(i64),
    Value(Bytes),
    Lease(i64),
}

/// A condition that must hold for every key in a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    pub keys: KeyRange,
    pub op: CompareOp,
    pub target: CompareTarget,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    Range(Range),
    Put(Put),
    Delete(DeleteRange),
    Txn(Txn),
    /// A request message with no operation set. [`crate::check`] rejects it with "key not found", as etcd
    /// does.
    Unset,
}

/// A transaction: etcd's `TxnRequest`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Txn {
    pub compare: Vec<Compare>,
    pub success: Vec<Op>,
    pub failure: Vec<Op>,
}

impl Txn {
    /// Whether neither branch can change anything.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| match op {
            Op::Range(_) => true,
            Op::Put(_) | Op::Delete(_) | Op::Unset => false,
            Op::Txn(txn) => txn.is_read_only(),
        })
    }
}

/// The result of a [`Txn`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TxnOutcome {
    /// The store's revision after the transaction. As in etcd, it is 0 for a nested transaction.
    pub revision: i64,
    /// Whether the conditions held.
    pub succeeded: bool,
    /// One reply for each operation of the branch that ran.
    pub replies: Vec<OpReply>,
}

/// The result of an [`Op`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpReply {
    Range(RangeOutcome),
    Put(PutOutcome),
    Delete(DeleteOutcome),
    Txn(TxnOutcome),
}

/// A command in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Write a key.
    Put(Put),
    /// Delete keys.
    Delete(DeleteRange),
    /// Run a transaction.
    Txn(Txn),
    /// Discard the history before a revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: i64,
    },
    /// Create a lease.
    LeaseGrant {
        /// The ID, which the proposer chooses. It must not be 0.
        id: i64,
        ttl_s: i64,
        /// A number that no earlier lease with this ID had (see [`crate::Lease::generation`]).
        generation: u64,
    },
    /// End a lease at a client's request.
    LeaseRevoke { id: i64 },
    /// Record the remaining time of leases for the next leader. Leases that no longer exist are skipped.
    LeaseCheckpoint {
        /// Each lease with its remaining seconds. 0 clears the checkpoint.
        leases: Vec<(LeaseRef, i64)>,
    },
    /// End a batch of expired leases in one log entry. Leases that no longer exist are skipped.
    LeaseExpire { leases: Vec<LeaseRef> },
    /// Change users, roles or permissions, or issue a token.
    Auth(AuthCommand),
    /// Raise or clear an alarm.
    Alarm(AlarmChange),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AlarmChange {
    Raise(Alarm),
    Clear(Alarm),
}

/// The result of a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Put(PutOutcome),
    Delete(DeleteOutcome),
    Txn(TxnOutcome),
    Compacted { revision: i64 },
    Granted { id: i64, ttl_s: i64 },
    Revoked,
    Checkpointed,
    Expired { ended: u64 },
    Auth,
    Alarms(Vec<Alarm>),
    Refused(OpError),
}
