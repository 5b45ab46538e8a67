//! API handlers for cluster backups and their schedule.
//!
//! A *run* is one backup or verification. The schedule and the runs are stored in one record (`state`), and a
//! job executes the active run. A *target* is the directory or bucket that holds the backups.

use hearth_backup::{BackupError, Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::OpContext;
use plasmavmc_client::backups::cluster::{
    ClusterBackup, ClusterBackupCreate, ClusterBackupList, ClusterBackupRun, ClusterBackupSchedule,
    ClusterBackupStatus,
};
use plasmavmc_core::backup::Retention;
use plasmavmc_store::Store;
use plasmavmc_store::backup_integrity::IntegrityRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_vms::error::{describe_error, invalid, precondition};

use super::manifest::parse_metadata;
use super::permissions::{CREATE_PERMISSION, DELETE_PERMISSION, LIST_PERMISSION, SET_PERMISSION};
use super::state::{self, NO_LEADER_GUARD, Outcome, Run, Schedule, Task};
use super::{node, restore};
use crate::repositories::{api_error, with_target_timeout};
use crate::{Backups, integrity, schedule_settings, target_lookup};

const MAX_DESCRIPTION_CHARS: usize = 1024;

fn to_api(record: &IntegrityRecord, backup: &Manifest) -> Result<ClusterBackup, ApiError> {
    let stored_bytes = backup.files.iter().map(|file| file.stored_bytes).sum();
    let mut metadata = parse_metadata(backup)?;
    integrity::apply_to_cluster_backup(record, &backup.id, &mut metadata);
    let mut view = metadata.summary(&backup.id, stored_bytes);
    view.target = record.target.to_string();
    view.vms = super::single_vm::vm_names(backup);
    Ok(view)
}

/// Returns the named target, or the cluster's only target if no name is given.
async fn choose_target(store: &Store, name: Option<&str>) -> Result<Name, ApiError> {
    if let Some(name) = name {
        return Ok(target_lookup::find(store, name).await?.value.name);
    }
    match store.backup_targets().await?.as_slice() {
        [target] => Ok(target.value.name.clone()),
        [] => Err(precondition("the cluster has no backup target")
            .hint("add one with `hearth backup target create`")),
        _ => Err(invalid("the cluster has several backup targets")
            .hint("choose one from `hearth backup target list` with --target")),
    }
}

struct BackupLocation {
    target: Name,
    repository: Repository,
    namespace: String,
}

/// Finds the target, repository and namespace that hold the backup `id`, even if its manifest is unreadable.
/// If the backup is not found and a target could not be searched, returns that target's error.
async fn locate(app: &Backups, id: &str) -> Result<BackupLocation, ApiError> {
    let mut failure = None;
    for target in app.store().backup_targets().await? {
        let namespace = app.repositories.cluster_namespace().await?;
        let search = with_target_timeout(&target.value.name, async {
            let repository = app.repositories.open(&target.value).await?;
            let ids = repository.ids(&namespace).await.map_err(api_error)?;
            let has_backup = ids.iter().any(|backup_id| backup_id == id);
            Ok(has_backup.then_some(repository))
        });
        match search.await {
            Ok(Some(repository)) => {
                return Ok(BackupLocation {
                    target: target.value.name,
                    repository,
                    namespace,
                });
            }
            Ok(None) => {}
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.unwrap_or_else(|| {
        api_error(BackupError::NotFound(id.to_owned())).hint("list backups with `hearth cluster backup list`")
    }))
}

/// Whether the active run, a VM's restore job or an unfinished cluster restore needs the backup `id`.
async fn is_backup_in_use(store: &Store, id: &str) -> Result<bool, ApiError> {
    let state = state::load(store).await?.value;
    if state.active_run().is_some_and(|run| run.backup_id() == id) {
        return Ok(true);
    }
    if store.backup_jobs(None).await?.iter().any(|job| job.backup == id) {
        return Ok(true);
    }
    let needed = restore::needed_backup(store).await?;
    Ok(needed.is_some_and(|(_, needed_id)| needed_id == id))
}

async fn start_run(store: &Store, run: Run) -> Result<ClusterBackupRun, ApiError> {
    state::update(store, NO_LEADER_GUARD, &|state| state.start(run.clone())).await?;
    Ok(run.to_api())
}

#[hearth_service::boxed]
pub async fn create(
    app: &Backups,
    ctx: &OpContext,
    request: ClusterBackupCreate,
) -> Result<ClusterBackupRun, ApiError> {
    let store = app.authorize_in_cluster(ctx, CREATE_PERMISSION)?;
    // A drill, a cluster that was restored as a test, may only read the repositories.
    app.repositories.check_not_drill()?;
    if request.description.chars().count() > MAX_DESCRIPTION_CHARS {
        return Err(invalid(format!(
            "a description is limited to {MAX_DESCRIPTION_CHARS} characters"
        )));
    }
    let target = choose_target(store, request.target.as_deref()).await?;
    // The job needs the layout of this node's files. Without it, fail before anything is queued.
    node::layout(app)?;
    let task = Task::Backup {
        disks: request.disks,
        description: request.description,
        scheduled: false,
    };
    start_run(store, Run::new(target, task, ctx.actor().name())).await
}

#[hearth_service::boxed]
pub async fn verify(app: &Backups, ctx: &OpContext, id: &str) -> Result<ClusterBackupRun, ApiError> {
    let store = app.authorize_in_cluster(ctx, CREATE_PERMISSION)?;
    let target = locate(app, id).await?.target;
    let task = Task::Verify {
        backup: id.to_owned(),
    };
    start_run(store, Run::new(target, task, ctx.actor().name())).await
}

#[hearth_service::boxed]
pub async fn cancel(app: &Backups, ctx: &OpContext) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, CREATE_PERMISSION)?;
    let reason = format!("cancelled by {}", ctx.actor().name());
    let not_found = || {
        ApiError::new(
            ErrorKind::NotFound,
            "no cluster backup or verification is running",
        )
    };
    state::update(store, NO_LEADER_GUARD, &|state| {
        let run = state.active_run_mut().ok_or_else(not_found)?;
        run.outcome = Some(Outcome::Failed(reason.clone()));
        Ok(())
    })
    .await?;
    Ok(())
}

#[hearth_service::boxed]
pub async fn list(app: &Backups, ctx: &OpContext) -> Result<ClusterBackupList, ApiError> {
    let store = app.authorize_in_cluster(ctx, LIST_PERMISSION)?;
    let mut list = ClusterBackupList::default();
    for target in store.backup_targets().await? {
        let name = &target.value.name;
        let listing = with_target_timeout(name, async {
            let repository = app.repositories.open(&target.value).await?;
            let namespace = app.repositories.cluster_namespace().await?;
            let listing = repository.list(&namespace).await.map_err(api_error)?;
            Ok((listing, store.backup_integrity(name, &namespace).await?))
        });
        let (listing, record) = match listing.await {
            Ok(listing) => listing,
            Err(error) => {
                list.warnings.push(describe_error(&error));
                continue;
            }
        };
        for backup in &listing.backups {
            match to_api(&record, backup) {
                Ok(view) => list.items.push(view),
                Err(error) => list.warnings.push(error.message),
            }
        }
        list.warnings
            .extend(listing.unreadable.iter().map(|(_, error)| error.to_string()));
    }
    Ok(list)
}

#[hearth_service::boxed]
pub async fn get(app: &Backups, ctx: &OpContext, id: &str) -> Result<ClusterBackup, ApiError> {
    let store = app.authorize_in_cluster(ctx, LIST_PERMISSION)?;
    let BackupLocation {
        target,
        repository,
        namespace,
    } = locate(app, id).await?;
    let backup = with_target_timeout(&target, async {
        repository.manifest(&namespace, id).await.map_err(api_error)
    });
    let backup = backup.await?;
    to_api(&store.backup_integrity(&target, &namespace).await?, &backup)
}

#[hearth_service::boxed]
pub async fn delete(app: &Backups, ctx: &OpContext, id: &str) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, DELETE_PERMISSION)?;
    let BackupLocation {
        target,
        repository,
        namespace,
    } = locate(app, id).await?;
    if is_backup_in_use(store, id).await? {
        return Err(precondition(format!("backup `{id}` is in use"))
            .hint("see `hearth cluster backup status` and `hearth cluster restore-status`"));
    }
    with_target_timeout(&target, async {
        repository.delete(&namespace, id).await.map_err(api_error)
    })
    .await?;
    Ok(store.request_garbage_collection(&target, &namespace).await?)
}

#[hearth_service::boxed]
pub async fn status(app: &Backups, ctx: &OpContext) -> Result<ClusterBackupStatus, ApiError> {
    let store = app.authorize_in_cluster(ctx, LIST_PERMISSION)?;
    super::status(store).await
}

#[hearth_service::boxed]
pub async fn set_schedule(
    app: &Backups,
    ctx: &OpContext,
    request: &ClusterBackupSchedule,
) -> Result<ClusterBackupStatus, ApiError> {
    let store = app.authorize_in_cluster(ctx, SET_PERMISSION)?;
    // A schedule takes backups, and may delete them, so the caller must be allowed to do the same.
    app.authorize_in_cluster(ctx, CREATE_PERMISSION)?;
    let schedule = Schedule {
        cron: schedule_settings::normalize_cron(&request.schedule)?,
        retention: schedule_settings::merge_retention(request.retention, Retention::default())?,
        confirmed_restore_ms: store.restored_at_ms().await?,
        target: choose_target(store, request.target.as_deref()).await?,
        disks: request.disks,
        created_at_ms: now_ms(),
        handled_at_ms: now_ms(),
    };
    // The default retention keeps every backup.
    let deletes_backups = schedule.retention != Retention::default();
    if deletes_backups {
        app.authorize_in_cluster(ctx, DELETE_PERMISSION)?;
    }
    state::update(store, NO_LEADER_GUARD, &|state| {
        // If the cron expression is unchanged, keep the timestamps. Resetting them would skip a due run or
        // hide an overdue one.
        let mut new = schedule.clone();
        if let Some(old) = &state.schedule
            && old.cron == new.cron
        {
            new.created_at_ms = old.created_at_ms;
            new.handled_at_ms = old.handled_at_ms;
        }
        state.schedule = Some(new);
        Ok(())
    })
    .await?;
    super::status(store).await
}

#[hearth_service::boxed]
pub async fn delete_schedule(app: &Backups, ctx: &OpContext) -> Result<(), ApiError> {
    let store = app.authorize_in_cluster(ctx, SET_PERMISSION)?;
    state::update(store, NO_LEADER_GUARD, &|state| {
        if state.schedule.is_none() {
            return Err(ApiError::new(
                ErrorKind::NotFound,
                "the cluster has no backup schedule",
            ));
        }
        state.schedule = None;
        Ok(())
    })
    .await?;
    Ok(())
}

/// Fails if the schedule, a run or an unfinished restore needs `target`.
pub(crate) async fn check_unused(store: &Store, target: &Name) -> Result<(), ApiError> {
    let state = super::load(store).await?.value;
    let targets_in_use = [
        state.active_run().map(|run| run.target.clone()),
        state.schedule.map(|schedule| schedule.target),
        restore::needed_backup(store).await?.map(|(target, _)| target),
    ];
    let is_in_use = targets_in_use.iter().flatten().any(|used| used == target);
    if !is_in_use {
        return Ok(());
    }
    Err(precondition(format!("cluster backups use target `{target}`"))
        .hint("see `hearth cluster backup status` and `hearth cluster restore-status`"))
}
