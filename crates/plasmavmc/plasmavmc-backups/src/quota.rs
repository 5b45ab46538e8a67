//! The quota of backups. It applies to each target separately, so that an unreachable one does not stop backups to the others.

use std::time::Duration;

use hearth_backup::Repository;
use hearth_service::error::ApiError;
use hearth_types::ProjectId;
use iam_client::projects::ResourceKind;
use plasmavmc_store::Store;
use plasmavmc_store::backups::TargetRecord;
use tokio::time::timeout;

use crate::Backups;
use crate::repositories::api_error;

/// Measuring the size lists every chunk, which is not worth it for a limit as high as the built-in one.
const UNMEASURED_BYTES: u64 = 1 << 50;
const PRECHECK_LIMIT: Duration = Duration::from_secs(1);
const MEASURE_LIMIT: Duration = Duration::from_secs(4);

async fn measure(repository: &Repository, project: ProjectId, kind: ResourceKind) -> Result<u64, ApiError> {
    let namespace = project.to_string();
    if kind.is_size() {
        repository.stored_bytes(&namespace).await.map_err(api_error)
    } else {
        Ok(repository.ids(&namespace).await.map_err(api_error)?.len() as u64)
    }
}

async fn try_measure(
    app: &Backups,
    target: &TargetRecord,
    project: ProjectId,
    kind: ResourceKind,
) -> Option<u64> {
    measure(&app.repositories.open(target).await.ok()?, project, kind)
        .await
        .ok()
}

/// Checks a backup before it starts. Its size is unknown until it ends, so the running ones can exceed the quota.
pub(crate) async fn admit(
    store: &Store,
    repository: &Repository,
    project: ProjectId,
) -> Result<(), ApiError> {
    let limits = store.limits(project).await?;
    for kind in [ResourceKind::Backups, ResourceKind::BackupBytes] {
        if limits.get(kind).is_some_and(|limit| limit < UNMEASURED_BYTES) {
            limits.admit(kind, measure(repository, project, kind).await?, 1)?;
        }
    }
    Ok(())
}

/// Refuses a request for one backup too many, if the target responds at once. Otherwise the job does.
pub(crate) async fn precheck(
    app: &Backups,
    target: &TargetRecord,
    project: ProjectId,
) -> Result<(), ApiError> {
    match timeout(
        PRECHECK_LIMIT,
        try_measure(app, target, project, ResourceKind::Backups),
    )
    .await
    {
        Ok(Some(used)) => app
            .store()
            .limits(project)
            .await?
            .admit(ResourceKind::Backups, used, 1),
        _ => Ok(()),
    }
}

/// The usage on the fullest of the project's targets; `None` if one does not respond in time.
pub(crate) async fn usage(
    app: &Backups,
    project: ProjectId,
    kind: ResourceKind,
) -> Result<Option<u64>, ApiError> {
    let mut targets = app.store().backup_targets().await?;
    targets.retain(|target| target.value.is_offered_to(project));
    let each: Vec<_> = targets
        .iter()
        .map(|target| try_measure(app, &target.value, project, kind))
        .collect();
    let each = timeout(MEASURE_LIMIT, futures::future::join_all(each)).await.ok();
    Ok(each.and_then(|each| each.into_iter().try_fold(0, |most, used| Some(used?.max(most)))))
}
