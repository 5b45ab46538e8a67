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

/// Maximum number of waiters to track. Beyond it the set is cleared, and the placement driver expires those
/// waits by itself.
const MAX_WAITERS: usize = 16_384;

/// The transactions that wait for locks on this store.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    /// Waiters that were reported to the placement driver, which must be notified when they stop waiting.
    reported: Mutex<BTreeSet<u64>>,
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
    let wait = match blocking_lock {
        // A request that does not wait cannot close a cycle.
        Some(_) if request.wait_timeout < 0 => return,
        Some(lock) => {
            store.waiters.insert(waiter);
            Waiting {
                waiter,
                holder: lock.lock_version,
                key: lock.key.clone(),
            }
        }

        // A report without a holder tells the placement driver that the wait has ended.
        None if store.waiters.remove(waiter) => Waiting {
            waiter,
            ..Waiting::default()
        },
        None => return,
    };
    let report = WaitRequest {
        wait: Some(wait.clone()),
    };
    match store.pd.report_lock_wait(&report).await {
        Ok(reply) if !reply.circle.is_empty() => outcome.errors = vec![deadlock_error(wait, reply.circle)],
        Ok(_) => {}
        Err(error) => tracing::debug!(%error, "deadlocks are not looked for now"),
    }
}

fn deadlock_error(wait: Waiting, mut cycle: Vec<Waiting>) -> kv::KeyError {
    // The last transaction in the cycle waits for a key that the requesting transaction holds.
    let held_key = cycle.last().map(|last| last.key.clone()).unwrap_or_default();
    // TiKV lists the wait that closes the cycle last.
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
