//! Finds the backups that damaged objects affect, whenever a namespace's record asks for it.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op};
use hearth_backup::Assessment;
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_store::WriteSet;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::backup_integrity::{INTEGRITY, IntegrityRecord, MAX_DAMAGED_BACKUPS, integrity_prefix};
use plasmavmc_store::backups::target_key;
use plasmavmc_store::time::now_ms;

use super::record_failure;
use super::workers::Workers;
use crate::repositories::api_error;
use crate::{Backups, target_lookup};

/// Maximum number of VMs and databases that a record names.
const MAX_SOURCES: usize = 20;

pub(crate) fn task(app: &Backups) -> BackgroundTask {
    let workers = Workers::default();
    let worker_ended = workers.ended();
    BackgroundTask::new("backup assessment", (app.clone(), workers), |(app, workers)| {
        Box::pin(start_assessments(app, workers))
    })
    .on_keys(&[INTEGRITY])
    .on_signal(worker_ended)
}

async fn start_assessments(app: &Backups, workers: &mut Workers) -> PassResult {
    for stored in app.store().list_all::<IntegrityRecord>(INTEGRITY).await? {
        let record = stored.value;
        if record.needs_assessment() {
            let app = app.clone();
            let name = format!("assessment of {}/{}", record.target, record.namespace);
            workers.start(name, async move { assess(&app, &record).await });
        }
    }
    Ok(Next::Idle)
}

#[hearth_service::boxed]
async fn assess(app: &Backups, requested: &IntegrityRecord) -> Result<(), ApiError> {
    let store = app.store();
    let namespace = &requested.namespace;
    let target = match target_lookup::find(store, requested.target.as_str()).await {
        Ok(target) => target.value,
        // A release without these records has deleted the target.
        Err(error) if error.kind == ErrorKind::NotFound => {
            let change = WriteSet {
                guards: vec![Compare::absent(target_key(&requested.target))],
                writes: vec![Op::delete_prefix(integrity_prefix(&requested.target))],
            };
            store.commit("forgetting a deleted backup target", change).await?;
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let repository = app.repositories.open(&target).await?;
    let started_at_ms = now_ms();
    let assessment = match repository.assess(namespace, &requested.suspects).await {
        Ok(assessment) => assessment,
        Err(error) => {
            let error = api_error(error);
            record_failure(store, &target, &repository, namespace, &error).await?;
            return Err(error);
        }
    };
    let damaged_backups = assessment.damaged_backups.len();
    if damaged_backups > requested.damaged_backup_count {
        tracing::error!(target = %target.name, %namespace, damaged_backups, "backups are damaged");
    }
    let edit = |record: &mut IntegrityRecord| apply(record, requested, &assessment, started_at_ms);
    Ok(store
        .update_backup_integrity(&target.name, namespace, &edit)
        .await?)
}

/// Stores the result of the assessment that began when the record was `requested`.
fn apply(record: &mut IntegrityRecord, requested: &IntegrityRecord, assessment: &Assessment, at_ms: i64) {
    // A later leader has been faster.
    if record.assessed_requests >= requested.requests {
        return;
    }
    record.assessed_requests = requested.requests;
    record.assessed_at_ms = at_ms;
    record.error = None;
    if let Some(scrub) = &requested.scrub
        && scrub.next_slice.is_none()
        && !scrub.has_dropped_suspects
    {
        record.scrubbed_before_ms = Some(scrub.covers_before_ms);
    }

    // Suspects that were reported meanwhile stay, for the assessment that their report has requested.
    record
        .suspects
        .retain(|object| !requested.suspects.contains(object) || assessment.damaged_objects.contains(object));
    record.add_suspects(&assessment.damaged_objects);

    let damaged = &assessment.damaged_backups;
    record.damaged_backup_count = damaged.len();
    // Ids sort by age, and the newest backups matter most.
    let listed = damaged.iter().rev().take(MAX_DAMAGED_BACKUPS);
    record.damaged_backups = listed
        .map(|(id, backup)| (id.clone(), backup.damaged_objects))
        .collect();
    // A database's name is in `vm` too. Cluster backups have no such field.
    let sources: BTreeSet<&str> = damaged
        .values()
        .filter_map(|backup| backup.metadata["vm"].as_str())
        .collect();
    record.damaged_sources = sources.into_iter().take(MAX_SOURCES).map(str::to_owned).collect();
}
