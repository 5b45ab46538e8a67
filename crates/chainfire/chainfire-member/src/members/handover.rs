//! Voluntary leadership transfer: at shutdown, and when the leader's disk is slow (see
//! [`slow_disk`](super::slow_disk)).
//!
//! The leader monitors its own fsync latency, and queries its followers' only when its own is high.

use std::time::Duration;

use hearth_service::clock::next_tick;
use tokio::time::Instant;

use crate::members::{
    publish::hello,
    slow_disk::{Follower, slow, successor},
};
use crate::node::{GROUP, Node};

/// How often the leader checks its fsync latency.
const PERIOD: Duration = Duration::from_secs(2);
/// Minimum time between two transfers by the same member.
const LEAST_PAUSE: Duration = Duration::from_secs(60);

/// Waits for shutdown, then transfers leadership to the most up-to-date voter, so that the cluster need not
/// wait for an election timeout. Failed transfers are retried until `timeout` has elapsed.
pub(crate) async fn at_stop(node: &Node, patience: Duration) {
    node.tasks.stopping().await;
    let end = Instant::now() + patience;
    while node.leads() && Instant::now() < end {
        let Some(raft) = node.raft.status(GROUP).await else {
            return;
        };
        let voters = raft
            .progress
            .iter()
            .filter(|progress| progress.active && raft.membership.voters().any(|voter| voter == progress.id));
        let Some(to) = voters.max_by_key(|progress| progress.matched) else {
            // No other voter is active.
            return;
        };
        let name = format!("{:x}", to.id);
        match node.raft.transfer_leader(GROUP, to.id).await {
            Ok(()) => tracing::info!("to" = name, "transferred leadership before shutdown"),
            Err(error) => tracing::warn!("to" = name, %error, "cannot transfer leadership yet"),
        }
    }
}

/// Monitors the leader's disk latency until shutdown.
pub(crate) async fn run(node: &Node) {
    let mut last: Option<Instant> = None;
    loop {
        tokio::select! {
            () = node.tasks.stopping() => return,
            () = next_tick(PERIOD) => {}
        }
        if !node.leads() || last.is_some_and(|last| last.elapsed() < LEAST_PAUSE) {
            continue;
        }
        if look(node).await {
            last = Some(Instant::now());
        }
    }
}

/// Transfers leadership if this member's disk is slow and a suitable follower exists. Returns whether a
/// transfer was attempted.
async fn look(node: &Node) -> bool {
    let Some(raft) = node.raft.status(GROUP).await else {
        return false;
    };
    let Some(median) = slow(&raft.fsyncs) else {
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
    let Some(to) = successor(&raft.fsyncs, raft.last_index, &followers) else {
        tracing::warn!(
            median_ms = median.as_millis(),
            "this leader's disk is slow, but no follower is fit to take over"
        );
        return false;
    };
    tracing::warn!(
        median_ms = median.as_millis(),
        "to" = %format!("{:x}", to.id),
        p99_ms = to.p99.as_millis(),
        "transferring leadership: this member's disk is slow (median of recent log syncs)"
    );
    if let Err(error) = node.raft.transfer_leader(GROUP, to.id).await {
        tracing::warn!(%error, "cannot transfer leadership");
    }
    true
}
