//! Voluntary leadership transfer: at shutdown, and when the leader's disk is slow (see
//! [`slow_disk`](super::slow_disk)).
//!
//! The leader monitors its own fsync latency. Only when that is high does it ask its followers for theirs,
//! with the `Hello` call.

use std::time::Duration;

use hearth_service::clock::next_tick;
use tokio::time::Instant;

use crate::members::{
    publish::hello,
    slow_disk::{Follower, slow_median, successor},
};
use crate::node::{GROUP, Node};

/// How often the leader checks its fsync latency.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between two transfers by the same member.
const MIN_TRANSFER_INTERVAL: Duration = Duration::from_secs(60);

/// Waits for shutdown, then transfers leadership to the most up-to-date voter, so that the cluster need not
/// wait for an election timeout. Failed transfers are retried until `timeout` has elapsed.
pub(crate) async fn transfer_at_shutdown(node: &Node, timeout: Duration) {
    node.tasks.stopping().await;
    let deadline = Instant::now() + timeout;
    while node.is_leader() && Instant::now() < deadline {
        let Some(raft) = node.raft.status(GROUP).await else {
            return;
        };
        let Some(&target) = raft.successors().first() else {
            // No other voter is active.
            return;
        };
        let target_id = format!("{:x}", target.id);
        match node.raft.transfer_leader(GROUP, target.id).await {
            Ok(()) => tracing::info!("to" = target_id, "transferred leadership before shutdown"),
            Err(error) => tracing::warn!("to" = target_id, %error, "cannot transfer leadership yet"),
        }
    }
}

/// Monitors the leader's disk latency until shutdown.
pub(crate) async fn run(node: &Node) {
    let mut last_transfer: Option<Instant> = None;
    loop {
        tokio::select! {
            () = node.tasks.stopping() => return,
            () = next_tick(CHECK_INTERVAL) => {}
        }
        if !node.is_leader()
            || last_transfer.is_some_and(|last_transfer| last_transfer.elapsed() < MIN_TRANSFER_INTERVAL)
        {
            continue;
        }
        if transfer_if_slow(node).await {
            last_transfer = Some(Instant::now());
        }
    }
}

/// Transfers leadership if this member's disk is slow and a suitable follower exists. Returns whether a
/// transfer was attempted.
async fn transfer_if_slow(node: &Node) -> bool {
    let Some(raft) = node.raft.status(GROUP).await else {
        return false;
    };
    let Some(median) = slow_median(&raft.fsyncs) else {
        return false;
    };
    let mut followers = Vec::new();
    for progress in raft.progress.iter().filter(|progress| progress.active) {
        let voter = raft.membership.voters().any(|voter| voter == progress.id);
        let Some(hello) = hello(node, progress.id).await else {
            continue;
        };
        followers.push(Follower {
            id: progress.id,
            voter,
            matched: progress.matched,
            p99: Duration::from_micros(hello.fsync_p99_us),
        });
    }
    let Some(target) = successor(&raft.fsyncs, raft.last_index, &followers) else {
        tracing::warn!(
            median_ms = median.as_millis(),
            "this leader's disk is slow, but no follower is fit to take over"
        );
        return false;
    };
    tracing::warn!(
        median_ms = median.as_millis(),
        "to" = %format!("{:x}", target.id),
        p99_ms = target.p99.as_millis(),
        "transferring leadership: this member's disk is slow (median of recent log syncs)"
    );
    if let Err(error) = node.raft.transfer_leader(GROUP, target.id).await {
        tracing::warn!(%error, "cannot transfer leadership");
    }
    true
}
