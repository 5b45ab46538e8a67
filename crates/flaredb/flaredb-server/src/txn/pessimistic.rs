//! Handlers for `PessimisticLock` and `PessimisticRollback`. In the Raft log, they are `Claim` and `Unclaim`.
//!
//! A *forced* lock (`WakeUpModeForceLock`, TiKV's fair locking) is taken even if another transaction has
//! committed the key after the request's `for_update_ts`.

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb::{self as kv, write_conflict::Reason};
use flaredb_core::access::Access;
use flaredb_core::keys::Mode;
use flaredb_core::region::Region;
use flaredb_core::txn::{LockKind, PessimisticLock};

use super::replica::LocalReplica;
use super::{admit_keys, check_same_keyspace, propose_txn};
use crate::mvcc::Mvcc;
use crate::store::{Refusal, Store};
use crate::txn_record::{PessimisticRollback, TxnAction, TxnOutcome};
use crate::{decide, lock_wait, waiters};

/// Maximum total key size in one log entry when rolling back all of a transaction's locks.
const MAX_ROLLBACK_BYTES: usize = 256 << 10;
/// Maximum number of write conflicts that a forced lock overrides before it reports one.
const MAX_CONFLICTS: usize = 8;

/// Acquires pessimistic locks, waiting for other holders until the request's timeout.
///
/// The outcome has the `for_update_ts` of the lock that was written. A forced lock raises it to the commit
/// timestamp of the conflicting write.
pub(crate) async fn pessimistic_lock(
    store: &Store,
    access: &Access,
    request: &kv::PessimisticLockRequest,
) -> Result<TxnOutcome, Refusal> {
    let keys: Vec<Bytes> = request.mutations.iter().map(|m| m.key.clone()).collect();
    let region = admit_keys(store, access, request.context.as_ref(), &keys)?;
    check_same_keyspace(&region, [&request.primary_lock])?;

    // The positions in `keys` of the keys that must not exist.
    let mut must_be_absent = Vec::new();
    for (mutation, index) in request.mutations.iter().zip(0u32..) {
        if mutation.op() == kv::Op::Insert || mutation.assertion() == kv::Assertion::NotExist {
            must_be_absent.push(index);
        }
    }
    let lock_command = PessimisticLock {
        must_be_absent,
        keys,
        primary: request.primary_lock.clone(),
        start_ts: request.start_version,
        ttl_ms: request.lock_ttl,
        for_update_ts: request.for_update_ts,
        min_commit_ts: request.min_commit_ts,
        only_existing: request.lock_only_if_exists,
    };

    let deadline = lock_wait::deadline(request.wait_timeout);
    loop {
        let mut outcome = propose_txn(store, &region, TxnAction::Claim(lock_command.clone())).await?;
        if request.wake_up_mode() == kv::PessimisticLockWakeUpMode::WakeUpModeForceLock {
            outcome = force_lock(store, &region, lock_command.clone(), outcome).await?;
        }
        waiters::detect_deadlock(store, request, &mut outcome).await;
        let should_retry = lock_wait::wait(store, &outcome.errors, deadline).await?;
        if !should_retry {
            return Ok(outcome);
        }
    }
}

/// Forces the lock on one key, given the `outcome` of the first attempt. After each write conflict, retries
/// with the conflict's commit timestamp as `for_update_ts`. Any other outcome is returned unchanged.
async fn force_lock(
    store: &Store,
    region: &Region,
    mut lock_command: PessimisticLock,
    mut outcome: TxnOutcome,
) -> Result<TxnOutcome, Refusal> {
    for _ in 0..MAX_CONFLICTS {
        let Some(conflict) = outcome.errors.first().and_then(|error| error.conflict.as_ref()) else {
            break;
        };
        if conflict.reason() != Reason::PessimisticRetry {
            break;
        }
        lock_command.for_update_ts = conflict.conflict_commit_ts;
        let retried =
            decide::retry_forced_lock(&LocalReplica { store, region }, lock_command.clone()).await?;
        // The retry saw the key at a later timestamp than the client's. Whether the key exists may differ
        // between the two, so a result that depends on it is discarded, and the conflict is reported instead.
        let wrote_no_lock = retried.lock_for_update_ts() == 0;
        let skipped_missing_key = retried.errors.is_empty() && wrote_no_lock;
        let refused_existing_key = retried.errors.iter().any(|error| error.already_exist.is_some());
        if skipped_missing_key || refused_existing_key {
            break;
        }
        outcome = retried;
    }
    Ok(outcome)
}

/// Releases pessimistic locks. A request without keys releases all of the transaction's pessimistic locks in
/// the region.
pub(crate) async fn pessimistic_rollback(
    store: &Store,
    access: &Access,
    request: kv::PessimisticRollbackRequest,
) -> Result<TxnOutcome, Refusal> {
    let context = request.context.as_ref();
    let start_ts = request.start_version;
    let for_update_ts = request.for_update_ts;
    let release = |keys| {
        TxnAction::Unclaim(PessimisticRollback {
            keys,
            start_ts,
            for_update_ts,
        })
    };
    if !request.keys.is_empty() {
        let region = admit_keys(store, access, context, &request.keys)?;
        return propose_txn(store, &region, release(request.keys)).await;
    }

    // Find the transaction's locks in a snapshot, and release them in batches of limited size.
    let view = store.read_view(context, access, Mode::Txn).await?;
    let mut scan_from = view.region.start.to_vec();
    loop {
        let mut keys = Vec::new();
        let mut key_bytes = 0;
        // The scan continues while the closure returns true.
        Mvcc::new(&store.tables, &view.snapshot).locks(&scan_from, &view.region.end, |key, lock| {
            if lock.start_ts == start_ts && lock.kind() == LockKind::Pessimistic {
                key_bytes += key.len();
                keys.push(key);
            }
            key_bytes < MAX_ROLLBACK_BYTES
        })?;
        let Some(last) = keys.last() else {
            return Ok(TxnOutcome::default());
        };

        // Appending a zero byte gives the smallest key after `last`.
        scan_from = last.to_vec();
        scan_from.push(0);
        propose_txn(store, &view.region, release(keys)).await?;
    }
}
