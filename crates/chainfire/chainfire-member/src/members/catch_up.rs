//! Keeps clients out until the member has the cluster's state. An empty state has no keys and no users, so it
//! would return empty reads and backups, and authorize every request.
//!
//! A member has caught up once its own `Publish` entry is in its state. That evidence also survives a restart
//! without a quorum. While the cluster's feature level does not allow `Publish` entries, a read barrier is
//! used instead.
//!
//! A member *publishes* its name, client URLs and disk id through the log. The *feature level* is the version
//! of the log's entries that all members support.

use std::time::Duration;

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use chainfire_core::OpError;
use tokio::time::{sleep, timeout};

use super::learner::{error_response, is_etcd_call};
use crate::{node::Node, state::members::MEMBER_ENTRIES_LEVEL};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Node {
    /// Whether the member has the cluster's state. Once true, it stays true until the process exits.
    pub fn has_state(&self) -> bool {
        *self.caught_up.borrow()
    }

    pub async fn wait_for_state(&self) {
        // The sender lives as long as `self`.
        let _ = self.caught_up.subscribe().wait_for(|done| *done).await;
    }

    /// Whether the local state has this member's record, with the disk id of its current Raft log.
    fn is_published(&self) -> bool {
        self.shared.members().disk(self.id) == Some(self.peers.identity().disk)
    }

    pub async fn wait_until_published(&self) {
        while !self.is_published() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until the member has the cluster's state, then admits clients.
pub(crate) async fn run(node: &Node) {
    let cannot_publish = || node.shared.members().level() < MEMBER_ENTRIES_LEVEL;
    // Completes only if a read barrier passes while the feature level is too low for `Publish` entries.
    let fallback_barrier = async {
        loop {
            if cannot_publish() {
                let has_passed_barrier = node.read_barrier().await.is_ok();
                // Check again, because the entries that the barrier waited for may have raised the level.
                if has_passed_barrier && cannot_publish() {
                    break;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = node.wait_until_published() => {}
        () = fallback_barrier => {}
    }
    node.caught_up.send_replace(true);
}

/// Middleware that delays etcd calls until the member has caught up. On timeout it returns `NoLeader`, which
/// makes clients try another member.
pub(crate) async fn require_state(State(node): State<Node>, request: Request, next: Next) -> Response {
    if !node.has_state() && is_etcd_call(request.uri().path()) {
        // With `hasleader`, a client asks not to wait while there is no leader.
        let fails_fast = request.headers().contains_key("hasleader") && node.leader_info().leader.is_none();
        if fails_fast {
            return error_response(OpError::NoLeader);
        }
        let caught_up = timeout(node.config.leader_wait_timeout(), node.wait_for_state()).await;
        if caught_up.is_err() {
            return error_response(OpError::NoLeader);
        }
    }
    next.run(request).await
}
