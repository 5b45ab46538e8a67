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
fn answer<T: Refused>(
    outcome: Result<TxnOutcome, Refusal>,
    make: impl FnOnce(TxnOutcome) -> T,
    refused: impl FnOnce(flaredb_client::wire::errorpb::Error) -> T,
) -> Result<T, Status> {
    match outcome {
        Ok(outcome) => Ok(make(outcome)),
        Err(Refusal::Region(error)) => Ok(refused(*error)),
        Err(Refusal::Full(why)) => Ok(T::refused(why)),
        Err(Refusal::Status(status)) => Err(status),
    }
}

fn first(outcome: &mut TxnOutcome) -> Option<kv::KeyError> {
    (!outcome.errors.is_empty()).then(|| outcome.errors.remove(0))
}

/// Expands to a closure that builds a response containing only a region error.
macro_rules! refused {
    ($kind:ident) => {
        |error| kv::$kind {
            region_error: Some(error),
            ..Default::default()
        }
    };
}

type Answered<T> = Result<T, Status>;

pub(crate) async fn prewrite(
    store: &Store,
    access: &Access,
    request: kv::PrewriteRequest,
) -> Answered<kv::PrewriteResponse> {
    let done = txn::prewrite(store, access, request).await;
    let make = |outcome: TxnOutcome| kv::PrewriteResponse {
        one_pc_commit_ts: if outcome.errors.is_empty() {
            outcome.commit_ts
        } else {
            0
        },
        errors: outcome.errors,
        min_commit_ts: outcome.number,
        ..Default::default()
    };
    answer(done, make, refused!(PrewriteResponse))
}

pub(crate) async fn claim(
    store: &Store,
    access: &Access,
    request: kv::PessimisticLockRequest,
) -> Answered<kv::PessimisticLockResponse> {
    let values = request.return_values;
    let existence = request.check_existence;
    let done = txn::claim(store, access, &request).await;
    let make = |outcome: TxnOutcome| {
        if request.wake_up_mode() == kv::PessimisticLockWakeUpMode::WakeUpModeForceLock {
            return forced_lock(&request, outcome);
        }
        let told = outcome.errors.is_empty() && (values || existence);
        let found = outcome.values.iter().map(|v| v.value.clone());
        kv::PessimisticLockResponse {
            values: if told && values {
                found.clone().map(Option::unwrap_or_default).collect()
            } else {
                Vec::new()
            },
            not_founds: if told {
                found.map(|v| v.is_none()).collect()
            } else {
                Vec::new()
            },
            errors: outcome.errors,
            ..Default::default()
        }
    };
    answer(done, make, refused!(PessimisticLockResponse))
}

/// Builds the response for `WakeUpModeForceLock`, in which the key is locked even if it has a newer version.
fn forced_lock(request: &kv::PessimisticLockRequest, outcome: TxnOutcome) -> kv::PessimisticLockResponse {
    let value = outcome.values.into_iter().find_map(|found| found.value);
    let mut result = kv::PessimisticLockKeyResult {
        existence: value.is_some(),
        ..Default::default()
    };
    if !outcome.errors.is_empty() {
        result.set_type(kv::PessimisticLockKeyResultType::LockResultFailed);
    } else if outcome.number > request.for_update_ts {
        result.set_type(kv::PessimisticLockKeyResultType::LockResultLockedWithConflict);
        result.locked_with_conflict_ts = outcome.number;
    }
    if request.return_values || result.locked_with_conflict_ts > 0 {
        result.value = value.unwrap_or_default();
    }
    kv::PessimisticLockResponse {
        results: vec![result],
        errors: outcome.errors,
        ..Default::default()
    }
}

pub(crate) async fn unclaim(
    store: &Store,
    access: &Access,
    request: kv::PessimisticRollbackRequest,
) -> Answered<kv::PessimisticRollbackResponse> {
    let done = txn::unclaim(store, access, request).await;
    let make = |outcome: TxnOutcome| kv::PessimisticRollbackResponse {
        errors: outcome.errors,
        ..Default::default()
    };
    answer(done, make, refused!(PessimisticRollbackResponse))
}

pub(crate) async fn commit(
    store: &Store,
    access: &Access,
    request: kv::CommitRequest,
) -> Answered<kv::CommitResponse> {
    let done = txn::commit(store, access, request).await;
    let make = |mut outcome: TxnOutcome| {
        let error = first(&mut outcome);
        kv::CommitResponse {
            commit_version: if error.is_none() { outcome.commit_ts } else { 0 },
            error,
            ..Default::default()
        }
    };
    answer(done, make, refused!(CommitResponse))
}

pub(crate) async fn rollback(
    store: &Store,
    access: &Access,
    request: kv::BatchRollbackRequest,
) -> Answered<kv::BatchRollbackResponse> {
    let done = txn::rollback(store, access, request).await;
    let make = |mut outcome: TxnOutcome| kv::BatchRollbackResponse {
        error: first(&mut outcome),
        ..Default::default()
    };
    answer(done, make, refused!(BatchRollbackResponse))
}

pub(crate) async fn cleanup(
    store: &Store,
    access: &Access,
    request: kv::CleanupRequest,
) -> Answered<kv::CleanupResponse> {
    let done = txn::cleanup(store, access, request).await;
    let make = |mut outcome: TxnOutcome| kv::CleanupResponse {
        error: first(&mut outcome),
        commit_version: outcome.commit_ts,
        ..Default::default()
    };
    answer(done, make, refused!(CleanupResponse))
}

pub(crate) async fn heart_beat(
    store: &Store,
    access: &Access,
    request: kv::TxnHeartBeatRequest,
) -> Answered<kv::TxnHeartBeatResponse> {
    let done = txn::heart_beat(store, access, request).await;
    let make = |mut outcome: TxnOutcome| kv::TxnHeartBeatResponse {
        error: first(&mut outcome),
        lock_ttl: outcome.number,
        ..Default::default()
    };
    answer(done, make, refused!(TxnHeartBeatResponse))
}

pub(crate) async fn check_status(
    store: &Store,
    access: &Access,
    request: kv::CheckTxnStatusRequest,
) -> Answered<kv::CheckTxnStatusResponse> {
    let done = txn::check_status(store, access, request).await;
    let make = |mut outcome: TxnOutcome| kv::CheckTxnStatusResponse {
        error: first(&mut outcome),
        lock_ttl: outcome.number,
        commit_version: outcome.commit_ts,
        action: outcome.action,
        lock_info: outcome.locks.into_iter().next(),
        ..Default::default()
    };
    answer(done, make, refused!(CheckTxnStatusResponse))
}

pub(crate) async fn check_secondaries(
    store: &Store,
    access: &Access,
    request: kv::CheckSecondaryLocksRequest,
) -> Answered<kv::CheckSecondaryLocksResponse> {
    let done = txn::check_secondaries(store, access, request).await;
    let make = |mut outcome: TxnOutcome| kv::CheckSecondaryLocksResponse {
        error: first(&mut outcome),
        locks: outcome.locks,
        commit_ts: outcome.commit_ts,
        ..Default::default()
    };
    answer(done, make, refused!(CheckSecondaryLocksResponse))
}

pub(crate) async fn resolve(
    store: &Store,
    access: &Access,
    request: kv::ResolveLockRequest,
) -> Answered<kv::ResolveLockResponse> {
    let done = txn::resolve(store, access, request).await;
    let make = |mut outcome: TxnOutcome| kv::ResolveLockResponse {
        error: first(&mut outcome),
        ..Default::default()
    };
    answer(done, make, refused!(ResolveLockResponse))
}
