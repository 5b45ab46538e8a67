//! Lets a request for a pessimistic lock wait in the store until the transaction that holds the lock releases
//! it.
//!
//! Waiting writes nothing to the log. It ends after [`MAX_WAIT`], as in TiKV, so that the client can check
//! whether the holder is still alive. The limit also ends the wait after a change of leader, when the release
//! goes to another store and wakes nobody here.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flaredb_client::wire::kvrpcpb as kv;
use flaredb_core::txn::Reader;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::store::{Refusal, Store};
use crate::txn_record::TxnAction;

/// Below `flaredb_core::deadlock::WAIT_TTL_MS`, so that the deadlock detector does not forget a waiter.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Number of entries at which those without waiters are removed.
const PRUNE_THRESHOLD: usize = 1_024;

/// The transactions that requests wait for, by start timestamp. Dropping a sender wakes its waiters.
#[derive(Debug, Default)]
pub(crate) struct LockReleases(Mutex<BTreeMap<u64, watch::Sender<()>>>);

impl LockReleases {
    fn holders(&self) -> MutexGuard<'_, BTreeMap<u64, watch::Sender<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn subscribe(&self, holder: u64) -> watch::Receiver<()> {
        let mut holders = self.holders();
        if holders.len() >= PRUNE_THRESHOLD {
            holders.retain(|_, sender| !sender.is_closed());
        }
        holders
            .entry(holder)
            .or_insert_with(|| watch::Sender::new(()))
            .subscribe()
    }

    /// Wakes the requests that wait for these transactions.
    pub(crate) fn notify(&self, transactions: &[u64]) {
        for start_ts in transactions {
            self.holders().remove(start_ts);
        }
    }
}

/// Returns the start timestamps of the transactions whose locks the command may release.
pub(crate) fn may_release(action: &TxnAction) -> Vec<u64> {
    match action {
        // A one-phase commit releases the pessimistic locks on its keys.
        TxnAction::Prewrite(request) => vec![request.start_ts],
        TxnAction::Commit(request) => vec![request.start_ts],
        TxnAction::Rollback(request) | TxnAction::Secondaries(request) => vec![request.start_ts],
        TxnAction::Cleanup(request) => vec![request.start_ts],
        TxnAction::Unclaim(request) => vec![request.start_ts],
        TxnAction::Check(request) => vec![request.start_ts],
        TxnAction::Resolve(request) => request
            .decisions
            .iter()
            .map(|decision| decision.start_ts)
            .collect(),
        TxnAction::Claim(_)
        | TxnAction::HeartBeat(_)
        | TxnAction::Seal(_)
        | TxnAction::Destroy(_)
        | TxnAction::Collect(_) => Vec::new(),
    }
}

/// Returns the time at which a request stops waiting. `wait_timeout` is in milliseconds; 0 selects the
/// default, and a negative value means no waiting.
pub(crate) fn deadline(wait_timeout: i64) -> Instant {
    let wait = match u64::try_from(wait_timeout) {
        Ok(0) => MAX_WAIT,
        Ok(ms) => Duration::from_millis(ms).min(MAX_WAIT),
        Err(_) => Duration::ZERO,
    };
    Instant::now() + wait
}

/// Waits if a request failed only because keys are locked. Returns `true` if the first of those locks was
/// released in time, in which case the caller should retry.
pub(crate) async fn wait(store: &Store, errors: &[kv::KeyError], deadline: Instant) -> Result<bool, Refusal> {
    if errors.iter().any(|error| error.locked.is_none()) {
        return Ok(false);
    }
    let Some(lock) = errors.first().and_then(|error| error.locked.as_ref()) else {
        return Ok(false);
    };
    // kvproto calls the holder's start timestamp `lock_version`.
    let holder = lock.lock_version;
    while Instant::now() < deadline {
        // Subscribe before checking the lock, so that a release in between is not missed.
        let mut released = store.waiters.releases.subscribe(holder);
        if !is_held(store, lock)? {
            return Ok(true);
        }
        if timeout_at(deadline, released.changed()).await.is_err() {
            break;
        }
    }
    Ok(false)
}

fn is_held(store: &Store, lock: &kv::LockInfo) -> Result<bool, Refusal> {
    let current = store.read_applied(|mvcc| mvcc.lock(&lock.key))?;
    Ok(current.is_some_and(|current| current.start_ts == lock.lock_version))
}
