//! The handler for `Prewrite`. It writes the locks, checks the client's assertions while they are held, and
//! completes a one-phase or async commit.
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

use super::{check_same_keyspace, propose_txn};
use crate::early_commit::EarlyCommit;
use crate::mvcc::Mvcc;
use crate::store::{Refusal, Store, check_write_size};
use crate::tables::StorageError;
use crate::txn_apply::error_to_wire;
use crate::txn_record::{PessimisticRollback, Rollback, TxnAction, TxnOutcome};

/// Maximum number of prewrite attempts for one request, when other transactions keep writing its unchecked
/// keys.
const MAX_ATTEMPTS: usize = 4;

fn pessimistic_action(request: &kv::PrewriteRequest, index: usize) -> Option<PessimisticAction> {
    (*request.pessimistic_actions.get(index)?).try_into().ok()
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
    check_same_keyspace(
        &region,
        std::iter::once(&request.primary_lock).chain(&request.secondaries),
    )?;
    let mutations = convert_mutations(&request)?;
    store.check_keys(&region, mutations.iter().map(|m| &m.key))?;
    check_write_size(&region, mutations.iter().map(|m| m.value.len()).sum())?;
    if mutations.iter().any(|m| matches!(m.op(), Op::Put | Op::Insert)) {
        store.rules.check_size_quota(&region, access)?;
    }
    // Heartbeats and readers may have raised the values in the primary's pessimistic lock.
    let locked_primary = mutations
        .iter()
        .find(|m| m.has_pessimistic_lock && m.key == request.primary_lock);
    let primary_lock = match locked_primary {
        Some(primary) => store.read_applied(|mvcc| mvcc.lock(&primary.key))?,
        None => None,
    };
    let primary_lock = primary_lock
        .filter(|lock| lock.start_ts == request.start_version)
        .unwrap_or_default();
    let prewrite = Prewrite {
        mutations,
        primary: request.primary_lock.clone(),
        start_ts: request.start_version,
        ttl_ms: request.lock_ttl.max(primary_lock.ttl_ms),
        for_update_ts: request.for_update_ts,
        min_commit_ts: request.min_commit_ts.max(primary_lock.min_commit_ts),
        txn_size: request.txn_size,
        // One-phase commit takes precedence. It needs no sealed locks, and its fallback is two-phase commit.
        async_commit: request.use_async_commit && !request.try_one_pc,
        secondaries: request.secondaries.clone(),
    };
    let early = EarlyCommit::for_prewrite(&prewrite, request.try_one_pc, request.max_commit_ts);
    let mut outcome = write_locks(store, &region, &request, prewrite).await?;
    if !outcome.errors.is_empty() {
        return Ok(outcome);
    }
    if let Some(violation) = roll_back_on_violation(store, &region, &request).await? {
        outcome.errors.push(violation);
        return Ok(outcome);
    }

    // The locks are in place. Only a one-phase or async commit has more to do.
    let Some(early) = early else {
        return Ok(outcome);
    };
    let now_ts = store.pd.timestamp().await;
    let now_ts = now_ts.map_err(|e| Status::unavailable(format!("no timestamp to commit with: {e}")))?;
    match early.action(now_ts) {
        Some(action) => {
            let applied = propose_txn(store, &region, action).await?;
            Ok(early.outcome(now_ts, applied))
        }
        // The client falls back to a two-phase commit.
        None => Ok(outcome),
    }
}

/// Returns the keys for which a newer version is not a conflict. A pessimistic transaction protects them with
/// its locks on other keys.
fn unchecked_keys(request: &kv::PrewriteRequest) -> BTreeSet<&Bytes> {
    let skips_check = |index| match request.for_update_ts {
        // An optimistic transaction has no `for_update_ts`.
        0 => request.skip_constraint_check,
        _ => pessimistic_action(request, index) == Some(PessimisticAction::SkipPessimisticCheck),
    };
    let mutations = request.mutations.iter().enumerate();
    let unchecked =
        mutations.filter(|(index, mutation)| skips_check(*index) && mutation.op() != kv::Op::CheckNotExists);
    unchecked.map(|(_, mutation)| &mutation.key).collect()
}

/// Proposes the prewrite.
///
/// The log's prewrite command checks every key that the transaction has not locked for conflicts. To skip
/// that check for an unchecked key that conflicts, this takes a pessimistic lock on the key and retries.
/// Those locks are released if the prewrite fails.
async fn write_locks(
    store: &Store,
    region: &Region,
    request: &kv::PrewriteRequest,
    prewrite: Prewrite,
) -> Result<TxnOutcome, Refusal> {
    let unchecked = unchecked_keys(request);
    if unchecked.is_empty() {
        return propose_txn(store, region, TxnAction::Prewrite(prewrite)).await;
    }
    let ignorable_conflict_key = |error: &kv::KeyError| {
        let conflict = error.conflict.as_ref()?;
        (conflict.reason() == Reason::Optimistic && unchecked.contains(&conflict.key))
            .then(|| conflict.key.clone())
    };
    // As in TiKV, a retried request may be stale, so it must not overwrite versions newer than its
    // `for_update_ts`.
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
    let mut locked = Vec::new();
    let mut attempts = 0;
    let failure = loop {
        let mut outcome = propose_txn(store, region, TxnAction::Prewrite(prewrite.clone())).await?;
        attempts += 1;
        let keys: Vec<Bytes> = outcome.errors.iter().filter_map(ignorable_conflict_key).collect();
        if outcome.errors.is_empty() {
            return Ok(outcome);
        } else if keys.len() < outcome.errors.len() {
            // Another error makes a retry pointless.
            outcome
                .errors
                .retain(|error| ignorable_conflict_key(error).is_none());
            break outcome;
        } else if attempts == MAX_ATTEMPTS {
            break outcome;
        }
        locked.extend_from_slice(&keys);
        let lock_command = PessimisticLock {
            keys,
            primary: prewrite.primary.clone(),
            start_ts,
            ttl_ms: prewrite.ttl_ms,
            for_update_ts,
            ..PessimisticLock::default()
        };
        // If locking fails, the next prewrite reports the reason.
        propose_txn(store, region, TxnAction::Claim(lock_command)).await?;
    };
    if !locked.is_empty() {
        propose_txn(
            store,
            region,
            TxnAction::Unclaim(PessimisticRollback {
                keys: locked,
                start_ts,
                for_update_ts,
            }),
        )
        .await?;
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

/// Returns the first assertion or `for_update_ts` constraint that does not hold. The keys are locked, so
/// every attempt gets the same result.
fn find_violation(
    mvcc: &Mvcc<'_>,
    request: &kv::PrewriteRequest,
) -> Result<Option<kv::KeyError>, StorageError> {
    let start_ts = request.start_version;
    let checks_assertions = request.assertion_level() != kv::AssertionLevel::Off;
    let asserted = request.mutations.iter().filter(|m| {
        checks_assertions && m.assertion() != kv::Assertion::None && m.op() != kv::Op::CheckNotExists
    });

    let constrained = request.for_update_ts_constraints.iter().filter_map(|constraint| {
        let mutation = request.mutations.get(constraint.index as usize)?;
        Some((
            mutation,
            Condition::UnchangedAfter(constraint.expected_for_update_ts),
        ))
    });
    let conditions = constrained.chain(asserted.map(|mutation| (mutation, Condition::Assertion)));
    for (mutation, condition) in conditions {
        let key = mutation.key.clone();
        if mvcc.lock(&key)?.is_none_or(|lock| lock.start_ts != start_ts) {
            // The lock was resolved in the meantime, so the transaction's outcome is already decided.
            if txn::committed_at(mvcc, &key, start_ts)?.is_some() {
                return Ok(None);
            }
            return Ok(Some(error_to_wire(&KeyError::NoLock(key, start_ts))));
        }
        if let Condition::UnchangedAfter(ts) = condition {
            if txn::changed_since(mvcc, &key, ts.saturating_add(1))? {
                return Ok(Some(error_to_wire(&KeyError::PessimisticLockGone(key, start_ts))));
            }
            continue;
        }
        let last_change = txn::last_change(mvcc, &key, u64::MAX)?;
        let exists = last_change
            .as_ref()
            .is_some_and(|(_, write)| write.kind() == WriteKind::Put);
        let must_exist = mutation.assertion() == kv::Assertion::Exist;
        if exists != must_exist {
            let (existing_commit_ts, existing_start_ts) =
                last_change.map_or((0, 0), |(commit_ts, write)| (commit_ts, write.start_ts));
            let failed = kv::AssertionFailed {
                start_ts,
                key,
                assertion: mutation.assertion,
                existing_start_ts,
                existing_commit_ts,
            };
            return Ok(Some(kv::KeyError {
                assertion_failed: Some(failed),
                ..Default::default()
            }));
        }
    }
    Ok(None)
}

/// Checks the request's conditions in the region's current state, and rolls its keys back if one does not hold.
async fn roll_back_on_violation(
    store: &Store,
    region: &Region,
    request: &kv::PrewriteRequest,
) -> Result<Option<kv::KeyError>, Refusal> {
    if request.assertion_level() == kv::AssertionLevel::Off && request.for_update_ts_constraints.is_empty() {
        return Ok(None);
    }
    let error = find_violation(
        &Mvcc::new(&store.tables, &store.snapshot_of(region)?.snapshot),
        request,
    )?;
    if error.is_some() {
        let keys = request.mutations.iter().map(|m| m.key.clone()).collect();
        propose_txn(
            store,
            region,
            TxnAction::Rollback(Rollback {
                keys,
                start_ts: request.start_version,
            }),
        )
        .await?;
    }
    Ok(error)
}
