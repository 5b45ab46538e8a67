//! Scheduled snapshots. A *run* of a schedule takes a snapshot of each selected VM in turn. It queues the
//! same create and delete jobs as a user's requests would.
//!
//! After a restore of the cluster, a [`RestoreHold`] keeps all older snapshots until a user sets the
//! schedule's retention again.

use hearth_service::error::ApiError;
use plasmavmc_client::snapshots::{VmSnapshotCreate, VmSnapshotState};
use plasmavmc_core::admission::Activity;
use plasmavmc_core::backup::Retention;
use plasmavmc_core::{Hypervisor, OperationState};
use plasmavmc_store::WriteSet;
use plasmavmc_store::backups::{ScheduleRecord, ScheduleRun, Selection};
use plasmavmc_store::jobs::{JobRecord, stop_job_writes};
use plasmavmc_store::records::{OperationRecord, VmRecord};
use plasmavmc_store::time::{created_at_ms, now_ms, rfc3339};
use plasmavmc_vms::Scope;
use plasmavmc_vms::change::Change;
use plasmavmc_vms::change::queued::system_job;
use plasmavmc_vms::error::invalid;
use plasmavmc_vms::vm::snapshot::MAX_SNAPSHOTS;
use uuid::Uuid;

use crate::retention::RestoreHold;

/// How long a run waits for the snapshot of one VM.
const SNAPSHOT_TIMEOUT_MS: i64 = 10 * 60 * 1000;
/// Length of `YYYYMMDD-HHMMSS`, the time in a snapshot's name.
const NAME_TIME_CHARS: usize = 15;
/// The schedule's name is cut to this length, so that the time and milliseconds fit into a name's 63
/// characters.
const NAME_SCHEDULE_CHARS: usize = 42;
const RESTORE_HOLD_NOTE: &str =
    "; the schedule keeps all snapshots from before the cluster's restore until its retention is set again";

/// Whether a schedule that selects all VMs or VMs by label includes this VM. It must run on KVM.
///
/// An HA VM whose root disk is neither a volume nor replicated is skipped. A failover recreates such a disk,
/// so it is disposable, and a snapshot of it would prevent the failover.
pub(crate) fn is_eligible(vm: &VmRecord) -> bool {
    let has_disposable_root = vm.ha && vm.boot_volume().is_none() && vm.disks.replication.is_none();
    vm.hypervisor == Hypervisor::KVM && !has_disposable_root
}

pub(crate) fn target_not_allowed_error() -> ApiError {
    invalid("a snapshot schedule has no target, because snapshots stay with the VM's disks")
        .hint("create another schedule for backups")
}

/// Checks the settings of a snapshot schedule.
pub(crate) fn validate(schedule: &ScheduleRecord) -> Result<(), ApiError> {
    if schedule.verify
        || !schedule.excluded_volumes.is_empty()
        || matches!(schedule.selection, Selection::Databases(_))
    {
        return Err(
            invalid("a snapshot schedule cannot verify, exclude volumes or select databases")
                .hint("use a backup schedule for these"),
        );
    }

    // A new snapshot is taken before an old one is deleted, so one slot must stay free.
    let retention = schedule.retention;
    let retained_count = retention.last
        + retention.hourly
        + retention.daily
        + retention.weekly
        + retention.monthly
        + retention.yearly;
    if (1..MAX_SNAPSHOTS).contains(&(retained_count as usize)) {
        return Ok(());
    }
    Err(invalid(format!(
        "a snapshot schedule must keep 1 to {} snapshots, because a VM has at most {MAX_SNAPSHOTS}",
        MAX_SNAPSHOTS - 1
    ))
    .hint("give --keep options that add up to such a number"))
}

/// Returns the job that takes a snapshot of `vm`, named after the schedule and the current time.
pub(crate) async fn new_snapshot_job(
    scope: &Scope<'_>,
    schedule: &ScheduleRecord,
    vm: &VmRecord,
) -> Result<JobRecord, ApiError> {
    let mut request = VmSnapshotCreate::default();
    request.name = new_snapshot_name(schedule, vm);
    request.description = format!("Schedule {}", schedule.name);
    system_job(
        scope,
        &schedule.actor(),
        vm.id,
        "create_snapshot",
        Activity::Snapshot,
        Change::CreateSnapshot(request),
    )
    .await
}

/// Returns `SCHEDULE-YYYYMMDD-HHMMSS`. Appends the milliseconds if the VM has a snapshot of that name.
fn new_snapshot_name(schedule: &ScheduleRecord, vm: &VmRecord) -> String {
    let schedule_name = schedule.name.as_str();
    let time = rfc3339(now_ms()).replace(['-', ':'], "").replace('T', "-");
    let name = format!("{schedule_name:.NAME_SCHEDULE_CHARS$}-{time:.NAME_TIME_CHARS$}");
    let is_name_taken = vm
        .snapshots
        .entries
        .iter()
        .any(|entry| entry.name.as_str() == name);
    if is_name_taken {
        format!("{name}-{:03}", now_ms() % 1000)
    } else {
        name
    }
}

/// Records the result of a snapshot in its run, and returns the writes that queue the deletion of expired
/// snapshots. Returns `None` while the snapshot is still being taken.
pub(crate) async fn finish_snapshot(
    scope: &Scope<'_>,
    schedule: &ScheduleRecord,
    run: &mut ScheduleRun,
    operation_id: Uuid,
) -> Result<Option<WriteSet>, ApiError> {
    let stored = scope.store.operation(scope.project.id, operation_id).await?;
    let operation = stored.map(|stored| stored.value);
    let hold = RestoreHold::load(scope.store, schedule.confirmed_restore_ms).await?;

    if let Some(operation) = &operation
        && operation.is_open()
    {
        if now_ms() - operation.created_at_ms < SNAPSHOT_TIMEOUT_MS {
            return Ok(None);
        }
        let stop_writes = fail_timed_out_snapshot(scope, run, operation).await?;
        return Ok(Some(stop_writes));
    }

    record_result(run, operation, hold);
    run.job = None;
    run.pending = run.pending.saturating_sub(1);

    // Prune after a failure too, so that shortening the retention unblocks a VM that has reached a snapshot
    // limit.
    let vm_of_snapshot = run.cursor;
    if let Some(vm_id) = vm_of_snapshot
        && let Some(view) = scope.store.vm(scope.project.id, vm_id).await?
    {
        let deletions = prune(scope, schedule, hold, &view.record.value).await?;
        return Ok(Some(deletions));
    }
    Ok(Some(WriteSet::default()))
}

/// Records the timeout in the run. Returns the writes that stop the snapshot's job, if the job still exists.
async fn fail_timed_out_snapshot(
    scope: &Scope<'_>,
    run: &mut ScheduleRun,
    operation: &OperationRecord,
) -> Result<WriteSet, ApiError> {
    let reason = format!(
        "no snapshot after 10 minutes, {}",
        operation.detail.as_deref().unwrap_or("waiting for the node")
    );
    run.record_failure(&format!("{}: {reason}", operation.vm_name));
    run.job = None;
    let Some(job) = scope.store.job_of(operation).await? else {
        return Ok(WriteSet::default());
    };
    Ok(stop_job_writes(&job, Err(reason))?)
}

/// Counts an ended snapshot operation as a success or a failure of the run.
fn record_result(run: &mut ScheduleRun, operation: Option<OperationRecord>, hold: RestoreHold) {
    let Some(operation) = operation else {
        run.record_failure("the result of a snapshot has expired");
        return;
    };
    if operation.state == OperationState::Done {
        run.succeeded += 1;
        return;
    }
    let mut message = format!("{}: {}", operation.vm_name, operation.error.unwrap_or_default());
    // The snapshot may have failed because the hold keeps too many old ones.
    let is_hold_active = hold.cutoff().is_some();
    if is_hold_active {
        message.push_str(RESTORE_HOLD_NOTE);
    }
    run.record_failure(&message);
}

/// A snapshot that retention may delete.
struct Candidate {
    created_at_ms: i64,
    is_lost: bool,
}

/// Returns the indexes of the snapshots to delete. A lost snapshot never displaces a ready one. It may be found
/// again, so it is kept for as long as it would be if it were ready.
fn expired(snapshots: &[Candidate], retention: Retention) -> Vec<usize> {
    let time_of = |snapshot: &Candidate| snapshot.created_at_ms;
    let all_times: Vec<i64> = snapshots.iter().map(time_of).collect();
    let ready_times: Vec<i64> = snapshots
        .iter()
        .filter(|snapshot| !snapshot.is_lost)
        .map(time_of)
        .collect();
    let expired_among_all = retention.expired(&all_times);
    let expired_among_ready = retention.expired(&ready_times);

    let mut expired = Vec::new();
    let mut ready_rank = 0;
    for (index, snapshot) in snapshots.iter().enumerate() {
        let is_expired = if snapshot.is_lost {
            expired_among_all.contains(&index)
        } else {
            expired_among_ready.contains(&ready_rank)
        };
        if is_expired {
            expired.push(index);
        }
        ready_rank += usize::from(!snapshot.is_lost);
    }
    expired
}

/// Returns the writes that queue the deletion of the VM's expired snapshots. Only snapshots that this
/// schedule created are considered.
async fn prune(
    scope: &Scope<'_>,
    schedule: &ScheduleRecord,
    hold: RestoreHold,
    vm: &VmRecord,
) -> Result<WriteSet, ApiError> {
    let actor = schedule.actor();
    let mut scheduled_snapshots = Vec::new();
    // Collect this schedule's snapshots, newest first.
    for entry in vm.snapshots.entries.iter().rev() {
        // A snapshot's id encodes its creation time. If a wrong clock has dated it in the future, it is kept.
        let is_settled = matches!(entry.state, VmSnapshotState::Ready | VmSnapshotState::Lost);
        if !is_settled || created_at_ms(&entry.id) > now_ms() {
            continue;
        }
        let record = scope.store.snapshot(vm, entry.id).await?;
        if record.is_some_and(|record| record.created_by == actor) {
            scheduled_snapshots.push(entry);
        }
    }
    let candidates: Vec<Candidate> = scheduled_snapshots
        .iter()
        .map(|entry| Candidate {
            created_at_ms: created_at_ms(&entry.id),
            is_lost: entry.state == VmSnapshotState::Lost,
        })
        .collect();

    let mut change = WriteSet::default();
    for index in expired(&candidates, schedule.retention) {
        let Some(entry) = scheduled_snapshots.get(index) else {
            continue;
        };
        if hold.protects(created_at_ms(&entry.id)) {
            continue;
        }
        let deletion = Change::DeleteSnapshot(entry.name.to_string());
        let job = system_job(
            scope,
            &actor,
            vm.id,
            "delete_snapshot",
            Activity::DeleteSnapshot,
            deletion,
        )
        .await?;
        change = change.and(job.queue(&vm.name)?);
    }
    Ok(change)
}

#[cfg(test)]
mod guard_tests {
    use super::*;

    /// Applies `--keep-last 2` to snapshots that are `r`eady or `l`ost, newest first.
    fn expired_indexes(states: &str) -> Vec<usize> {
        let candidate = |(state, age_s): (char, i64)| Candidate {
            created_at_ms: 1_000_000 - age_s * 1000,
            is_lost: state == 'l',
        };
        let snapshots: Vec<Candidate> = states.chars().zip(0..).map(candidate).collect();
        let keep_two = Retention {
            last: 2,
            ..Retention::default()
        };
        expired(&snapshots, keep_two)
    }

    #[test]
    fn lost_snapshots_expire_but_displace_no_ready_one() {
        assert_eq!(expired_indexes("rrr"), [2]);
        assert_eq!(expired_indexes("rrll"), [2, 3]);
        assert_eq!(expired_indexes("rll"), [2]);
        assert!(expired_indexes("llrr").is_empty());
    }
}
