//! Tells the cluster monitor which backups are damaged, and whether each target's repository is reachable and
//! has not disappeared.
//!
//! A target's report has its `name` and one of three fields: `unreachable`, `missing`, or `volatility`. The
//! last one is null for a healthy target, and otherwise says why its storage is not permanent.

use std::sync::PoisonError;
use std::time::Duration;

use futures::future::join_all;
use hearth_backup::{BackupError, Location};
use hearth_service::error::ApiError;
use hearth_service::tasks::Kind;
use plasmavmc_client::backups::cluster::format::NAMESPACE_PREFIX;
use plasmavmc_store::backup_integrity::{INTEGRITY, IntegrityRecord};
use plasmavmc_store::backups::TargetRecord;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::Backups;
use crate::repositories::api_error;

/// How long a report waits for the check of a target. The monitor waits 8 seconds for the whole report.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the health of each target, as JSON for the monitor.
#[hearth_service::boxed]
pub async fn targets(app: &Backups) -> Result<Vec<Value>, ApiError> {
    // A drill, a cluster that was restored as a test, need not reach the original cluster's other targets.
    if app.repositories.is_drill() {
        return Ok(Vec::new());
    }
    let targets = app.store().backup_targets().await?;
    let results = targets
        .into_iter()
        .map(|target| wait_for_result(start_check(app, target.value)));
    Ok(join_all(results).await)
}

/// Returns one report for each namespace that has damaged backups or cannot be scrubbed.
#[hearth_service::boxed]
pub async fn integrity(app: &Backups) -> Result<Vec<Value>, ApiError> {
    let store = app.store();
    let targets = store.backup_targets().await?;
    let mut reports = Vec::new();
    for stored in store.list_all::<IntegrityRecord>(INTEGRITY).await? {
        let record = stored.value;
        // A release without these records may have deleted the target.
        let has_target = targets.iter().any(|target| target.value.name == record.target);
        if !has_target || (record.damaged_backup_count == 0 && record.error.is_none()) {
            continue;
        }
        let project_id = record.namespace.parse().ok();
        let project = project_id.and_then(|id| app.authorizer().project_by_id(id));
        reports.push(json!({
            "target": record.target,
            "project": project.map(|project| project.name.to_string()).unwrap_or_default(),
            "is_cluster": record.namespace.starts_with(NAMESPACE_PREFIX),
            "damaged_backups": record.damaged_backup_count,
            "sources": record.damaged_sources,
            "error": record.error,
        }));
    }
    Ok(reports)
}

/// Returns the check's report or, after [`CHECK_TIMEOUT`], the channel's initial "unreachable" report.
async fn wait_for_result(mut check: watch::Receiver<Value>) -> Value {
    let _ = tokio::time::timeout(CHECK_TIMEOUT, check.changed()).await;
    check.borrow().clone()
}

/// Starts a check of `target`, or joins the one in progress. Until the check ends, the channel reports the
/// target as unreachable.
fn start_check(app: &Backups, target: TargetRecord) -> watch::Receiver<Value> {
    let mut checks = app
        .repositories
        .checks
        .lock()
        .unwrap_or_else(PoisonError::into_inner);

    // A check has ended once it has sent its report (`Ok(true)`) or dropped its sender (`Err`).
    checks.retain(|_, check| matches!(check.has_changed(), Ok(false)));
    checks
        .entry(target.name.clone())
        .or_insert_with(|| spawn_check(app, target))
        .clone()
}

fn spawn_check(app: &Backups, target: TargetRecord) -> watch::Receiver<Value> {
    let no_response = json!({ "name": target.name, "unreachable": "it does not respond" });
    let (sender, receiver) = watch::channel(no_response);
    let backups = app.clone();
    app.tasks()
        .spawn("backup target check", Kind::Background, async move {
            let result = tokio::select! {
                result = check(&backups, &target) => result,
                () = backups.tasks().stopping() => return Ok(()),
            };
            let report = match result {
                Ok(report) => report,
                Err(error) => json!({ "name": target.name, "unreachable": error.message }),
            };
            sender.send_replace(report);
            Ok(())
        });
    receiver
}

async fn check(app: &Backups, target: &TargetRecord) -> Result<Value, ApiError> {
    let repositories = &app.repositories;
    let secrets = repositories.unseal(target).await?;
    let location = repositories.locate(target, &secrets).await?;
    if let Location::Remote(_) = location {
        // The machine that has the directory reports on it.
        return Ok(json!({ "name": target.name, "volatility": null }));
    }
    let missing_reason = match location.repository_id().await {
        Ok(Some(id)) if id == target.repository => {
            let volatility = repositories.volatility(&target.location).await?;
            let volatility = volatility.map(|reason| reason.to_string());
            return Ok(json!({ "name": target.name, "volatility": volatility }));
        }
        Ok(Some(_)) => format!("{location} holds another repository"),
        Ok(None) => format!("{location} is empty or not mounted"),
        Err(error @ BackupError::Damaged { .. }) => error.to_string(),
        Err(error) => return Err(api_error(error)),
    };
    Ok(json!({ "name": target.name, "missing": missing_reason }))
}
