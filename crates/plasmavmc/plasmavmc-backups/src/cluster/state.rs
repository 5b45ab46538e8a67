//! The state of cluster backups: a single Chainfire record that holds the schedule and the recent runs.
//!
//! A *run* is one backup or verification; its `Task` says which. A *job* with the same id executes it.
//!
//! At most one run is active. Every change is a compare-and-swap on this record, so two servers cannot both
//! start a run.

use chainfire_client::Compare;
use hearth_service::error::ApiError;
use hearth_types::Name;
use plasmavmc_client::backups::cluster::{ClusterBackupRun, ClusterBackupSchedule, ClusterBackupStatus};
use plasmavmc_core::backup::{Cron, Retention};
use plasmavmc_store::db::codec::{Record, VERSION};
use plasmavmc_store::jobs::{self, JobRecord};
use plasmavmc_store::time::{now_ms, rfc3339};
use plasmavmc_store::{Store, Stored, WriteSet, encode, retry, unchanged};
use plasmavmc_vms::error::precondition;
use plasmavmc_vms::jobs::{cluster_project, new_job};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::retention::RestoreHold;
use crate::schedule_settings;

pub(super) const KEY: &str = "/plasmavmc/v1/backups/cluster";
// The next two values of `Run::step` are stored and read back by `job_result_of`. Do not reword them.
/// The step of a run once its backup has been stored.
pub(super) const VERIFYING: &str = "verifying";
/// The step that marks the run whose backup this cluster was restored from.
pub(super) const RESTORED: &str = "restored";
const MAX_RUNS: usize = 10;
/// How long after its due time a scheduled backup counts as overdue.
const OVERDUE_GRACE_MS: i64 = 6 * 3_600_000;
/// The `leader_guard` of an [`update`] that any server may make.
pub(super) const NO_LEADER_GUARD: Option<&Compare> = None;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StateRecord {
    version: u32,
    pub schedule: Option<Schedule>,
    /// The most recent runs, newest first. Only the first can be active.
    pub(super) runs: Vec<Run>,
    pub last_success_at_ms: Option<i64>,
    /// The start of the last backup that satisfied the schedule. It is set only while the last successful
    /// backup is a manual one that did not. Read it through [`Self::schedule_last_met_ms`].
    pub(super) schedule_met_at_ms: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Schedule {
    pub target: Name,
    pub(super) cron: String,
    /// Whether the backups include the disks of VMs and volumes.
    pub(super) disks: bool,
    pub(super) retention: Retention,
    /// The last cluster restore that the user knew of when setting the retention. If the cluster is restored
    /// again, a [`RestoreHold`] keeps the older backups until the retention is set anew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) confirmed_restore_ms: Option<i64>,
    pub(super) created_at_ms: i64,
    /// Every run that was due up to this time has been started or skipped.
    pub(super) handled_at_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) id: Uuid,
    pub(super) target: Name,
    pub(super) task: Task,
    /// The actor who started the run. `None` if an older server started it.
    #[serde(rename = "who")]
    pub(super) actor: Option<String>,
    pub(super) step: String,
    pub(super) started_at_ms: i64,
    pub(super) attempts: u32,
    pub(super) outcome: Option<Outcome>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Task {
    Backup {
        disks: bool,
        description: String,
        scheduled: bool,
    },
    Verify {
        backup: String,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Succeeded,
    /// The backup is stored and intact, but omits the parts that the message lists.
    Partial(String),
    Failed(String),
}

/// The scheduled backup that is owed next: the first one after the schedule was last satisfied.
struct OutstandingBackup<'a> {
    due_ms: Option<i64>,
    /// The error of the latest scheduled run that failed to deliver this backup.
    error: Option<&'a String>,
}

impl Record for StateRecord {}

impl Run {
    pub(super) fn new(target: Name, task: Task, actor: &str) -> Self {
        Self {
            id: Uuid::now_v7(),
            target,
            task,
            actor: Some(actor.to_owned()),
            step: "queued".to_owned(),
            started_at_ms: now_ms(),
            attempts: 0,
            outcome: None,
        }
    }

    fn job(&self) -> JobRecord {
        let task = jobs::Task::ClusterBackup {
            verify_only: matches!(self.task, Task::Verify { .. }),
        };
        JobRecord {
            id: self.id,
            ..new_job(
                &cluster_project(),
                self.actor.as_deref().unwrap_or("unknown"),
                task,
            )
        }
    }

    pub(super) fn backup_id(&self) -> String {
        match &self.task {
            Task::Backup { .. } => self.id.to_string(),
            Task::Verify { backup } => backup.clone(),
        }
    }

    pub(super) const fn is_scheduled(&self) -> bool {
        matches!(self.task, Task::Backup { scheduled: true, .. })
    }

    pub(super) fn to_api(&self) -> ClusterBackupRun {
        let (state, error) = match &self.outcome {
            None => ("running", None),
            Some(Outcome::Succeeded) => ("succeeded", None),
            Some(Outcome::Partial(reason)) => ("partial", Some(reason.clone())),
            Some(Outcome::Failed(reason)) => ("failed", Some(reason.clone())),
        };
        let kind = if matches!(self.task, Task::Verify { .. }) {
            "verify"
        } else {
            "backup"
        };
        let mut run = ClusterBackupRun::default();
        run.id = self.id.to_string();
        run.backup = self.backup_id();
        run.target = self.target.to_string();
        run.kind = kind.to_owned();
        run.state = state.to_owned();
        run.error = error;
        run.step = self.step.clone();
        run.started_at = rfc3339(self.started_at_ms);
        run
    }
}

impl StateRecord {
    pub(super) fn active_run(&self) -> Option<&Run> {
        self.runs.first().filter(|run| run.outcome.is_none())
    }

    pub(super) fn active_run_mut(&mut self) -> Option<&mut Run> {
        self.runs.first_mut().filter(|run| run.outcome.is_none())
    }

    pub(super) fn start(&mut self, run: Run) -> Result<(), ApiError> {
        if self.active_run().is_some() {
            return Err(
                precondition("a cluster backup or verification is already running").hint(
                    "see `hearth cluster backup status`, or stop it with `hearth cluster backup cancel`",
                ),
            );
        }
        self.runs.insert(0, run);
        if self.runs.len() > MAX_RUNS {
            self.forget_one_run();
        }
        Ok(())
    }

    /// Drops the oldest run. The health checks need the result of the last finished scheduled run, so if that
    /// is the oldest, the second oldest is dropped instead.
    fn forget_one_run(&mut self) {
        let last_scheduled_index = self
            .runs
            .iter()
            .position(|run| run.is_scheduled() && run.outcome.is_some());
        let oldest_index = MAX_RUNS;
        if last_scheduled_index == Some(oldest_index) {
            self.runs.remove(oldest_index - 1);
        } else {
            self.runs.remove(oldest_index);
        }
    }

    /// Returns the result message that the job of the run `id` reports. Returns `None` if the run is still
    /// active or no longer recorded.
    pub(super) fn job_result_of(&self, id: Uuid) -> Option<jobs::Outcome> {
        let run = self.runs.iter().find(|run| run.id == id)?;
        let outcome = run.outcome.clone()?;
        let has_stored_backup = run.step == VERIFYING && matches!(run.task, Task::Backup { .. });
        Some(match outcome {
            Outcome::Succeeded if run.step == RESTORED => {
                Ok(format!("this cluster was restored from backup {id}"))
            }
            Outcome::Succeeded => Ok(format!(
                "backup {} on target `{}` is intact",
                run.backup_id(),
                run.target
            )),
            Outcome::Failed(reason) if has_stored_backup => Err(format!(
                "{reason}; backup {id} is stored, and `hearth cluster backup verify` checks it"
            )),
            Outcome::Partial(reason) | Outcome::Failed(reason) => Err(reason),
        })
    }

    /// Returns the start of the last backup that satisfied the schedule, or 0 if there was none.
    fn schedule_last_met_ms(&self) -> i64 {
        self.schedule_met_at_ms.or(self.last_success_at_ms).unwrap_or(0)
    }

    /// Ends the run `id` if it is active.
    pub(super) fn finish(&mut self, id: Uuid, outcome: Outcome) {
        let Some(run) = self.active_run_mut().filter(|run| run.id == id) else {
            return;
        };
        run.outcome = Some(outcome);
        let run = run.clone();

        if let Task::Backup { disks, .. } = run.task
            && run.outcome == Some(Outcome::Succeeded)
        {
            self.record_successful_backup(&run, disks);
        }
    }

    /// Advances the times of the last backup. A manual backup satisfies the schedule only if it has the same
    /// target, and includes disks when the schedule does.
    fn record_successful_backup(&mut self, run: &Run, has_disks: bool) {
        let is_equivalent =
            |schedule: &Schedule| schedule.target == run.target && (has_disks || !schedule.disks);
        let meets_schedule = run.is_scheduled() || self.schedule.as_ref().is_none_or(is_equivalent);
        self.schedule_met_at_ms = if meets_schedule {
            // The new `last_success_at_ms` applies.
            None
        } else {
            // Preserve the earlier time before `last_success_at_ms` advances.
            Some(self.schedule_last_met_ms())
        };
        self.last_success_at_ms = Some(run.started_at_ms);
    }

    /// Starts the scheduled run if it is due and nothing else is running.
    pub(super) fn start_due_run(&mut self, now_ms: i64) -> Result<(), ApiError> {
        if self.active_run().is_some() {
            return Ok(());
        }
        let Some(schedule) = &mut self.schedule else {
            return Ok(());
        };
        // Recover from a clock that was once set too far ahead.
        if schedule_settings::is_far_in_future(schedule.handled_at_ms, now_ms) {
            schedule.handled_at_ms = now_ms;
        }
        let cron = schedule.cron.parse::<Cron>().ok();
        let due = cron.and_then(|cron| cron.due(schedule.handled_at_ms, now_ms));
        if due.is_none() {
            return Ok(());
        }
        schedule.handled_at_ms = now_ms;
        let task = Task::Backup {
            disks: schedule.disks,
            description: String::new(),
            scheduled: true,
        };
        let run = Run::new(schedule.target.clone(), task, "schedule");
        self.start(run)
    }

    /// Returns `None` if there is no schedule.
    fn outstanding_backup(&self) -> Option<OutstandingBackup<'_>> {
        let schedule = self.schedule.as_ref()?;
        let since = self.schedule_last_met_ms().max(schedule.created_at_ms);
        let due_ms = schedule
            .cron
            .parse::<Cron>()
            .ok()
            .and_then(|cron| cron.next_after(since));
        let mut attempts = self
            .runs
            .iter()
            .filter(|run| run.is_scheduled() && run.started_at_ms > since);
        let error = attempts.find_map(|run| match &run.outcome {
            Some(Outcome::Partial(reason) | Outcome::Failed(reason)) => Some(reason),
            _ => None,
        });
        Some(OutstandingBackup { due_ms, error })
    }

    /// Whether the outstanding backup has failed, or is late by more than the grace period.
    fn is_overdue(&self, now_ms: i64) -> bool {
        self.outstanding_backup().is_some_and(|backup| {
            backup.error.is_some() || backup.due_ms.is_some_and(|due| now_ms > due + OVERDUE_GRACE_MS)
        })
    }

    /// Returns the state of the schedule as JSON for the monitor.
    pub fn health(&self) -> Option<serde_json::Value> {
        let OutstandingBackup { due_ms, error } = self.outstanding_backup()?;
        Some(serde_json::json!({ "due_ms": due_ms, "grace_ms": OVERDUE_GRACE_MS, "error": error }))
    }
}

#[hearth_service::boxed]
pub async fn load(store: &Store) -> Result<Stored<StateRecord>, ApiError> {
    let empty = || Stored {
        value: StateRecord {
            version: VERSION,
            ..StateRecord::default()
        },
        revision: 0,
    };
    Ok(store.get(KEY).await?.unwrap_or_else(empty))
}

/// Applies `change` to the record, and returns the new record. With a `leader_guard`, the transaction commits
/// only while this server is still the leader.
///
/// Retries on a conflict, and writes only if something changed. The job of an active run is queued in the
/// same transaction, so a crash cannot leave a new run without its job.
pub(super) async fn update(
    store: &Store,
    leader_guard: Option<&Compare>,
    change: &(dyn Fn(&mut StateRecord) -> Result<(), ApiError> + Sync),
) -> Result<StateRecord, ApiError> {
    retry("updating cluster backups", || async {
        let before = load(store).await?;
        let mut after = before.value.clone();
        change(&mut after)?;
        let mut guards = vec![unchanged(KEY, before.revision)];
        guards.extend(leader_guard.cloned());
        let mut write_set = WriteSet {
            guards,
            writes: Vec::new(),
        };
        if after != before.value {
            write_set.writes.push(encode(KEY, &after)?);
        }
        if let Some(run) = after.active_run()
            && store.get::<JobRecord>(&run.job().key()).await?.is_none()
        {
            write_set = write_set.and(run.job().queue(&run.target)?);
        }
        if write_set.writes.is_empty() {
            return Ok(Some(after));
        }

        // After a conflict, `None` makes `retry` run this closure again.
        let committed = store.commit("updating cluster backups", write_set).await?;
        Ok(committed.then_some(after))
    })
    .await
}

#[hearth_service::boxed]
pub async fn status(store: &Store) -> Result<ClusterBackupStatus, ApiError> {
    let state = load(store).await?.value;
    let mut status = ClusterBackupStatus::default();
    if let Some(schedule) = &state.schedule {
        let mut view = ClusterBackupSchedule::default();
        view.schedule = schedule.cron.clone();
        view.target = Some(schedule.target.to_string());
        view.disks = schedule.disks;
        view.retention = schedule_settings::retention_view(schedule.retention);
        status.schedule = Some(view);
        status.keep_all_before = RestoreHold::load(store, schedule.confirmed_restore_ms)
            .await?
            .cutoff();
        let cron = schedule.cron.parse::<Cron>().ok();
        status.next_run_at = cron
            .and_then(|cron| cron.next_after(schedule.handled_at_ms))
            .map(rfc3339);
    }
    status.last_success_at = state.last_success_at_ms.map(rfc3339);
    status.overdue = state.is_overdue(now_ms());
    status.runs = state.runs.iter().map(Run::to_api).collect();
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = 24 * 3_600_000;
    const CREATED_AT_MS: i64 = 1;

    /// Returns a state without runs, whose schedule is due at each multiple of `DAY_MS`.
    fn state_with_daily_schedule(handled_at_ms: i64) -> StateRecord {
        let schedule = Schedule {
            target: "nas".parse().unwrap(),
            cron: "0 0 * * *".to_owned(),
            disks: false,
            retention: Retention::default(),
            confirmed_restore_ms: None,
            created_at_ms: CREATED_AT_MS,
            handled_at_ms,
        };
        StateRecord {
            schedule: Some(schedule),
            ..StateRecord::default()
        }
    }

    #[test]
    fn missed_runs_trigger_one_run_and_failed_run_is_overdue() {
        let mut state = state_with_daily_schedule(CREATED_AT_MS);
        state.start_due_run(DAY_MS - 1).unwrap();
        assert!(state.runs.is_empty());
        assert!(!state.is_overdue(DAY_MS + OVERDUE_GRACE_MS));
        assert!(state.is_overdue(DAY_MS + OVERDUE_GRACE_MS + 1));

        // The schedule is next checked on day 5, and that run fails. A failure counts as overdue at any time.
        state.start_due_run(5 * DAY_MS).unwrap();
        state.active_run_mut().unwrap().outcome = Some(Outcome::Failed("no space".to_owned()));
        state.start_due_run(5 * DAY_MS + 1).unwrap();
        assert_eq!(state.runs.len(), 1, "five missed days cause one run");
        let before_any_due_time_ms = CREATED_AT_MS + 1;
        assert!(state.is_overdue(before_any_due_time_ms));
    }

    #[test]
    fn only_an_equivalent_backup_clears_a_failed_schedule() {
        let mut state = state_with_daily_schedule(CREATED_AT_MS);
        state.schedule.as_mut().unwrap().disks = true;
        state.start_due_run(DAY_MS).unwrap();
        state.finish(state.runs[0].id, Outcome::Failed("no space".to_owned()));

        // Takes a successful manual backup, and returns whether the schedule still reports the failure.
        let mut is_failed_after = |target: &str, disks| {
            let task = Task::Backup {
                disks,
                description: String::new(),
                scheduled: false,
            };
            state
                .start(Run::new(target.parse().unwrap(), task, "root"))
                .unwrap();
            state.finish(state.runs[0].id, Outcome::Succeeded);
            state.health().unwrap()["error"] == "no space"
        };
        let with_disks = true;
        let without_disks = false;
        // The failure is remembered even when newer runs fill the history.
        for _ in 0..MAX_RUNS {
            assert!(
                is_failed_after("nas", without_disks),
                "the backup lacks the disks"
            );
            assert!(
                is_failed_after("other", with_disks),
                "the backup is on another target"
            );
        }
        assert!(!is_failed_after("nas", with_disks));
    }

    #[test]
    fn job_outcome_describes_state_of_backup() {
        let cancelled = || Outcome::Failed("cancelled".to_owned());
        for (step, outcome, expected) in [
            ("queued", cancelled(), r#"Err("cancelled")"#),
            (VERIFYING, cancelled(), "is stored"),
            (VERIFYING, Outcome::Succeeded, "is intact"),
            (RESTORED, Outcome::Succeeded, "was restored from"),
        ] {
            let mut state = state_with_daily_schedule(CREATED_AT_MS);
            state.start_due_run(DAY_MS).unwrap();
            let id = state.runs[0].id;
            state.runs[0].step = step.to_owned();
            state.finish(id, outcome);
            let result = format!("{:?}", state.job_result_of(id).unwrap());
            assert!(result.contains(expected), "{result}");
        }
    }

    #[test]
    fn one_run_is_active_at_a_time_and_only_its_own_job_ends_it() {
        let mut state = state_with_daily_schedule(CREATED_AT_MS);
        state.start_due_run(DAY_MS).unwrap();
        let run = state.runs[0].clone();

        // While the run is active, a second start, a due schedule and another job's result all change
        // nothing.
        state.start(run.clone()).unwrap_err();
        state.start_due_run(2 * DAY_MS).unwrap();
        state.finish(Uuid::nil(), Outcome::Succeeded);
        assert_eq!(state.runs, std::slice::from_ref(&run));

        // The first outcome is final, and a partial backup is no success. The postponed run can now start.
        state.finish(run.id, Outcome::Partial("a disk is missing".to_owned()));
        state.finish(run.id, Outcome::Succeeded);
        assert!(state.job_result_of(run.id).unwrap().is_err());
        assert_eq!(state.last_success_at_ms, None);
        state.start_due_run(2 * DAY_MS).unwrap();
        assert_eq!(state.runs.len(), 2);
    }

    #[test]
    fn future_timestamp_does_not_block_schedule() {
        // The schedule was last handled while the clock was 700 days ahead.
        let mut state = state_with_daily_schedule(700 * DAY_MS);
        state.start_due_run(DAY_MS + 1).unwrap();
        state.start_due_run(2 * DAY_MS).unwrap();
        assert_eq!(state.runs.len(), 1);
    }
}
