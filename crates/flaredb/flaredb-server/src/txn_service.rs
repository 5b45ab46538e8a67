//! Builds the responses of kvproto's transactional RPCs from the outcomes of [`crate::txn`].

use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use tonic::Status;

use crate::refused::Refused;
use crate::store::{Refusal, Store};
use crate::txn;
use crate::txn_record::TxnOutcome;

/// Converts a handler's result into a response of type `T`. A region error goes into the response's own field
/// for it.
fn to_response<T: Refused>(
    outcome: Result<TxnOutcome, Refusal>,
    on_success: impl FnOnce(TxnOutcome) -> T,
    on_region_error: impl FnOnce(flaredb_client::wire::errorpb::Error) -> T,
) -> Result<T, Status> {
    match outcome {
        Ok(outcome) => Ok(on_success(outcome)),
        Err(Refusal::Region(error)) => Ok(on_region_error(*error)),
        Err(Refusal::LimitReached(reason)) => Ok(T::refused(reason)),
        Err(Refusal::Status(status)) => Err(status),
    }
}

fn take_first_error(outcome: &mut TxnOutcome) -> Option<kv::KeyError> {
    if outcome.errors.is_empty() {
        return None;
    }
    Some(outcome.errors.remove(0))
}

/// Expands to a closure that builds a response containing only a region error.
macro_rules! region_error {
    ($kind:ident) => {
        |error| kv::$kind {
            region_error: Some(error),
            ..Default::default()
        }
    };
}

type ResponseResult<T> = Result<T, Status>;

pub(crate) async fn prewrite(
    store: &Store,
    access: &Access,
    request: kv::PrewriteRequest,
) -> ResponseResult<kv::PrewriteResponse> {
    let handler_result = txn::prewrite(store, access, request).await;
    let on_success = |outcome: TxnOutcome| kv::PrewriteResponse {
        // Only a successful one-phase commit has a commit timestamp to report.
        one_pc_commit_ts: if outcome.errors.is_empty() {
            outcome.commit_ts
        } else {
            0
        },
        min_commit_ts: outcome.min_commit_ts(),
        errors: outcome.errors,
        ..Default::default()
    };
    to_response(handler_result, on_success, region_error!(PrewriteResponse))
}

pub(crate) async fn pessimistic_lock(
    store: &Store,
    access: &Access,
    request: kv::PessimisticLockRequest,
) -> ResponseResult<kv::PessimisticLockResponse> {
    let handler_result = txn::pessimistic_lock(store, access, &request).await;
    let on_success = |outcome: TxnOutcome| {
        if request.wake_up_mode() == kv::PessimisticLockWakeUpMode::WakeUpModeForceLock {
            force_lock_response(&request, outcome)
        } else {
            normal_lock_response(&request, outcome)
        }
    };
    to_response(handler_result, on_success, region_error!(PessimisticLockResponse))
}

/// Builds the response for an ordinary pessimistic lock. On success, it says for each key whether the key
/// exists and what its value is, as far as the client asked for that.
fn normal_lock_response(
    request: &kv::PessimisticLockRequest,
    outcome: TxnOutcome,
) -> kv::PessimisticLockResponse {
    let reports_existence = outcome.errors.is_empty() && (request.return_values || request.check_existence);
    let mut values = Vec::new();
    let mut not_founds = Vec::new();
    if reports_existence {
        for entry in outcome.values {
            not_founds.push(entry.value.is_none());
            if request.return_values {
                values.push(entry.value.unwrap_or_default());
            }
        }
    }
    kv::PessimisticLockResponse {
        values,
        not_founds,
        errors: outcome.errors,
        ..Default::default()
    }
}

/// Builds the response for `WakeUpModeForceLock`, in which the key is locked even if it has a newer version.
fn force_lock_response(
    request: &kv::PessimisticLockRequest,
    outcome: TxnOutcome,
) -> kv::PessimisticLockResponse {
    // After a conflict, the lock's `for_update_ts` is the commit timestamp of the newer version.
    let lock_for_update_ts = outcome.lock_for_update_ts();
    let value = outcome.values.into_iter().find_map(|entry| entry.value);
    let mut result = kv::PessimisticLockKeyResult {
        existence: value.is_some(),
        ..Default::default()
    };
    if !outcome.errors.is_empty() {
        result.set_type(kv::PessimisticLockKeyResultType::LockResultFailed);
    } else if lock_for_update_ts > request.for_update_ts {
        result.set_type(kv::PessimisticLockKeyResultType::LockResultLockedWithConflict);
        result.locked_with_conflict_ts = lock_for_update_ts;
    }
    let is_locked_with_conflict = result.locked_with_conflict_ts > 0;
    if request.return_values || is_locked_with_conflict {
        result.value = value.unwrap_or_default();
    }
    kv::PessimisticLockResponse {
        results: vec![result],
        errors: outcome.errors,
        ..Default::default()
    }
}

pub(crate) async fn pessimistic_rollback(
    store: &Store,
    access: &Access,
    request: kv::PessimisticRollbackRequest,
) -> ResponseResult<kv::PessimisticRollbackResponse> {
    let handler_result = txn::pessimistic_rollback(store, access, request).await;
    let on_success = |outcome: TxnOutcome| kv::PessimisticRollbackResponse {
        errors: outcome.errors,
        ..Default::default()
    };
    to_response(
        handler_result,
        on_success,
        region_error!(PessimisticRollbackResponse),
    )
}

pub(crate) async fn commit(
    store: &Store,
    access: &Access,
    request: kv::CommitRequest,
) -> ResponseResult<kv::CommitResponse> {
    let handler_result = txn::commit(store, access, request).await;
    let on_success = |mut outcome: TxnOutcome| {
        let error = take_first_error(&mut outcome);
        kv::CommitResponse {
            commit_version: if error.is_none() { outcome.commit_ts } else { 0 },
            error,
            ..Default::default()
        }
    };
    to_response(handler_result, on_success, region_error!(CommitResponse))
}

pub(crate) async fn rollback(
    store: &Store,
    access: &Access,
    request: kv::BatchRollbackRequest,
) -> ResponseResult<kv::BatchRollbackResponse> {
    let handler_result = txn::rollback(store, access, request).await;
    let on_success = |mut outcome: TxnOutcome| kv::BatchRollbackResponse {
        error: take_first_error(&mut outcome),
        ..Default::default()
    };
    to_response(handler_result, on_success, region_error!(BatchRollbackResponse))
}

pub(crate) async fn cleanup(
    store: &Store,
    access: &Access,
    request: kv::CleanupRequest,
) -> ResponseResult<kv::CleanupResponse> {
    let handler_result = txn::cleanup(store, access, request).await;
    let on_success = |mut outcome: TxnOutcome| kv::CleanupResponse {
        error: take_first_error(&mut outcome),
        commit_version: outcome.commit_ts,
        ..Default::default()
    };
    to_response(handler_result, on_success, region_error!(CleanupResponse))
}

pub(crate) async fn heart_beat(
    store: &Store,
    access: &Access,
    request: kv::TxnHeartBeatRequest,
) -> ResponseResult<kv::TxnHeartBeatResponse> {
    let handler_result = txn::heart_beat(store, access, request).await;
    let on_success = |mut outcome: TxnOutcome| kv::TxnHeartBeatResponse {
        error: take_first_error(&mut outcome),
        lock_ttl: outcome.lock_ttl_ms(),
        ..Default::default()
    };
    to_response(handler_result, on_success, region_error!(TxnHeartBeatResponse))
}

pub(crate) async fn check_status(
    store: &Store,
    access: &Access,
    request: kv::CheckTxnStatusRequest,
) -> ResponseResult<kv::CheckTxnStatusResponse> {
    let handler_result = txn::check_status(store, access, request).await;
    let on_success = |mut outcome: TxnOutcome| kv::CheckTxnStatusResponse {
        error: take_first_error(&mut outcome),
        lock_ttl: outcome.lock_ttl_ms(),
        commit_version: outcome.commit_ts,
        action: outcome.action,
        lock_info: outcome.locks.into_iter().next(),
        ..Default::default()
    };
    to_response(handler_result, on_success, region_error!(CheckTxnStatusResponse))
}

pub(crate) async fn check_secondaries(
    store: &Store,
    access: &Access,
    request: kv::CheckSecondaryLocksRequest,
) -> ResponseResult<kv::CheckSecondaryLocksResponse> {
    let handler_result = txn::check_secondaries(store, access, request).await;
    let on_success = |mut outcome: TxnOutcome| kv::CheckSecondaryLocksResponse {
        error: take_first_error(&mut outcome),
        locks: outcome.locks,
        commit_ts: outcome.commit_ts,
        ..Default::default()
    };
    to_response(
        handler_result,
        on_success,
        region_error!(CheckSecondaryLocksResponse),
    )
}

pub(crate) async fn resolve(
    store: &Store,
    access: &Access,
    request: kv::ResolveLockRequest,
) -> ResponseResult<kv::ResolveLockResponse> {
    let handler_result = txn::resolve(store, access, request).await;
    let on_success = |mut outcome: TxnOutcome| kv::ResolveLockResponse {
        error: take_first_error(&mut outcome),
        ..Default::default()
    };
    to_response(handler_result, on_success, region_error!(ResolveLockResponse))
}
