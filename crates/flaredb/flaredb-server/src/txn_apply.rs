//! Evaluates a transaction command by the rules of `flaredb_core::txn`. Either the leader does that under its
//! latches, or every replica does it while it applies the command (see [`crate::decide`]).
//!
//! `Claim` and `Unclaim` take and release pessimistic locks. `Seal` fixes the minimum commit timestamp of an
//! async commit's locks. An outcome's `number` holds a different value for each kind of command.
//!
//! `region.collected` is the timestamp up to which the region's old versions have been garbage-collected.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::region::Region;
use flaredb_core::txn::{
    self, Change, ConflictReason, KeyError, Lock, LockKind, LockView, Reader, StatusAction,
};

use crate::mvcc::Mvcc;
use crate::tables::StorageError;
use crate::txn_record::{Cleanup, Commit, OptionalValue, Resolve, TxnAction, TxnOutcome};

/// Maximum number of locks that one command resolves. Clients repeat the request until none are left.
const MAX_RESOLVED_LOCKS: usize = 65_536;

/// The changes that a command makes to the tables, and the outcome for its proposer.
type Evaluation = (Vec<Change>, TxnOutcome);

/// Returns the changes and the outcome of a command, or `None` if one of its keys is outside the region.
pub(crate) fn evaluate(
    mvcc: &Mvcc<'_>,
    region: &Region,
    action: &TxnAction,
) -> Result<Option<Evaluation>, StorageError> {
    if !keys_of(action).into_iter().all(|key| region.contains(key)) {
        return Ok(None);
    }
    // Records at or before the garbage-collected timestamp may be gone, so conflicts of a transaction that
    // old cannot be detected.
    if let Some(start_ts) = locking_start_ts(action)
        && start_ts <= region.collected
    {
        return Ok(Some(failed(too_old(region, start_ts))));
    }
    let evaluation = match action {
        TxnAction::Prewrite(request) => prewrite(mvcc, region, request)?,
        TxnAction::Commit(request) => commit(mvcc, region, request)?,
        TxnAction::Seal(request) => {
            match txn::seal(mvcc, &request.keys, request.start_ts, request.commit_ts)? {
                Ok((min_commit_ts, changes)) => succeeded_with_number(changes, min_commit_ts),
                Err(error) => failed(error),
            }
        }
        TxnAction::Rollback(request) => from_result(txn::rollback(mvcc, &request.keys, request.start_ts)?),
        TxnAction::Cleanup(request) => cleanup(mvcc, request)?,
        TxnAction::Claim(request) => pessimistic_lock(mvcc, request)?,
        TxnAction::Unclaim(request) => {
            let changes =
                txn::pessimistic_rollback(mvcc, &request.keys, request.start_ts, request.for_update_ts)?;
            succeeded(changes)
        }
        TxnAction::Resolve(request) => succeeded(resolve(mvcc, region, request)?),
        TxnAction::HeartBeat(request) => {
            match txn::heartbeat(mvcc, &request.primary, request.start_ts, request.ttl_ms)? {
                Ok((ttl_ms, changes)) => succeeded_with_number(changes, ttl_ms),
                Err(error) => failed(error),
            }
        }
        TxnAction::Check(request) => check_status(mvcc, request)?,
        TxnAction::Secondaries(request) => check_secondaries(mvcc, &request.keys, request.start_ts)?,
        // The state machine applies these itself, because they concern the whole region and not one
        // transaction's keys.
        TxnAction::Destroy(_) | TxnAction::Collect(_) => succeeded(Vec::new()),
    };
    Ok(Some(evaluation))
}

fn prewrite(mvcc: &Mvcc<'_>, region: &Region, request: &txn::Prewrite) -> Result<Evaluation, StorageError> {
    // For the previous release, a commit at the start timestamp is a conflict. All replicas must agree, so the
    // exact rule needs a decider, which only a finalized cluster has.
    let result = if region.decider.is_some() {
        txn::prewrite_with_conflicts_since(mvcc, request, request.start_ts.saturating_add(1))?
    } else {
        txn::prewrite(mvcc, request)?
    };
    Ok(match result {
        Ok(changes) => succeeded(changes),
        Err(errors) => failed_all(&errors),
    })
}

fn cleanup(mvcc: &Mvcc<'_>, request: &Cleanup) -> Result<Evaluation, StorageError> {
    match txn::cleanup(mvcc, &request.key, request.start_ts, request.now_ts)? {
        // For a cleanup, a committed transaction is a result and not an error.
        Err(KeyError::Committed(_, _, commit_ts)) => {
            let outcome = TxnOutcome {
                commit_ts,
                ..TxnOutcome::default()
            };
            Ok((Vec::new(), outcome))
        }
        result => Ok(from_result(result)),
    }
}

fn check_secondaries(mvcc: &Mvcc<'_>, keys: &[Bytes], start_ts: u64) -> Result<Evaluation, StorageError> {
    let secondaries = txn::check_secondaries(mvcc, keys, start_ts)?;
    let locks = secondaries
        .locks
        .iter()
        .map(|(key, lock)| lock_to_wire(key, lock));
    let outcome = TxnOutcome {
        locks: locks.collect(),
        commit_ts: secondaries.commit_ts,
        ..TxnOutcome::default()
    };
    Ok((secondaries.changes, outcome))
}

fn commit(mvcc: &Mvcc<'_>, region: &Region, request: &Commit) -> Result<Evaluation, StorageError> {
    let result = txn::commit(mvcc, &request.keys, request.start_ts, request.commit_ts)?;
    let (changes, mut outcome) = match result {
        // The transaction may have been committed and its record garbage-collected, so do not report it as
        // rolled back.
        Err(KeyError::NoLock(_, start_ts)) if start_ts <= region.collected => {
            failed(too_old(region, start_ts))
        }
        result => from_result(result),
    };
    // A repeated commit changes nothing and reports the original commit timestamp.
    let earlier_commit_ts = match request.keys.first() {
        Some(key) if changes.is_empty() => txn::committed_at(mvcc, key, request.start_ts)?,
        _ => None,
    };
    outcome.commit_ts = earlier_commit_ts.unwrap_or(request.commit_ts);
    Ok((changes, outcome))
}

fn pessimistic_lock(mvcc: &Mvcc<'_>, request: &txn::PessimisticLock) -> Result<Evaluation, StorageError> {
    let acquired = match txn::pessimistic_lock(mvcc, request)? {
        Ok(acquired) => acquired,
        Err(errors) => return Ok(failed_all(&errors)),
    };
    let values = acquired.values.into_iter().map(|value| OptionalValue { value });
    // 0 tells the proposer that no lock was written.
    let written_for_update_ts = match acquired.changes.first() {
        Some(Change::PutLock(_, lock)) => lock.for_update_ts,
        _ => 0,
    };
    let outcome = TxnOutcome {
        values: values.collect(),
        number: written_for_update_ts,
        ..TxnOutcome::default()
    };
    Ok((acquired.changes, outcome))
}

fn check_status(mvcc: &Mvcc<'_>, request: &txn::CheckStatus) -> Result<Evaluation, StorageError> {
    let status = match txn::check_status(mvcc, request)? {
        Ok(status) => status,
        Err(error) => return Ok(failed(error)),
    };
    let locks = status
        .lock
        .iter()
        .map(|lock| lock_to_wire(&request.primary, lock));
    let lock_ttl_ms = status.lock.as_ref().map_or(0, |lock| lock.ttl_ms);
    let outcome = TxnOutcome {
        number: lock_ttl_ms,
        locks: locks.collect(),
        action: action_to_wire(status.action).into(),
        commit_ts: status.commit_ts,
        ..TxnOutcome::default()
    };
    Ok((status.changes, outcome))
}

pub(crate) fn keys_of(action: &TxnAction) -> Vec<&Bytes> {
    match action {
        TxnAction::Prewrite(request) => request.mutations.iter().map(|m| &m.key).collect(),
        TxnAction::Commit(request) | TxnAction::Seal(request) => request.keys.iter().collect(),
        TxnAction::Rollback(request) | TxnAction::Secondaries(request) => request.keys.iter().collect(),
        TxnAction::Cleanup(request) => vec![&request.key],
        TxnAction::Claim(request) => request.keys.iter().collect(),
        TxnAction::Unclaim(request) => request.keys.iter().collect(),
        TxnAction::Resolve(request) => request.keys.iter().collect(),
        TxnAction::HeartBeat(request) => vec![&request.primary],
        TxnAction::Check(request) => vec![&request.primary],
        TxnAction::Destroy(_) | TxnAction::Collect(_) => Vec::new(),
    }
}

/// Returns the transaction's start timestamp if the command can create its first locks.
fn locking_start_ts(action: &TxnAction) -> Option<u64> {
    match action {
        TxnAction::Prewrite(request) => Some(request.start_ts),
        TxnAction::Claim(request) => Some(request.start_ts),
        _ => None,
    }
}

/// Returns the error for a timestamp whose versions have already been garbage-collected.
pub(crate) fn too_old(region: &Region, ts: u64) -> KeyError {
    KeyError::TooOld {
        ts,
        collected: region.collected,
    }
}

fn from_result(result: Result<Vec<Change>, KeyError>) -> Evaluation {
    match result {
        Ok(changes) => succeeded(changes),
        Err(error) => failed(error),
    }
}

fn succeeded(changes: Vec<Change>) -> Evaluation {
    (changes, TxnOutcome::default())
}

fn succeeded_with_number(changes: Vec<Change>, number: u64) -> Evaluation {
    let outcome = TxnOutcome {
        number,
        ..TxnOutcome::default()
    };
    (changes, outcome)
}

fn failed(error: KeyError) -> Evaluation {
    failed_all(&[error])
}

fn failed_all(errors: &[KeyError]) -> Evaluation {
    let outcome = TxnOutcome {
        errors: errors.iter().map(error_to_wire).collect(),
        ..TxnOutcome::default()
    };
    (Vec::new(), outcome)
}

/// Commits or rolls back the listed transactions' locks on the given keys, or in the whole region if there
/// are no keys.
fn resolve(mvcc: &Mvcc<'_>, region: &Region, request: &Resolve) -> Result<Vec<Change>, StorageError> {
    // Returns `None` for a transaction that is not listed, and 0 for one that was rolled back.
    let commit_ts_of = |start_ts: u64| {
        let decision = request
            .decisions
            .iter()
            .find(|decision| decision.start_ts == start_ts);
        decision.map(|decision| decision.commit_ts)
    };
    let mut locked: Vec<(Bytes, Lock)> = Vec::new();
    if request.keys.is_empty() {
        // The scan continues while the closure returns true.
        mvcc.locks(&region.start, &region.end, |key, lock| {
            if commit_ts_of(lock.start_ts).is_some() {
                locked.push((key, lock));
            }
            locked.len() < MAX_RESOLVED_LOCKS
        })?;
    } else {
        for key in &request.keys {
            if let Some(lock) = mvcc.lock(key)? {
                locked.push((key.clone(), lock));
            }
        }
    }
    txn::resolve(mvcc, &locked, commit_ts_of)
}

fn action_to_wire(action: StatusAction) -> kv::Action {
    match action {
        StatusAction::None => kv::Action::NoAction,
        StatusAction::ExpiredRolledBack => kv::Action::TtlExpireRollback,
        StatusAction::AbsentRolledBack => kv::Action::LockNotExistRollback,
        StatusAction::MinCommitTsPushed => kv::Action::MinCommitTsPushed,
        StatusAction::ExpiredPessimisticLockRemoved => kv::Action::TtlExpirePessimisticRollback,
        StatusAction::AbsentUnchanged => kv::Action::LockNotExistDoNothing,
    }
}

pub(crate) fn lock_to_wire(key: &Bytes, lock: &LockView) -> kv::LockInfo {
    let kind = match lock.kind {
        LockKind::Put => kv::Op::Put,
        LockKind::Delete => kv::Op::Del,
        LockKind::Lock => kv::Op::Lock,
        LockKind::Pessimistic => kv::Op::PessimisticLock,
    };
    kv::LockInfo {
        primary_lock: lock.primary.clone(),
        lock_version: lock.start_ts,
        key: key.clone(),
        lock_ttl: lock.ttl_ms,
        txn_size: lock.txn_size,
        lock_type: kind.into(),
        lock_for_update_ts: lock.for_update_ts,
        min_commit_ts: lock.min_commit_ts,
        use_async_commit: lock.sealed,
        secondaries: lock.secondaries.clone(),
        ..Default::default()
    }
}

pub(crate) fn error_to_wire(error: &KeyError) -> kv::KeyError {
    let mut wire = kv::KeyError::default();
    match error {
        KeyError::Locked(key, lock) => wire.locked = Some(lock_to_wire(key, lock)),
        KeyError::Conflict {
            key,
            start_ts,
            other_start_ts,
            other_commit_ts,
            primary,
            reason,
        } => {
            let reason = match reason {
                ConflictReason::Optimistic => kv::write_conflict::Reason::Optimistic,
                ConflictReason::PessimisticRetry => kv::write_conflict::Reason::PessimisticRetry,
                ConflictReason::NewerThanRead => kv::write_conflict::Reason::RcCheckTs,
                ConflictReason::SelfRolledBack => kv::write_conflict::Reason::SelfRolledBack,
            };
            wire.conflict = Some(kv::WriteConflict {
                start_ts: *start_ts,
                conflict_ts: *other_start_ts,
                key: key.clone(),
                primary: primary.clone(),
                conflict_commit_ts: *other_commit_ts,
                reason: reason.into(),
            });
        }
        KeyError::Exists(key) => wire.already_exist = Some(kv::AlreadyExist { key: key.clone() }),
        KeyError::NoLock(key, _) => {
            // JuiceFS restarts a transaction only if the message contains TiKV's name for this error.
            wire.retryable =
                "the transaction holds no lock on the key: it was rolled back (TxnLockNotFound)".to_owned();
            wire.txn_lock_not_found = Some(kv::TxnLockNotFound { key: key.clone() });
        }
        KeyError::NoTxn(key, start_ts) => {
            wire.txn_not_found = Some(kv::TxnNotFound {
                start_ts: *start_ts,
                primary_key: key.clone(),
            });
        }
        KeyError::CommitTooEarly {
            key,
            start_ts,
            commit_ts,
            min_commit_ts,
        } => {
            wire.commit_ts_expired = Some(kv::CommitTsExpired {
                start_ts: *start_ts,
                attempted_commit_ts: *commit_ts,
                key: key.clone(),
                min_commit_ts: *min_commit_ts,
            });
        }
        KeyError::Committed(_, start_ts, commit_ts) => {
            wire.abort = format!("the transaction {start_ts} was already committed at {commit_ts}");
        }
        KeyError::NotPrimary(key, lock) => {
            wire.primary_mismatch = Some(kv::PrimaryMismatch {
                lock_info: Some(lock_to_wire(key, lock)),
            });
        }
        KeyError::TooOld { ts, collected } => {
            wire.abort = format!(
                "the timestamp {ts} is too old: versions up to {collected} were garbage-collected; start a new \
                 transaction, or raise the placement driver's gc_life_time_s"
            );
        }
        KeyError::PessimisticLockGone(_, start_ts) => {
            wire.abort =
                format!("the pessimistic lock of transaction {start_ts} is gone (PessimisticLockNotFound)");
        }
    }
    wire
}
