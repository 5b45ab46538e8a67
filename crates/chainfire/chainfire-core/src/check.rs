//! Stateless validation of requests before they are proposed. The checks run in etcd's order, so that an
//! invalid request gets the same error as from etcd.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{DeleteRange, KeyRange, Op, OpError, Put, Range, Txn};

/// Default limit on the length of each list in a transaction: its comparisons and its two branches.
pub const MAX_TXN_OPS: usize = 128;
/// Maximum nesting depth of transactions. etcd limits only the message size, but the recursion here must not
/// overflow the stack.
pub const MAX_TXN_DEPTH: usize = 64;

/// Maximum size of a key in storage. Each zero byte counts twice, because storage escapes it.
pub const MAX_KEY_BYTES: usize = 65_000;

/// Validates a range request.
pub fn range(range: &Range) -> Result<(), OpError> {
    require_key(range.keys.start())
}

/// Validates a put request.
pub fn put(put: &Put) -> Result<(), OpError> {
    require_key(&put.key)?;
    key_size(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(OpError::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(OpError::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request.
pub fn delete(delete: &DeleteRange) -> Result<(), OpError> {
    require_key(delete.keys.start())
}

/// Validates a transaction: first its sizes and keys, then that it writes no key twice.
pub fn txn(txn: &Txn) -> Result<(), OpError> {
    txn_with_limit(txn, MAX_TXN_OPS)
}

/// Like [`txn`], but with `max_ops` in place of [`MAX_TXN_OPS`].
pub fn txn_with_limit(txn: &Txn, max_ops: usize) -> Result<(), OpError> {
    let depth = 0;
    check_sizes_and_ops(txn, max_ops, depth)?;
    // Only the check for duplicate writes matters here, not the collected writes.
    collect_writes(&txn.success)?;
    collect_writes(&txn.failure)?;
    Ok(())
}

fn require_key(key: &Bytes) -> Result<(), OpError> {
    if key.is_empty() {
        Err(OpError::EmptyKey)
    } else {
        Ok(())
    }
}

/// Rejects a key that is too long to store. etcd limits only the size of the whole request.
pub(crate) fn key_size(key: &Bytes) -> Result<(), OpError> {
    // Even if every byte counts twice, a key of half the limit fits. Most keys therefore need no scan.
    if key.len() <= MAX_KEY_BYTES / 2 {
        return Ok(());
    }
    let zero_bytes = key.iter().filter(|byte| **byte == 0).count();
    if key.len() + zero_bytes > MAX_KEY_BYTES {
        Err(OpError::RequestTooLarge)
    } else {
        Ok(())
    }
}

/// Checks the list lengths, the nesting depth and each operation. No list may be longer than `budget`. A
/// nested transaction's budget is its parent's, less the length of the parent's longest list.
fn check_sizes_and_ops(txn: &Txn, budget: usize, depth: usize) -> Result<(), OpError> {
    let longest_list_len = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if longest_list_len > budget || depth > MAX_TXN_DEPTH {
        return Err(OpError::TooManyOps);
    }
    for compare in &txn.compare {
        require_key(compare.keys.start())?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(op) => range(op)?,
            Op::Put(op) => put(op)?,
            Op::Delete(op) => delete(op)?,
            Op::Txn(op) => check_sizes_and_ops(op, budget - longest_list_len, depth + 1)?,
            // etcd reports an empty operation with this error.
            Op::Unset => return Err(OpError::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that one list of operations puts, and the ranges that it deletes.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Vec<&'a KeyRange>,
}

impl WriteSet<'_> {
    fn is_deleted(&self, key: &Bytes) -> bool {
        self.deletes.iter().any(|keys| keys.contains(key))
    }
}

/// Collects the writes of `ops`. Fails if a key is put twice, or is both put and deleted. Two deletes may
/// overlap. So may the two branches of a nested transaction, because only one of them runs.
fn collect_writes(ops: &[Op]) -> Result<WriteSet<'_>, OpError> {
    let mut writes = WriteSet::default();
    // Deletes are collected first, so that a put also conflicts with a delete that follows it.
    for op in ops {
        if let Op::Delete(delete) = op {
            writes.deletes.push(&delete.keys);
        }
    }
    // Then the nested transactions, either branch of which may run.
    for op in ops {
        let Op::Txn(nested) = op else { continue };
        let success = collect_writes(&nested.success)?;
        let failure = collect_writes(&nested.failure)?;
        for key in &success.puts {
            if writes.puts.contains(key) || writes.is_deleted(key) {
                return Err(OpError::DuplicateKey);
            }
        }
        writes.puts.extend(&success.puts);
        for key in &failure.puts {
            let is_put_outside_nested = writes.puts.contains(key) && !success.puts.contains(key);
            if is_put_outside_nested || writes.is_deleted(key) {
                return Err(OpError::DuplicateKey);
            }
        }
        writes.puts.extend(&failure.puts);
        writes.deletes.extend(success.deletes);
        writes.deletes.extend(failure.deletes);
    }
    // Last the direct puts, which are checked against everything above.
    for op in ops {
        let Op::Put(put) = op else { continue };
        let is_first_put = writes.puts.insert(&put.key);
        if !is_first_put || writes.is_deleted(&put.key) {
            return Err(OpError::DuplicateKey);
        }
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str) -> Op {
        Op::Put(Put {
            key: Bytes::from_static(key.as_bytes()),
            ..Put::default()
        })
    }

    /// Deletes the range `key..end`, or only `key` if `end` is empty.
    fn delete(key: &'static str, end: &'static str) -> Op {
        let keys = KeyRange::new(
            Bytes::from_static(key.as_bytes()),
            Bytes::from_static(end.as_bytes()),
        );
        Op::Delete(DeleteRange { keys, prev_kv: false })
    }

    fn nested(success: Vec<Op>, failure: Vec<Op>) -> Op {
        Op::Txn(Txn {
            compare: vec![],
            success,
            failure,
        })
    }

    fn check_ops(success: Vec<Op>) -> Result<(), OpError> {
        txn(&Txn {
            compare: vec![],
            success,
            failure: vec![],
        })
    }

    #[test]
    fn a_key_may_be_written_only_once() {
        let duplicate = Err(OpError::DuplicateKey);
        assert_eq!(check_ops(vec![put("a"), put("b")]), Ok(()));
        assert_eq!(check_ops(vec![put("a"), put("a")]), duplicate);
        assert_eq!(check_ops(vec![put("b"), delete("a", "c")]), duplicate);
        assert_eq!(check_ops(vec![put("c"), delete("a", "c")]), Ok(()));
        assert_eq!(check_ops(vec![delete("a", "c"), delete("b", "")]), Ok(()));

        // Nested transactions conflict with their parent and with each other, but the two branches of one
        // nested transaction do not conflict.
        assert_eq!(
            check_ops(vec![put("a"), nested(vec![put("a")], vec![])]),
            duplicate
        );
        assert_eq!(check_ops(vec![nested(vec![put("a")], vec![put("a")])]), Ok(()));
        assert_eq!(
            check_ops(vec![
                nested(vec![put("a")], vec![]),
                nested(vec![], vec![put("a")])
            ]),
            duplicate
        );
        assert_eq!(
            check_ops(vec![delete("a", ""), nested(vec![], vec![put("a")])]),
            duplicate
        );
        assert_eq!(
            check_ops(vec![put("a"), nested(vec![delete("a", "")], vec![])]),
            duplicate
        );
        assert_eq!(
            check_ops(vec![
                nested(vec![delete("a", "")], vec![]),
                nested(vec![put("a")], vec![])
            ]),
            duplicate
        );
    }

    #[test]
    fn both_branches_may_put_the_same_key() {
        let same_key_in_both = Txn {
            compare: vec![],
            success: vec![put("a")],
            failure: vec![put("a")],
        };
        assert_eq!(txn(&same_key_in_both), Ok(()));
    }

    #[test]
    fn sizes_are_checked_first_and_nested_transactions_share_the_budget() {
        let duplicate_puts = |n| (0..n).map(|_| put("same")).collect::<Vec<_>>();
        assert_eq!(
            check_ops(duplicate_puts(MAX_TXN_OPS + 1)),
            Err(OpError::TooManyOps)
        );
        assert_eq!(check_ops(duplicate_puts(MAX_TXN_OPS)), Err(OpError::DuplicateKey));

        // The parent's one operation leaves a budget of `MAX_TXN_OPS - 1` for the child.
        let child = |n: usize| nested((0..n).map(|_| delete("x", "")).collect(), vec![]);
        assert_eq!(check_ops(vec![child(MAX_TXN_OPS - 1)]), Ok(()));
        assert_eq!(check_ops(vec![child(MAX_TXN_OPS)]), Err(OpError::TooManyOps));
        assert_eq!(check_ops(vec![put("")]), Err(OpError::EmptyKey));
    }
}
