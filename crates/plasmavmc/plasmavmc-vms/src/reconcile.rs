//! The background reconciler: on the replica that holds the election, it looks at everything from time to time and
//! makes what disagrees agree.
//!
//! It takes no input but the store, does the same again without harm, and may be killed anywhere: the next sweep, here
//! or elsewhere, goes on. Requests and sessions never wait for it.

use std::time::Duration;

use chainfire_client::{Error, Leadership, WatchOptions, Watcher};
use hearth_service::tasks::{Tasks, chain};
use plasmavmc_hub::edge::{EdgeCache, placement};
use plasmavmc_hub::metrics::Metrics;
use plasmavmc_hub::node_cache::NodeCache;
use plasmavmc_store::sweep::Swept;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::watch::changed;
use plasmavmc_store::{Store, keys};

use crate::trim::Trimmer;
use crate::{drain, failover};

/// Seconds after which a silent leader is replaced.
const LEASE_S: i64 = 10;
/// Pause after the store did not answer.
const RETRY: Duration = Duration::from_secs(2);
/// How long a node may take to report anything about a VM before it is told again.
const STUCK_MS: i64 = 60_000;

/// Runs until the server stops.
pub async fn run(
    (store, nodes, edge): (Store, NodeCache, EdgeCache),
    server: String,
    metrics: Metrics,
    period: Duration,
    trimmer: Trimmer,
    tasks: Tasks,
) {
    while !tasks.is_stopping() {
        let term = async {
            if let Err(error) = lead(
                (&store, &nodes, &edge),
                &server,
                &metrics,
                period,
                trimmer.clone(),
                &tasks,
            )
            .await
            {
                tracing::warn!(error = %chain(&error), "the reconciler lost its leadership; retrying");
            }
            tokio::time::sleep(RETRY).await;
        };
        tokio::select! {
            () = term => {}
            () = tasks.stopping() => return,
        }
    }
}

/// One term: campaign, then sweep until the lease is lost.
async fn lead(
    (store, nodes, edge): (&Store, &NodeCache, &EdgeCache),
    server: &str,
    metrics: &Metrics,
    period: Duration,
    trimmer: Trimmer,
    tasks: &Tasks,
) -> Result<(), Error> {
    let client = store.client();
    let lease = client.lease_grant(LEASE_S).await?;
    let mut alive = lease.keep_alive_in(tasks);
    let election = client.election(keys::LEADER);
    let leadership = tokio::select! {
        won = election.campaign(&lease, server) => won?,
        () = alive.lost() => return Ok(()),
    };
    tracing::info!(token = leadership.token(), "this server runs the reconciler");
    tokio::select! {
        () = sweep_forever(store, &leadership, metrics, period, trimmer) => Ok(()),
        () = failover::run(store, nodes, &leadership) => Ok(()),
        () = drain::run(store, nodes, &leadership) => Ok(()),
        () = placement::run(store, edge, nodes, &leadership) => Ok(()),
        () = alive.lost() => Ok(()),
        lost = leadership.lost() => lost,
    }
}

/// Sweeps every period, and at once when a node's session begins or ends.
async fn sweep_forever(
    store: &Store,
    leadership: &Leadership,
    metrics: &Metrics,
    period: Duration,
    mut trimmer: Trimmer,
) {
    let mut sessions = watch_sessions(store);
    loop {
        match store.sweep(&leadership.guard(), now_ms(), STUCK_MS).await {
            Ok(swept) => {
                metrics.leftovers_deleted.inc_by(swept.leftovers);
                metrics.vms_released.inc_by(swept.released);
                if swept != Swept::default() {
                    tracing::info!(?swept, "the sweep repaired records");
                }
            }
            Err(error) => tracing::warn!(error = %chain(&error), "the sweep failed"),
        }
        trimmer.run(store, &leadership.guard(), metrics).await;
        match tokio::time::timeout(period, changed(&mut sessions)).await {
            Ok(true) | Err(_) => {}
            Ok(false) => {
                // A watcher that fails at once must not make the sweep spin.
                tokio::time::sleep(period).await;
                sessions = watch_sessions(store);
            }
        }
    }
}

fn watch_sessions(store: &Store) -> Watcher {
    store.client().watch_with(WatchOptions::prefix(keys::SESSIONS))
}
