//! Handlers for `/v1/projects/{project}/backups`.

mod cluster;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use hearth_api::{Json, ListQuery, Pagination, Path, Query, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::{Backups, catalog, contents, jobs};
use plasmavmc_client::backups::{
    Backup, BackupCreate, BackupDownload, BackupFilter, BackupJob, BackupList, BackupLocator, BackupRestore,
    BackupVerify,
};
use plasmavmc_client::types::Operation;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::operation::cancel;
use utoipa_axum::router::OpenApiRouter;

use super::contents::DiskContents;
use super::idempotency::KeyHeader;

pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .merge(cluster::routes())
        .routes(routes!(create, list))
        .routes(routes!(get, delete))
        .routes(routes!(download))
        .routes(routes!(verify))
        .routes(routes!(restore))
        .routes(routes!(cancel))
}

/// Create backup
///
/// Backs up a running or stopped VM with its settings, volumes and firmware state, or a database.
#[utoipa::path(
    post, path = "/v1/projects/{project}/backups", operation_id = "create_backup", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = BackupCreate,
    responses((status = 202, body = BackupJob))
)]
async fn create(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<BackupCreate>,
) -> Result<(StatusCode, Json<BackupJob>), ApiError> {
    let job = jobs::create_backup(&app, &ctx, &project, &request, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(job)))
}

/// List backups
///
/// Read from the repositories. A cluster administrator also sees the backups of projects that this cluster does not have.
#[utoipa::path(
    get, path = "/v1/projects/{project}/backups", operation_id = "list_backups", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), BackupFilter, Pagination),
    responses((status = 200, body = BackupList))
)]
async fn list(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(project): Path<String>,
    ListQuery { page, filter }: ListQuery<BackupFilter>,
) -> Result<Json<BackupList>, ApiError> {
    catalog::list(&app, &ctx, &project, &filter, &page)
        .await
        .map(Json)
}

/// Get backup
#[utoipa::path(
    get, path = "/v1/projects/{project}/backups/{backup}", operation_id = "get_backup", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("backup" = String, Path, description = "Id of the backup"), BackupLocator),
    responses((status = 200, body = Backup))
)]
async fn get(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, backup)): Path<(String, String)>,
    Query(locator): Query<BackupLocator>,
) -> Result<Json<Backup>, ApiError> {
    catalog::get(&app, &ctx, &project, &backup, &locator)
        .await
        .map(Json)
}

/// Download from backup
///
/// Returns a raw disk or a range of it, or a database in the format of `hearth db backup`. The response breaks off at
/// damaged data.
#[utoipa::path(
    get, path = "/v1/projects/{project}/backups/{backup}/contents", operation_id = "download_backup", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("backup" = String, Path, description = "Id of the backup"), BackupDownload),
    responses((status = 200, description = "The contents", content_type = "application/octet-stream", body = DiskContents))
)]
async fn download(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, backup)): Path<(String, String)>,
    Query(query): Query<BackupDownload>,
) -> Result<Response, ApiError> {
    let (length, body) = contents::download(&app, &ctx, &project, &backup, query).await?;
    Ok((
        [(header::CONTENT_TYPE, "application/octet-stream")],
        [(header::CONTENT_LENGTH, length)],
        body,
    )
        .into_response())
}

/// Delete backup
///
/// Other backups stay complete. Garbage collection frees the space afterwards.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/backups/{backup}", operation_id = "delete_backup", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("backup" = String, Path, description = "Id of the backup"), BackupLocator, KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
async fn delete(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, backup)): Path<(String, String)>,
    Query(locator): Query<BackupLocator>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    catalog::delete(&app, &ctx, &project, &backup, &locator, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Verify backup
///
/// The operation fails if the backup is corrupt or does not boot. A boot test's VM counts against the project's quota.
#[utoipa::path(
    post, path = "/v1/projects/{project}/backups/{backup}/verify", operation_id = "verify_backup", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("backup" = String, Path, description = "Id of the backup"), BackupLocator, KeyHeader),
    request_body = BackupVerify,
    responses((status = 202, body = BackupJob))
)]
async fn verify(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, backup)): Path<(String, String)>,
    Query(locator): Query<BackupLocator>,
    key: IdempotencyKey,
    Json(request): Json<BackupVerify>,
) -> Result<(StatusCode, Json<BackupJob>), ApiError> {
    let job = jobs::verify::request(&app, &ctx, &project, &backup, &locator, &request, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(job)))
}

/// Restore backup
///
/// Creates a VM in this project, or replaces the disks and settings of an existing one.
#[utoipa::path(
    post, path = "/v1/projects/{project}/backups/{backup}/restore", operation_id = "restore_backup", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("backup" = String, Path, description = "Id of the backup"), BackupLocator, KeyHeader),
    request_body = BackupRestore,
    responses((status = 202, body = BackupJob))
)]
async fn restore(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, backup)): Path<(String, String)>,
    Query(locator): Query<BackupLocator>,
    key: IdempotencyKey,
    Json(request): Json<BackupRestore>,
) -> Result<(StatusCode, Json<BackupJob>), ApiError> {
    let job =
        plasmavmc_backups::restore::request(&app, &ctx, &project, &backup, &locator, &request, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(job)))
}

/// Cancel backup job
///
/// Stops a backup, verification or restore. Its operation fails once it has cleaned up.
#[utoipa::path(
    post, path = "/v1/projects/{project}/backup-jobs/{operation}/cancel", operation_id = "cancel_backup_job", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("operation" = String, Path, description = "Id of the operation")),
    responses((status = 202, body = Operation))
)]
async fn cancel(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, operation)): Path<(String, String)>,
) -> Result<(StatusCode, Json<Operation>), ApiError> {
    Ok((
        StatusCode::ACCEPTED,
        Json(cancel::cancel_job(&app, &ctx, &project, &operation).await?),
    ))
}
