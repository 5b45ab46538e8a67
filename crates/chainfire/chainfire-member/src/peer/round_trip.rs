//! Probes each peer periodically, for etcd's metric of round-trip times.

use std::time::Duration;

use futures::future::join_all;
use hearth_service::clock::next_tick;
use raft_host::NodeId;
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::{node::Node, peer::wire::StateHashRequest};

const PROBE_PERIOD: Duration = Duration::from_secs(5);

/// Periodically measures the round-trip time to every peer. Never returns.
pub(crate) async fn probe(node: &Node) {
    loop {
        next_tick(PROBE_PERIOD).await;
        let ids: Vec<NodeId> = node
            .membership
            .borrow()
            .members
            .iter()
            .map(|member| member.id)
            .collect();
        join_all(ids.into_iter().map(|id| probe_one(node, id))).await;
    }
}

async fn probe_one(node: &Node, id: NodeId) {
    let Some(mut peer) = node.peers.get(id) else {
        return;
    };
    // An index beyond the peer's log asks for its latest hash.
    let request = StateHashRequest { index: u64::MAX };
    let start = Instant::now();
    // Unlike `Hello`, this call does not wait for the peer's disk.
    let reply = timeout(PROBE_PERIOD, peer.state_hash(request)).await;
    let has_responded = match reply {
        Ok(Ok(_)) => true,
        // `NotFound` is the peer's own answer: it does not have the hash.
        Ok(Err(status)) => status.code() == Code::NotFound,
        Err(_elapsed) => false,
    };
    if has_responded {
        node.peers.traffic().record_round_trip(id, start.elapsed());
    }
}
