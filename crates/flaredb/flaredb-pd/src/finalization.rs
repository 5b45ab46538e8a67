//! Learns when the cluster's upgrade is finalized. Until then, stores must write only log entries that the
//! previous release can apply, because the cluster may roll back.

use std::sync::atomic::Ordering;
use std::time::Duration;

use chainfire_client::Client;
use feature_tables::tables::flaredb::LEADER_DECISIONS;

use crate::cluster::Cluster;
use crate::term::Term;

/// The feature level from which a store can apply its leaders' decisions.
const DECISIONS_FEATURE_LEVEL: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Reads the cluster's feature level until it allows decisions. The level never decreases, so the task then
/// has nothing left to do, but it does not return.
pub(crate) async fn watch(client: &Client, term: &Term) {
    loop {
        match iam_client::feature_level::read(client).await {
            Ok(level) if LEADER_DECISIONS.require(level).is_ok() => break,
            Ok(_) => {}
            // A Chainfire member of the previous release denies this read.
            Err(error) => tracing::debug!(%error, "the feature level is unknown"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    term.is_finalized.store(true, Ordering::Relaxed);
    std::future::pending().await
}

impl Term {
    /// Returns whether the regions' leaders may decide transactions. The stores' own levels count too,
    /// because an administrator can force a finalization.
    pub(crate) fn allows_decisions(&self, cluster: &Cluster) -> bool {
        self.is_finalized.load(Ordering::Relaxed)
            && self.min_feature_level(cluster) >= DECISIONS_FEATURE_LEVEL
    }
}
