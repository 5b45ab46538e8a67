//! The metrics that etcd's dashboards and alerts use, under etcd's names. Only those that apply to Chainfire
//! are exported.

use std::{
    fmt,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicI64, AtomicU64},
    },
    time::Duration,
};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet},
    metrics::{
        MetricType,
        counter::Counter,
        gauge::{ConstGauge, Gauge},
    },
    registry::{Registry, Unit},
};
use raft_host::{NodeId, SYNC_BUCKETS_US, Status};

use crate::{
    node::Node,
    process::ProcessMetrics,
    state::machine::SharedState,
    version::{CLUSTER_VERSION, ETCD_VERSION},
};

type IntGauge = Gauge<i64, AtomicI64>;

/// Exports the histogram of Raft log sync durations that `raft-host` keeps. [`EtcdMetrics::update`] refreshes
/// this copy of it.
#[derive(Debug, Default)]
struct WalSyncCollector(Mutex<SyncHistogram>);

#[derive(Clone, Debug, Default)]
struct SyncHistogram {
    bucket_counts: Vec<u64>,
    total: Duration,
}

impl Collector for WalSyncCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let SyncHistogram { bucket_counts, total } =
            self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let bounds = SYNC_BUCKETS_US
            .iter()
            .map(|us| Duration::from_micros(*us).as_secs_f64())
            .chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds.zip(bucket_counts.iter().copied()).collect();
        let count = bucket_counts.iter().sum();
        encoder
            .encode_descriptor(
                "etcd_disk_wal_fsync_duration",
                "Time of writing and syncing the Raft log",
                Some(&Unit::Seconds),
                MetricType::Histogram,
            )?
            .encode_histogram::<NoLabelSet>(total.as_secs_f64(), count, &buckets, None)
    }
}

/// The database's sizes. They are read on each scrape, so that they agree with etcd's `Status` call.
#[derive(Debug)]
struct DbSizeCollector(Weak<SharedState>);

impl Collector for DbSizeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Some(shared) = self.0.upgrade() else {
            return Ok(());
        };
        let (total, in_use) = shared.sizes();
        for (name, help, bytes) in [
            (
                "etcd_mvcc_db_total_size_in_bytes",
                "Bytes on disk, or those in use if that is more",
                total,
            ),
            (
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Bytes that count against the quota",
                in_use,
            ),
        ] {
            encoder
                .encode_descriptor(name, help, None, MetricType::Gauge)?
                .encode_gauge(&saturating_i64(bytes))?;
        }
        Ok(())
    }
}

/// Registers the metrics that other components update, and the constant ones.
fn register_other_metrics(registry: &mut Registry, node: &Node) {
    registry.register_collector(Box::new(ProcessMetrics::new()));
    registry.register_collector(Box::new(DbSizeCollector(Arc::downgrade(&node.shared))));
    node.shared.activity.register(registry);
    node.peers.traffic().register(registry);
    let commits = node.shared.commit_times.clone();
    registry.register(
        "etcd_disk_backend_commit_duration_seconds",
        "Time of writing to, or syncing, the storage engine",
        commits,
    );
    let server = registry.sub_registry_with_prefix("etcd_server");
    server.register(
        "proposals_pending",
        "Proposals that wait to be applied",
        node.proposals.pending.clone(),
    );
    server.register(
        "proposals_failed",
        "Proposals that were not applied in time",
        node.proposals.failed.clone(),
    );
    server.register(
        "quota_backend_bytes",
        "The storage quota",
        ConstGauge::new(saturating_i64(node.config.quota_bytes)),
    );
    let minor_version = CLUSTER_VERSION.trim_end_matches(".0");
    for (name, label, value) in [
        ("etcd_server_id", "server_id", format!("{:x}", node.id)),
        ("etcd_server_version", "server_version", ETCD_VERSION.to_owned()),
        (
            "etcd_cluster_version",
            "cluster_version",
            minor_version.to_owned(),
        ),
    ] {
        let labelled = registry.sub_registry_with_label((label.into(), value.into()));
        labelled.register(name, "Always 1; the label has the value", ConstGauge::new(1_i64));
    }
}

/// The etcd metrics that are refreshed periodically from Raft and the store.
#[derive(Debug, Default)]
pub(crate) struct EtcdMetrics {
    has_leader: IntGauge,
    is_leader: IntGauge,
    is_learner: IntGauge,
    leader_changes: Counter<u64, AtomicU64>,
    late_heartbeats: Counter,
    committed: IntGauge,
    applied: IntGauge,
    keys: IntGauge,
    revision: IntGauge,
    compacted: IntGauge,
    syncs: Arc<WalSyncCollector>,
    /// The last leader that was seen, for counting leader changes.
    last_leader: Option<NodeId>,
}

fn saturating_i64(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

impl EtcdMetrics {
    /// Creates and registers all etcd metrics.
    pub(crate) fn new(registry: &mut Registry, node: &Node) -> EtcdMetrics {
        let metrics = EtcdMetrics::default();
        registry.register_collector(Box::new(metrics.syncs.clone()));
        register_other_metrics(registry, node);
        let server = registry.sub_registry_with_prefix("etcd_server");
        let mut register_gauge =
            |name: &str, help: &str, gauge: &IntGauge| server.register(name, help, gauge.clone());
        register_gauge("has_leader", "Whether a leader is known", &metrics.has_leader);
        register_gauge(
            "is_leader",
            "Whether this member is the leader",
            &metrics.is_leader,
        );
        register_gauge(
            "is_learner",
            "Whether this member is a learner",
            &metrics.is_learner,
        );
        // As in etcd, these are gauges although their names end in `_total`.
        register_gauge(
            "proposals_committed_total",
            "Last log entry known to be committed",
            &metrics.committed,
        );
        register_gauge(
            "proposals_applied_total",
            "Last log entry applied",
            &metrics.applied,
        );
        let changes = metrics.leader_changes.clone();
        server.register("leader_changes_seen", "Changes of leader seen", changes);
        server.register(
            "heartbeat_send_failures",
            "Heartbeats that the leader sent a whole interval late",
            metrics.late_heartbeats.clone(),
        );
        let debugging = registry.sub_registry_with_prefix("etcd_debugging_mvcc");
        debugging.register(
            "keys_total",
            "Keys, deleted and not yet compacted ones included",
            metrics.keys.clone(),
        );
        debugging.register(
            "current_revision",
            "Revision of the last change applied",
            metrics.revision.clone(),
        );
        debugging.register(
            "compact_revision",
            "Oldest readable revision",
            metrics.compacted.clone(),
        );
        metrics
    }

    /// Refreshes the metrics from Raft's status and the store.
    pub(crate) fn update(&mut self, node: &Node, raft: &Status) {
        let leader = raft.leader.leader;
        self.has_leader.set(i64::from(leader.is_some()));
        self.is_leader.set(i64::from(leader == Some(node.id)));
        let is_learner = raft.membership.get(node.id).is_some_and(|member| member.learner);
        self.is_learner.set(i64::from(is_learner));
        if leader.is_some() && leader != self.last_leader {
            self.last_leader = leader;
            self.leader_changes.inc();
        }

        let sync_histogram = SyncHistogram {
            bucket_counts: raft.sync_buckets.clone(),
            total: raft.sync_total,
        };
        *self.syncs.0.lock().unwrap_or_else(PoisonError::into_inner) = sync_histogram;

        // The leader sends its heartbeats on Raft's ticks, so a late tick is a late heartbeat. Raft reports
        // a total, but a counter cannot be set. So add the difference.
        let new_late_ticks = node.raft.late_ticks() - self.late_heartbeats.get();
        self.late_heartbeats.inc_by(new_late_ticks);

        self.committed.set(saturating_i64(raft.commit));
        self.applied.set(saturating_i64(raft.applied));
        let store = node.shared.store();
        self.keys.set(saturating_i64(store.index().len()));
        self.revision.set(store.revision());
        self.compacted.set(store.compacted());
    }
}
