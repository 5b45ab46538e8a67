//! Measures the traffic with each peer, under etcd's metric names.

use std::time::Duration;

use prometheus_client::{
    metrics::{
        counter::Counter,
        family::Family,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use raft_host::NodeId;

type PeerLabel = [(&'static str, String); 1];

fn destination_label(peer: NodeId) -> PeerLabel {
    [("To", format!("{peer:x}"))]
}

/// Per-peer traffic metrics. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct Traffic {
    sent_bytes: Family<PeerLabel, Counter>,
    received_bytes: Family<PeerLabel, Counter>,
    send_failures: Family<PeerLabel, Counter>,
    round_trips: Family<PeerLabel, Histogram>,
}

impl Traffic {
    pub(crate) fn new() -> Traffic {
        let histogram: fn() -> Histogram = || Histogram::new(exponential_buckets(0.0001, 2.0, 16));
        Traffic {
            sent_bytes: Family::default(),
            received_bytes: Family::default(),
            send_failures: Family::default(),
            round_trips: Family::new_with_constructor(histogram),
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("etcd_network_peer");
        let Traffic {
            sent_bytes,
            received_bytes,
            send_failures,
            round_trips,
        } = self.clone();
        registry.register("sent_bytes", "Bytes of Raft messages sent to a peer", sent_bytes);
        registry.register(
            "received_bytes",
            "Bytes of Raft messages received from a peer",
            received_bytes,
        );
        registry.register(
            "sent_failures",
            "Failed attempts to send to a peer",
            send_failures,
        );
        registry.register(
            "round_trip_time_seconds",
            "Round-trip time to a peer",
            round_trips,
        );
    }

    /// The counter of the bytes sent to a peer.
    pub(crate) fn sent_bytes(&self, peer: NodeId) -> Counter {
        self.sent_bytes.get_or_create(&destination_label(peer)).clone()
    }

    /// The counter of the failures to send to a peer.
    pub(crate) fn send_failures(&self, peer: NodeId) -> Counter {
        self.send_failures.get_or_create(&destination_label(peer)).clone()
    }

    pub(crate) fn record_round_trip(&self, peer: NodeId, time: Duration) {
        self.round_trips
            .get_or_create(&destination_label(peer))
            .observe(time.as_secs_f64());
    }

    /// The counter of the bytes received from a peer.
    pub(crate) fn received_bytes(&self, peer: NodeId) -> Counter {
        let from = [("From", format!("{peer:x}"))];
        self.received_bytes.get_or_create(&from).clone()
    }
}
