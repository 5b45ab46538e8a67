//! Updates the member's gauges for `/metrics`, and its readiness for the HTTP and gRPC health checks.

use std::{sync::atomic::AtomicI64, time::Duration};

use hearth_service::clock::next_tick;
use hearth_service::health::Health;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tonic_health::{ServingStatus, server::HealthReporter};

use crate::{
    etcd_metrics::EtcdMetrics,
    node::{GROUP, Node},
};

const UPDATE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default, Clone)]
struct Gauges {
    revision: Gauge<i64, AtomicI64>,
    has_leader: Gauge<i64, AtomicI64>,
    is_leader: Gauge<i64, AtomicI64>,
    raft_applied: Gauge<i64, AtomicI64>,
    raft_log_bytes: Gauge<i64, AtomicI64>,
    fsync_p50_us: Gauge<i64, AtomicI64>,
    fsync_p99_us: Gauge<i64, AtomicI64>,
    fsync_worst_us: Gauge<i64, AtomicI64>,
    keys: Gauge<i64, AtomicI64>,
    leases: Gauge<i64, AtomicI64>,
    is_learner: Gauge<i64, AtomicI64>,
    cluster_level: Gauge<i64, AtomicI64>,
}

impl Gauges {
    fn register(self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("chainfire");
        registry.register(
            "revision",
            "Revision of the last change applied here",
            self.revision,
        );
        registry.register("has_leader", "1 when a leader is known", self.has_leader);
        registry.register("is_leader", "1 when this member is the leader", self.is_leader);
        registry.register(
            "raft_applied_index",
            "Last log entry applied here",
            self.raft_applied,
        );
        registry.register(
            "raft_log_bytes",
            "Bytes of the log still needed",
            self.raft_log_bytes,
        );
        registry.register(
            "fsync_p50_us",
            "Median duration of the last 128 log syncs, in microseconds",
            self.fsync_p50_us,
        );
        registry.register(
            "fsync_p99_us",
            "99th percentile of the last 128 log syncs, in microseconds",
            self.fsync_p99_us,
        );
        registry.register(
            "fsync_worst_us",
            "Slowest of the last 128 log syncs, microseconds",
            self.fsync_worst_us,
        );
        registry.register("keys", "Live keys", self.keys);
        registry.register("leases", "Leases", self.leases);
        registry.register("is_learner", "1 when this member is a learner", self.is_learner);
        registry.register(
            "cluster_level",
            "Feature level that all members support; 0 until all have reported theirs",
            self.cluster_level,
        );
    }
}

fn saturating_i64(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

/// Returns the nearest-rank percentile of sorted durations in microseconds, or 0 if there are none.
fn percentile_us(sorted: &[Duration], percent: usize) -> i64 {
    let rank = (sorted.len() * percent).div_ceil(100);
    let duration = sorted.get(rank.saturating_sub(1)).copied();
    saturating_i64(duration.unwrap_or_default().as_micros())
}

/// Keeps the gauges and the readiness up to date until the member stops.
pub(crate) async fn run(node: &Node, health: &Health, reporter: &HealthReporter) {
    let mut etcd_metrics = None;
    let gauges = Gauges::default();
    health.register(|registry| {
        etcd_metrics = Some(EtcdMetrics::new(registry, node));
        gauges.clone().register(registry);
    });
    let mut leader = node.leader.clone();
    loop {
        let info = *leader.borrow_and_update();
        let has_state = node.has_state();
        match info.leader {
            Some(_) if has_state => health.set_ready(),
            Some(_) => health.set_not_ready("catching up with the cluster"),
            None => health.set_not_ready("no leader: a majority of the members is needed"),
        }
        let serving = match info.leader {
            Some(_) if has_state => ServingStatus::Serving,
            _ => ServingStatus::NotServing,
        };
        // In gRPC's health protocol, the empty name stands for the whole server.
        reporter.set_service_status("", serving).await;
        gauges.has_leader.set(i64::from(info.leader.is_some()));
        gauges.is_leader.set(i64::from(node.is_leader()));
        gauges.is_learner.set(i64::from(node.is_learner()));
        gauges.cluster_level.set(i64::from(node.shared.members().level()));
        if let Some(raft) = node.raft.status(GROUP).await {
            if let Some(etcd_metrics) = &mut etcd_metrics {
                etcd_metrics.update(node, &raft);
            }
            gauges.raft_applied.set(saturating_i64(raft.applied));
            gauges.raft_log_bytes.set(saturating_i64(raft.log_bytes));
            let mut syncs = raft.fsyncs;
            syncs.sort_unstable();
            gauges.fsync_p50_us.set(percentile_us(&syncs, 50));
            gauges.fsync_p99_us.set(percentile_us(&syncs, 99));
            gauges.fsync_worst_us.set(percentile_us(&syncs, 100));
        }
        {
            let store = node.shared.store();
            gauges.revision.set(store.revision());
            gauges.keys.set(saturating_i64(store.index().len()));
            gauges.leases.set(saturating_i64(store.leases().len()));
        }
        tokio::select! {
            () = node.tasks.stopping() => return,
            changed = leader.changed() => if changed.is_err() { return },
            () = node.wait_for_state(), if !has_state => {}
            () = next_tick(UPDATE_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let times = |count: u64| (1..=count).map(Duration::from_micros).collect::<Vec<_>>();
        for (count, percent, expected) in [
            (0, 50, 0),
            (1, 50, 1),
            (1, 99, 1),
            (2, 50, 1),
            (128, 50, 64),
            (128, 99, 127),
            (128, 100, 128),
        ] {
            assert_eq!(
                percentile_us(&times(count), percent),
                expected,
                "{percent} % of {count}"
            );
        }
    }
}
