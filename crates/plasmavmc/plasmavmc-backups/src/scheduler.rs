//! Advances schedules: starts a run that is due, and queues the run's backups or snapshots one after the other.
//!
//! Each step is one transaction on the schedule's record, guarded by the leader's term and the record's
//! revision. After a crash, the next leader therefore continues a run from its last committed step.

use std::collections::BTreeSet;
use std::time::Duration;

use chainfire_client::Compare;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, VmId};
use plasmavmc_core::Desired;
use plasmavmc_core::backup::Cron;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, Term};
use plasmavmc_store::backups::{
    OTHER_SCHEDULES, SCHEDULES, ScheduleRecord, ScheduleRun, Selection, TARGETS, TargetRecord,
};
use plasmavmc_store::jobs::backup::{BackupTask, Purpose};
use plasmavmc_store::jobs::{JobRecord, Task};
use plasmavmc_store::records::VmRecord;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::{Stored, WriteSet, encode, keys, unchanged};
use plasmavmc_vms::Scope;
use plasmavmc_vms::error::describe_error;

use crate::database::{self, Databases};
use crate::{Backups, jobs, schedule_settings, snapshots, target_lookup};

/// Finds a VM that a schedule selects by name. The id is tried first, which follows a rename. Otherwise the
/// VM that now has the name is used, as after a restore.
pub(super) fn resolve_selected_vm<'a>(vms: &'a [VmRecord], id: VmId, name: &Name) -> Option<&'a VmRecord> {
    vms.iter()
        .find(|vm| vm.id == id)
        .or_else(|| vms.iter().find(|vm| vm.name == *name))
}

/// Interval between checks for due schedules, which have a resolution of one minute.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How long after the start of a run an unreachable FlareDB (the database service) is retried, before the run
/// fails.
const FLAREDB_GRACE_MS: i64 = 60_000;

/// A schedule without a backup target takes snapshots instead of backups.
fn takes_snapshots(schedule: &ScheduleRecord) -> bool {
    schedule.target.is_none()
}

pub fn task(app: &Backups, term: &Term) -> BackgroundTask {
    BackgroundTask::new(
        "backup schedules",
        (app.clone(), term.guard.clone()),
        |(app, leader_guard)| Box::pin(advance_all(app, leader_guard)),
    )
    // `SCHEDULES` holds the schedules of VM backups, and `OTHER_SCHEDULES` those of snapshots and databases.
    .on_keys(&[SCHEDULES, OTHER_SCHEDULES, TARGETS])
    .every(CHECK_INTERVAL)
}

async fn advance_all(app: &Backups, leader_guard: &Compare) -> PassResult {
    // This task also watches the targets, so that a changed bandwidth limit reaches running jobs.
    for target in app.store().backup_targets().await? {
        app.repositories.apply_limits(&target.value);
    }

    let all_projects = None;
    let schedules = app.store().backup_schedules(all_projects).await?;
    let is_taking_snapshots = schedules
        .iter()
        .any(|schedule| takes_snapshots(&schedule.value) && schedule.value.is_running());
    let next_pass = if is_taking_snapshots {
        // A snapshot operation is ended by a node's report, which does not touch the schedule. So the next
        // pass must also run when any VM changes. The jobs are listed only for the store's current revision.
        let current_revision = app.store().jobs(all_projects).await?.revision;
        Next::OnChange(keys::CHANGES, current_revision)
    } else {
        Next::Idle
    };

    // A failing schedule must not hold up the others. The last error is returned.
    let mut result = Ok(next_pass);
    for schedule in schedules {
        if let Err(error) = advance(app, leader_guard, &schedule).await {
            result = Err(error);
        }
    }
    result
}

/// Takes the schedule's next step, if one is due.
async fn advance(
    app: &Backups,
    leader_guard: &Compare,
    stored: &Stored<ScheduleRecord>,
) -> Result<(), ApiError> {
    let store = app.store();
    let mut schedule = stored.value.clone();
    let mut change = WriteSet {
        guards: vec![leader_guard.clone(), unchanged(&schedule.key(), stored.revision)],
        writes: Vec::new(),
    };
    let Some(project) = app.authorizer().project_by_id(schedule.project_id) else {
        // The project is deleted. The schedule resumes if the project is restored.
        return Ok(());
    };

    let active_run = schedule.run.clone().filter(|run| !run.finished);
    if let Some(mut run) = active_run {
        let scope = Scope { store, project };
        let Some(step_writes) = advance_run(app, &scope, &schedule, &mut run).await? else {
            return Ok(());
        };
        change = change.and(step_writes);
        schedule.run = Some(run);
    } else if schedule_settings::is_far_in_future(schedule.handled_at_ms, now_ms()) {
        // Recover from a clock that was once set too far ahead.
        schedule.handled_at_ms = now_ms();
    } else if let Some(run) = new_run_if_due(&schedule) {
        schedule.handled_at_ms = run.started_at_ms;
        schedule.run = Some(run);
    } else {
        return Ok(());
    }
    change.writes.push(encode(&schedule.key(), &schedule)?);
    store.commit("advancing a backup schedule", change).await?;
    Ok(())
}

fn new_run_if_due(schedule: &ScheduleRecord) -> Option<ScheduleRun> {
    if !schedule.enabled {
        return None;
    }
    let now = now_ms();
    let cron = schedule.cron.parse::<Cron>().ok()?;
    let due = cron.due(schedule.handled_at_ms, now)?;
    Some(ScheduleRun {
        started_at_ms: now,
        missed: due.missed,
        ..ScheduleRun::default()
    })
}

/// Updates `run` for its next step, and returns the other writes of that step. Returns `None` while the run
/// waits for its current job.
async fn advance_run(
    app: &Backups,
    scope: &Scope<'_>,
    schedule: &ScheduleRecord,
    run: &mut ScheduleRun,
) -> Result<Option<WriteSet>, ApiError> {
    let Some(current_job) = run.job else {
        let writes = queue_next(app, scope, schedule, run).await?;
        return Ok(Some(writes));
    };
    if takes_snapshots(schedule) {
        snapshots::finish_snapshot(scope, schedule, run, current_job).await
    } else {
        // A backup job updates the run itself when it ends.
        Ok(None)
    }
}

/// Returns the writes that queue a job for the run's next VM or database. Marks the run as finished if none
/// is left.
async fn queue_next(
    app: &Backups,
    scope: &Scope<'_>,
    schedule: &ScheduleRecord,
    run: &mut ScheduleRun,
) -> Result<WriteSet, ApiError> {
    let (_quota_revision, mut vms) = scope.store.vms_of(scope.project.id).await?;
    let backup_jobs = scope.store.backup_jobs(Some(scope.project.id)).await?;
    let is_being_created = |vm: &VmRecord| backup_jobs.iter().any(|job| is_creating_vm(job, vm.id));
    vms.retain(|vm| vm.desired != Desired::Deleted && !is_being_created(vm));

    let mut selected: Vec<&VmRecord> = match &schedule.selection {
        Selection::Databases(names) => return queue_database(app, scope, schedule, run, names).await,
        Selection::All => vms.iter().collect(),
        Selection::Labels(labels) => vms.iter().filter(|vm| vm.labels.matches(labels)).collect(),
        Selection::Vms(named_vms) => resolve_named_vms(&vms, named_vms, run),
    };
    let selects_by_name = matches!(schedule.selection, Selection::Vms(_));
    if takes_snapshots(schedule) && !selects_by_name {
        // Skip the VMs that are unsuitable for snapshots, unless the user has named them.
        selected.retain(|vm| snapshots::is_eligible(vm));
    }

    // VMs are handled in the order of their ids. The cursor is the VM that was queued last.
    selected.retain(|vm| run.cursor.is_none_or(|last_queued| vm.id > last_queued));
    run.pending = u32::try_from(selected.len()).unwrap_or(u32::MAX);
    let Some(vm) = selected.into_iter().min_by_key(|vm| vm.id) else {
        run.finished = true;
        return Ok(WriteSet::default());
    };

    let job = if takes_snapshots(schedule) {
        snapshots::new_snapshot_job(scope, schedule, vm).await?
    } else {
        let Some(target) = find_target_or_fail_run(scope, schedule, run).await? else {
            return Ok(WriteSet::default());
        };
        let existing_backup = None;
        let task = Task::Backup(backup_task(schedule));
        jobs::new_job(scope, &target, existing_backup, Some(vm.id), task)
    };
    run.cursor = Some(vm.id);
    run.job = Some(job.id);
    jobs::queue(&job, &schedule.actor(), &vm.name)
}

/// Returns those of the `named_vms` that still exist, and records the others as failures of the run.
fn resolve_named_vms<'a>(
    vms: &'a [VmRecord],
    named_vms: &[(VmId, Name)],
    run: &mut ScheduleRun,
) -> Vec<&'a VmRecord> {
    let is_first_step = run.cursor.is_none();
    let mut existing_vms = Vec::new();
    for (id, name) in named_vms {
        if let Some(vm) = resolve_selected_vm(vms, *id, name) {
            existing_vms.push(vm);
        } else if is_first_step {
            // Every step resolves the names again, but a missing VM is reported only once.
            run.record_failure(&format!(
                "{name}: the VM no longer exists; remove it from the schedule"
            ));
        }
    }
    existing_vms
}

fn backup_task(schedule: &ScheduleRecord) -> BackupTask {
    BackupTask {
        schedule: Some(schedule.name.clone()),
        excluded_volumes: schedule.excluded_volumes.clone(),
        copy_target: schedule.copy_target.clone(),
        ..BackupTask::default()
    }
}

/// Returns the schedule's target. If the project can no longer use it, marks the run as failed and returns
/// `None`.
async fn find_target_or_fail_run(
    scope: &Scope<'_>,
    schedule: &ScheduleRecord,
    run: &mut ScheduleRun,
) -> Result<Option<TargetRecord>, ApiError> {
    let target_name = schedule.target.as_ref().map(Name::as_str);
    match target_lookup::choose(scope, target_name).await {
        Ok(target) => Ok(Some(target.value)),
        Err(error) if error.kind == ErrorKind::NotFound => {
            fail_run(run, &error);
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn fail_run(run: &mut ScheduleRun, error: &ApiError) {
    run.record_failure(&describe_error(error));
    run.finished = true;
}

/// Does the work of [`queue_next`] for databases, which are handled in the order of their names.
async fn queue_database(
    app: &Backups,
    scope: &Scope<'_>,
    schedule: &ScheduleRecord,
    run: &mut ScheduleRun,
    names: &BTreeSet<String>,
) -> Result<WriteSet, ApiError> {
    let last_queued = run.database_cursor.as_ref();
    let remaining: Vec<&String> = names
        .iter()
        .filter(|name| last_queued.is_none_or(|last_queued| *name > last_queued))
        .collect();
    run.pending = u32::try_from(remaining.len()).unwrap_or(u32::MAX);
    run.finished = remaining.is_empty();
    let Some(&name) = remaining.first() else {
        return Ok(WriteSet::default());
    };
    let Some(target) = find_target_or_fail_run(scope, schedule, run).await? else {
        return Ok(WriteSet::default());
    };
    run.database_cursor = Some(name.clone());

    let databases = match Databases::load(app, scope.project.id).await {
        Ok(databases) => databases,
        // FlareDB may still be starting, as when a run was missed during a reboot. After an error this step
        // is not committed, so it is tried again.
        Err(error) if now_ms() - run.started_at_ms < FLAREDB_GRACE_MS => return Err(error),
        Err(error) => {
            fail_run(run, &error);
            return Ok(WriteSet::default());
        }
    };
    let Ok(saved_database) = databases.find(name) else {
        run.record_failure(&format!(
            "{name}: the project no longer has this database; remove it from the schedule"
        ));
        return Ok(WriteSet::default());
    };
    let task = BackupTask {
        database: Some(saved_database),
        ..backup_task(schedule)
    };
    let job = database::new_job(scope, &target, task);
    run.job = Some(job.id);
    let subject = database::operation_subject(name, &scope.project.name);
    jobs::queue(&job, &schedule.actor(), &subject)
}

/// Whether `job` is creating the VM from a backup: as a new VM, or as a temporary VM that tests the backup.
fn is_creating_vm(job: &JobRecord, vm: VmId) -> bool {
    let Task::Restore(task) = &job.task else {
        return false;
    };
    job.vm == Some(vm) && matches!(task.purpose, Purpose::NewVm | Purpose::BootTest { .. })
}
