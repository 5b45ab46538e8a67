//! Deadlocks: a store tells the placement driver who waits for whom, and hears when a wait closes a circle.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use flaredb_client::wire::deadlock::WaitForEntry;
use flaredb_client::wire::kvrpcpb as kv;
use flaredb_client::wire::own::{WaitRequest, Waiting};

use crate::lock_wait::Releases;
use crate::store::Store;
use crate::txn_record::TxnOutcome;

/// Transactions remembered; of others the driver forgets by itself.
const MAX_WAITERS: usize = 16_384;

/// Transactions that were told of a lock here: the driver is to hear when they wait no more.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    reported: Mutex<BTreeSet<u64>>,
    pub(crate) releases: Releases,
}

impl Waiters {
    fn note(&self, waiter: u64) {
        let mut waiters = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if waiters.len() >= MAX_WAITERS {
            waiters.clear();
        }
        waiters.insert(waiter);
    }

    fn take(&self, waiter: u64) -> bool {
        self.reported
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&waiter)
    }
}

/// After a request for pessimistic locks: a wait that would never end becomes a deadlock's error, for the one who came last.
/// Without an answer of the driver clients wait as long as they want to.
pub(crate) async fn judge(store: &Store, request: &kv::PessimisticLockRequest, outcome: &mut TxnOutcome) {
    let waiter = request.start_version;
    let held = outcome.errors.iter().find_map(|error| error.locked.as_ref());
    let wait = match held {
        // Whoever does not wait closes no circle.
        Some(_) if request.wait_timeout < 0 => return,
        Some(lock) => {
            store.waiters.note(waiter);
            Waiting {
                waiter,
                holder: lock.lock_version,
                key: lock.key.clone(),
            }
        }
        None if store.waiters.take(waiter) => Waiting {
            waiter,
            ..Waiting::default()
        },
        None => return,
    };
    let told = WaitRequest {
        wait: Some(wait.clone()),
    };
    match store.pd.wait(&told).await {
        Ok(reply) if !reply.circle.is_empty() => outcome.errors = vec![deadlock(wait, reply.circle)],
        Ok(_) => {}
        Err(error) => tracing::debug!(%error, "deadlocks are not looked for now"),
    }
}

fn deadlock(wait: Waiting, mut circle: Vec<Waiting>) -> kv::KeyError {
    // The last one waits for a key that the asking transaction holds.
    let own_key = circle.last().map(|last| last.key.clone()).unwrap_or_default();
    // TiKV lists the wait that closes the cycle last.
    circle.rotate_left(1);
    let chain = circle.into_iter().map(|wait| WaitForEntry {
        txn: wait.waiter,
        wait_for_txn: wait.holder,
        key: wait.key,
        ..Default::default()
    });
    kv::KeyError {
        deadlock: Some(kv::Deadlock {
            lock_ts: wait.holder,
            lock_key: wait.key,
            deadlock_key: own_key,
            wait_chain: chain.collect(),
            ..Default::default()
        }),
        ..Default::default()
    }
}
