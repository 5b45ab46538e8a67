//! Garbage collection in backup repositories.
//!
//! Each target (a directory or bucket) holds a repository, in which each project has a namespace.
//!
//! Deleting or interrupting a backup leaves unreferenced chunks, and marks the backup's namespace with a key
//! in Chainfire. The leader collects the marked namespaces and then clears their marks, so a collection that
//! is interrupted by a crash is repeated.

use std::collections::BTreeMap;
use std::time::Duration;

use chainfire_client::{Compare, Op};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult};
use plasmavmc_store::backups::{
    CollectionRecord, GARBAGE, OTHER_SCHEDULES, SCHEDULES, collection_key, garbage_key, target_key,
};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::jobs::{BACKUP_JOBS, JOBS, Task};
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{Store, Stored, WriteSet, encode, unchanged, while_doing};
use plasmavmc_vms::error::describe_error;

use crate::repositories::api_error;
use crate::{Backups, target_lookup};

/// Maximum delay before a retry, after a namespace was locked or the target was unreachable.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Marked namespaces, with the revisions of their marks.
type Marks = Vec<(String, i64)>;

pub fn task(app: &Backups) -> BackgroundTask {
    BackgroundTask::new("backup garbage collection", app.clone(), |app| {
        Box::pin(collect_all(app))
    })
    .on_keys(&[GARBAGE, BACKUP_JOBS, JOBS, SCHEDULES, OTHER_SCHEDULES])
    .max_backoff(MAX_RETRY_DELAY)
}

/// Collects garbage on all targets concurrently.
///
/// A collection reads the whole namespace and locks out backups. It is therefore postponed while the
/// namespace has a backup job or a schedule run in progress.
async fn collect_all(app: &Backups) -> PassResult {
    let store = app.store();
    let mut collections = Vec::new();
    for (target, mut marks) in load_marks(store).await? {
        for Stored { value: schedule, .. } in store.backup_schedules(None).await? {
            // A schedule whose project was deleted never finishes its run, so it must not postpone anything.
            if schedule.is_running()
                && schedule.targets().any(|used| *used == target)
                && app.authorizer().project_by_id(schedule.project_id).is_some()
            {
                let busy_namespace = schedule.project_id.to_string();
                marks.retain(|(namespace, _)| *namespace != busy_namespace);
            }
        }
        for job in store.backup_jobs(None).await? {
            if matches!(job.task, Task::Backup(_)) && job.targets().any(|used| *used == target) {
                marks.retain(|(namespace, _)| *namespace != job.namespace);
            }
        }
        collections.push(async move { collect(app, &target, marks).await });
    }
    for result in futures::future::join_all(collections).await {
        result?;
    }
    Ok(Next::Idle)
}

/// Reads the garbage marks, grouped by target. Below the prefix, a mark's key is `TARGET/NAMESPACE`.
async fn load_marks(store: &Store) -> Result<BTreeMap<Name, Marks>, ApiError> {
    let listing = store
        .client()
        .list(GARBAGE)
        .await
        .map_err(while_doing("reading garbage marks"))?;
    let mut marks = BTreeMap::<Name, Marks>::new();
    for kv in listing.kvs {
        let key = kv.key_text();
        if let Some((target, namespace)) = key.strip_prefix(GARBAGE).and_then(|rest| rest.split_once('/'))
            && let Ok(target) = target.parse()
        {
            marks
                .entry(target)
                .or_default()
                .push((namespace.to_owned(), kv.mod_revision));
        }
    }
    Ok(marks)
}

/// Collects the marked namespaces of one target, and records the result.
///
/// A mark is kept if a retry may succeed. It is also kept if it was written again during the collection,
/// because the namespace may then hold new garbage.
async fn collect(app: &Backups, target: &Name, marks: Marks) -> Result<(), ApiError> {
    let store = app.store();
    let mut record = CollectionRecord {
        version: VERSION,
        ended_at_ms: 0,
        freed_bytes: 0,
        error: None,
    };
    let mut marks_to_clear = Vec::new();
    let mark_count = marks.len();
    for (namespace, revision) in marks {
        // The mark may follow the deletion of a damaged backup.
        store.reassess_damaged_backups(target, &namespace).await?;
        let collection = async {
            let stored_target = target_lookup::find(store, target.as_str()).await?;
            let repository = app.repositories.open(&stored_target.value).await?;
            repository.collect_garbage(&namespace).await.map_err(api_error)
        };
        match collection.await {
            Ok(collected) => record.freed_bytes += collected.bytes,
            // The namespace is locked, so its mark stays for a retry.
            Err(error) if error.kind == ErrorKind::Conflict => continue,
            Err(error) => {
                tracing::warn!(target = %target, %namespace, error = %error.message, "garbage collection failed");
                record.error = Some(describe_error(&error));
                let may_succeed_later = error.kind == ErrorKind::Unavailable;
                if may_succeed_later {
                    continue;
                }
            }
        }
        marks_to_clear.push((garbage_key(target, &namespace), revision));
    }

    // Record the result, unless nothing was attempted or every namespace was locked.
    if !marks_to_clear.is_empty() || record.error.is_some() {
        record.ended_at_ms = now_ms();
        let writes = vec![encode(&collection_key(target), &record)?];
        store
            .commit(
                "recording a garbage collection",
                WriteSet {
                    guards: vec![Compare::exists(target_key(target))],
                    writes,
                },
            )
            .await?;
    }
    for (key, revision) in &marks_to_clear {
        let change = WriteSet {
            guards: vec![unchanged(key, *revision)],
            writes: vec![Op::delete(key)],
        };
        store.commit("clearing a garbage mark", change).await?;
    }
    // The error makes the background task retry the remaining marks after a delay.
    if marks_to_clear.len() < mark_count {
        return Err(ApiError::new(
            ErrorKind::Unavailable,
            format!("target `{target}` is locked or unreachable"),
        ));
    }
    Ok(())
}
