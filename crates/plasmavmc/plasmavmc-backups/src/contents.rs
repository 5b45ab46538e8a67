//! Downloads of disks and databases from a backup. The server sends raw bytes, and never parses a guest's
//! file system.

use axum::body::Body;
use futures::{StreamExt, TryStreamExt};
use hearth_backup::BackupError;
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};
use plasmavmc_client::backups::{BackupDownload, BackupLocator};
use plasmavmc_vms::error::precondition;

use crate::catalog::Catalog;
use crate::metadata::{DATABASE_PREFIX, ROOT_FILE, VOLUME_PREFIX};
use crate::repositories::{api_error, with_target_timeout};
use crate::{Backups, database};

/// Streams a byte range of one disk or database in a backup. Returns the length of the range and the response
/// body. A long body ends with an error if it reaches a damaged chunk. A range of up to
/// [`BackupDownload::CHECKED_RANGE_BYTES`] is read before the response begins, so that its error names the damage.
#[hearth_service::boxed]
pub async fn download(
    app: &Backups,
    ctx: &OpContext,
    project: &str,
    id: &str,
    query: BackupDownload,
) -> Result<(u64, Body), ApiError> {
    let scope = app.authorize_in_project(ctx, "vmc.backup.restore", project)?;
    let mut locator = BackupLocator::default();
    locator.target = query.target;
    locator.from_vm = query.from_vm;
    let located = Catalog::new(app, ctx, &scope).find(id, &locator).await?;
    let (backup, metadata) = located.manifest_and_metadata()?;

    // A request that names no volume selects the database of a database backup, or else the root disk.
    let file_name = if query.volume.is_none()
        && let Some(saved_database) = &metadata.database
    {
        database::authorize(ctx, scope.project.id, saved_database)?;
        format!("{DATABASE_PREFIX}{}", saved_database.name)
    } else {
        ctx.check("vmc.volume.download", &ResourceRef::Project(scope.project.id))?;
        match &query.volume {
            Some(volume) => format!("{VOLUME_PREFIX}{volume}"),
            None => ROOT_FILE.to_owned(),
        }
    };
    let file = backup.file(&file_name).ok_or_else(|| {
        ApiError::new(
            ErrorKind::NotFound,
            format!("`{file_name:.80}` not found in backup `{id}`"),
        )
        .hint("`hearth backup show` lists its disks")
    })?;

    // Clamp the requested range to the file.
    let start = query.offset.unwrap_or(0).min(file.size_bytes);
    let length = query.length.unwrap_or(u64::MAX).min(file.size_bytes - start);
    let permit = app.repositories.downloads.try_acquire(scope.project.id)?;
    let open_stream = async {
        located
            .repository
            .read_range(backup, &file_name, start..start + length)
            .await
            .map_err(api_error)
    };
    let chunks = with_target_timeout(&located.target.value.name, open_stream)
        .await?
        .inspect(move |chunk| {
            // The stream owns the permit, so the download counts against the limit until the body is dropped.
            let _permit = &permit;
            if let Err(error) = chunk {
                tracing::warn!(%error, "a download from a backup failed");
            }
        });
    if length > BackupDownload::CHECKED_RANGE_BYTES {
        return Ok((length, Body::from_stream(chunks)));
    }
    let pieces: Vec<_> = chunks.try_collect().await.map_err(|error| match error {
        BackupError::Damaged { .. } | BackupError::Unreadable { .. } => {
            precondition(format!("`{file_name}` of backup `{id}` is damaged: {error}"))
                .hint("use a copy on another target, or `hearth vm restore --skip-damaged`")
        }
        error => api_error(error),
    })?;
    Ok((length, Body::from(pieces.concat())))
}
