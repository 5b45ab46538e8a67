//! Backup quotas. They apply to each target separately, so that an unreachable target does not block backups
//! to the others.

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

/// Limits at or above this value are not enforced. Measuring the size lists every chunk, which is too
/// expensive for a limit as high as the built-in default.
const UNENFORCED_LIMIT_BYTES: u64 = 1 << 50;
const PRECHECK_TIMEOUT: Duration = Duration::from_secs(1);
const MEASURE_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the project's usage in one repository: the stored bytes, or the number of backups.
async fn measure(repository: &Repository, project: ProjectId, kind: ResourceKind) -> Result<u64, ApiError> {
    let namespace = project.to_string();
    if kind.is_size() {
        repository.stored_bytes(&namespace).await.map_err(api_error)
    } else {
        Ok(repository.ids(&namespace).await.map_err(api_error)?.len() as u64)
    }
}

/// Like [`measure`], but returns `None` if the target's repository cannot be opened or read.
async fn try_measure(
    app: &Backups,
    target: &TargetRecord,
    project: ProjectId,
    kind: ResourceKind,
) -> Option<u64> {
    let repository = app.repositories.open(target).await.ok()?;
    measure(&repository, project, kind).await.ok()
}

/// Checks the quota before a backup starts. The size of a backup is unknown until it ends, so running backups
/// can exceed the quota.
pub(crate) async fn admit(
    store: &Store,
    repository: &Repository,
    project: ProjectId,
) -> Result<(), ApiError> {
    let limits = store.limits(project).await?;
    for kind in [ResourceKind::Backups, ResourceKind::BackupBytes] {
        let is_enforced = limits
            .get(kind)
            .is_some_and(|limit| limit < UNENFORCED_LIMIT_BYTES);
        if is_enforced {
            let used = measure(repository, project, kind).await?;
            // There must be room for one more backup, or one more byte.
            limits.admit(kind, used, 1)?;
        }
    }
    Ok(())
}

/// Rejects a request that would exceed the quota on the number of backups. If the target does not respond
/// quickly, the check is left to the job.
pub(crate) async fn precheck(
    app: &Backups,
    target: &TargetRecord,
    project: ProjectId,
) -> Result<(), ApiError> {
    let measurement = try_measure(app, target, project, ResourceKind::Backups);
    let Ok(Some(used)) = timeout(PRECHECK_TIMEOUT, measurement).await else {
        return Ok(());
    };
    let limits = app.store().limits(project).await?;
    limits.admit(ResourceKind::Backups, used, 1)
}

/// Returns the project's highest usage on any of its targets, or `None` if a target cannot be measured in
/// time.
pub(crate) async fn usage(
    app: &Backups,
    project: ProjectId,
    kind: ResourceKind,
) -> Result<Option<u64>, ApiError> {
    let mut targets = app.store().backup_targets().await?;
    targets.retain(|target| target.value.is_offered_to(project));
    let measurements: Vec<_> = targets
        .iter()
        .map(|target| try_measure(app, &target.value, project, kind))
        .collect();
    let Ok(results) = timeout(MEASURE_TIMEOUT, futures::future::join_all(measurements)).await else {
        return Ok(None);
    };
    let mut highest = 0;
    for result in results {
        let Some(used) = result else {
            return Ok(None);
        };
        highest = highest.max(used);
    }
    Ok(Some(highest))
}
