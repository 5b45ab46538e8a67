//! Reads all chunks of this cluster's backups at a fixed interval.
//!
//! A scrub goes through a namespace in 256 slices and stores its position after each, so the next leader
//! continues it. The namespaces of other clusters and of purged projects are left alone.

use std::time::Duration;

use hearth_backup::Repository;
use hearth_scrub::{DutyCycle, is_due};
use hearth_service::error::ApiError;
use plasmavmc_hub::scrub::schedule;
use plasmavmc_store::Store;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::backup_integrity::{IntegrityRecord, ScrubProgress};
use plasmavmc_store::backups::TargetRecord;
use plasmavmc_store::time::{created_at_ms, now_ms};
use tokio::time::Instant;

use super::record_failure;
use super::workers::Workers;
use crate::repositories::api_error;
use crate::{Backups, target_lookup};

pub(crate) fn task(app: &Backups, interval: Duration) -> BackgroundTask {
    let state = (app.clone(), Workers::default(), interval);
    let task = BackgroundTask::new("backup scrub", state, |(app, workers, interval)| {
        Box::pin(start_scrubs(app, workers, *interval))
    });
    schedule(task, interval)
}

async fn start_scrubs(app: &Backups, workers: &mut Workers, interval: Duration) -> PassResult {
    for stored in app.store().backup_targets().await? {
        let target = stored.value;
        if is_due(interval, target.created_at_ms) {
            let app = app.clone();
            let name = format!("scrub of {}", target.name);
            workers.start(name, async move { scrub_target(&app, &target, interval).await });
        }
    }
    Ok(Next::Idle)
}

/// Scrubs the due namespaces in turn. A failure in one does not stop the others.
#[hearth_service::boxed]
async fn scrub_target(app: &Backups, target: &TargetRecord, interval: Duration) -> Result<(), ApiError> {
    let repository = app.repositories.open(target).await?;
    let cluster_namespace = app.repositories.cluster_namespace().await?;
    let is_own = |namespace: &String| match namespace.parse() {
        Ok(project) => app.authorizer().project_by_id(project).is_some(),
        Err(_) => *namespace == cluster_namespace,
    };
    let mut namespaces = repository.namespaces().await.map_err(api_error)?;
    namespaces.retain(is_own);

    let mut outcome = Ok(());
    for namespace in &namespaces {
        if let Err(error) = scrub_if_due(app, target, namespace, interval).await {
            record_failure(app.store(), target, &repository, namespace, &error).await?;
            outcome = Err(error);
        }
    }
    outcome
}

async fn scrub_if_due(
    app: &Backups,
    target: &TargetRecord,
    namespace: &str,
    interval: Duration,
) -> Result<(), ApiError> {
    let store = app.store();
    let record = store.backup_integrity(&target.name, namespace).await?;
    let mut progress = match record.scrub.clone() {
        Some(unfinished) if unfinished.next_slice.is_some() => unfinished,
        // The last scrub counts only once it has been assessed.
        Some(last) if record.needs_assessment() || !is_due(interval, last.started_at_ms) => {
            return Ok(());
        }
        _ => begin(store).await?,
    };

    let mut repository = reopen(app, target).await?;
    while let Some(slice) = progress.next_slice {
        let started = Instant::now();
        let damaged = repository
            .scrub_slice(namespace, slice)
            .await
            .map_err(api_error)?;
        progress.next_slice = slice.checked_add(1);
        let is_finished = progress.next_slice.is_none();
        if damaged.is_none() && !is_finished {
            continue;
        }

        // In an unmounted repository, every slice looks empty.
        repository.check().await.map_err(api_error)?;
        let damaged = damaged.unwrap_or_default();
        let save = |record: &mut IntegrityRecord| {
            if record.add_suspects(&damaged) || is_finished {
                record.requests += 1;
            }
            let is_same_scrub = |saved: &&ScrubProgress| saved.started_at_ms == progress.started_at_ms;
            let saved = record.scrub.as_ref().filter(is_same_scrub);
            let had_dropped_suspects = saved.is_some_and(|saved| saved.has_dropped_suspects);
            record.scrub = Some(ScrubProgress {
                has_dropped_suspects: had_dropped_suspects || !damaged.is_subset(&record.suspects),
                ..progress.clone()
            });
            record.error = None;
        };
        store
            .update_backup_integrity(&target.name, namespace, &save)
            .await?;
        DutyCycle::BACKUP_TARGET.pause_after(started).await;
        repository = reopen(app, target).await?;
    }
    Ok(())
}

async fn begin(store: &Store) -> Result<ScrubProgress, ApiError> {
    let started_at_ms = now_ms();
    // A backup that is being taken may add chunks to slices that the scrub has passed.
    let jobs = store.jobs(None).await?;
    let job_times = jobs.records().map(|job| created_at_ms(&job.id));
    Ok(ScrubProgress {
        started_at_ms,
        covers_before_ms: job_times.fold(started_at_ms, i64::min),
        next_slice: Some(0),
        has_dropped_suspects: false,
    })
}

/// Opens the target as it is now, because a scrub may take days. Fails if the target has been deleted.
async fn reopen(app: &Backups, target: &TargetRecord) -> Result<Repository, ApiError> {
    let current = target_lookup::find(app.store(), target.name.as_str()).await?;
    app.repositories.open(&current.value).await
}
