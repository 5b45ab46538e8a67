//! Graceful shutdown. A store transfers leadership and drains its writes before it stops, so that no client
//! waits for an election and no write has an unknown outcome.

use std::pin::pin;
use std::time::Duration;

use futures::future::maybe_done;
use futures::stream::{self, StreamExt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::store::Store;

/// Maximum number of leadership transfers in progress at once.
const MAX_CONCURRENT_TRANSFERS: usize = 256;
/// Time limit for all transfers. Regions that remain elect a new leader after the store has stopped.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after the transfers, during which clients are redirected to the new leaders.
const REDIRECT_GRACE_PERIOD: Duration = Duration::from_millis(300);
/// How long new writes are still accepted during a slow handover. The remaining time is for draining the
/// writes in flight.
const ACCEPT_WRITES_PERIOD: Duration = Duration::from_secs(1);
/// Number of semaphore permits, chosen to exceed any possible number of writes in flight.
const MAX_WRITES: u32 = 1 << 28;

/// Tracks the writes in flight, so that Raft is not shut down before they complete.
#[derive(Debug)]
pub(crate) struct WriteGate(Semaphore);

impl WriteGate {
    pub(crate) fn new() -> WriteGate {
        WriteGate(Semaphore::new(MAX_WRITES as usize))
    }

    /// Registers a write for as long as the permit is held. Returns `None` once the store is shutting down.
    pub(crate) fn enter(&self) -> Option<SemaphorePermit<'_>> {
        self.0.try_acquire().ok()
    }

    /// Rejects new writes and waits for those in flight. The wait ends at `deadline`, because writes never
    /// complete without a quorum.
    async fn close(&self, deadline: Instant) {
        // A pending `acquire_many` takes every free permit, so `enter` already fails during the wait.
        let drained = timeout_at(deadline, self.0.acquire_many(MAX_WRITES)).await;
        self.0.close();
        if drained.is_err() {
            tracing::warn!("writes were still in flight at shutdown");
        }
    }
}

/// Transfers leadership of all regions and drains the writes in flight.
pub(crate) async fn run(store: &Store) {
    let deadline = Instant::now() + TRANSFER_TIMEOUT + REDIRECT_GRACE_PERIOD;

    // First, transfer leadership while writes are still accepted. `maybe_done` lets the future be awaited
    // again below, even if it finishes in this period.
    let mut transfers = pin!(maybe_done(hand_over_all(store)));
    let _ = timeout(ACCEPT_WRITES_PERIOD, &mut transfers).await;

    // Then close the gate while any remaining transfers go on. Draining is needed even if all are done:
    // - A write that was proposed before a transfer may still await its outcome.
    // - This store may still lead a region, because a transfer can fail, or because the placement driver had
    //   already ordered a transfer to this store.
    tokio::join!(transfers, store.writes.close(deadline));
}

async fn hand_over_all(store: &Store) {
    let transfers = stream::iter(store.registry.all()).map(|region| hand_over(store, region.id));
    let all_transfers = transfers
        .buffer_unordered(MAX_CONCURRENT_TRANSFERS)
        .collect::<Vec<bool>>();
    let results = timeout(TRANSFER_TIMEOUT, all_transfers).await;
    let transferred_count = results.map(|outcomes| outcomes.into_iter().filter(|moved| *moved).count());
    match transferred_count {
        Ok(0) => {}
        Ok(regions) => {
            tracing::info!(regions, "transferred leadership before shutdown");
            sleep(REDIRECT_GRACE_PERIOD).await;
        }
        Err(_) => tracing::warn!("could not transfer leadership of all regions before shutdown"),
    }
}

/// Transfers leadership to the voter with the most up-to-date log. Returns whether that happened.
async fn hand_over(store: &Store, region: u64) -> bool {
    let is_leader = store.leader_term(region).is_ok();
    if !is_leader {
        return false;
    }
    let Some(status) = store.raft.status(region).await else {
        return false;
    };
    let successors = status.successors();
    // A transfer is pointless if the region has no quorum once this store stops.
    if successors.len() * 2 <= status.membership.voters().count() {
        return false;
    }
    let Some(new_leader) = successors.first() else {
        return false;
    };
    store.raft.transfer_leader(region, new_leader.id).await.is_ok()
}
