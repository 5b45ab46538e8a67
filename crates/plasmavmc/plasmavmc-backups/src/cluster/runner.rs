//! Carries out the active run, on the server that runs backup jobs. A run whose server died is started again by the next.

use std::time::Duration;

use chainfire_client::Compare;
use hearth_backup::{BackupError, Manifest, Repository};
use hearth_service::clock::next_tick;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::tasks::chain;
use plasmavmc_client::backups::cluster::format::Metadata;
use plasmavmc_store::time::now_ms;
use plasmavmc_store::watch::Changes;
use tokio::time::sleep;

use super::state::{self, Outcome, Run, Task};
use super::{api, restore, take};
use crate::repositories::api_error;
use crate::retention::{Candidate, expired, file_names};
use crate::{Backups, describe, precondition, targets};

const POLL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(10);
const MAX_ATTEMPTS: u32 = 5;
/// Bounds a message in the state record.
const MAX_MESSAGE_CHARS: usize = 4000;

/// Runs until it is dropped.
pub async fn run(app: &Backups, leader: &Compare) {
    let backups = async {
        let mut changes = Changes::new(app.store().client(), state::KEY);
        loop {
            match Box::pin(step(app, leader, &mut changes)).await {
                // Schedules are due on full minutes, when this returns too.
                Ok(()) => changes.wait().await,
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "the cluster backup was interrupted; retrying");
                    sleep(RETRY).await;
                }
            }
            next_tick(POLL).await;
        }
    };
    tokio::join!(backups, Box::pin(restore::run(app, leader)));
}

async fn step(app: &Backups, leader: &Compare, changes: &mut Changes) -> Result<(), ApiError> {
    let mut state = state::update(app.store(), Some(leader), &|state| {
        if app.repositories.is_drill() {
            Ok(())
        } else {
            state.advance(now_ms())
        }
    })
    .await?;
    let Some(run) = state.active().cloned() else {
        return Ok(());
    };
    changes.suspend();
    let attempt = Attempt { app, leader, run };
    attempt.update(&|run| run.attempts += 1).await?;
    let result = tokio::select! {
        result = Box::pin(attempt.execute()) => result,
        () = attempt.cancelled() => return Ok(()),
    };
    let limited = |text: String| format!("{text:.MAX_MESSAGE_CHARS$}");
    let outcome = match result {
        Ok(omitted) if omitted.is_empty() => Outcome::Succeeded,
        Ok(omitted) => Outcome::Partial(limited(format!("the backup omits {}", omitted.join("; ")))),
        // Garbage collection holds the lock, for however long it takes.
        Err(error) if error.kind == ErrorKind::Conflict => {
            attempt
                .update(&|run| run.attempts = run.attempts.saturating_sub(1))
                .await?;
            return Err(error);
        }
        Err(error) if error.kind == ErrorKind::Unavailable && attempt.run.attempts + 1 < MAX_ATTEMPTS => {
            attempt.step(&format!("retrying: {}", error.message)).await?;
            return Err(error);
        }
        Err(error) => Outcome::Failed(limited(describe(&error))),
    };
    attempt.finish(outcome).await
}

pub(super) struct Attempt<'a> {
    pub(super) app: &'a Backups,
    leader: &'a Compare,
    pub(super) run: Run,
}

impl Attempt<'_> {
    async fn update(&self, change: &(dyn Fn(&mut Run) + Sync)) -> Result<(), ApiError> {
        state::update(self.app.store(), Some(self.leader), &|state| {
            if let Some(run) = state.active().filter(|run| run.id == self.run.id) {
                change(run);
            }
            Ok(())
        })
        .await
        .map(drop)
    }

    pub(super) async fn step(&self, name: &str) -> Result<(), ApiError> {
        self.update(&|run| name.clone_into(&mut run.step)).await
    }

    async fn cancelled(&self) {
        loop {
            sleep(POLL).await;
            if let Ok(mut state) = state::load(self.app.store()).await
                && state.value.active().is_none_or(|run| run.id != self.run.id)
            {
                return;
            }
        }
    }

    async fn finish(&self, outcome: Outcome) -> Result<(), ApiError> {
        let store = self.app.store();
        let is_backup = matches!(self.run.task, Task::Backup { .. });
        if is_backup && (self.run.attempts > 0 || matches!(outcome, Outcome::Failed(_))) {
            store
                .note_garbage(
                    &self.run.target,
                    &self.app.repositories.cluster_namespace().await?,
                )
                .await?;
        }
        let backup = self.run.backup_id();
        match &outcome {
            Outcome::Succeeded => tracing::info!(backup, "cluster backup run succeeded"),
            Outcome::Partial(error) | Outcome::Failed(error) => {
                tracing::error!(backup, error, "cluster backup run failed")
            }
        }
        state::update(store, Some(self.leader), &|state| {
            state.finish(self.run.id, outcome.clone());
            Ok(())
        })
        .await
        .map(drop)
    }

    /// Returns what a new backup omits.
    async fn execute(&self) -> Result<Vec<String>, ApiError> {
        if self.run.attempts >= MAX_ATTEMPTS {
            return Err(precondition("the run was interrupted too often").hint("see PlasmaVMC's log"));
        }
        let repositories = &self.app.repositories;
        let target = targets::find(self.app.store(), self.run.target.as_str()).await?;
        let (repository, namespace) = (
            repositories.open(&target.value).await?,
            repositories.cluster_namespace().await?,
        );
        let id = self.run.backup_id();
        let backup = match (repository.manifest(&namespace, &id).await, &self.run.task) {
            (
                Err(BackupError::NotFound(_)),
                Task::Backup {
                    disks,
                    description,
                    scheduled,
                },
            ) => {
                let mut metadata = Metadata::default();
                (metadata.disks, metadata.scheduled) = (*disks, *scheduled);
                metadata.description.clone_from(description);
                take::write(
                    self,
                    repository.begin(&namespace, &id).await.map_err(api_error)?,
                    metadata,
                )
                .await?
            }
            (found, _) => found.map_err(api_error)?,
        };
        self.verify(&repository, &backup).await?;
        if self.run.is_scheduled() {
            self.prune(&repository, &namespace).await?;
        }
        Ok(match self.run.task {
            Task::Backup { .. } => api::metadata(&backup)?.omitted,
            Task::Verify { .. } => Vec::new(),
        })
    }

    async fn verify(&self, repository: &Repository, backup: &Manifest) -> Result<(), ApiError> {
        api::metadata(backup)?;
        self.step("verifying").await?;
        let problems = repository.verify(backup).await.map_err(api_error)?.problems;
        let mut metadata = backup.metadata.clone();
        metadata["verification"] = serde_json::json!((now_ms(), problems.is_empty()));
        if repository.check_writable().is_ok() {
            repository
                .set_metadata(&backup.namespace, &backup.id, metadata)
                .await
                .map_err(api_error)?;
        }
        if problems.is_empty() {
            return Ok(());
        }
        Err(ApiError::new(
            ErrorKind::DataLoss,
            format!("the backup is corrupt: {}", problems.join("; ")),
        )
        .hint("check the target's storage, then take a new backup"))
    }

    async fn prune(&self, repository: &Repository, namespace: &str) -> Result<(), ApiError> {
        let store = self.app.store();
        let Some(schedule) = state::load(store)
            .await?
            .value
            .schedule
            .filter(|schedule| schedule.target == self.run.target)
        else {
            return Ok(());
        };
        let listing = repository.list(namespace).await.map_err(api_error)?;
        let readable = listing
            .backups
            .iter()
            .filter_map(|backup| Some((backup, api::metadata(backup).ok()?)));
        let (ids, candidates): (Vec<_>, Vec<_>) = readable
            .filter(|(_, metadata)| metadata.scheduled && !metadata.is_corrupt())
            .map(|(backup, metadata)| {
                (
                    backup.id.as_str(),
                    Candidate::of_cluster(file_names(backup), &metadata),
                )
            })
            .unzip();
        let needed = restore::needed_backup(store).await?.map(|(_, id)| id);
        let mut doomed: Vec<&str> = expired(&candidates, schedule.retention, now_ms())
            .into_iter()
            .filter_map(|index| ids.get(index).copied())
            .collect();
        doomed.retain(|id| Some(*id) != needed.as_deref());
        for id in &doomed {
            repository.delete(namespace, id).await.map_err(api_error)?;
        }
        if !doomed.is_empty() {
            store.note_garbage(&self.run.target, namespace).await?;
        }
        Ok(())
    }
}
