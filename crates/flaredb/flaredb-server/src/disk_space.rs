//! Reclaims the disk space of deleted data, in the Raft log and in the engine.

use std::time::Duration;

use kv_engine::ReclaimMode;
use tokio::time::sleep;

use crate::store::Store;

/// Reclaims space about once every `period`. Never returns.
pub(crate) async fn run(store: &Store, period: Duration) {
    loop {
        // Add jitter: all replicas delete data at the same moment, but they should not all compact at once.
        sleep(period.mul_f64(rand::random_range(0.75..1.25))).await;
        let engine = store.tables.engine.clone();
        if engine.has_headroom() {
            store.raft.trim_log().await;
        } else {
            tracing::warn!("the disk is too full to trim the Raft log; delete other files, or enlarge it");
        }
        let reclaimed = tokio::task::spawn_blocking(move || engine.reclaim(ReclaimMode::Background)).await;
        if let Ok(Err(error)) = reclaimed {
            tracing::warn!(%error, "cannot reclaim disk space");
        }
    }
}
