//! The state of stores and regions, as metrics and for the monitor.

use std::fmt;

use axum::routing::get;
use axum::{Json, Router};
use flaredb_core::region::Replica;
use hearth_service::health::Health;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use serde::Serialize;

use crate::cluster::Cluster;
use crate::term::Shared;

/// The leader's summary of the cluster's health. Monitors of other releases read these field names.
#[derive(Serialize)]
struct Summary {
    stores: usize,
    regions: usize,
    leaderless_regions: usize,
    under_replicated_regions: usize,
    /// The stores that have replicas and send no heartbeats.
    down_stores: Vec<String>,
    /// The number of keyspaces that were found on the stores without a database record.
    orphans: usize,
    bytes: u64,
}

/// Counts the regions with fewer than `replicas` voters. Learners do not count, because they may not have the
/// data yet. A voter on a store that is down does count, because `down_stores` reports that case.
fn under_replicated_regions(cluster: &Cluster, replicas: usize) -> usize {
    let is_voter = |replica: &&Replica| !replica.learner && cluster.stores.contains_key(&replica.store);
    cluster
        .regions
        .iter()
        .filter(|entry| entry.region.replicas.iter().filter(is_voter).count() < replicas)
        .count()
}

/// Returns `None` on a follower, which has no cluster state.
fn summary(shared: &Shared) -> Option<Summary> {
    let term = shared.term().ok()?;
    let cluster = term.cluster();
    let is_store_alive = |store: u64| cluster.stores.get(&store).is_some_and(|store| store.is_alive());
    let has_replicas = |store: u64| {
        let mut replicas = cluster.regions.iter().flat_map(|entry| &entry.region.replicas);
        replicas.any(|replica| replica.store == store)
    };
    let down = cluster
        .stores
        .values()
        .filter(|store| !store.is_alive() && has_replicas(store.record.id));
    let orphans = cluster.databases.values().filter(|database| database.orphan);
    Some(Summary {
        stores: cluster.stores.len(),
        regions: cluster.regions.iter().count(),
        leaderless_regions: cluster
            .regions
            .iter()
            .filter(|entry| !is_store_alive(entry.leader))
            .count(),
        under_replicated_regions: under_replicated_regions(&cluster, term.replicas(&cluster)),
        down_stores: down.map(|store| store.record.name.clone()).collect(),
        orphans: orphans.count(),
        bytes: cluster.regions.iter().map(|entry| entry.bytes).sum(),
    })
}

struct Gauges(Shared);

impl fmt::Debug for Gauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Gauges")
    }
}

impl Collector for Gauges {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut gauge = |name: &str, help: &str, value: u64| {
            let name = format!("flaredb_pd_{name}");
            let mut metric = encoder.encode_descriptor(&name, help, None, MetricType::Gauge)?;
            metric.encode_gauge(&value.cast_signed())
        };
        let summary = summary(&self.0);
        gauge(
            "is_leader",
            "Whether this placement driver is the leader",
            summary.is_some().into(),
        )?;
        let Some(summary) = summary else { return Ok(()) };
        gauge("stores", "Registered stores", summary.stores as u64)?;
        gauge(
            "down_stores",
            "Stores with replicas that send no heartbeats",
            summary.down_stores.len() as u64,
        )?;
        gauge("regions", "Regions", summary.regions as u64)?;
        gauge(
            "leaderless_regions",
            "Regions that no live store leads",
            summary.leaderless_regions as u64,
        )?;
        gauge(
            "under_replicated_regions",
            "Regions with too few voting replicas",
            summary.under_replicated_regions as u64,
        )?;
        gauge(
            "data_bytes",
            "Approximate size of one replica of all regions",
            summary.bytes,
        )
    }
}

/// Registers the metrics, and returns the monitor's route, which responds with `null` on a follower.
pub(crate) fn router(shared: Shared, health: &Health) -> Router {
    health.register(|registry| registry.register_collector(Box::new(Gauges(shared.clone()))));
    Router::new().route(
        "/internal/health",
        get(move || async move { Json(summary(&shared)) }),
    )
}

#[cfg(test)]
mod tests {
    use flaredb_core::keys::DEFAULT;
    use flaredb_core::region::initial_layout;

    use super::*;
    use crate::cluster::Store;

    #[test]
    fn learners_and_removed_stores_do_not_count_as_replicas() {
        let mut cluster = Cluster::default();
        cluster.stores.extend([1, 2, 3].map(|id| (id, Store::default())));
        let mut regions = initial_layout(&[DEFAULT], &[1, 2, 3], 1);
        // Three regions fall short of three voters: two have two voters left, and one has a single voter.
        regions[0].replicas[2].learner = true;
        let removed_store = 4;
        regions[1].replicas[2].store = removed_store;
        regions[2].replicas.truncate(1);
        for region in regions {
            cluster.regions.load(region);
        }
        let counts = [1, 2, 3].map(|replicas| under_replicated_regions(&cluster, replicas));
        assert_eq!(counts, [0, 1, 3]);
    }
}
