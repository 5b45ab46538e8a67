//! Collects the services' audit records, and archives and expires old ones.
//!
//! Each service writes its records to its *outbox*, a prefix in Chainfire, the cluster's key-value store.
//! Aegis moves them into the audit log, which is also in Chainfire. If an archive database is configured,
//! older records move on to that database.

use std::sync::Arc;
use std::time::Duration;

use chainfire_client::{Client, ListWatchUpdate, WatchEvent};
use hearth_api::audit::OUTBOXES;
use hearth_service::tasks::{Kind, Tasks, chain};
use iam_app::store::StoreError;
use iam_app::{Aegis, AuditLimits};
use tokio::sync::Notify;
use tokio::time::sleep;

/// How long the collector waits, so that several records go into one transaction. Readers of the log are not
/// delayed, because a read collects the outboxes first.
const BATCH_DELAY: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MAINTENANCE_PERIOD: Duration = Duration::from_secs(60);
/// The default limit on the number of records in the whole log, if there is an archive database.
const DEFAULT_MAX_WITH_ARCHIVE: u64 = 2_000_000;
/// The default limit on the number of records in Chainfire. A small Chainfire quota lowers it.
const DEFAULT_MAX_IN_CHAINFIRE: u64 = 200_000;
/// The log may keep one record in Chainfire for every 16 KiB of Chainfire's quota. A record is smaller than
/// 1 KiB, so the log then uses at most a sixteenth of the quota.
const QUOTA_BYTES_PER_RECORD: u64 = 16 << 10;
/// The value of `max_records` that turns the size limit off.
const UNLIMITED: u64 = 0;

/// Starts the audit tasks. `max_records` is the configured size limit of the log, if the configuration has
/// one.
pub(crate) fn spawn(aegis: &Aegis, client: &Client, max_records: Option<u64>, tasks: &Tasks) {
    let new_records = Arc::new(Notify::new());
    for outbox in OUTBOXES {
        spawn_until_shutdown(
            tasks,
            "audit-watch",
            watch_outbox(client.clone(), outbox, new_records.clone()),
        );
    }
    spawn_until_shutdown(tasks, "audit-collect", collect(aegis.clone(), new_records));
    spawn_until_shutdown(
        tasks,
        "audit-maintenance",
        maintain(aegis.clone(), client.clone(), max_records),
    );
}

fn spawn_until_shutdown(tasks: &Tasks, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let stop = tasks.clone();
    tasks.spawn(name, Kind::Background, async move {
        tokio::select! {
            () = work => {}
            () = stop.stopping() => {}
        }
        Ok(())
    });
}

/// Notifies the collector whenever `outbox` has audit records.
async fn watch_outbox(client: Client, outbox: &'static str, new_records: Arc<Notify>) {
    let mut updates = client.list_watch(outbox);
    loop {
        let has_records = match updates.next().await {
            Ok(ListWatchUpdate::Snapshot(listing)) => !listing.kvs.is_empty(),
            Ok(ListWatchUpdate::Events { events, .. }) => {
                events.iter().any(|event| matches!(event, WatchEvent::Put { .. }))
            }
            Err(error) => {
                tracing::debug!(%error, outbox, "cannot watch for audit records; retrying");
                sleep(RETRY_INTERVAL).await;
                false
            }
        };
        if has_records {
            new_records.notify_one();
        }
    }
}

/// Moves the records from the outboxes into the log whenever there are new ones.
async fn collect(aegis: Aegis, new_records: Arc<Notify>) {
    loop {
        new_records.notified().await;
        sleep(BATCH_DELAY).await;
        loop {
            let is_complete = aegis.collect_audit_records().await;
            if is_complete {
                break;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns Chainfire's storage quota in bytes, or `u64::MAX` if no member reports one. If the members differ,
/// the largest quota counts, so that one misconfigured member does not cause records to be deleted.
async fn chainfire_quota_bytes(client: &Client) -> u64 {
    let member_statuses = client.status().await;
    let largest_quota = member_statuses
        .into_iter()
        .filter_map(|(_endpoint, status)| status.ok())
        .map(|status| status.db_size_quota)
        .max()
        .unwrap_or(0);
    match u64::try_from(largest_quota) {
        Ok(bytes) if bytes > 0 => bytes,
        _ => u64::MAX,
    }
}

/// Computes the audit log's size limits from the configuration and Chainfire's quota.
async fn audit_limits(aegis: &Aegis, client: &Client, max_records: Option<u64>) -> AuditLimits {
    let records_within_quota = chainfire_quota_bytes(client).await / QUOTA_BYTES_PER_RECORD;
    let in_chainfire = DEFAULT_MAX_IN_CHAINFIRE.min(records_within_quota);
    if aegis.settings().audit_database.is_some() {
        return AuditLimits {
            total: max_records.unwrap_or(DEFAULT_MAX_WITH_ARCHIVE),
            in_chainfire,
        };
    }
    // Without an archive database, the whole log stays in Chainfire.
    let total = max_records.unwrap_or(in_chainfire);
    AuditLimits {
        total,
        in_chainfire: total,
    }
}

/// Logs the outcome of a maintenance step, which is the number of records that the step has processed.
fn log_outcome(outcome: &Result<u64, StoreError>) {
    match outcome {
        Ok(0) => {}
        Ok(records) => tracing::info!(records, "audit records were imported, archived or expired"),
        Err(error) => tracing::warn!(error = %chain(error), "audit log maintenance failed; retrying later"),
    }
}

/// Removes some of the oldest records if the log is over its size limit. Returns whether it removed any.
async fn trim_once(aegis: &Aegis, client: &Client, max_records: Option<u64>) -> bool {
    if max_records == Some(UNLIMITED) {
        return false;
    }
    let limits = audit_limits(aegis, client, max_records).await;
    let outcome = aegis.trim_audit(limits).await;
    log_outcome(&outcome);
    outcome.is_ok_and(|records| records > 0)
}

/// Keeps the log within its size limit, and archives and expires old records.
async fn maintain(aegis: Aegis, client: Client, max_records: Option<u64>) {
    loop {
        // One round trims only some of the excess records, so pause only after a round that trimmed none.
        let has_trimmed = trim_once(&aegis, &client, max_records).await;
        if !has_trimmed {
            tokio::select! {
                () = sleep(MAINTENANCE_PERIOD) => {}
                // The log has grown enough to need maintenance early.
                () = aegis.audit_maintenance_due() => {}
            }
        }

        // Import the records that predate the signed log, archive old records, and delete those that are
        // past their retention period.
        let outcome = aegis.maintain_audit_log().await;
        log_outcome(&outcome);
    }
}
