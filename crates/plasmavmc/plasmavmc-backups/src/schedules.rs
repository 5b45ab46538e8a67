//! API handlers for backup schedules. A schedule runs with the cluster's authority, so a caller who writes
//! one must have the permissions for everything that it will do.
//!
//! A schedule without a backup target takes snapshots instead of backups.
//!
//! The handlers that write run inside `IdempotentRequest::run`. An attempt returns `Ok(None)` if its
//! transaction lost a race, and is then repeated.

use std::collections::BTreeSet;

use chainfire_client::{Compare, Op};
use feature_tables::tables::plasmavmc::BACKUP_COPIES;
use hearth_api::labels;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::Name;
use iam_client::projects::{ResourceKind, is_open};
use iam_client::{OpContext, ResourceRef};
use plasmavmc_client::backups::{
    BackupRetention, BackupSchedule, BackupScheduleCreate, BackupScheduleRun, BackupScheduleUpdate,
    BackupSelection,
};
use plasmavmc_core::backup::{Cron, Retention};
use plasmavmc_store::backups::{ScheduleRecord, ScheduleRun, Selection, target_key};
use plasmavmc_store::db::codec::VERSION;
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::time::{now_ms, rfc3339};
use plasmavmc_store::{Stored, encode, unchanged};
use plasmavmc_vms::Scope;
use plasmavmc_vms::app::idempotency::{IdempotencyKey, IdempotentRequest};
use plasmavmc_vms::error::{invalid, precondition};
use plasmavmc_vms::lookup::{find_vm, find_volume};

use crate::database::{self, Databases};
use crate::name::parse_name;
use crate::retention::RestoreHold;
use crate::schedule_settings::{merge_retention, normalize_cron, retention_view};
use crate::{Backups, scheduler, snapshots, target_lookup};

/// Maximum number of VMs, databases or excluded volumes that a schedule can name.
const MAX_NAMES: usize = 500;
/// The revision of a schedule that is not stored yet.
const ABSENT_REVISION: i64 = 0;
const WRITE_PERMISSION: &str = "vmc.backupschedule.set";

async fn find(scope: &Scope<'_>, name: &str) -> Result<Stored<ScheduleRecord>, ApiError> {
    let not_found = || {
        ApiError::new(
            ErrorKind::NotFound,
            format!(
                "backup schedule `{name}` not found in project `{}`",
                scope.project.name
            ),
        )
        .hint("list schedules with `hearth backup schedule list`")
    };
    let name = name.parse().map_err(|_| not_found())?;
    scope
        .store
        .backup_schedule(scope.project.id, &name)
        .await?
        .ok_or_else(not_found)
}

/// Validates what a request selects. VMs must exist, and the caller must be allowed to back up databases.
async fn resolve_selection(
    app: &Backups,
    ctx: &OpContext,
    scope: &Scope<'_>,
    requested: &BackupSelection,
) -> Result<Selection, ApiError> {
    // Exactly one of the four kinds of selection must be given.
    let has_labels = !requested.labels.is_empty();
    let has_vms = !requested.vms.is_empty();
    let has_databases = !requested.databases.is_empty();
    let kinds = [requested.all, has_labels, has_vms, has_databases];
    let kind_count = kinds.into_iter().filter(|is_given| *is_given).count();
    if kind_count != 1 || requested.vms.len() > MAX_NAMES || requested.databases.len() > MAX_NAMES {
        return Err(invalid(format!(
            "a schedule selects either all VMs, or VMs by label, or 1 to {MAX_NAMES} VMs or databases by name"
        )));
    }

    if requested.all {
        Ok(Selection::All)
    } else if has_labels {
        Ok(Selection::Labels(requested.labels.clone()))
    } else if has_databases {
        let databases = Databases::load(app, scope.project.id).await?;
        for name in &requested.databases {
            database::authorize(ctx, scope.project.id, &databases.find(name)?)?;
        }
        Ok(Selection::Databases(
            requested.databases.iter().cloned().collect(),
        ))
    } else {
        let mut vms = Vec::new();
        for name in BTreeSet::from_iter(&requested.vms) {
            let vm = find_vm(scope, name).await?.record.value;
            vms.push((vm.id, vm.name));
        }
        Ok(Selection::Vms(vms))
    }
}

/// Validates the names of volumes to exclude. Each must exist and must not be a root disk, unless it is
/// already excluded.
async fn validate_excluded_volumes(
    scope: &Scope<'_>,
    names: &[String],
    already_excluded: &BTreeSet<Name>,
) -> Result<BTreeSet<Name>, ApiError> {
    if names.len() > MAX_NAMES {
        return Err(invalid(format!(
            "a schedule can exclude at most {MAX_NAMES} volumes"
        )));
    }
    let names = names
        .iter()
        .map(|name| parse_name(name))
        .collect::<Result<BTreeSet<_>, _>>()?;
    for name in names.difference(already_excluded) {
        let volume = find_volume(scope, name.as_str()).await?.value;
        if let Some(vm) = volume.volume.vm()
            && let Some(view) = scope.store.vm(scope.project.id, vm).await?
            && let Some(boot_volume) = view.record.value.boot_volume()
            && boot_volume.id == volume.id
        {
            return Err(invalid(format!(
                "volume `{name}` is a root disk, which is always backed up"
            ))
            .hint("leave its VM out of the schedule"));
        }
    }
    Ok(names)
}

/// Validates the target for a schedule's copies. An empty name means no copies.
async fn resolve_copy_target(scope: &Scope<'_>, name: &str) -> Result<Option<Name>, ApiError> {
    if name.is_empty() {
        return Ok(None);
    }
    scope.require(&BACKUP_COPIES).await?;
    let chosen = target_lookup::choose(scope, Some(name)).await?;
    Ok(Some(chosen.value.name))
}

/// Checks that a schedule's copies go to another repository than its backups.
async fn check_copies_are_separate(scope: &Scope<'_>, schedule: &ScheduleRecord) -> Result<(), ApiError> {
    let Some(copy_target) = &schedule.copy_target else {
        return Ok(());
    };
    let Some(target) = &schedule.target else {
        return Err(snapshots::target_not_allowed_error());
    };
    let source = target_lookup::find(scope.store, target.as_str()).await?;
    let destination = target_lookup::find(scope.store, copy_target.as_str()).await?;
    if source.value.repository == destination.value.repository {
        let message =
            format!("the copy target `{copy_target}` has the same repository as the target `{target}`");
        return Err(invalid(message).hint("choose another from `hearth backup target list`"));
    }
    Ok(())
}

/// Checks that the caller has the permissions for everything that `schedule` will do.
fn authorize(ctx: &OpContext, schedule: &ScheduleRecord) -> Result<(), ApiError> {
    let project = ResourceRef::Project(schedule.project_id);
    let takes_snapshots = schedule.target.is_none();
    if takes_snapshots {
        ctx.check("vmc.snapshot.create", &project)?;
        ctx.check("vmc.snapshot.delete", &project)?;
        return Ok(());
    }
    ctx.check("vmc.vm.backup", &project)?;
    // The default retention keeps every backup.
    let deletes_backups = schedule.retention != Retention::default();
    if deletes_backups {
        ctx.check("vmc.backup.delete", &project)?;
    }
    if schedule.verify {
        ctx.check("vmc.backup.verify", &project)?;
    }
    Ok(())
}

/// Converts a schedule for the API. `vms` are the project's VMs, and `restored_at_ms` is the time of the
/// cluster's last restore, if any.
fn schedule_view(schedule: &ScheduleRecord, vms: &[VmRecord], restored_at_ms: Option<i64>) -> BackupSchedule {
    let mut view = BackupSchedule::default();
    view.name = schedule.name.to_string();
    if let Some(target) = &schedule.target {
        view.target = target.to_string();
    }
    view.copy_target = schedule.copy_target.as_ref().map(Name::to_string);
    view.snapshot = schedule.target.is_none();
    view.exclude_volumes = schedule.excluded_volumes.iter().map(Name::to_string).collect();
    view.schedule = schedule.cron.clone();
    view.labels = schedule.labels.clone();
    view.verify = schedule.verify;
    view.enabled = schedule.enabled;
    match &schedule.selection {
        Selection::All => view.selection.all = true,
        Selection::Labels(labels) => view.selection.labels = labels.clone(),
        Selection::Databases(names) => view.selection.databases = names.iter().cloned().collect(),
        Selection::Vms(selected_vms) => {
            // Show each VM's current name, or the stored name if the VM no longer exists.
            for (id, stored_name) in selected_vms {
                let vm = scheduler::resolve_selected_vm(vms, *id, stored_name);
                let name = vm.map_or(stored_name, |vm| &vm.name);
                view.selection.vms.push(name.to_string());
            }
        }
    }
    view.retention = retention_view(schedule.retention);
    // After a restore of the cluster, older backups are kept until the retention is set again.
    view.keep_all_before = RestoreHold::new(restored_at_ms, schedule.confirmed_restore_ms).cutoff();
    if schedule.enabled
        && let Ok(cron) = schedule.cron.parse::<Cron>()
    {
        view.next_run_at = cron.next_after(schedule.handled_at_ms).map(rfc3339);
    }
    view.last_run = schedule.run.as_ref().map(run_view);
    view.created_at = rfc3339(schedule.created_at_ms);
    view
}

async fn load_schedule_view(
    scope: &Scope<'_>,
    schedule: &ScheduleRecord,
) -> Result<BackupSchedule, ApiError> {
    let vms = vms_for_views(scope, &[schedule]).await?;
    Ok(schedule_view(schedule, &vms, scope.store.restored_at_ms().await?))
}

/// Reads the project's VMs, unless none of the schedules names any.
async fn vms_for_views(scope: &Scope<'_>, schedules: &[&ScheduleRecord]) -> Result<Vec<VmRecord>, ApiError> {
    let names_vms = schedules
        .iter()
        .any(|schedule| matches!(schedule.selection, Selection::Vms(_)));
    if !names_vms {
        return Ok(Vec::new());
    }
    let (_quota_revision, vms) = scope.store.vms_of(scope.project.id).await?;
    Ok(vms)
}

fn run_view(run: &ScheduleRun) -> BackupScheduleRun {
    let mut view = BackupScheduleRun::default();
    let state = if !run.finished {
        "running"
    } else if run.failed == 0 {
        "succeeded"
    } else {
        "failed"
    };
    view.state = state.to_owned();
    view.succeeded = run.succeeded;
    view.failed = run.failed;
    view.pending = run.pending;
    view.missed_runs = run.missed;
    view.errors = run.errors.clone();
    view.started_at = rfc3339(run.started_at_ms);
    view
}

/// Authorizes, validates and writes a schedule that was read at `revision`, or is new ([`ABSENT_REVISION`]).
///
/// Returns `None` if the attempt must be repeated: the schedule has changed, its target was deleted, or the
/// project of a new schedule no longer accepts new resources.
async fn write(
    ctx: &OpContext,
    scope: &Scope<'_>,
    idempotent: &IdempotentRequest<'_>,
    schedule: &ScheduleRecord,
    revision: i64,
) -> Result<Option<BackupSchedule>, ApiError> {
    authorize(ctx, schedule)?;
    let takes_snapshots = schedule.target.is_none();
    if takes_snapshots {
        snapshots::validate(schedule)?;
    } else if matches!(schedule.selection, Selection::Databases(_)) && !schedule.excluded_volumes.is_empty() {
        return Err(invalid("a schedule of databases has no volumes to exclude"));
    }
    check_copies_are_separate(scope, schedule).await?;

    let response = load_schedule_view(scope, schedule).await?;
    let mut change = idempotent.write_set(&response)?;
    change.guards.push(unchanged(&schedule.key(), revision));
    for target in schedule.targets() {
        change.guards.push(Compare::exists(target_key(target)));
    }
    if revision == ABSENT_REVISION {
        change.guards.push(is_open(schedule.project_id));
    }
    change.writes.push(encode(&schedule.key(), schedule)?);
    let committed = scope.store.commit("writing a backup schedule", change).await?;
    Ok(if committed { Some(response) } else { None })
}

#[hearth_service::boxed]
pub async fn create(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    request: &BackupScheduleCreate,
    key: &IdempotencyKey,
) -> Result<BackupSchedule, ApiError> {
    let scope = app.authorize_in_project(ctx, WRITE_PERMISSION, project)?;
    let idempotent = scope.idempotent_request(key, "create_backup_schedule", request)?;
    let name = parse_name(&request.name)?;
    let cron = normalize_cron(&request.schedule)?;
    labels::require_support(scope.store.client(), !request.labels.is_empty()).await?;
    idempotent
        .run(|| async {
            // Hold the lock until the schedule is written, so that concurrent requests count each other.
            let _quota_lock = scope.store.lock_counts(scope.project.id).await?;
            let existing = scope.store.backup_schedules(Some(scope.project.id)).await?;
            if existing.iter().any(|other| other.value.name == name) {
                return Err(ApiError::new(
                    ErrorKind::AlreadyExists,
                    format!("backup schedule `{name}` already exists"),
                )
                .hint("choose another name, or change it with `hearth backup schedule update`"));
            }
            let limits = scope.store.limits(scope.project.id).await?;
            limits.admit_one(ResourceKind::BackupSchedules, existing.len())?;

            if request.snapshot && request.target.is_some() {
                return Err(snapshots::target_not_allowed_error());
            }
            let target = if request.snapshot {
                None
            } else {
                let chosen = target_lookup::choose(&scope, request.target.as_deref()).await?;
                Some(chosen.value.name)
            };
            let copy_target_name = request.copy_target.as_deref().unwrap_or_default();
            let copy_target = resolve_copy_target(&scope, copy_target_name).await?;
            let already_excluded = BTreeSet::new();
            let excluded_volumes =
                validate_excluded_volumes(&scope, &request.exclude_volumes, &already_excluded).await?;
            let schedule = ScheduleRecord {
                version: VERSION,
                project_id: scope.project.id,
                name: name.clone(),
                target,
                copy_target,
                excluded_volumes,
                cron: cron.clone(),
                selection: resolve_selection(app, ctx, &scope, &request.selection).await?,
                retention: merge_retention(request.retention, Retention::default())?,
                // A new retention is not affected by an earlier restore of the cluster.
                confirmed_restore_ms: scope.store.restored_at_ms().await?,
                verify: request.verify,
                enabled: true,
                handled_at_ms: now_ms(),
                run: None,
                created_at_ms: now_ms(),
                labels: request.labels.clone(),
            };
            write(ctx, &scope, &idempotent, &schedule, ABSENT_REVISION).await
        })
        .await
}

#[hearth_service::boxed]
pub async fn list(app: &Backups, ctx: &OpContext, project: &str) -> Result<Vec<BackupSchedule>, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backupschedule.list", project)?;
    let schedules = scope.store.backup_schedules(Some(scope.project.id)).await?;
    let records: Vec<&ScheduleRecord> = schedules.iter().map(|schedule| &schedule.value).collect();
    let vms = vms_for_views(&scope, &records).await?;
    let restored_at_ms = scope.store.restored_at_ms().await?;
    Ok(schedules
        .iter()
        .map(|schedule| schedule_view(&schedule.value, &vms, restored_at_ms))
        .collect())
}

#[hearth_service::boxed]
pub async fn get(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    name: &str,
) -> Result<BackupSchedule, ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backupschedule.list", project)?;
    let schedule = find(&scope, name).await?.value;
    load_schedule_view(&scope, &schedule).await
}

pub async fn update(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    name: &str,
    update: &BackupScheduleUpdate,
    key: &IdempotencyKey,
) -> Result<BackupSchedule, ApiError> {
    let scope = app.authorize_in_project(ctx, WRITE_PERMISSION, project)?;
    let idempotent = scope.idempotent_request(key, "update_backup_schedule", &(name, update))?;
    labels::require_support(scope.store.client(), !update.labels.is_empty()).await?;
    idempotent
        .run(|| async {
            let Stored {
                value: mut schedule,
                revision,
            } = find(&scope, name).await?;
            let old_cron = schedule.cron.clone();
            let was_enabled = schedule.enabled;

            if let Some(target) = &update.target {
                let takes_snapshots = schedule.target.is_none();
                if takes_snapshots {
                    return Err(snapshots::target_not_allowed_error());
                }
                let chosen = target_lookup::choose(&scope, Some(target)).await?;
                schedule.target = Some(chosen.value.name);
            }
            if let Some(name) = &update.copy_target {
                schedule.copy_target = resolve_copy_target(&scope, name).await?;
            }
            if let Some(names) = &update.exclude_volumes {
                schedule.excluded_volumes =
                    validate_excluded_volumes(&scope, names, &schedule.excluded_volumes).await?;
            }
            if let Some(text) = &update.schedule {
                schedule.cron = normalize_cron(text)?;
            }
            if let Some(requested) = &update.selection {
                let selects_databases = matches!(schedule.selection, Selection::Databases(_));
                let requests_databases = !requested.databases.is_empty();
                if selects_databases != requests_databases {
                    return Err(invalid("a schedule cannot change between VMs and databases")
                        .hint("create another schedule"));
                }
                schedule.selection = resolve_selection(app, ctx, &scope, requested).await?;
            }
            let sets_retention = update.retention != BackupRetention::default();
            if sets_retention {
                schedule.retention = merge_retention(update.retention, schedule.retention)?;
                // Setting the retention allows backups from before a cluster restore to be pruned again.
                schedule.confirmed_restore_ms = scope.store.restored_at_ms().await?;
            }
            schedule.labels = labels::patched(&schedule.labels, &update.labels)?;
            schedule.verify = update.verify.unwrap_or(schedule.verify);
            schedule.enabled = update.enabled.unwrap_or(schedule.enabled);
            if schedule.cron != old_cron || schedule.enabled != was_enabled {
                // Start counting from now. Otherwise the times at which the schedule would have been due in
                // the past would count as missed runs.
                schedule.handled_at_ms = now_ms();
            }
            write(ctx, &scope, &idempotent, &schedule, revision).await
        })
        .await
}

#[hearth_service::boxed]
pub async fn run_now(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    name: &str,
    key: &IdempotencyKey,
) -> Result<BackupSchedule, ApiError> {
    let scope = app.authorize_in_project(ctx, WRITE_PERMISSION, project)?;
    // A cluster that was restored as a test (a drill) must not write to the original's repositories.
    app.repositories.check_not_drill()?;
    let idempotent = scope.idempotent_request(key, "run_backup_schedule", &name)?;
    idempotent
        .run(|| async {
            let Stored {
                value: mut schedule,
                revision,
            } = find(&scope, name).await?;
            if schedule.is_running() {
                return Err(
                    precondition(format!("backup schedule `{name}` is already running"))
                        .hint(format!("see `hearth backup schedule show {name}`")),
                );
            }
            // The scheduler sees the unfinished run and carries it out.
            schedule.run = Some(ScheduleRun {
                started_at_ms: now_ms(),
                ..ScheduleRun::default()
            });
            write(ctx, &scope, &idempotent, &schedule, revision).await
        })
        .await
}

#[hearth_service::boxed]
pub async fn delete(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    name: &str,
    key: &IdempotencyKey,
) -> Result<(), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backupschedule.delete", project)?;
    let idempotent = scope.idempotent_request(key, "delete_backup_schedule", &name)?;
    idempotent
        .run(|| async {
            let schedule = find(&scope, name).await?;
            let mut change = idempotent.write_set(&())?;
            change
                .guards
                .push(unchanged(&schedule.value.key(), schedule.revision));
            change.writes.push(Op::delete(schedule.value.key()));
            let committed = scope.store.commit("deleting a backup schedule", change).await?;
            Ok(if committed { Some(()) } else { None })
        })
        .await
}
