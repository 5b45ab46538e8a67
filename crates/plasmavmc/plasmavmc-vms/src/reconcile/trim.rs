//! Periodic housekeeping on the leader: ends finished operations, expires trash items, and deletes records
//! whose retention has passed.
//!
//! A *trim* is one such deletion of old records. `leader` is a transaction condition that holds only while
//! this server is the leader.

use std::time::{Duration, Instant};

use chainfire_client::Compare;
use hearth_service::tasks::chain;
use plasmavmc_hub::config::PlasmaConfig;
use plasmavmc_hub::metrics::Metrics;
use plasmavmc_store::db::codec::Record;
use plasmavmc_store::db::retention::{EndTimes, Retention};
use plasmavmc_store::jobs::incidents::{self, INCIDENTS, IncidentRecord};
use plasmavmc_store::operation::idempotency::RequestRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::vm::usage::UsageRecord;
use plasmavmc_store::{Store, StoreError, keys};

/// Maximum interval between two trims.
const MAX_TRIM_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of idempotency records. Above it, the oldest are deleted before they expire.
const MAX_REQUESTS: usize = 20_000;
/// Maximum number of ended operations. Above it, the oldest are deleted before they expire.
const MAX_OPERATIONS: usize = 10_000;
/// Maximum number of incidents, such as failed jobs. Above it, the oldest are deleted before they expire.
const MAX_INCIDENTS: usize = 1000;
/// How long the usage record of a deleted VM is retained: one year, plus time for the final invoice.
const USAGE_RETENTION_S: u64 = 400 * 24 * 3600;
/// Maximum number of usage records of deleted VMs. Above it, the oldest are deleted before they expire.
const MAX_USAGE_RECORDS: usize = 100_000;
/// Usage records are numerous and rarely expire, so they and the incidents are scanned only once in this many
/// trims.
const TRIMS_PER_USAGE_SCAN: u32 = 60;
/// Records younger than this are never deleted because of a count limit. This covers the time in which
/// clients retry a request automatically.
const MIN_RETENTION_S: u64 = 900;

/// The retention settings, and the state carried from one trim to the next.
#[derive(Debug)]
pub struct Trimmer {
    request_retention: Retention,
    operation_retention: Retention,
    /// A cache of the operations' end times. Ending finished operations keeps it up to date.
    operation_end_times: EndTimes,
    operation_timeout_ms: i64,
    trash_retention_ms: i64,
    trim_interval: Duration,
    last_trim: Option<Instant>,
    trim_count: u32,
}

fn seconds_to_ms(seconds: u64) -> i64 {
    i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX)
}

fn retention(seconds: u64, max_records: usize) -> Retention {
    Retention {
        max_age_ms: seconds_to_ms(seconds),
        max_count: max_records,
        min_age_ms: seconds_to_ms(MIN_RETENTION_S.min(seconds)),
    }
}

/// Reads all records under `prefix`, and deletes the expired ones. Returns the number deleted.
async fn trim_prefix<T: Record>(
    store: &Store,
    leader: &Compare,
    prefix: &str,
    ended_at_ms: fn(&T) -> Option<i64>,
    retention: Retention,
) -> Result<u64, StoreError> {
    let mut times = EndTimes::default();
    store.read_end_times(prefix, ended_at_ms, &mut times).await?;
    store.trim(&mut times, retention, now_ms(), leader).await
}

impl Trimmer {
    pub fn new(config: &PlasmaConfig) -> Self {
        // Trim at least twice within the shortest retention.
        let shortest_retention_s = config.request_memory_s.min(config.operation_memory_s);
        let trim_interval = MAX_TRIM_INTERVAL.min(Duration::from_secs(shortest_retention_s / 2));
        Self {
            request_retention: retention(config.request_memory_s, MAX_REQUESTS),
            operation_retention: retention(config.operation_memory_s, MAX_OPERATIONS),
            operation_timeout_ms: seconds_to_ms(config.operation_limit_s),
            trash_retention_ms: config.trash_retention_ms(),
            trim_interval,
            operation_end_times: EndTimes::default(),
            last_trim: None,
            trim_count: 0,
        }
    }

    /// Ends finished operations and expires trash items. Also trims, at most once per `trim_interval`.
    pub async fn run(&mut self, store: &Store, leader: &Compare, metrics: &Metrics) {
        match store
            .settle_operations(
                &mut self.operation_end_times,
                leader,
                now_ms(),
                self.operation_timeout_ms,
            )
            .await
        {
            Ok(settled) => {
                metrics.operations_settled.inc_by(settled);
            }
            Err(error) => tracing::warn!(error = %chain(&error), "cannot update operations"),
        }
        if let Err(error) = store.expire_trash(self.trash_retention_ms, leader).await {
            tracing::warn!(error = %chain(&error), "cannot expire the trash");
        }

        if self
            .last_trim
            .is_some_and(|last| last.elapsed() < self.trim_interval)
        {
            return;
        }
        self.last_trim = Some(Instant::now());
        match self.trim(store, leader).await {
            Ok(trimmed) => {
                metrics.records_trimmed.inc_by(trimmed);
            }
            Err(error) => tracing::warn!(error = %chain(&error), "cannot delete expired records"),
        }
    }

    async fn trim(&mut self, store: &Store, leader: &Compare) -> Result<u64, StoreError> {
        let request_time = |request: &RequestRecord| Some(request.at_ms);
        let mut trimmed = trim_prefix(
            store,
            leader,
            keys::REQUESTS,
            request_time,
            self.request_retention,
        )
        .await?;
        trimmed += store
            .trim(
                &mut self.operation_end_times,
                self.operation_retention,
                now_ms(),
                leader,
            )
            .await?;

        self.trim_count = self.trim_count.wrapping_add(1);
        // The remainder 1 makes the first trim scan them too.
        let is_usage_scan_due = self.trim_count % TRIMS_PER_USAGE_SCAN == 1;
        if is_usage_scan_due {
            let deletion_time = |usage: &UsageRecord| usage.deleted_at_ms;
            let usage_retention = retention(USAGE_RETENTION_S, MAX_USAGE_RECORDS);
            trimmed += trim_prefix(store, leader, keys::USAGE, deletion_time, usage_retention).await?;

            let incident_time = |incident: &IncidentRecord| Some(incident.at_ms);
            let incident_retention = retention(incidents::RETENTION_S, MAX_INCIDENTS);
            trimmed += trim_prefix(store, leader, INCIDENTS, incident_time, incident_retention).await?;
        }
        Ok(trimmed)
    }
}
