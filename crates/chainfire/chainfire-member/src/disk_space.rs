//! Frees the disk space that compacted history occupies in the Raft log and in the storage engine.

use std::time::Duration;

use chainfire_core::OpError;
use kv_engine::{EngineError, ReclaimMode};
use tokio::time::sleep;
use tonic::Status;

use crate::{
    node::Node,
    status::{status, storage_status},
};

const RECLAIM_INTERVAL: Duration = Duration::from_secs(60);

/// Periodically trims the Raft log and reclaims space in the engine. Never returns.
pub(crate) async fn run(node: &Node) {
    loop {
        // All replicas delete the same data at the same time. The jitter keeps them from all compacting their
        // files at once.
        sleep(RECLAIM_INTERVAL.mul_f64(rand::random_range(0.75..1.25))).await;
        let engine = node.shared.tables.engine.clone();
        // Trimming needs some free disk space itself.
        if engine.has_headroom() {
            node.raft.trim_log().await;
        } else {
            tracing::warn!("the disk is too full to trim the Raft log; delete other files, or enlarge it");
        }
        let reclaim = tokio::task::spawn_blocking(move || engine.reclaim(ReclaimMode::Background));
        if let Ok(Err(error)) = reclaim.await {
            tracing::warn!(%error, "cannot reclaim disk space");
        }
    }
}

/// Frees as much disk space as possible now. The member keeps serving meanwhile.
#[hearth_service::boxed]
pub async fn defragment(node: &Node) -> Result<(), Status> {
    let shared = node.shared.clone();
    // The guard moves to the blocking thread, so the lock stays held even if the caller cancels the request.
    let guard = node.defragmenting.clone().lock_owned().await;
    let compacted = shared.store().compacted();
    node.wait_until_reclaimed(compacted).await.map_err(status)?;
    if shared.tables.engine.has_headroom() {
        // A trim drops only the entries that were applied before the previous trim, so two are needed.
        node.raft.trim_log().await;
        node.raft.trim_log().await;
    }
    let work = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        let _timer = shared.activity.defragmentation.start();
        shared.tables.engine.reclaim(ReclaimMode::Now)
    });
    work.await
        .map_err(|_| status(OpError::Stopped))?
        .map_err(|error| match error {
            EngineError::NoSpace { .. } | EngineError::Busy { .. } => {
                Status::resource_exhausted(error.to_string())
            }
            error => storage_status(&error),
        })
}
