//! When a leader gives way: when it is asked to stop, and when its disk is slow (it looks at its own, and at its
//! followers' when its own is; see [`slow_disk`](super::slow_disk)).

use std::time::Duration;

use hearth_service::clock::next_tick;
use tokio::time::Instant;

use crate::members::{
    publish::hello,
    slow_disk::{Follower, slow, successor},
};
use crate::node::{GROUP, Node};

/// How often the leader looks.
const PERIOD: Duration = Duration::from_secs(2);
/// Least time between two hand-overs by one member.
const LEAST_PAUSE: Duration = Duration::from_secs(60);

/// Waits for the stop, then hands leadership to the voter that has most of the log, so that nobody waits for an election
/// time-out. Whoever cannot take it is asked again until `patience` is over.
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
            // The last voter that runs.
            return;
        };
        let name = format!("{:x}", to.id);
        match node.raft.transfer_leader(GROUP, to.id).await {
            Ok(()) => tracing::info!(to = name, "transferred leadership before shutdown"),
            Err(error) => tracing::warn!(to = name, %error, "cannot transfer leadership yet"),
        }
    }
}

/// Looks at the disks until the stop.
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

/// Returns whether leadership was handed over, or at least tried.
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
        to = %format!("{:x}", to.id),
        p99_ms = to.p99.as_millis(),
        "transferring leadership: this member's disk is slow (median of recent log syncs)"
    );
    if let Err(error) = node.raft.transfer_leader(GROUP, to.id).await {
        tracing::warn!(%error, "cannot transfer leadership");
    }
    true
}
