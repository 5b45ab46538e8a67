//! Deadlock detection. A store reports to the placement driver which transaction waits for which, and the
//! placement driver responds when a wait closes a cycle.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use flaredb_client::wire::deadlock::WaitForEntry;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_client::wire::own::{WaitRequest, Waiting};

use crate::lock_wait::LockReleases;
use crate::store::Store;
use crate::txn_record::TxnOutcome;

/// Maximum number of reported waiters to remember. Beyond it they are all forgotten, and the placement driver
/// expires their waits by itself.
const MAX_WAITERS: usize = 16_384;

/// The transactions that wait for locks on this store.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    /// The start timestamps of the transactions that were reported to the placement driver as waiting. It
    /// must be notified when they stop waiting.
    reported: Mutex<BTreeSet<u64>>,
    /// Wakes the waiting requests when a lock is released.
    pub(crate) releases: LockReleases,
}

impl Waiters {
    fn insert(&self, waiter: u64) {
        let mut waiters = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if waiters.len() >= MAX_WAITERS {
            waiters.clear();
        }
        waiters.insert(waiter);
    }

    /// Forgets the waiter, and returns whether it had been reported.
    fn remove(&self, waiter: u64) -> bool {
        self.reported
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&waiter)
    }
}

/// Reports the outcome of a pessimistic lock request to the deadlock detector. If the request's wait closes a
/// cycle, replaces its errors with a deadlock error. While the placement driver is unreachable, clients wait
/// until their own timeouts.
pub(crate) async fn detect_deadlock(
    store: &Store,
    request: &kv::PessimisticLockRequest,
    outcome: &mut TxnOutcome,
) {
    let waiter = request.start_version;
    let blocking_lock = outcome.errors.iter().find_map(|error| error.locked.as_ref());
    let wait = if let Some(lock) = blocking_lock {
        // A negative timeout means that the request does not wait, so it cannot close a cycle.
        if request.wait_timeout < 0 {
            return;
        }
        store.waiters.insert(waiter);
        Waiting {
            waiter,
            holder: lock.lock_version,
            key: lock.key.clone(),
        }
    } else {
        let was_waiting = store.waiters.remove(waiter);
        if !was_waiting {
            return;
        }
        // A report without a holder tells the placement driver that the wait has ended.
        Waiting {
            waiter,
            ..Waiting::default()
        }
    };
    let report = WaitRequest {
        wait: Some(wait.clone()),
    };
    match store.pd.report_lock_wait(&report).await {
        Ok(reply) => {
            let cycle = reply.circle;
            if !cycle.is_empty() {
                outcome.errors = vec![deadlock_error(wait, cycle)];
            }
        }
        Err(error) => tracing::debug!(%error, "deadlocks are not looked for now"),
    }
}

/// Builds the error for the `wait` that has closed `cycle`. The cycle starts with that wait.
fn deadlock_error(wait: Waiting, mut cycle: Vec<Waiting>) -> kv::KeyError {
    // The last transaction in the cycle waits for a key that the requesting transaction holds.
    let held_key = cycle.last().map(|last| last.key.clone()).unwrap_or_default();
    // Move the closing wait to the end, where TiKV lists it.
    cycle.rotate_left(1);
    let chain = cycle.into_iter().map(|wait| WaitForEntry {
        txn: wait.waiter,
        wait_for_txn: wait.holder,
        key: wait.key,
        ..Default::default()
    });
    kv::KeyError {
        deadlock: Some(kv::Deadlock {
            lock_ts: wait.holder,
            lock_key: wait.key,
            deadlock_key: held_key,
            wait_chain: chain.collect(),
            ..Default::default()
        }),
        ..Default::default()
    }
}
