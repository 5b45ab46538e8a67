//! A store that is asked to stop lets others lead first: no client waits for an election, and no write is left in doubt.

use std::pin::pin;
use std::time::Duration;

use futures::future::maybe_done;
use futures::stream::{self, StreamExt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::store::Store;

/// Regions that are handed over at once.
const AT_ONCE: usize = 256;
/// What is not handed over by then is left to elections.
const PATIENCE: Duration = Duration::from_secs(3);
/// Time for clients to hear who leads now.
const LINGER: Duration = Duration::from_millis(300);
/// How long a slow handover goes on beside new writes. The rest of the time is for the writes in flight.
const WRITES_ACCEPTED: Duration = Duration::from_secs(1);
/// More than a store ever has in flight.
const MAX_WRITES: u32 = 1 << 28;

/// Counts the writes in flight, so that Raft is not shut down under them.
#[derive(Debug)]
pub(crate) struct WriteGate(Semaphore);

impl WriteGate {
    pub(crate) fn new() -> WriteGate {
        WriteGate(Semaphore::new(MAX_WRITES as usize))
    }

    /// `None` once the store is shutting down.
    pub(crate) fn enter(&self) -> Option<SemaphorePermit<'_>> {
        self.0.try_acquire().ok()
    }

    /// Waits for the writes in flight until `deadline`: without a quorum they never end.
    async fn close(&self, deadline: Instant) {
        // While this waits, it holds every free permit.
        let drained = timeout_at(deadline, self.0.acquire_many(MAX_WRITES)).await;
        self.0.close();
        if drained.is_err() {
            tracing::warn!("writes were still in flight at shutdown");
        }
    }
}

pub(crate) async fn run(store: &Store) {
    let deadline = Instant::now() + PATIENCE + LINGER;
    let mut handover = pin!(maybe_done(hand_over_all(store)));
    let _ = timeout(WRITES_ACCEPTED, &mut handover).await;
    // A write from before a transfer may still await its outcome. And this store may still lead: a transfer can fail, and one that
    // the placement driver ordered earlier can still arrive.
    tokio::join!(handover, store.writes.close(deadline));
}

async fn hand_over_all(store: &Store) {
    let all = stream::iter(store.shared.all()).map(|region| hand_over(store, region.id));
    let handed = timeout(PATIENCE, all.buffer_unordered(AT_ONCE).collect::<Vec<_>>()).await;
    match handed.map(|all| all.into_iter().flatten().count()) {
        Ok(0) => {}
        Ok(regions) => {
            tracing::info!(regions, "transferred leadership before shutdown");
            sleep(LINGER).await;
        }
        Err(_) => tracing::warn!("could not transfer leadership of all regions before shutdown"),
    }
}

/// To the voter that has most of the log. `None`: it is not led here, or nobody took it.
async fn hand_over(store: &Store, region: u64) -> Option<()> {
    store.leads(region).ok()?;
    let status = store.raft.status(region).await?;
    let voters: Vec<u64> = status.membership.voters().collect();
    let fit: Vec<_> = status
        .progress
        .iter()
        .filter(|peer| peer.active && voters.contains(&peer.id))
        .collect();
    // Without a majority after the stop there is nothing to lead.
    if fit.len() * 2 <= voters.len() {
        return None;
    }
    // Among equals it is another one from region to region.
    let to = fit
        .into_iter()
        .max_by_key(|peer| (peer.matched, peer.id ^ region))?;
    store.raft.transfer_leader(region, to.id).await.ok()
}
