//! Executes transactions in three steps, as etcd does:
//!
//! 1. Evaluate all comparisons, including those of nested transactions, against the state *before* the first
//!    write.
//! 2. Validate every operation on the chosen branches.
//! 3. Run the operations. There is no rollback, so anything that can refuse the transaction must be caught in
//!    step 2.
//!
//! A *planted* bug is a deliberate one that verifies the tests. Only test builds can enable one.

use crate::{
    Compare, CompareOp, CompareTarget, Op, OpError, OpReply, Range, Store, Txn, TxnOutcome, Version, check,
    planted::{self, Bug},
    storage::RevisionStore,
    store::{StoreFailure, Writer},
};

/// The branch that a transaction takes, and the branches of its nested transactions in order of appearance.
struct BranchPath {
    /// Whether all comparisons held, so that the `success` branch runs.
    succeeded: bool,
    nested: Vec<BranchPath>,
}

fn branch<'a>(txn: &'a Txn, path: &BranchPath) -> &'a [Op] {
    if path.succeeded {
        &txn.success
    } else {
        &txn.failure
    }
}

/// Evaluates the comparisons of `txn`, and of the transactions nested in the branch that it takes.
fn choose_path<S: RevisionStore>(store: &Store<S>, txn: &Txn) -> Result<BranchPath, StoreFailure<S::Error>> {
    let mut path = BranchPath {
        succeeded: true,
        nested: Vec::new(),
    };
    for compare in &txn.compare {
        if !compare_holds(store, compare)? {
            path.succeeded = false;
            break;
        }
    }
    let mut nested = Vec::new();
    for op in branch(txn, &path) {
        if let Op::Txn(txn) = op {
            nested.push(choose_path(store, txn)?);
        }
    }
    path.nested = nested;
    Ok(path)
}

/// Whether the comparison holds for every key in its range.
fn compare_holds<S: RevisionStore>(
    store: &Store<S>,
    compare: &Compare,
) -> Result<bool, StoreFailure<S::Error>> {
    let mut has_keys = false;
    for (_, version) in store.index().range(&compare.keys) {
        has_keys = true;
        if !version_holds(store, compare, version)? {
            return Ok(false);
        }
    }
    if has_keys {
        return Ok(true);
    }

    // If no key exists, a value comparison fails, and the numeric fields compare as 0.
    let missing = Version {
        revision: crate::EventRevision { main: 0, sub: 0 },
        create_revision: 0,
        version: 0,
        lease: 0,
    };
    match &compare.target {
        CompareTarget::Value(_) if planted::is(Bug::MissingValueHolds) => Ok(true),
        CompareTarget::Value(_) => Ok(false),
        _ => version_holds(store, compare, missing),
    }
}

/// Whether the comparison holds for one key. `version` is that key's entry in the index.
fn version_holds<S: RevisionStore>(
    store: &Store<S>,
    compare: &Compare,
    version: Version,
) -> Result<bool, StoreFailure<S::Error>> {
    let ordering = match &compare.target {
        CompareTarget::Version(value) => version.version.cmp(value),
        CompareTarget::Create(value) => version.create_revision.cmp(value),
        CompareTarget::Mod(value) => version.revision.main.cmp(value),
        CompareTarget::Lease(value) => version.lease.cmp(value),
        CompareTarget::Value(value) => {
            let stored = store
                .storage()
                .get(version.revision)
                .map_err(StoreFailure::Storage)?;
            // The index refers to this event, so the storage is corrupt if the event is missing.
            let event = stored.ok_or(StoreFailure::Refused(OpError::Corrupt))?;
            event.kv.value.cmp(value)
        }
    };
    Ok(match compare.op {
        CompareOp::Equal => ordering.is_eq(),
        CompareOp::NotEqual => ordering.is_ne(),
        CompareOp::Greater => ordering.is_gt(),
        CompareOp::Less => ordering.is_lt(),
    })
}

/// Calls `check_op` for every operation on the chosen path.
fn check_each_op<'a>(
    txn: &'a Txn,
    path: &BranchPath,
    check_op: &mut impl FnMut(&'a Op) -> Result<(), OpError>,
) -> Result<(), OpError> {
    for (op, nested_path) in ops_with_paths(txn, path) {
        check_op(op)?;
        if let (Op::Txn(nested), Some(nested_path)) = (op, nested_path) {
            check_each_op(nested, nested_path, check_op)?;
        }
    }
    Ok(())
}

/// Iterates over the operations of the chosen branch. A nested transaction comes with its own path.
fn ops_with_paths<'t, 'p>(
    txn: &'t Txn,
    path: &'p BranchPath,
) -> impl Iterator<Item = (&'t Op, Option<&'p BranchPath>)> {
    let mut nested_paths = path.nested.iter();
    branch(txn, path).iter().map(move |op| match op {
        Op::Txn(_) => (op, nested_paths.next()),
        _ => (op, None),
    })
}

/// Checks that the requested revision is readable. Revision 0 means the current one.
fn check_range<S: RevisionStore>(store: &Store<S>, range: &Range) -> Result<(), OpError> {
    if range.revision == 0 {
        Ok(())
    } else if range.revision > store.revision() {
        Err(OpError::FutureRevision)
    } else if range.revision < store.compacted() {
        Err(OpError::Compacted)
    } else {
        Ok(())
    }
}

/// Executes a read-only transaction.
pub(crate) fn read<S: RevisionStore>(
    store: &Store<S>,
    txn: &Txn,
) -> Result<TxnOutcome, StoreFailure<S::Error>> {
    let path = choose_path(store, txn)?;
    check_each_op(txn, &path, &mut |op| match op {
        Op::Range(range) => check_range(store, range),
        _ => Ok(()),
    })?;
    let mut outcome = read_ops(store, txn, &path)?;
    outcome.revision = store.revision();
    Ok(outcome)
}

fn read_ops<S: RevisionStore>(
    store: &Store<S>,
    txn: &Txn,
    path: &BranchPath,
) -> Result<TxnOutcome, StoreFailure<S::Error>> {
    let mut outcome = TxnOutcome {
        succeeded: path.succeeded,
        ..TxnOutcome::default()
    };
    for (op, nested_path) in ops_with_paths(txn, path) {
        let reply = match (op, nested_path) {
            (Op::Range(range), _) => OpReply::Range(store.range(range)?),
            (Op::Txn(txn), Some(path)) => OpReply::Txn(read_ops(store, txn, path)?),
            _ => unreachable!("a reading transaction has no other operation"),
        };
        outcome.replies.push(reply);
    }
    Ok(outcome)
}

impl<S: RevisionStore> Writer<'_, S> {
    /// Executes a transaction that may write.
    pub(crate) fn txn(&mut self, txn: &Txn) -> Result<TxnOutcome, StoreFailure<S::Error>> {
        let path = choose_path(self.store, txn)?;
        self.validate_ops(txn, &path)?;
        let mut outcome = self.run(txn, &path)?;
        outcome.revision = self.visible_revision();
        Ok(outcome)
    }

    /// Finds every refusal on the chosen path before anything is written.
    fn validate_ops(&self, txn: &Txn, path: &BranchPath) -> Result<(), OpError> {
        // Writes and reads are validated in separate passes, so a write's error takes precedence.
        check_each_op(txn, path, &mut |op| match op {
            Op::Put(put) => {
                // Such a put keeps the current value or lease of the key, so the key must exist.
                let needs_existing_key = put.ignore_value || put.ignore_lease;
                if needs_existing_key && self.store.index().get(&put.key).is_none() {
                    return Err(OpError::KeyNotFound);
                }
                check::key_size(&put.key)?;
                self.check_lease(put.lease)
            }
            // The request left this operation empty. etcd reports that as "key not found".
            Op::Unset => Err(OpError::KeyNotFound),
            _ => Ok(()),
        })?;
        check_each_op(txn, path, &mut |op| match op {
            Op::Range(range) => check_range(self.store, range),
            _ => Ok(()),
        })
    }

    /// Returns the revision that a range in this transaction reads at. The range sees the transaction's
    /// earlier writes.
    fn read_revision(&self) -> i64 {
        if planted::is(Bug::ReadsPast) {
            self.store.revision()
        } else {
            self.visible_revision()
        }
    }

    #[cfg(feature = "planted-bugs")]
    fn has_late_compares_bug(&self) -> bool {
        self.store.planted() == Some(crate::faulty::PlantedBug::LateCompares)
    }

    fn run(&mut self, txn: &Txn, path: &BranchPath) -> Result<TxnOutcome, StoreFailure<S::Error>> {
        let mut outcome = TxnOutcome {
            succeeded: path.succeeded,
            ..TxnOutcome::default()
        };
        for (op, nested_path) in ops_with_paths(txn, path) {
            let reply = match (op, nested_path) {
                (Op::Range(range), _) => OpReply::Range(self.store.range_at(range, self.read_revision())?),
                (Op::Put(put), _) => OpReply::Put(self.put(put)?),
                (Op::Delete(delete), _) => OpReply::Delete(self.delete(delete)?),
                #[cfg(feature = "planted-bugs")]
                (Op::Txn(txn), _) if self.has_late_compares_bug() => {
                    let path = choose_path(self.store, txn)?;
                    OpReply::Txn(self.run(txn, &path)?)
                }
                (Op::Txn(txn), Some(path)) => OpReply::Txn(self.run(txn, path)?),
                (Op::Txn(_), None) => unreachable!("every transaction on the path has a path"),
                // Unreachable in practice: `validate_ops` has rejected an empty operation.
                (Op::Unset, _) => return Err(OpError::KeyNotFound.into()),
            };
            outcome.replies.push(reply);
        }
        Ok(outcome)
    }
}
