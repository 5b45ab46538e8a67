//! Transactions: evaluate the comparisons, then atomically run either the success or the failure operations.

use bytes::Bytes;

use crate::{
    Client, KeyValue, Result,
    conn::{CallKind, kv_stub, request},
    kv::{prefix_range, revision_of},
    wire::etcdserverpb::{
        self as pb, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
        TxnResponse, compare, request_op::Request as OpRequest, response_op::Response as OpResponse,
    },
};

/// One condition of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub struct Compare(pb::Compare);

/// The left-hand side of a comparison: one property of a key. Methods such as [`Self::equal`] turn it into a
/// [`Compare`].
#[derive(Debug, Clone)]
pub struct CompareTarget<V> {
    key: Bytes,
    range_end: Bytes,
    target: compare::CompareTarget,
    /// Wraps the right-hand side in the protobuf variant that belongs to `target`.
    wrap_operand: fn(V) -> compare::TargetUnion,
}

impl Compare {
    /// Compares the revision of the key's last change, which is 0 if the key does not exist.
    pub fn mod_revision(key: impl AsRef<[u8]>) -> CompareTarget<i64> {
        target(
            key,
            compare::CompareTarget::Mod,
            compare::TargetUnion::ModRevision,
        )
    }

    /// Compares the revision at which the key was created, which is 0 if the key does not exist.
    pub fn create_revision(key: impl AsRef<[u8]>) -> CompareTarget<i64> {
        target(
            key,
            compare::CompareTarget::Create,
            compare::TargetUnion::CreateRevision,
        )
    }

    /// Compares the number of puts since the key was created, which is 0 if the key does not exist.
    pub fn version(key: impl AsRef<[u8]>) -> CompareTarget<i64> {
        target(
            key,
            compare::CompareTarget::Version,
            compare::TargetUnion::Version,
        )
    }

    /// Compares the ID of the key's lease, which is 0 if it has none.
    pub fn lease(key: impl AsRef<[u8]>) -> CompareTarget<i64> {
        target(key, compare::CompareTarget::Lease, compare::TargetUnion::Lease)
    }

    /// Compares the key's value. Every such comparison is false if the key does not exist.
    pub fn value(key: impl AsRef<[u8]>) -> CompareTarget<Vec<u8>> {
        target(key, compare::CompareTarget::Value, |value: Vec<u8>| {
            compare::TargetUnion::Value(value.into())
        })
    }

    /// Holds if the key exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Compare {
        Compare::create_revision(key).greater(0)
    }

    /// Holds if the key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Compare {
        Compare::create_revision(key).equal(0)
    }
}

fn target<V>(
    key: impl AsRef<[u8]>,
    target: compare::CompareTarget,
    wrap_operand: fn(V) -> compare::TargetUnion,
) -> CompareTarget<V> {
    CompareTarget {
        key: Bytes::copy_from_slice(key.as_ref()),
        range_end: Bytes::new(),
        target,
        wrap_operand,
    }
}

impl<V> CompareTarget<V> {
    /// Treats the key as a prefix: the condition must hold for every key under it. An empty range is compared
    /// like a missing key.
    #[must_use]
    pub fn with_prefix(mut self) -> Self {
        (self.key, self.range_end) = prefix_range(&self.key);
        self
    }

    /// Equal to `value`.
    pub fn equal(self, value: impl Into<V>) -> Compare {
        self.build(compare::CompareResult::Equal, value)
    }

    /// Not equal to `value`.
    pub fn not_equal(self, value: impl Into<V>) -> Compare {
        self.build(compare::CompareResult::NotEqual, value)
    }

    /// Greater than `value`.
    pub fn greater(self, value: impl Into<V>) -> Compare {
        self.build(compare::CompareResult::Greater, value)
    }

    /// Less than `value`.
    pub fn less(self, value: impl Into<V>) -> Compare {
        self.build(compare::CompareResult::Less, value)
    }

    fn build(self, result: compare::CompareResult, value: impl Into<V>) -> Compare {
        Compare(pb::Compare {
            result: result.into(),
            target: self.target.into(),
            key: self.key,
            range_end: self.range_end,
            target_union: Some((self.wrap_operand)(value.into())),
        })
    }
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub struct Op(OpRequest);

impl Op {
    /// Stores a value without a lease.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Op {
        let no_lease = 0;
        Op::put_with_lease(key, value, no_lease)
    }

    /// Stores a value and attaches the key to `lease`.
    pub fn put_with_lease(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) -> Op {
        Op(OpRequest::RequestPut(PutRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            value: Bytes::copy_from_slice(value.as_ref()),
            lease,
            ..Default::default()
        }))
    }

    /// Deletes one key.
    pub fn delete(key: impl AsRef<[u8]>) -> Op {
        Op(OpRequest::RequestDeleteRange(DeleteRangeRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            ..Default::default()
        }))
    }

    /// Deletes all keys under a prefix.
    pub fn delete_prefix(prefix: impl AsRef<[u8]>) -> Op {
        let (key, range_end) = prefix_range(prefix.as_ref());
        Op(OpRequest::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        }))
    }

    /// Reads one key; sees the transaction's earlier writes.
    pub fn get(key: impl AsRef<[u8]>) -> Op {
        Op(OpRequest::RequestRange(RangeRequest {
            key: Bytes::copy_from_slice(key.as_ref()),
            ..Default::default()
        }))
    }

    /// Reads all keys under a prefix; sees the transaction's earlier writes.
    pub fn list(prefix: impl AsRef<[u8]>) -> Op {
        let (key, range_end) = prefix_range(prefix.as_ref());
        Op(OpRequest::RequestRange(RangeRequest {
            key,
            range_end,
            ..Default::default()
        }))
    }

    /// Reads all keys under a prefix without their values; sees the transaction's earlier writes.
    pub fn list_keys(prefix: impl AsRef<[u8]>) -> Op {
        let (key, range_end) = prefix_range(prefix.as_ref());
        Op(OpRequest::RequestRange(RangeRequest {
            key,
            range_end,
            keys_only: true,
            ..Default::default()
        }))
    }

    /// Runs a nested transaction.
    pub fn txn(txn: Txn) -> Op {
        Op(OpRequest::RequestTxn(txn.into()))
    }
}

/// A transaction under construction.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Txn {
    compare: Vec<Compare>,
    success: Vec<Op>,
    failure: Vec<Op>,
}

impl Txn {
    /// Creates an empty transaction. Without conditions, the `then` branch always runs.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds conditions; all must hold.
    #[must_use]
    pub fn when(mut self, compares: impl IntoIterator<Item = Compare>) -> Txn {
        self.compare.extend(compares);
        self
    }

    /// Adds operations that run if all conditions hold. A branch may have at most 128 operations and may
    /// write each key only once.
    #[must_use]
    pub fn then(mut self, ops: impl IntoIterator<Item = Op>) -> Txn {
        self.success.extend(ops);
        self
    }

    /// Adds operations that run if any condition fails.
    #[must_use]
    pub fn otherwise(mut self, ops: impl IntoIterator<Item = Op>) -> Txn {
        self.failure.extend(ops);
        self
    }

    /// Returns each key that the `then` branch writes, and whether it exists afterwards. Prefix deletes and
    /// nested transactions are not included.
    pub fn written(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        self.success.iter().filter_map(|op| match &op.0 {
            OpRequest::RequestPut(put) => Some((&put.key, true)),
            OpRequest::RequestDeleteRange(delete) if delete.range_end.is_empty() => {
                Some((&delete.key, false))
            }
            _ => None,
        })
    }

    /// Whether both branches only read, which makes the transaction safe to retry.
    fn only_reads(&self) -> bool {
        let is_read = |op: &Op| matches!(op.0, OpRequest::RequestRange(_));
        self.success.iter().all(is_read) && self.failure.iter().all(is_read)
    }
}

impl From<Txn> for TxnRequest {
    fn from(txn: Txn) -> TxnRequest {
        let to_proto = |ops: Vec<Op>| {
            ops.into_iter()
                .map(|op| RequestOp { request: Some(op.0) })
                .collect()
        };
        TxnRequest {
            compare: txn.compare.into_iter().map(|compare| compare.0).collect(),
            success: to_proto(txn.success),
            failure: to_proto(txn.failure),
        }
    }
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnOutcome {
    /// `true` if the conditions held and the `then` branch ran, `false` if the `otherwise` branch ran.
    pub succeeded: bool,
    /// Store revision after the transaction. Its writes, if any, have this revision.
    pub revision: i64,
    /// One entry for each operation of the branch that ran, in order.
    pub responses: Vec<OpOutcome>,
}

/// The result of one operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpOutcome {
    /// The result of a put.
    Put,
    /// The result of a delete.
    Delete {
        /// Number of keys deleted.
        deleted: i64,
    },
    /// The result of a read.
    Get {
        /// The pairs in key order.
        kvs: Vec<KeyValue>,
    },
    /// The result of a nested transaction.
    Txn(TxnOutcome),
}

impl TxnOutcome {
    /// Returns the first pair read by the operation at `index` in the branch that ran.
    pub fn get(&self, index: usize) -> Option<&KeyValue> {
        match self.responses.get(index) {
            Some(OpOutcome::Get { kvs }) => kvs.first(),
            _ => None,
        }
    }
}

impl From<TxnResponse> for TxnOutcome {
    fn from(reply: TxnResponse) -> TxnOutcome {
        TxnOutcome {
            succeeded: reply.succeeded,
            revision: revision_of(reply.header.as_ref()),
            responses: reply
                .responses
                .into_iter()
                .filter_map(op_outcome_from_proto)
                .collect(),
        }
    }
}

fn op_outcome_from_proto(op: ResponseOp) -> Option<OpOutcome> {
    Some(match op.response? {
        OpResponse::ResponsePut(_) => OpOutcome::Put,
        OpResponse::ResponseDeleteRange(delete) => OpOutcome::Delete {
            deleted: delete.deleted,
        },
        OpResponse::ResponseRange(range) => OpOutcome::Get {
            kvs: range.kvs.into_iter().map(KeyValue::from).collect(),
        },
        OpResponse::ResponseTxn(txn) => OpOutcome::Txn(txn.into()),
    })
}

impl Client {
    /// Runs a transaction.
    #[hearth_service::boxed]
    pub async fn txn(&self, txn: Txn) -> Result<TxnOutcome> {
        let kind = if txn.only_reads() {
            CallKind::Idempotent
        } else {
            CallKind::Write
        };
        let txn = TxnRequest::from(txn);
        if let Some(overlay) = &self.overlay {
            return overlay.txn(txn).await;
        }
        let reply = self
            .call(kind, |channel| {
                let message = request(txn.clone());
                async move { Ok(kv_stub(channel).txn(message).await?.into_inner()) }
            })
            .await?;
        Ok(reply.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_that_may_write_is_not_repeated() {
        for (op, only_reads) in [
            (Op::get("key"), true),
            (Op::put("key", "value"), false),
            (Op::delete("key"), false),
            (Op::txn(Txn::new().then([Op::delete("key")])), false),
        ] {
            let ops = [Op::get("other"), op];
            assert_eq!(Txn::new().then(ops.clone()).only_reads(), only_reads, "{ops:?}");
            assert_eq!(
                Txn::new().otherwise(ops.clone()).only_reads(),
                only_reads,
                "{ops:?}"
            );
        }
    }
}
