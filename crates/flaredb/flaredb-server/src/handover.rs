//! A store that is asked to stop lets others lead first: no client waits for an election, and no write is left in doubt.

use std::time::Duration;

use futures::stream::{self, StreamExt};
use tokio::time::{sleep, timeout};

use crate::store::Store;

/// Regions that are handed over at once.
const AT_ONCE: usize = 256;
/// What is not handed over by then is left to elections.
const PATIENCE: Duration = Duration::from_secs(3);
/// Time for the answers to what was under way, and for clients to hear who leads now.
const LINGER: Duration = Duration::from_millis(300);

pub(crate) async fn run(store: &Store) {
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
