//! Returns the disk space of compacted history, in the Raft log and in the engine.

use std::time::Duration;

use chainfire_core::OpError;
use kv_engine::{EngineError, Reclaim};
use tokio::time::sleep;
use tonic::Status;

use crate::{
    node::Node,
    status::{status, storage_status},
};

const PERIOD: Duration = Duration::from_secs(60);

/// Never returns.
pub(crate) async fn run(node: &Node) {
    loop {
        // Replicas delete at the same moment, but should not all compact at once.
        sleep(PERIOD.mul_f64(rand::random_range(0.75..1.25))).await;
        let engine = node.shared.tables.engine.clone();
        if engine.has_headroom() {
            node.raft.trim_log().await;
        } else {
            tracing::warn!("the disk is too full to trim the Raft log; delete other files, or enlarge it");
        }
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || engine.reclaim(Reclaim::Background)).await
        {
            tracing::warn!(%error, "cannot reclaim disk space");
        }
    }
}

/// Frees all that it can now. The member keeps serving.
#[hearth_service::boxed]
pub async fn defragment(node: &Node) -> Result<(), Status> {
    let shared = node.shared.clone();
    // Held by the blocking thread, which outlives a caller that gives up.
    let turn = node.defragmenting.clone().lock_owned().await;
    let compacted = shared.store().compacted();
    node.reclaimed(compacted).await.map_err(status)?;
    if shared.tables.engine.has_headroom() {
        // The second drops what was applied before the first.
        node.raft.trim_log().await;
        node.raft.trim_log().await;
    }
    let work = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let _timer = shared.activity.defragmentation.start();
        shared.tables.engine.reclaim(Reclaim::Now)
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
