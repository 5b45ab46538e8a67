//! Downloads of disks and databases from a backup. The server sends raw bytes, and never parses a guest's
//! file system.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Body;
use futures::StreamExt;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::ProjectId;
use iam_client::{OpContext, ResourceRef};
use plasmavmc_client::backups::{BackupDownload, BackupLocator};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::catalog::Catalog;
use crate::metadata::{DATABASE_PREFIX, ROOT_FILE, VOLUME_PREFIX};
use crate::repositories::{api_error, with_target_timeout};
use crate::{Backups, database};

/// Maximum number of concurrent downloads per project on one server. Each download holds a few chunks in
/// memory.
const MAX_DOWNLOADS: usize = 8;

/// Limits the concurrent downloads of each project to [`MAX_DOWNLOADS`].
#[derive(Debug, Default)]
pub(crate) struct DownloadLimiter(Mutex<BTreeMap<ProjectId, Arc<Semaphore>>>);

impl DownloadLimiter {
    fn try_acquire(&self, project: ProjectId) -> Result<OwnedSemaphorePermit, ApiError> {
        let mut semaphores = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop the semaphores of projects that have no download in progress.
        semaphores.retain(|_, semaphore| semaphore.available_permits() < MAX_DOWNLOADS);
        let semaphore = semaphores
            .entry(project)
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_DOWNLOADS)));
        semaphore.clone().try_acquire_owned().map_err(|_| {
            ApiError::new(
                ErrorKind::ResourceExhausted,
                format!("the project already has {MAX_DOWNLOADS} downloads from backups"),
            )
            .hint("wait for one to finish")
        })
    }
}

/// Streams a byte range of one disk or database in a backup. Returns the length of the range and the response
/// body. The body ends with an error if it reaches a damaged chunk.
#[hearth_service::boxed]
pub async fn download(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    id: &str,
    query: BackupDownload,
) -> Result<(u64, Body), ApiError> {
    let scope = app.in_project(ctx, "vmc.backup.restore", project)?;
    let mut locator = BackupLocator::default();
    locator.target = query.target;
    locator.from_vm = query.from_vm;
    let entry = Catalog::new(app, ctx, &scope).find(id, &locator).await?;
    let (backup, metadata) = entry.manifest_and_metadata()?;
    let name = match (&query.volume, &metadata.database) {
        (None, Some(saved_database)) => {
            database::authorize(ctx, scope.project.id, saved_database)?;
            format!("{DATABASE_PREFIX}{}", saved_database.name)
        }
        (volume, _) => {
            ctx.check("vmc.volume.download", &ResourceRef::Project(scope.project.id))?;
            volume.as_ref().map_or_else(
                || ROOT_FILE.to_owned(),
                |volume| format!("{VOLUME_PREFIX}{volume}"),
            )
        }
    };
    let file = backup.file(&name).ok_or_else(|| {
        ApiError::new(
            ErrorKind::NotFound,
            format!("`{name:.80}` not found in backup `{id}`"),
        )
        .hint("`hearth backup show` lists its disks")
    })?;
    let start = query.offset.unwrap_or(0).min(file.size_bytes);
    let length = query.length.unwrap_or(u64::MAX).min(file.size_bytes - start);
    let permit = app.repositories.downloads.try_acquire(scope.project.id)?;
    let open_stream = async {
        entry
            .repository
            .read_range(backup, &name, start..start + length)
            .await
            .map_err(api_error)
    };
    let chunks = with_target_timeout(&entry.target.value.name, open_stream)
        .await?
        .inspect(move |chunk| {
            // The stream owns the permit, so the download counts against the limit until the body is dropped.
            let _permit = &permit;
            if let Err(error) = chunk {
                tracing::warn!(%error, "a download from a backup failed");
            }
        });
    Ok((length, Body::from_stream(chunks)))
}
