//! Counters and timings of a member's operations, exported under etcd's metric names.

use std::time::{Duration, Instant};

use chainfire_core::{ApplyOutcome, EventKind, Reply};
use prometheus_client::{
    metrics::{
        counter::Counter,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};

/// A linearizable read counts as slow if it waits longer than this for the leader's confirmation (Raft's
/// ReadIndex). etcd repeats its ReadIndex request after the same time.
pub(crate) const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

/// The duration histogram and the in-flight count of one kind of operation.
#[derive(Clone, Debug)]
pub struct Timings {
    seconds: Histogram,
    running: Gauge,
}

impl Default for Timings {
    fn default() -> Self {
        Timings {
            // From 100 µs to about 3.5 minutes.
            seconds: Histogram::new(exponential_buckets(0.0001, 2.0, 22)),
            running: Gauge::default(),
        }
    }
}

impl Timings {
    pub fn start(&self) -> Timer {
        self.running.inc();
        Timer {
            timings: self.clone(),
            started: Instant::now(),
        }
    }
}

/// Records the duration of an operation when it is dropped.
pub struct Timer {
    timings: Timings,
    started: Instant,
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.timings.running.dec();
        self.timings.seconds.observe(self.started.elapsed().as_secs_f64());
    }
}

/// The operation metrics of one member.
#[derive(Debug, Default)]
pub struct Activity {
    puts: Counter,
    put_bytes: Gauge,
    deletes: Counter,
    leases_granted: Counter,
    leases_revoked: Counter,
    leases_expired: Counter,
    pub(crate) leases_renewed: Counter,
    pub(crate) txns: Counter,
    pub(crate) ranges: Counter,
    pub(crate) slow_applies: Counter,
    pub(crate) slow_read_indexes: Counter,
    pub(crate) failed_read_indexes: Counter,
    pub(crate) events: Counter,
    pub(crate) watch_streams: Gauge,
    pub(crate) watchers: Gauge,
    pub(crate) apply: Timings,
    pub(crate) defragmentation: Timings,
    pub(crate) snapshot_restore: Timings,
    pub hash: Timings,
    pub hash_by_revision: Timings,
    /// The two health counts are gauges, because the encoder would append `_total` to the name of a counter,
    /// and etcd's names do not have that suffix.
    pub health_successes: Gauge,
    pub health_failures: Gauge,
}

impl Activity {
    /// Updates the counters for one applied command.
    pub(crate) fn record_applied(&self, applied: &ApplyOutcome) {
        for event in applied.changes.iter().flat_map(|(_, events)| events) {
            if event.kind == EventKind::Delete {
                self.deletes.inc();
            } else {
                self.puts.inc();
                let bytes = event.kv.key.len() + event.kv.value.len();
                self.put_bytes.inc_by(i64::try_from(bytes).unwrap_or(0));
            }
        }
        match applied.reply {
            Reply::Txn(_) => {
                self.txns.inc();
            }
            Reply::Granted { .. } => {
                self.leases_granted.inc();
            }
            Reply::Revoked => {
                self.leases_revoked.inc();
            }
            Reply::Expired { ended } => {
                // An expiry also counts as a revocation.
                self.leases_revoked.inc_by(ended);
                self.leases_expired.inc_by(ended);
            }
            _ => {}
        }
    }

    #[rustfmt::skip]
    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("etcd");
        for (name, help, counter) in [
            ("mvcc_put", "Keys put", &self.puts),
            ("mvcc_delete", "Keys deleted", &self.deletes),
            ("mvcc_txn", "Transactions", &self.txns),
            ("mvcc_range", "Ranges read outside transactions", &self.ranges),
            ("server_slow_apply", "Key-value requests that took too long", &self.slow_applies),
            ("server_slow_read_indexes", "Linearizable reads that waited long for the leader", &self.slow_read_indexes),
            ("server_read_indexes_failed", "Linearizable reads that no leader confirmed", &self.failed_read_indexes),
            ("debugging_lease_granted", "Leases granted", &self.leases_granted),
            ("debugging_lease_revoked", "Leases revoked or expired", &self.leases_revoked),
            ("debugging_lease_renewed", "Lease renewals that this member received", &self.leases_renewed),
            ("debugging_server_lease_expired", "Leases expired", &self.leases_expired),
            ("debugging_mvcc_events", "Events sent to watchers", &self.events),
        ] {
            registry.register(name, help, counter.clone());
        }
        for (name, help, gauge) in [
            ("debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values put", &self.put_bytes),
            ("debugging_mvcc_watch_stream_total", "Watch streams", &self.watch_streams),
            ("debugging_mvcc_watcher_total", "Watchers", &self.watchers),
            ("disk_defrag_inflight", "1 during a defragmentation", &self.defragmentation.running),
            ("server_snapshot_apply_in_progress_total", "1 while a snapshot is applied", &self.snapshot_restore.running),
            ("server_health_success", "Successful requests for /health", &self.health_successes),
            ("server_health_failures", "Failed requests for /health", &self.health_failures),
        ] {
            registry.register(name, help, gauge.clone());
        }
        for (name, help, timings) in [
            ("server_apply_duration_seconds", "Time of applying a batch of entries", &self.apply),
            ("disk_backend_defrag_duration_seconds", "Time of a defragmentation", &self.defragmentation),
            ("snap_db_save_total_duration_seconds", "Time of applying a snapshot", &self.snapshot_restore),
            ("mvcc_hash_duration_seconds", "Time of hashing the state", &self.hash),
            ("mvcc_hash_rev_duration_seconds", "Time of hashing the keys at a revision", &self.hash_by_revision),
        ] {
            registry.register(name, help, timings.seconds.clone());
        }
    }
}
