//! Collects the services' audit records, and archives and expires old ones.
//!
//! Each service writes its records to its *outbox*, a prefix in Chainfire. Aegis moves them into the audit log.

use std::sync::Arc;
use std::time::Duration;

use chainfire_client::{Client, ListWatchUpdate, WatchEvent};
use hearth_api::audit::OUTBOXES;
use hearth_service::tasks::{Kind, Tasks, chain};
use iam_app::store::StoreError;
use iam_app::{Aegis, AuditLimits};
use tokio::sync::Notify;
use tokio::time::sleep;

/// Lets records accumulate into one transaction. Readers of the log do not wait for it.
const BATCH_DELAY: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MAINTENANCE_PERIOD: Duration = Duration::from_secs(60);
const DEFAULT_MAX_ARCHIVED: u64 = 2_000_000;
const DEFAULT_MAX_IN_CHAINFIRE: u64 = 200_000;
/// A record is smaller than 1 KiB, so the audit log uses at most a sixteenth of Chainfire's quota.
const QUOTA_BYTES_PER_RECORD: u64 = 16 << 10;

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

/// Computes the audit log's size limits from the configuration and Chainfire's quota.
async fn audit_limits(aegis: &Aegis, client: &Client, max_records: Option<u64>) -> AuditLimits {
    let members = client.status().await.into_iter();
    let quotas = members.filter_map(|(_, status)| u64::try_from(status.ok()?.db_size_quota).ok());
    // Use the largest quota, so that one misconfigured member does not cause records to be deleted.
    let quota = quotas.max().filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
    let in_chainfire = DEFAULT_MAX_IN_CHAINFIRE.min(quota / QUOTA_BYTES_PER_RECORD);
    if aegis.settings().audit_database.is_some() {
        return AuditLimits {
            total: max_records.unwrap_or(DEFAULT_MAX_ARCHIVED),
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

/// Logs the outcome of a maintenance step, and returns whether it processed any records.
fn log_progress(outcome: Result<u64, StoreError>) -> bool {
    match outcome {
        Ok(0) => false,
        Ok(records) => {
            tracing::info!(records, "audit records were imported, archived or expired");
            true
        }
        Err(error) => {
            tracing::warn!(error = %chain(&error), "audit log maintenance failed; retrying later");
            false
        }
    }
}

/// Trims the log to its size limit, and archives and expires old records. Each round trims only some records,
/// so there is no pause while trimming makes progress.
async fn maintain(aegis: Aegis, client: Client, max_records: Option<u64>) {
    let is_unlimited = max_records == Some(0);
    loop {
        let mut has_more = false;
        if !is_unlimited {
            let limits = audit_limits(&aegis, &client, max_records).await;
            has_more = log_progress(aegis.trim_audit(limits).await);
        }
        if !has_more {
            tokio::select! {
                () = sleep(MAINTENANCE_PERIOD) => {}
                () = aegis.audit_maintenance_due() => {}
            }
        }
        log_progress(aegis.maintain_audit_log().await);
    }
}
