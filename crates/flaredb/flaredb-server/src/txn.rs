//! Handlers for the transactional RPCs that write through the Raft log.
//!
//! Until an upgrade is finalized, stores of different releases evaluate the same commands, so the meaning of a
//! command must not change. The leader implements newer kvproto features by combining several commands with
//! reads of keys that the transaction has locked.
//!
//! An async commit *seals* each lock after its prewrite, and is committed once all its locks are sealed.
//! kvproto shows a sealed lock as `use_async_commit`. Its requests call timestamps *versions*.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use flaredb_core::keys::{self, Mode};
use flaredb_core::region::Region;
use flaredb_core::tso::physical_ms;
use flaredb_core::txn::{CheckStatus, Reader};
use futures::stream::{self, StreamExt};
use tonic::Status;

use crate::decide;
use crate::early_commit::EarlyCommit;
use crate::lock_wait;
use crate::record::KeyRange;
use crate::session::ReadKeys;
use crate::store::{ReadView, Refusal, Store};
use crate::txn_record::{Cleanup, Commit, HeartBeat, Resolve, Rollback, TxnAction, TxnDecision, TxnOutcome};

mod pessimistic;
mod prewrite;
mod read;
mod replica;

pub(crate) use pessimistic::{pessimistic_lock, pessimistic_rollback};
pub(crate) use prewrite::prewrite;
pub(crate) use read::{batch_get, get, scan, scan_lock};
use replica::LocalReplica;

/// Maximum number of passes that [`destroy_range`] makes over the regions of a range.
const MAX_DESTROY_PASSES: usize = 64;
/// Delay after a pass in which a region had to be skipped.
const DESTROY_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of regions that are emptied concurrently.
const MAX_CONCURRENT_DESTROYS: usize = 256;

/// Runs a transaction command and waits until its changes are applied.
pub(crate) async fn propose_txn(
    store: &Store,
    region: &Region,
    action: TxnAction,
) -> Result<TxnOutcome, Refusal> {
    let early_commit = None;
    execute(store, region, action, early_commit).await
}

/// See [`decide::execute`]. The command may have released locks, so the requests that wait for those locks are
/// then woken.
async fn execute(
    store: &Store,
    region: &Region,
    action: TxnAction,
    early_commit: Option<&EarlyCommit>,
) -> Result<TxnOutcome, Refusal> {
    let releasing_txns = lock_wait::may_release(&action);
    let outcome = decide::execute(&LocalReplica { store, region }, action, early_commit).await?;
    store.waiters.releases.notify(&releasing_txns);
    Ok(outcome)
}

/// Returns a view for reading `keys` at `ts`; see [`decide::view_at`].
pub(crate) async fn view_at(
    store: &Store,
    region: &Region,
    ts: u64,
    keys: ReadKeys<'_>,
) -> Result<ReadView, Refusal> {
    decide::view_at(&LocalReplica { store, region }, ts, keys).await
}

/// Returns the request's region, if the store may serve it to this caller and it contains all `keys`.
fn admit_keys(
    store: &Store,
    access: &Access,
    context: Option<&kv::Context>,
    keys: &[Bytes],
) -> Result<Region, Refusal> {
    let region = store.admit(context, access, Mode::Txn)?;
    store.check_keys(&region, keys)?;
    Ok(region)
}

/// Fails unless the keys that decide a transaction's outcome (its primary key, and the secondary keys of an
/// async commit) are in the region's keyspace. Whoever resolves a lock must be able to look up those keys.
fn check_same_keyspace<'a>(
    region: &Region,
    deciding_keys: impl IntoIterator<Item = &'a Bytes>,
) -> Result<(), Status> {
    let region_keyspace = region.keyspace();
    for key in deciding_keys {
        if keys::keyspace_of(key).ok() != region_keyspace {
            return Err(Status::invalid_argument(
                "all keys of a transaction must be in the keyspace of its primary key",
            ));
        }
    }
    Ok(())
}

pub(crate) async fn commit(
    store: &Store,
    access: &Access,
    request: kv::CommitRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admit_keys(store, access, request.context.as_ref(), &request.keys)?;
    let action = TxnAction::Commit(Commit {
        keys: request.keys,
        start_ts: request.start_version,
        commit_ts: request.commit_version,
    });
    propose_txn(store, &region, action).await
}

pub(crate) async fn rollback(
    store: &Store,
    access: &Access,
    request: kv::BatchRollbackRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admit_keys(store, access, request.context.as_ref(), &request.keys)?;
    let action = TxnAction::Rollback(Rollback {
        keys: request.keys,
        start_ts: request.start_version,
    });
    propose_txn(store, &region, action).await
}

pub(crate) async fn cleanup(
    store: &Store,
    access: &Access,
    request: kv::CleanupRequest,
) -> Result<TxnOutcome, Refusal> {
    let key = std::slice::from_ref(&request.key);
    let region = admit_keys(store, access, request.context.as_ref(), key)?;
    let action = TxnAction::Cleanup(Cleanup {
        key: request.key,
        start_ts: request.start_version,
        now_ts: request.current_ts,
    });
    propose_txn(store, &region, action).await
}

/// Extends the TTL of a transaction's primary lock, and raises the lock's `min_commit_ts` if requested.
pub(crate) async fn heart_beat(
    store: &Store,
    access: &Access,
    request: kv::TxnHeartBeatRequest,
) -> Result<TxnOutcome, Refusal> {
    let primary = std::slice::from_ref(&request.primary_lock);
    let region = admit_keys(store, access, request.context.as_ref(), primary)?;
    let lock = store.read_applied(|mvcc| mvcc.lock(&request.primary_lock))?;
    // A lock whose `min_commit_ts` is 0 does not support raising it.
    let must_raise_min_commit_ts =
        lock.is_some_and(|lock| lock.min_commit_ts != 0 && lock.min_commit_ts < request.min_commit_ts);
    if must_raise_min_commit_ts {
        // The heartbeat command cannot do this, but a status check can: it raises `min_commit_ts` to just
        // above the caller's timestamp. So check as a reader just below the requested timestamp.
        let check = CheckStatus {
            primary: request.primary_lock.clone(),
            start_ts: request.start_version,
            caller_start_ts: request.min_commit_ts - 1,
            ..CheckStatus::default()
        };
        propose_txn(store, &region, TxnAction::Check(check)).await?;
    }
    let action = TxnAction::HeartBeat(HeartBeat {
        primary: request.primary_lock,
        start_ts: request.start_version,
        ttl_ms: request.advise_lock_ttl,
    });
    propose_txn(store, &region, action).await
}

pub(crate) async fn check_status(
    store: &Store,
    access: &Access,
    request: kv::CheckTxnStatusRequest,
) -> Result<TxnOutcome, Refusal> {
    let primary = std::slice::from_ref(&request.primary_key);
    let region = admit_keys(store, access, request.context.as_ref(), primary)?;
    let check = TxnAction::Check(CheckStatus {
        primary: request.primary_key.clone(),
        start_ts: request.lock_ts,
        caller_start_ts: request.caller_start_ts,
        now_ts: request.current_ts,
        roll_back_absent: request.rollback_if_not_exist,
        for_pessimistic: request.resolving_pessimistic_lock,
        verify_primary: request.verify_is_primary,
    });
    let status = propose_txn(store, &region, check.clone()).await?;

    // An expired lock that is sealed may belong to a committed transaction, so the check leaves it in place.
    // But `force_sync_commit` means that the caller has seen an unsealed lock of this transaction. The sealed
    // locks therefore do not commit it, and it must be rolled back here.
    let lock_ttl_ms = status.lock_ttl_ms();
    let is_expired =
        physical_ms(request.lock_ts).saturating_add(lock_ttl_ms) < physical_ms(request.current_ts);
    let is_sealed = status.locks.iter().any(|lock| lock.use_async_commit);
    let must_roll_back = request.force_sync_commit && is_expired && is_sealed;
    if !must_roll_back {
        return Ok(status);
    }

    let rollback = Rollback {
        keys: vec![request.primary_key],
        start_ts: request.lock_ts,
    };
    let mut outcome = propose_txn(store, &region, TxnAction::Rollback(rollback)).await?;
    if !outcome.errors.is_empty() {
        // The transaction was committed in the meantime, so return its new status.
        return propose_txn(store, &region, check).await;
    }
    outcome.set_action(kv::Action::TtlExpireRollback);
    Ok(outcome)
}

pub(crate) async fn check_secondaries(
    store: &Store,
    access: &Access,
    request: kv::CheckSecondaryLocksRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admit_keys(store, access, request.context.as_ref(), &request.keys)?;
    // The check needs the same arguments as a rollback, and so shares its message type. It rolls back only
    // the keys that the transaction has neither validly locked nor committed.
    let action = TxnAction::Secondaries(Rollback {
        keys: request.keys,
        start_ts: request.start_version,
    });
    propose_txn(store, &region, action).await
}

pub(crate) async fn resolve(
    store: &Store,
    access: &Access,
    request: kv::ResolveLockRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admit_keys(store, access, request.context.as_ref(), &request.keys)?;

    // A request can name one transaction in its own fields, and any number in `txn_infos`.
    let mut decisions = Vec::new();
    if request.start_version != 0 {
        decisions.push(TxnDecision {
            start_ts: request.start_version,
            commit_ts: request.commit_version,
        });
    }
    decisions.extend(request.txn_infos.iter().map(|info| TxnDecision {
        start_ts: info.txn,
        // kvproto's `status` is the commit timestamp, or 0 for a rollback.
        commit_ts: info.status,
    }));
    let action = TxnAction::Resolve(Resolve {
        decisions,
        keys: request.keys,
    });
    propose_txn(store, &region, action).await
}

pub(crate) async fn delete_range(
    store: &Store,
    access: &Access,
    request: &kv::DeleteRangeRequest,
) -> Result<(), Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Txn)?;
    let (start, end) = region.clip(&request.start_key, &request.end_key);
    // An empty `end` means that the range has no upper bound.
    let is_empty_range = !end.is_empty() && start >= end;
    if is_empty_range || request.notify_only {
        return Ok(());
    }
    propose_txn(store, &region, TxnAction::Destroy(KeyRange { start, end })).await?;
    Ok(())
}

/// Deletes all data in a range, in every region that has a replica here.
///
/// The request goes to every store and names no region. Each store handles all of its regions, whether or not
/// it leads them, so a region is not missed if its leader moves meanwhile.
pub(crate) async fn destroy_range(
    store: &Store,
    access: &Access,
    request: &kv::UnsafeDestroyRangeRequest,
) -> Result<(), Refusal> {
    let invalid_key = |e: keys::KeyError| Status::invalid_argument(e.to_string());
    let (mode, keyspace_id) = keys::keyspace_of(&request.start_key).map_err(invalid_key)?;
    if !access.allows(Some(keyspace_id)) {
        return Err(
            Status::permission_denied("this certificate has no access to the keyspace of this key").into(),
        );
    }
    if mode != Mode::Txn {
        return Err(Status::invalid_argument("for raw keys, use a raw delete range").into());
    }
    let (_, keyspace_end) = keys::bounds(mode, keyspace_id);
    let end = if request.end_key.is_empty() {
        keyspace_end.clone()
    } else {
        request.end_key.clone()
    };
    if end > keyspace_end {
        return Err(Status::invalid_argument("the range goes beyond the keyspace").into());
    }

    destroy_in_local_regions(store, &request.start_key, &end).await
}

/// Empties `start..end` in passes over the local regions, which may split or merge meanwhile.
async fn destroy_in_local_regions(store: &Store, start: &[u8], end: &[u8]) -> Result<(), Refusal> {
    // The ID and version of each emptied region. A region with a new version may cover other keys, so it is
    // emptied again.
    let mut emptied = BTreeSet::new();
    for _ in 0..MAX_DESTROY_PASSES {
        let mut remaining = store.registry.all();
        remaining.retain(|region| {
            region.overlaps(start, end) && !emptied.contains(&(region.id, region.epoch.version))
        });
        if remaining.is_empty() {
            return Ok(());
        }

        // Concurrent proposals share log writes. That matters because clients wait only two seconds for the
        // whole request.
        let destroy = |region: Region| {
            let (start, end) = region.clip(start, end);
            async move {
                let result = propose_txn(store, &region, TxnAction::Destroy(KeyRange { start, end })).await;
                (region, result)
            }
        };
        let mut results = stream::iter(remaining)
            .map(destroy)
            .buffer_unordered(MAX_CONCURRENT_DESTROYS);
        let mut needs_retry = false;
        while let Some((region, result)) = results.next().await {
            match result {
                Ok(_) => {
                    emptied.insert((region.id, region.epoch.version));
                }
                // The region was split or has no leader at the moment. The next pass retries it.
                Err(Refusal::Region(_)) => needs_retry = true,
                Err(other) => return Err(other),
            }
        }
        if needs_retry {
            tokio::time::sleep(DESTROY_RETRY_DELAY).await;
        }
    }
    Err(Status::unavailable("regions kept changing; retry").into())
}
