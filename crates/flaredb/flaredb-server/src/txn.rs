//! Transactional calls: reads at a timestamp from a state of the engine, everything else through the log.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::access::Access;
use flaredb_core::keys::{self, Mode};
use flaredb_core::region::Region;
use flaredb_core::txn::{self, CheckStatus, Mutation, Op, PessimisticLock, Prewrite};
use futures::stream::{self, StreamExt};
use tonic::Status;

use crate::early_commit::EarlyCommit;
use crate::lock_wait;
use crate::mvcc::Mvcc;
use crate::record::{Act, KeyRange};
use crate::response_size::{self, ResponseSize};
use crate::store::{Reading, Refusal, Store, check_write_size};
use crate::txn_apply::{error_to_wire, lock_to_wire, too_old};
use crate::txn_record::{
    Cleanup, Commit, Fate, HeartBeat, Resolve, Rollback, TxnAct, TxnCommand, TxnOutcome, Unclaim,
};
use crate::waiters;

/// Locks of one scan, at most; clients ask for the next ones.
const MAX_LOCKS: u32 = 65_536;
/// Looks at the regions of a range until all are done, and the pause after one that was not.
const MAX_PASSES: usize = 64;
const PASS_PAUSE: Duration = Duration::from_millis(100);
/// Regions of such a range that are emptied at once.
const DESTROYED_AT_ONCE: usize = 256;

/// Puts a command through the log.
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

/// What a read at a timestamp goes by.
struct At<'a> {
    ts: u64,
    known: Vec<u64>,
    reading: &'a Reading,
}

fn known(context: Option<&kv::Context>) -> Vec<u64> {
    context.map(|c| c.resolved_locks.clone()).unwrap_or_default()
}

impl At<'_> {
    /// Why nothing can be read at this timestamp any more.
    fn too_old(&self) -> Option<kv::KeyError> {
        let region = &self.reading.region;
        (self.ts < region.collected).then(|| error_to_wire(&too_old(region, self.ts)))
    }

    fn get(&self, store: &Store, key: &Bytes) -> Result<Result<Option<Bytes>, kv::KeyError>, Refusal> {
        if let Some(error) = self.too_old() {
            return Ok(Err(error));
        }
        let mvcc = Mvcc::new(&store.tables, &self.reading.picture);
        let found = txn::get(&mvcc, key, self.ts, &self.known)?;
        Ok(found.map_err(|error| error_to_wire(&error)))
    }
}

pub(crate) async fn get(
    store: &Store,
    access: &Access,
    request: &kv::GetRequest,
) -> Result<Result<Option<Bytes>, kv::KeyError>, Refusal> {
    let context = request.context.as_ref();
    let reading = store.reading(context, access, Mode::Txn).await?;
    store.check(&reading.region, [&request.key])?;
    let at = At {
        ts: request.version,
        known: known(context),
        reading: &reading,
    };
    at.get(store, &request.key)
}

fn failed(error: kv::KeyError) -> kv::KvPair {
    kv::KvPair {
        key: error
            .locked
            .as_ref()
            .map(|lock| lock.key.clone())
            .unwrap_or_default(),
        error: Some(error),
        ..Default::default()
    }
}

pub(crate) async fn batch_get(
    store: &Store,
    access: &Access,
    request: &kv::BatchGetRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let context = request.context.as_ref();
    let reading = store.reading(context, access, Mode::Txn).await?;
    store.check(&reading.region, &request.keys)?;
    let at = At {
        ts: request.version,
        known: known(context),
        reading: &reading,
    };
    let mut pairs = Vec::new();
    let mut size = ResponseSize::default();
    for key in &request.keys {
        match at.get(store, key)? {
            Ok(None) => {}
            Ok(Some(value)) => {
                if let Err(refusal) = size.add(key, &value) {
                    return Err(response_size::split_if_exceeded(store, &reading.region, refusal).await);
                }
                pairs.push(kv::KvPair {
                    key: key.clone(),
                    value,
                    ..Default::default()
                });
            }
            Err(error) => pairs.push(failed(error)),
        }
    }
    Ok(pairs)
}

/// Going backwards, the range is from `end_key` to before `start_key`, as kvproto has it.
pub(crate) async fn scan(
    store: &Store,
    access: &Access,
    request: kv::ScanRequest,
) -> Result<Vec<kv::KvPair>, Refusal> {
    let reading = store.reading(request.context.as_ref(), access, Mode::Txn).await?;
    response_size::scan(store, reading, move |store, reading| {
        scan_all(store, reading, &request)
    })
    .await
}

fn scan_all(store: &Store, reading: &Reading, request: &kv::ScanRequest) -> Result<Vec<kv::KvPair>, Refusal> {
    let (low, high) = if request.reverse {
        (&request.end_key, &request.start_key)
    } else {
        (&request.start_key, &request.end_key)
    };
    let (low, high) = reading.region.clip(low, high);
    if !high.is_empty() && low >= high {
        return Ok(Vec::new());
    }
    let at = At {
        ts: request.version,
        known: known(request.context.as_ref()),
        reading,
    };
    if let Some(error) = at.too_old() {
        return Ok(vec![failed(error)]);
    }
    let mut found = Mvcc::new(&store.tables, &reading.picture).keys(&low, &high, request.reverse)?;
    let mut pairs = Vec::new();
    let mut size = ResponseSize::default();
    while pairs.len() < request.limit as usize {
        let Some(key) = found.next()? else { break };
        match at.get(store, &key)? {
            Ok(None) => {}
            Ok(Some(value)) => {
                let value = if request.key_only { Bytes::new() } else { value };
                size.add(&key, &value)?;
                pairs.push(kv::KvPair {
                    key,
                    value,
                    ..Default::default()
                });
            }
            Err(error) => pairs.push(failed(error)),
        }
    }
    Ok(pairs)
}

pub(crate) async fn scan_lock(
    store: &Store,
    access: &Access,
    request: kv::ScanLockRequest,
) -> Result<Vec<kv::LockInfo>, Refusal> {
    let reading = store.reading(request.context.as_ref(), access, Mode::Txn).await?;
    let (low, high) = reading.region.clip(&request.start_key, &request.end_key);
    if !high.is_empty() && low >= high {
        return Ok(Vec::new());
    }
    let limit = match request.limit {
        0 => MAX_LOCKS,
        limit => limit.min(MAX_LOCKS),
    };
    let mut locks = Vec::new();
    Mvcc::new(&store.tables, &reading.picture).locks(&low, &high, |key, lock| {
        if lock.start_ts <= request.max_version {
            locks.push(lock_to_wire(&key, &lock.view()));
        }
        locks.len() < limit as usize
    })?;
    Ok(locks)
}

/// The keys that decide over a transaction lie in its keyspace: whoever meets a lock asks there, and so does the store itself
/// when it ends old transactions.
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

fn mutations(request: &kv::PrewriteRequest) -> Result<Vec<Mutation>, Status> {
    let claimed = |place: usize| {
        let action = request.pessimistic_actions.get(place).copied().unwrap_or(0);
        action == i32::from(kv::prewrite_request::PessimisticAction::DoPessimisticCheck)
    };
    let each = |(place, mutation): (usize, &kv::Mutation)| {
        let op = match mutation.op() {
            kv::Op::Put => Op::Put,
            kv::Op::Del => Op::Delete,
            kv::Op::Lock => Op::Lock,
            kv::Op::Insert => Op::Insert,
            kv::Op::CheckNotExists => Op::CheckAbsent,
            other => {
                let why = format!("a prewrite with the operation {other:?} is not supported");
                return Err(Status::invalid_argument(why));
            }
        };
        Ok(Mutation {
            op: op.into(),
            key: mutation.key.clone(),
            value: mutation.value.clone(),
            claimed: claimed(place),
        })
    };
    request.mutations.iter().enumerate().map(each).collect()
}

pub(crate) async fn prewrite(
    store: &Store,
    access: &Access,
    request: kv::PrewriteRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Txn)?;
    decided_at_home(
        &region,
        std::iter::once(&request.primary_lock).chain(&request.secondaries),
    )?;
    let mutations = mutations(&request)?;
    store.check(&region, mutations.iter().map(|m| &m.key))?;
    check_write_size(&region, mutations.iter().map(|m| m.value.len()).sum())?;
    if mutations.iter().any(|m| matches!(m.op(), Op::Put | Op::Insert)) {
        store.rules.check_room(&region, access)?;
    }
    let prewrite = Prewrite {
        mutations,
        primary: request.primary_lock,
        start_ts: request.start_version,
        ttl_ms: request.lock_ttl,
        for_update_ts: request.for_update_ts,
        min_commit_ts: request.min_commit_ts,
        txn_size: request.txn_size,
        // What is committed at once needs no seals, and what cannot be is committed in two phases.
        async_commit: request.use_async_commit && !request.try_one_pc,
        secondaries: request.secondaries,
    };
    let early = EarlyCommit::of(&prewrite, request.try_one_pc, request.max_commit_ts);
    let outcome = put_through(store, &region, TxnAct::Prewrite(prewrite)).await?;
    let Some(early) = early.filter(|_| outcome.errors.is_empty()) else {
        return Ok(outcome);
    };
    let now_ts = store.pd.timestamp().await;
    let now_ts = now_ts.map_err(|e| Status::unavailable(format!("no timestamp to commit with: {e}")))?;
    match early.act(now_ts) {
        Some(act) => Ok(early.outcome(now_ts, put_through(store, &region, act).await?)),
        None => Ok(outcome),
    }
}

pub(crate) async fn claim(
    store: &Store,
    access: &Access,
    request: &kv::PessimisticLockRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = store.admit(request.context.as_ref(), access, Mode::Txn)?;
    let all: Vec<Bytes> = request.mutations.iter().map(|m| m.key.clone()).collect();
    store.check(&region, &all)?;
    decided_at_home(&region, [&request.primary_lock])?;
    let absent = request.mutations.iter().zip(0u32..);
    let absent = absent.filter(|(m, _)| m.op() == kv::Op::Insert || m.assertion() == kv::Assertion::NotExist);
    let act = TxnAct::Claim(PessimisticLock {
        absent: absent.map(|(_, place)| place).collect(),
        keys: all,
        primary: request.primary_lock.clone(),
        start_ts: request.start_version,
        ttl_ms: request.lock_ttl,
        for_update_ts: request.for_update_ts,
        min_commit_ts: request.min_commit_ts,
        only_existing: request.lock_only_if_exists,
    });
    let deadline = lock_wait::deadline(request.wait_timeout);
    loop {
        let mut outcome = put_through(store, &region, act.clone()).await?;
        waiters::judge(store, request, &mut outcome).await;
        if !lock_wait::wait(store, &outcome.errors, deadline).await? {
            return Ok(outcome);
        }
    }
}

pub(crate) async fn unclaim(
    store: &Store,
    access: &Access,
    request: kv::PessimisticRollbackRequest,
) -> Result<TxnOutcome, Refusal> {
    let region = admitted(store, access, request.context.as_ref(), &request.keys)?;
    let act = TxnAct::Unclaim(Unclaim {
        keys: request.keys,
        start_ts: request.start_version,
        for_update_ts: request.for_update_ts,
    });
    put_through(store, &region, act).await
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
        primary: request.primary_key,
        start_ts: request.lock_ts,
        caller_start_ts: request.caller_start_ts,
        now_ts: request.current_ts,
        roll_back_absent: request.rollback_if_not_exist,
        for_pessimistic: request.resolving_pessimistic_lock,
        verify_primary: request.verify_is_primary,
    });
    put_through(store, &region, act).await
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

/// Everything in a range, in every region that has a replica here. The call goes to every store and names no region. Each
/// store does it for all of its regions, led here or not: a leader that moves meanwhile leaves no gap.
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
        // Many at once share the rounds of the log: clients wait two seconds for all of it.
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
                // Split meanwhile, or between two leaders: seen again in the next pass.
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
