//! Handlers for the transactional RPCs that write through the Raft log.
//!
//! Stores of different releases apply the same entries, even after a downgrade, so the meaning of an entry
//! must never change. The leader implements newer kvproto features by combining several entries with reads of
//! keys that the transaction has locked.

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

use crate::lock_wait;
use crate::record::{Act, KeyRange};
use crate::store::{Refusal, Store};
use crate::txn_record::{
    Cleanup, Commit, Fate, HeartBeat, Resolve, Rollback, TxnAct, TxnCommand, TxnOutcome,
};

mod pessimistic;
mod prewrite;
mod read;

pub(crate) use pessimistic::{claim, unclaim};
pub(crate) use prewrite::prewrite;
pub(crate) use read::{batch_get, get, scan, scan_lock};

/// Maximum number of passes that [`destroy_range`] makes over the regions of a range.
const MAX_PASSES: usize = 64;
/// Delay after a pass in which a region had to be skipped.
const PASS_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of regions that are emptied concurrently.
const DESTROYED_AT_ONCE: usize = 256;

/// Proposes a transaction command and waits until it is applied. Then wakes the requests that wait for locks
/// it may have released.
pub(crate) async fn put_through(store: &Store, region: &Region, act: TxnAct) -> Result<TxnOutcome, Refusal> {
    let holders = lock_wait::may_release(&act);
    let command = TxnCommand { act: Some(act) };
    let outcome = store.write(region, Act::Txn(command)).await?;
    store.waiters.releases.notify(&holders);
    outcome
        .txn
        .ok_or_else(|| Status::internal("the state machine did not answer").into())
}

fn admitted(
    store: &Store,
    access: &Access,
    context: Option<&kv::Context>,
    all: &[Bytes],
) -> Result<Region, Refusal> {
    let region = store.admit(context, access, Mode::Txn)?;
    store.check(&region, all)?;
    Ok(region)
}

/// Fails unless the keys that decide a transaction's outcome are in the region's keyspace. A client that
/// encounters a lock looks up those keys, and so does the store when it resolves old transactions.
fn decided_at_home<'a>(region: &Region, deciding: impl IntoIterator<Item = &'a Bytes>) -> Result<(), Status> {
    let home = region.keyspace();
    for key in deciding {
        if keys::keyspace_of(key).ok() != home {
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
    let region = admitted(store, access, request.context.as_ref(), &request.keys)?;
    let act = TxnAct::Commit(Commit {
        keys: request.keys,
        start_ts: request.start_version,
        commit_ts: request.commit_version,
    });
    put_through(store, &region, act).await
}

pub(crate) async fn rollback(
    store: &Store,
    access: &Access,
    request: kv::BatchRollbackRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admitted(store, access, request.context.as_ref(), &request.keys)?;
    let act = TxnAct::Rollback(Rollback {
        keys: request.keys,
        start_ts: request.start_version,
    });
    put_through(store, &region, act).await
}

pub(crate) async fn cleanup(
    store: &Store,
    access: &Access,
    request: kv::CleanupRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admitted(
        store,
        access,
        request.context.as_ref(),
        std::slice::from_ref(&request.key),
    )?;
    let act = TxnAct::Cleanup(Cleanup {
        key: request.key,
        start_ts: request.start_version,
        now_ts: request.current_ts,
    });
    put_through(store, &region, act).await
}

pub(crate) async fn heart_beat(
    store: &Store,
    access: &Access,
    request: kv::TxnHeartBeatRequest,
) -> Result<TxnOutcome, Refusal> {
    let primary = std::slice::from_ref(&request.primary_lock);
    let region = admitted(store, access, request.context.as_ref(), primary)?;
    let lock = store.applied(|mvcc| mvcc.lock(&request.primary_lock))?;
    if lock.is_some_and(|lock| (1..request.min_commit_ts).contains(&lock.min_commit_ts)) {
        // Raise the lock's `min_commit_ts` by checking its status, as a reader just below the requested
        // timestamp would.
        let push = CheckStatus {
            primary: request.primary_lock.clone(),
            start_ts: request.start_version,
            caller_start_ts: request.min_commit_ts - 1,
            ..CheckStatus::default()
        };
        put_through(store, &region, TxnAct::Check(push)).await?;
    }
    let act = TxnAct::HeartBeat(HeartBeat {
        primary: request.primary_lock,
        start_ts: request.start_version,
        ttl_ms: request.advise_lock_ttl,
    });
    put_through(store, &region, act).await
}

pub(crate) async fn check_status(
    store: &Store,
    access: &Access,
    request: kv::CheckTxnStatusRequest,
) -> Result<TxnOutcome, Refusal> {
    let primary = std::slice::from_ref(&request.primary_key);
    let region = admitted(store, access, request.context.as_ref(), primary)?;
    let act = TxnAct::Check(CheckStatus {
        primary: request.primary_key.clone(),
        start_ts: request.lock_ts,
        caller_start_ts: request.caller_start_ts,
        now_ts: request.current_ts,
        roll_back_absent: request.rollback_if_not_exist,
        for_pessimistic: request.resolving_pessimistic_lock,
        verify_primary: request.verify_is_primary,
    });
    let status = put_through(store, &region, act.clone()).await?;
    let is_expired =
        physical_ms(request.lock_ts).saturating_add(status.number) < physical_ms(request.current_ts);
    if !(request.force_sync_commit && is_expired && status.locks.iter().any(|lock| lock.use_async_commit)) {
        return Ok(status);
    }
    // `force_sync_commit` means that the caller has seen an ordinary lock of this transaction. The sealed
    // locks therefore do not commit it, and it can be rolled back once it has expired.
    let rollback = Rollback {
        keys: vec![request.primary_key],
        start_ts: request.lock_ts,
    };
    let mut outcome = put_through(store, &region, TxnAct::Rollback(rollback)).await?;
    if !outcome.errors.is_empty() {
        // The transaction was committed in the meantime, so return its new status.
        return put_through(store, &region, act).await;
    }
    outcome.set_action(kv::Action::TtlExpireRollback);
    Ok(outcome)
}

pub(crate) async fn check_secondaries(
    store: &Store,
    access: &Access,
    request: kv::CheckSecondaryLocksRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admitted(store, access, request.context.as_ref(), &request.keys)?;
    let act = TxnAct::Secondaries(Rollback {
        keys: request.keys,
        start_ts: request.start_version,
    });
    put_through(store, &region, act).await
}

pub(crate) async fn resolve(
    store: &Store,
    access: &Access,
    request: kv::ResolveLockRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admitted(store, access, request.context.as_ref(), &request.keys)?;
    let one = (request.start_version != 0).then_some(Fate {
        start_ts: request.start_version,
        commit_ts: request.commit_version,
    });
    let more = request.txn_infos.iter().map(|info| Fate {
        start_ts: info.txn,
        commit_ts: info.status,
    });
    let act = TxnAct::Resolve(Resolve {
        fates: one.into_iter().chain(more).collect(),
        keys: request.keys,
    });
    put_through(store, &region, act).await
}

pub(crate) async fn delete_range(
    store: &Store,
    access: &Access,
    request: &kv::DeleteRangeRequest,
) -> Result<(), Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Txn)?;
    let (start, end) = region.clip(&request.start_key, &request.end_key);
    if !end.is_empty() && start >= end || request.notify_only {
        return Ok(());
    }
    put_through(store, &region, TxnAct::Destroy(KeyRange { start, end })).await?;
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
    let bad = |e: keys::KeyError| Status::invalid_argument(e.to_string());
    let (mode, id) = keys::keyspace_of(&request.start_key).map_err(bad)?;
    if !access.reaches(Some(id)) {
        return Err(
            Status::permission_denied("this certificate has no access to the keyspace of this key").into(),
        );
    }
    if mode != Mode::Txn {
        return Err(Status::invalid_argument("for raw keys, use a raw delete range").into());
    }
    let (_, last) = keys::bounds(mode, id);
    let end = if request.end_key.is_empty() {
        last.clone()
    } else {
        request.end_key.clone()
    };
    if end > last {
        return Err(Status::invalid_argument("the range goes beyond the keyspace").into());
    }
    let mut done = BTreeSet::new();
    for _ in 0..MAX_PASSES {
        let regions = store.shared.all().into_iter();
        let rest: Vec<Region> = regions
            .filter(|r| r.overlaps(&request.start_key, &end) && !done.contains(&(r.id, r.epoch.version)))
            .collect();
        if rest.is_empty() {
            return Ok(());
        }
        // Concurrent proposals share log writes. That matters because clients wait only two seconds for the
        // whole request.
        let destroy = |region: Region| {
            let (start, end) = region.clip(&request.start_key, &end);
            async move {
                let destroyed = put_through(store, &region, TxnAct::Destroy(KeyRange { start, end })).await;
                (region, destroyed)
            }
        };
        let mut all = stream::iter(rest)
            .map(destroy)
            .buffer_unordered(DESTROYED_AT_ONCE);
        let mut again = false;
        while let Some((region, destroyed)) = all.next().await {
            match destroyed {
                Ok(_) => drop(done.insert((region.id, region.epoch.version))),
                // The region was split or has no leader at the moment. The next pass retries it.
                Err(Refusal::Region(_)) => again = true,
                Err(other) => return Err(other),
            }
        }
        if again {
            tokio::time::sleep(PASS_PAUSE).await;
        }
    }
    Err(Status::unavailable("regions kept changing; retry").into())
}
