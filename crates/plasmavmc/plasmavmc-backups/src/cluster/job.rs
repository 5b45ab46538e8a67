//! The job that takes or verifies a cluster backup.
//!
//! A *run* is the entry of one backup or verification in the state record. The job that executes a run has
//! the run's id.
//!
//! Servers of older releases start, cancel and execute runs without creating a job. Only the run is therefore
//! sure to be up to date, and the job's result is always copied from it.

use chainfire_client::Compare;
use hearth_backup::{BackupError, Manifest, Repository};
use hearth_service::error::{ApiError, ErrorKind};
use plasmavmc_client::backups::cluster::format::Metadata;
use plasmavmc_store::background::{BackgroundTask, Next, PassResult, Term};
use plasmavmc_store::jobs::{CLUSTER, stop_job_writes};
use plasmavmc_store::time::now_ms;
use plasmavmc_vms::error::precondition;
use plasmavmc_vms::jobs::Job;

use super::manifest::parse_metadata;
use super::state::{self, Outcome, Run, StateRecord, Task};
use super::{restore, take};
use crate::repositories::api_error;
use crate::retention::{Candidate, RestoreHold, expired, file_names};
use crate::{Backups, integrity, scheduler, target_lookup};

/// Maximum length of an error message in the state record.
const MAX_MESSAGE_CHARS: usize = 4000;

/// Starts scheduled runs, and stops the jobs of runs that have ended.
pub fn task(app: &Backups, term: &Term) -> BackgroundTask {
    BackgroundTask::new(
        "cluster backups",
        (app.clone(), term.guard.clone()),
        |(app, leader_guard)| Box::pin(start_due_run_and_stop_jobs(app, leader_guard)),
    )
    .on_keys(&[state::KEY])
    .every(scheduler::CHECK_INTERVAL)
}

async fn start_due_run_and_stop_jobs(app: &Backups, leader_guard: &Compare) -> PassResult {
    let store = app.store();
    // A drill, a cluster that was restored as a test, must not start scheduled backups.
    let is_drill = app.repositories.is_drill();
    let state = state::update(store, Some(leader_guard), &|state| {
        if is_drill {
            Ok(())
        } else {
            state.start_due_run(now_ms())
        }
    })
    .await?;

    // Stop each unfinished job whose run has ended, for example because the run was cancelled.
    for job in store.jobs(Some(CLUSTER)).await?.all {
        if job.value.outcome.is_none()
            && let Some(outcome) = state.job_result_of(job.value.id)
        {
            let stop = stop_job_writes(&job, outcome)?;
            let committed = store.commit("stopping a job", stop).await?;
            if !committed {
                return Ok(Next::Again);
            }
        }
    }
    Ok(Next::Idle)
}

/// Executes the job's run if it is still active, and returns the run's outcome. An `Unavailable` error leaves
/// the run active for a retry.
#[hearth_service::boxed]
pub async fn run(app: &Backups, job: &Job) -> Result<String, ApiError> {
    let mut state = state::load(app.store()).await?.value;
    let id = job.record.id;
    if let Some(run) = state.active_run().filter(|run| run.id == id).cloned() {
        let attempt = Attempt { app, job, run };
        let outcome = match attempt.execute().await {
            Ok(omitted) if omitted.is_empty() => Outcome::Succeeded,
            Ok(omitted) => Outcome::Partial(format!(
                "the backup omits {:.MAX_MESSAGE_CHARS$}",
                omitted.join("; ")
            )),
            Err(error) if error.kind == ErrorKind::Unavailable => {
                attempt.step(&format!("retrying: {}", error.message)).await?;
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        state = finish_run(job, outcome).await?;
    }
    match state.job_result_of(id) {
        Some(outcome) => outcome.map_err(precondition),
        // The state record keeps only the most recent runs.
        None => Err(precondition("its result has expired".to_owned())),
    }
}

async fn finish_run(job: &Job, outcome: Outcome) -> Result<StateRecord, ApiError> {
    state::update(job.store(), Some(&job.leader), &|state| {
        state.finish(job.record.id, outcome.clone());
        Ok(())
    })
    .await
}

/// Ends the run if it is still active, and replaces the job's `outcome` with the run's. Also requests garbage
/// collection after a failed or retried backup, which may have left unreferenced chunks.
#[hearth_service::boxed]
pub async fn clean_up(
    app: &Backups,
    job: &Job,
    outcome: &mut Result<String, String>,
) -> Result<(), ApiError> {
    let run_outcome = match outcome {
        Ok(_) => Outcome::Succeeded,
        Err(reason) => Outcome::Failed(hearth_text::format::truncate(reason, MAX_MESSAGE_CHARS)),
    };
    let state = finish_run(job, run_outcome).await?;
    if let Some(recorded) = state.job_result_of(job.record.id) {
        *outcome = recorded;
    }

    let backup_run = state
        .runs
        .iter()
        .find(|run| run.id == job.record.id && matches!(run.task, Task::Backup { .. }));
    let may_have_left_chunks = outcome.is_err() || job.record.attempts > 1;
    if may_have_left_chunks && let Some(run) = backup_run {
        let namespace = app.repositories.cluster_namespace().await?;
        app.store()
            .request_garbage_collection(&run.target, &namespace)
            .await?;
    }
    Ok(())
}

/// One attempt to execute a run.
pub(super) struct Attempt<'a> {
    pub(super) app: &'a Backups,
    job: &'a Job,
    pub(super) run: Run,
}

impl Attempt<'_> {
    /// Records the current step in both the run and the job's operation.
    pub(super) async fn step(&self, name: &str) -> Result<(), ApiError> {
        state::update(self.app.store(), Some(&self.job.leader), &|state| {
            if let Some(run) = state.active_run_mut().filter(|run| run.id == self.run.id) {
                run.step = name.to_owned();
                run.attempts = self.job.record.attempts;
            }
            Ok(())
        })
        .await?;
        self.job.step(name, None).await
    }

    /// Writes the backup unless it already exists, verifies it, and prunes old backups if the run is
    /// scheduled. Returns the descriptions of what a new backup omits.
    async fn execute(&self) -> Result<Vec<String>, ApiError> {
        let repositories = &self.app.repositories;
        let target = target_lookup::find(self.app.store(), self.run.target.as_str()).await?;
        let repository = repositories.open(&target.value).await?;
        let namespace = repositories.cluster_namespace().await?;
        let id = self.run.backup_id();

        let backup = self.find_or_write_backup(&repository, &namespace, &id).await?;

        self.verify(&repository, &backup).await?;
        // The backup may have stored a chunk again that older ones have lost.
        self.app
            .store()
            .reassess_damaged_backups(&self.run.target, &namespace)
            .await?;
        if self.run.is_scheduled() {
            self.prune(&repository, &namespace).await?;
        }
        Ok(match self.run.task {
            Task::Backup { .. } => parse_metadata(&backup)?.omitted,
            Task::Verify { .. } => Vec::new(),
        })
    }

    /// Returns the backup `id`. It already exists if this run only verifies it, or if an earlier attempt has
    /// stored it. Otherwise it is written now.
    async fn find_or_write_backup(
        &self,
        repository: &Repository,
        namespace: &str,
        id: &str,
    ) -> Result<Manifest, ApiError> {
        let existing = repository.manifest(namespace, id).await;
        let is_missing = matches!(existing, Err(BackupError::NotFound(_)));
        if is_missing
            && let Task::Backup {
                disks,
                description,
                scheduled,
            } = &self.run.task
        {
            let mut metadata = Metadata::default();
            metadata.disks = *disks;
            metadata.scheduled = *scheduled;
            metadata.description.clone_from(description);
            let integrity = self
                .app
                .store()
                .backup_integrity(&self.run.target, namespace)
                .await?;
            let mut writer = repository.begin(namespace, id).await.map_err(api_error)?;
            writer.distrust(&integrity.suspects);
            return take::write(self, writer, metadata).await;
        }
        existing.map_err(api_error)
    }

    /// Reads back the whole backup, and records the result in its metadata if the repository is writable.
    /// Fails if the backup is corrupt.
    async fn verify(&self, repository: &Repository, backup: &Manifest) -> Result<(), ApiError> {
        // Refuse a backup whose format this release does not know.
        parse_metadata(backup)?;
        self.step(state::VERIFYING).await?;
        let problems = repository.verify(backup).await.map_err(api_error)?.problems;
        let mut metadata = backup.metadata.clone();
        let is_intact = problems.is_empty();
        let verified_at_ms = now_ms();
        metadata["verification"] = serde_json::json!((verified_at_ms, is_intact));
        if repository.check_writable().is_ok() {
            repository
                .set_metadata(&backup.namespace, &backup.id, metadata)
                .await
                .map_err(api_error)?;
        }
        if is_intact {
            return Ok(());
        }
        Err(ApiError::new(
            ErrorKind::DataLoss,
            format!("the backup is corrupt: {}", problems.join("; ")),
        )
        .hint("check the target's storage, then take a new backup"))
    }

    /// Deletes the scheduled backups that the schedule's retention no longer keeps. Spares those that a job
    /// or an unfinished restore needs, and those that a [`RestoreHold`] protects after a cluster restore.
    async fn prune(&self, repository: &Repository, namespace: &str) -> Result<(), ApiError> {
        let store = self.app.store();
        let schedule = state::load(store).await?.value.schedule;
        let Some(schedule) = schedule.filter(|schedule| schedule.target == self.run.target) else {
            return Ok(());
        };
        let listing = repository.list(namespace).await.map_err(api_error)?;
        let mut scheduled_backups = Vec::new();
        let mut candidates = Vec::new();
        let record = store.backup_integrity(&self.run.target, namespace).await?;
        for backup in &listing.backups {
            let Ok(mut metadata) = parse_metadata(backup) else {
                continue;
            };
            integrity::apply_to_cluster_backup(&record, &backup.id, &mut metadata);
            if metadata.scheduled && !metadata.is_corrupt() {
                scheduled_backups.push((backup.id.as_str(), metadata.created_at_ms));
                candidates.push(Candidate::from_cluster_backup(file_names(backup), &metadata));
            }
        }

        // Select the expired backups that nothing needs. An index into `candidates` is also an index into
        // `scheduled_backups`.
        let needed_by_restore = restore::needed_backup(store).await?.map(|(_, id)| id);
        let hold = RestoreHold::load(store, schedule.confirmed_restore_ms).await?;
        let expired_indexes = expired(&candidates, schedule.retention, now_ms());
        let jobs = store.backup_jobs(None).await?;
        let mut expired_ids = Vec::new();
        for index in expired_indexes {
            let Some(&(id, created_at_ms)) = scheduled_backups.get(index) else {
                continue;
            };
            let is_being_restored = needed_by_restore.as_deref() == Some(id);
            let is_used_by_job = jobs.iter().any(|job| job.backup == id);
            if !hold.protects(created_at_ms) && !is_being_restored && !is_used_by_job {
                expired_ids.push(id);
            }
        }

        for id in &expired_ids {
            repository.delete(namespace, id).await.map_err(api_error)?;
        }
        if !expired_ids.is_empty() {
            store
                .request_garbage_collection(&self.run.target, namespace)
                .await?;
        }
        Ok(())
    }
}
