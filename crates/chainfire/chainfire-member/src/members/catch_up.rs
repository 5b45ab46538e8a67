//! A member serves no client until it has the cluster's state. An empty state has no keys and no users, so it would give
//! empty reads and backups, and authorize everybody.
//!
//! The proof is the member's own publication in its state, which also lasts through a restart without a quorum. While the
//! cluster's feature level allows no publication, a read barrier takes its place.

use std::time::Duration;

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use chainfire_core::OpError;
use tokio::time::{sleep, timeout};

use super::learner::{is_etcd_call, refusal};
use crate::{node::Node, state::members::LEVEL};

const POLL: Duration = Duration::from_millis(20);

impl Node {
    /// Whether the member has the cluster's state. It never loses it again while it runs.
    pub fn has_state(&self) -> bool {
        *self.caught_up.borrow()
    }

    pub async fn until_has_state(&self) {
        // The sender lives as long as `self`.
        let _ = self.caught_up.subscribe().wait_for(|done| *done).await;
    }

    fn is_published(&self) -> bool {
        self.shared.members().disk(self.id) == Some(self.peers.own().disk)
    }

    pub async fn until_published(&self) {
        while !self.is_published() {
            sleep(POLL).await;
        }
    }
}

/// Waits until the member has the cluster's state, and lets clients in.
pub(crate) async fn run(node: &Node) {
    let cannot_publish = || node.shared.members().level() < LEVEL;
    let barrier = async {
        while !(cannot_publish() && node.read_barrier().await.is_ok() && cannot_publish()) {
            sleep(POLL).await;
        }
    };
    tokio::select! {
        () = node.until_published() => {}
        () = barrier => {}
    }
    node.caught_up.send_replace(true);
}

/// Holds a call back for a moment, then refuses it with an error on which clients try another member.
pub(crate) async fn require_state(State(node): State<Node>, request: Request, next: Next) -> Response {
    if !node.has_state() && is_etcd_call(request.uri().path()) {
        let fails_fast = request.headers().contains_key("hasleader") && node.leader_info().leader.is_none();
        if fails_fast
            || timeout(node.config.leader_patience(), node.until_has_state())
                .await
                .is_err()
        {
            return refusal(OpError::NoLeader);
        }
    }
    next.run(request).await
}
