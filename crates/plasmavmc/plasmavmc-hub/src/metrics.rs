//! Prometheus metrics of the PlasmaVMC server.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The server's metrics. Clones share the same counters.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    pub vms_created: Counter,
    pub placements_refused: Counter,
    pub placements_retried: Counter,
    pub agent_sessions: Gauge,
    pub observations_accepted: Counter,
    pub observations_refused: Counter,
    pub vms_released: Counter,
    pub consoles_open: Gauge,
    pub leftovers_deleted: Counter,
    pub records_trimmed: Counter,
    pub operations_settled: Counter,
}

impl Metrics {
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("plasmavmc");
        registry.register(
            "vms_created",
            "VMs created by this server",
            self.vms_created.clone(),
        );
        registry.register(
            "placements_refused",
            "VM creations that no node could take",
            self.placements_refused.clone(),
        );
        registry.register(
            "placements_retried",
            "Placements retried after a conflicting change",
            self.placements_retried.clone(),
        );
        registry.register(
            "agent_sessions",
            "Agents connected to this server",
            self.agent_sessions.clone(),
        );
        registry.register(
            "observations_accepted",
            "Agent reports accepted",
            self.observations_accepted.clone(),
        );
        registry.register(
            "observations_refused",
            "Agent reports rejected as stale or invalid",
            self.observations_refused.clone(),
        );
        registry.register(
            "vms_released",
            "Deleted VMs whose resources were released",
            self.vms_released.clone(),
        );
        registry.register(
            "consoles_open",
            "Consoles open through this server",
            self.consoles_open.clone(),
        );
        registry.register(
            "leftovers_deleted",
            "Dangling records deleted by the reconciler",
            self.leftovers_deleted.clone(),
        );
        registry.register(
            "records_trimmed",
            "Expired idempotency records and operations deleted",
            self.records_trimmed.clone(),
        );
        registry.register(
            "operations_settled",
            "Operations advanced or ended by the reconciler",
            self.operations_settled.clone(),
        );
    }
}
