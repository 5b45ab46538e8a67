//! Returns the disk space of deleted data, in the Raft log and in the engine.

use std::time::Duration;

use hearth_service::clock::next_tick;
use kv_engine::Reclaim;

use crate::store::Store;

/// Never returns.
pub(crate) async fn run(store: &Store, period: Duration) {
    loop {
        next_tick(period).await;
        let engine = store.tables.engine.clone();
        if !engine.has_headroom() {
            continue;
        }
        store.raft.trim_log().await;
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || engine.reclaim(Reclaim::Background)).await
        {
            tracing::warn!(%error, "cannot reclaim disk space");
        }
    }
}
