//! The state of stores and regions, as metrics and for the monitor.

use std::fmt;

use axum::routing::get;
use axum::{Json, Router};
use hearth_service::health::Health;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use serde::Serialize;

use crate::leader::Shared;

/// What the leader knows. The field names are read by monitors of other releases.
#[derive(Serialize)]
struct Summary {
    stores: usize,
    regions: usize,
    leaderless_regions: usize,
    /// The stores that have replicas and send no heartbeats.
    down_stores: Vec<String>,
    orphans: usize,
    bytes: u64,
}

fn summary(shared: &Shared) -> Option<Summary> {
    let term = shared.term().ok()?;
    let cluster = term.cluster();
    let lives = |store: u64| cluster.stores.get(&store).is_some_and(|store| store.lives());
    let has_replicas = |store: u64| {
        let mut replicas = cluster.regions.iter().flat_map(|entry| &entry.region.replicas);
        replicas.any(|replica| replica.store == store)
    };
    let down = cluster
        .stores
        .values()
        .filter(|store| !store.lives() && has_replicas(store.record.id));
    let orphans = cluster.databases.values().filter(|database| database.orphan);
    Some(Summary {
        stores: cluster.stores.len(),
        regions: cluster.regions.iter().count(),
        leaderless_regions: cluster
            .regions
            .iter()
            .filter(|entry| !lives(entry.leader))
            .count(),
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
