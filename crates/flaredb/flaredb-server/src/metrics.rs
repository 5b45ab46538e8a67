//! The Prometheus metrics of a store.

use std::sync::atomic::AtomicI64;

use hearth_service::health::Health;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

/// Handles to the store's metrics. Clones update the same values.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    /// Number of old versions removed by garbage collection.
    pub(crate) collected_versions: Counter,
    /// Number of locks resolved because their transactions started before the safe point.
    pub(crate) resolved_locks: Counter,
    /// The earliest time at which the keyspaces that this store leads can still be read, in Unix seconds.
    pub(crate) safe_point: Gauge<i64, AtomicI64>,
    /// The time up to which old versions may be collected, in Unix seconds. It trails the safe point while
    /// older transactions are running.
    pub(crate) settled: Gauge<i64, AtomicI64>,
    /// Number of hibernating regions with a replica on this store. They are idle and send no Raft messages.
    pub(crate) sleeping_regions: Gauge<i64, AtomicI64>,
}

impl Metrics {
    pub(crate) fn register(&self, health: &Health) {
        health.register(|registry| {
            let registry = registry.sub_registry_with_prefix("flaredb");
            registry.register(
                "collected_versions",
                "Old versions garbage-collected in the regions that this store leads",
                self.collected_versions.clone(),
            );
            registry.register(
                "resolved_locks",
                "Locks resolved because their transactions started before the safe point",
                self.resolved_locks.clone(),
            );
            registry.register(
                "safe_point_seconds",
                "Earliest GC safe point of the keyspaces that this store leads, as Unix time",
                self.safe_point.clone(),
            );
            registry.register(
                "settled_seconds",
                "Time up to which old versions may be garbage-collected on this store, as Unix time",
                self.settled.clone(),
            );
            registry.register(
                "sleeping_regions",
                "Hibernating regions with a replica on this store, counted at each sweep",
                self.sleeping_regions.clone(),
            );
        });
    }
}
