//! The handler for `Prewrite`. It writes the locks, checks the client's assertions while they are held, and
//! completes an *early commit*, which is a one-phase or async commit.
//!
//! An *unchecked* key is one for which the client asks to skip the conflict check. `Claim` and `Unclaim` are
//! the log commands that take and release pessimistic locks.

use std::collections::BTreeSet;

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb::{
    self as kv, prewrite_request::PessimisticAction, write_conflict::Reason,
};
use flaredb_core::access::Access;
use flaredb_core::keys::Mode;
use flaredb_core::region::Region;
use flaredb_core::txn::{self, KeyError, Mutation, Op, PessimisticLock, Prewrite, Reader, WriteKind};
use tonic::Status;

use super::{LocalReplica, check_same_keyspace, execute, propose_txn};
use crate::decide::Replica;
use crate::early_commit::EarlyCommit;
use crate::mvcc::Mvcc;
use crate::store::{Refusal, Store, check_write_size};
use crate::tables::StorageError;
use crate::txn_apply::error_to_wire;
use crate::txn_record::{PessimisticRollback, Rollback, TxnAction, TxnOutcome};

/// Maximum number of prewrite attempts for one request, when other transactions keep writing its unchecked
/// keys.
const MAX_ATTEMPTS: usize = 4;

/// Returns the check that the client requests for the mutation at `index`, if it names a known one.
fn pessimistic_action(request: &kv::PrewriteRequest, index: usize) -> Option<PessimisticAction> {
    let action = *request.pessimistic_actions.get(index)?;
    PessimisticAction::try_from(action).ok()
}

fn convert_mutations(request: &kv::PrewriteRequest) -> Result<Vec<Mutation>, Status> {
    let convert = |(index, mutation): (usize, &kv::Mutation)| {
        let op = match mutation.op() {
            kv::Op::Put => Op::Put,
            kv::Op::Del => Op::Delete,
            kv::Op::Lock => Op::Lock,
            kv::Op::Insert => Op::Insert,
            kv::Op::CheckNotExists => Op::CheckAbsent,
            other => {
                let message = format!("a prewrite with the operation {other:?} is not supported");
                return Err(Status::invalid_argument(message));
            }
        };
        Ok(Mutation {
            op: op.into(),
            key: mutation.key.clone(),
            value: mutation.value.clone(),
            has_pessimistic_lock: pessimistic_action(request, index)
                == Some(PessimisticAction::DoPessimisticCheck),
        })
    };
    request.mutations.iter().enumerate().map(convert).collect()
}

pub(crate) async fn prewrite(
    store: &Store,
    access: &Access,
    request: kv::PrewriteRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Txn)?;
    let deciding_keys = std::iter::once(&request.primary_lock).chain(&request.secondaries);
    check_same_keyspace(&region, deciding_keys)?;
    let mutations = convert_mutations(&request)?;
    store.check_keys(&region, mutations.iter().map(|m| &m.key))?;
    check_write_size(&region, mutations.iter().map(|m| m.value.len()).sum())?;
    if mutations.iter().any(|m| matches!(m.op(), Op::Put | Op::Insert)) {
        store.rules.check_size_quota(&region, access)?;
    }

    // The prewrite replaces the transaction's pessimistic lock on the primary key. Heartbeats and readers may
    // have raised that lock's TTL and minimum commit timestamp, and the new lock must not lower them.
    let mut ttl_ms = request.lock_ttl;
    let mut min_commit_ts = request.min_commit_ts;
    let primary_key = &request.primary_lock;
    let is_primary_locked = mutations
        .iter()
        .any(|m| m.has_pessimistic_lock && m.key == *primary_key);
    if is_primary_locked
        && let Some(lock) = store.read_applied(|mvcc| mvcc.lock(primary_key))?
        && lock.start_ts == request.start_version
    {
        ttl_ms = ttl_ms.max(lock.ttl_ms);
        min_commit_ts = min_commit_ts.max(lock.min_commit_ts);
    }

    let prewrite = Prewrite {
        mutations,
        primary: request.primary_lock.clone(),
        start_ts: request.start_version,
        ttl_ms,
        for_update_ts: request.for_update_ts,
        min_commit_ts,
        txn_size: request.txn_size,
        // If the client allows both kinds of early commit, use one-phase commit. It needs no extra step to
        // fix the locks' commit timestamp, and it can fall back to a two-phase commit.
        async_commit: request.use_async_commit && !request.try_one_pc,
        secondaries: request.secondaries.clone(),
    };
    let early_commit = EarlyCommit::for_prewrite(&prewrite, request.try_one_pc, request.max_commit_ts);
    // Conditions are checked on the written locks, so the commit must wait for that.
    let one_round_commit = early_commit.as_ref().filter(|_| conditions(&request).is_empty());
    let mut outcome = write_locks(store, &region, &request, prewrite, one_round_commit).await?;
    if !outcome.errors.is_empty() || outcome.has_committed_early() {
        return Ok(outcome);
    }
    if let Some(violation) = roll_back_on_violation(store, &region, &request).await? {
        outcome.errors.push(violation);
        return Ok(outcome);
    }

    // The locks are in place. Only an early commit has more to do.
    let Some(early_commit) = early_commit else {
        return Ok(outcome);
    };
    let replica = LocalReplica {
        store,
        region: &region,
    };
    let now_ts = replica.timestamp().await?;
    let Some(action) = early_commit.action(now_ts) else {
        // A one-phase commit is past its `max_commit_ts`. The client falls back to a two-phase commit.
        return Ok(outcome);
    };
    let applied = propose_txn(store, &region, action).await?;
    Ok(early_commit.outcome(now_ts, applied))
}

/// Returns the keys for which a newer version is not a conflict. A pessimistic transaction protects them with
/// its locks on other keys.
fn unchecked_keys(request: &kv::PrewriteRequest) -> BTreeSet<&Bytes> {
    let is_optimistic = request.for_update_ts == 0;
    let mut unchecked = BTreeSet::new();
    for (index, mutation) in request.mutations.iter().enumerate() {
        let skips_check = if is_optimistic {
            request.skip_constraint_check
        } else {
            pessimistic_action(request, index) == Some(PessimisticAction::SkipPessimisticCheck)
        };
        if skips_check && mutation.op() != kv::Op::CheckNotExists {
            unchecked.insert(&mutation.key);
        }
    }
    unchecked
}

/// Returns the key of `error` if it is a write conflict on one of the `unchecked` keys.
fn ignorable_conflict_key(error: &kv::KeyError, unchecked: &BTreeSet<&Bytes>) -> Option<Bytes> {
    let conflict = error.conflict.as_ref()?;
    let is_ignorable = conflict.reason() == Reason::Optimistic && unchecked.contains(&conflict.key);
    is_ignorable.then(|| conflict.key.clone())
}

/// Proposes the prewrite.
///
/// The log's prewrite command has no way to skip a conflict check, but it does not check a key that the
/// transaction has locked. So if an unchecked key conflicts, this takes a temporary pessimistic lock on the
/// key and retries. Those locks are released if the prewrite fails.
async fn write_locks(
    store: &Store,
    region: &Region,
    request: &kv::PrewriteRequest,
    prewrite: Prewrite,
    early_commit: Option<&EarlyCommit>,
) -> Result<TxnOutcome, Refusal> {
    let unchecked = unchecked_keys(request);
    if unchecked.is_empty() {
        return execute(store, region, TxnAction::Prewrite(prewrite), early_commit).await;
    }

    // Choose the `for_update_ts` of the temporary locks. As in TiKV, a retried request may be stale, so it
    // must not overwrite versions newer than its own `for_update_ts`.
    let is_retry = request
        .context
        .as_ref()
        .is_some_and(|context| context.is_retry_request);
    let for_update_ts = if is_retry && request.for_update_ts > 0 {
        request.for_update_ts
    } else {
        // No version is newer than this, so the lock meets no write conflict.
        u64::MAX
    };
    let start_ts = prewrite.start_ts;
    let mut temporary_locks = Vec::new();
    let mut attempts = 0;
    let failure = loop {
        let mut outcome = execute(store, region, TxnAction::Prewrite(prewrite.clone()), early_commit).await?;
        attempts += 1;
        if outcome.errors.is_empty() {
            return Ok(outcome);
        }
        let conflicting_keys: Vec<Bytes> = outcome
            .errors
            .iter()
            .filter_map(|error| ignorable_conflict_key(error, &unchecked))
            .collect();
        let has_other_errors = conflicting_keys.len() < outcome.errors.len();
        if has_other_errors {
            // A retry would fail too. Report only the errors that cannot be ignored.
            outcome
                .errors
                .retain(|error| ignorable_conflict_key(error, &unchecked).is_none());
            break outcome;
        }
        if attempts == MAX_ATTEMPTS {
            break outcome;
        }

        temporary_locks.extend_from_slice(&conflicting_keys);
        let lock_command = PessimisticLock {
            keys: conflicting_keys,
            primary: prewrite.primary.clone(),
            start_ts,
            ttl_ms: prewrite.ttl_ms,
            for_update_ts,
            ..PessimisticLock::default()
        };
        // If locking fails, the next prewrite reports the reason.
        propose_txn(store, region, TxnAction::Claim(lock_command)).await?;
    };

    if !temporary_locks.is_empty() {
        let release = PessimisticRollback {
            keys: temporary_locks,
            start_ts,
            for_update_ts,
        };
        propose_txn(store, region, TxnAction::Unclaim(release)).await?;
    }
    Ok(failure)
}

/// What a request requires of one key.
enum Condition {
    /// A `for_update_ts` constraint: no transaction has committed the key after this timestamp.
    UnchangedAfter(u64),
    /// The key exists, or does not exist, as its mutation asserts.
    Assertion,
}

/// Returns the request's conditions, each with the mutation of its key: first the constraints, then the
/// assertions.
fn conditions(request: &kv::PrewriteRequest) -> Vec<(&kv::Mutation, Condition)> {
    let mut conditions = Vec::new();
    for constraint in &request.for_update_ts_constraints {
        if let Some(mutation) = request.mutations.get(constraint.index as usize) {
            conditions.push((
                mutation,
                Condition::UnchangedAfter(constraint.expected_for_update_ts),
            ));
        }
    }
    if request.assertion_level() != kv::AssertionLevel::Off {
        for mutation in &request.mutations {
            if mutation.assertion() != kv::Assertion::None && mutation.op() != kv::Op::CheckNotExists {
                conditions.push((mutation, Condition::Assertion));
            }
        }
    }
    conditions
}

/// Returns the error for the first condition that does not hold. The keys are locked, so every attempt gets
/// the same result.
fn find_violation(
    mvcc: &Mvcc<'_>,
    request: &kv::PrewriteRequest,
) -> Result<Option<kv::KeyError>, StorageError> {
    let start_ts = request.start_version;
    for (mutation, condition) in conditions(request) {
        let key = mutation.key.clone();
        let is_still_locked = mvcc.lock(&key)?.is_some_and(|lock| lock.start_ts == start_ts);
        if !is_still_locked {
            // The lock was resolved in the meantime, so the transaction is already committed or rolled back.
            let is_committed = txn::committed_at(mvcc, &key, start_ts)?.is_some();
            if is_committed {
                return Ok(None);
            }
            return Ok(Some(error_to_wire(&KeyError::NoLock(key, start_ts))));
        }
        match condition {
            Condition::UnchangedAfter(ts) => {
                let is_changed = txn::changed_since(mvcc, &key, ts.saturating_add(1))?;
                if is_changed {
                    return Ok(Some(error_to_wire(&KeyError::PessimisticLockGone(key, start_ts))));
                }
            }
            Condition::Assertion => {
                if let Some(error) = assertion_error(mvcc, mutation, start_ts)? {
                    return Ok(Some(error));
                }
            }
        }
    }
    Ok(None)
}

/// Returns an error if the key's newest version contradicts the mutation's assertion.
fn assertion_error(
    mvcc: &Mvcc<'_>,
    mutation: &kv::Mutation,
    start_ts: u64,
) -> Result<Option<kv::KeyError>, StorageError> {
    let last_change = txn::last_change(mvcc, &mutation.key, u64::MAX)?;
    let exists = last_change
        .as_ref()
        .is_some_and(|(_, write)| write.kind() == WriteKind::Put);
    let must_exist = mutation.assertion() == kv::Assertion::Exist;
    if exists == must_exist {
        return Ok(None);
    }
    let (existing_commit_ts, existing_start_ts) =
        last_change.map_or((0, 0), |(commit_ts, write)| (commit_ts, write.start_ts));
    let failed = kv::AssertionFailed {
        start_ts,
        key: mutation.key.clone(),
        assertion: mutation.assertion,
        existing_start_ts,
        existing_commit_ts,
    };
    Ok(Some(kv::KeyError {
        assertion_failed: Some(failed),
        ..Default::default()
    }))
}

/// Checks the request's conditions in the region's current state. If a condition does not hold, rolls the
/// request's keys back and returns the error.
async fn roll_back_on_violation(
    store: &Store,
    region: &Region,
    request: &kv::PrewriteRequest,
) -> Result<Option<kv::KeyError>, Refusal> {
    if request.assertion_level() == kv::AssertionLevel::Off && request.for_update_ts_constraints.is_empty() {
        return Ok(None);
    }
    let violation = {
        let view = store.snapshot_of(region)?;
        find_violation(&Mvcc::new(&store.tables, &view.snapshot), request)?
    };
    if violation.is_some() {
        let rollback = Rollback {
            keys: request.mutations.iter().map(|m| m.key.clone()).collect(),
            start_ts: request.start_version,
        };
        propose_txn(store, region, TxnAction::Rollback(rollback)).await?;
    }
    Ok(violation)
}
