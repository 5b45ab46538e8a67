//! Handlers for `/v1/backup-targets`, and for listing the targets that a project may use.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::{Backups, targets};
use plasmavmc_client::backups::{
    BackupTarget, BackupTargetCheck, BackupTargetCreate, BackupTargetList, BackupTargetUpdate,
};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use utoipa_axum::router::OpenApiRouter;

use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(create, list))
        .routes(routes!(get, update, delete))
        .routes(routes!(check))
        .routes(routes!(collect_garbage))
        .routes(routes!(list_in_project))
}

/// Add backup target
///
/// Creates a repository at the location, or opens the one that is there with its passphrase, and tests a write.
#[utoipa::path(
    post, path = "/v1/backup-targets", operation_id = "create_backup_target", tag = "backups",
    params(KeyHeader),
    request_body = BackupTargetCreate,
    responses((status = 200, body = BackupTarget))
)]
async fn create(
    ctx: OpContext,
    State(app): State<Backups>,
    key: IdempotencyKey,
    Json(request): Json<BackupTargetCreate>,
) -> Result<Json<BackupTarget>, ApiError> {
    targets::create(&app, &ctx, &request, &key).await.map(Json)
}

/// List backup targets
#[utoipa::path(
    get, path = "/v1/backup-targets", operation_id = "list_backup_targets", tag = "backups",
    params(Pagination),
    responses((status = 200, body = BackupTargetList))
)]
async fn list(
    ctx: OpContext,
    State(app): State<Backups>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<BackupTarget>>, ApiError> {
    let items = targets::list(&app, &ctx).await?;
    Ok(page_of(&page, items, |item| item.name.clone()))
}

/// Get backup target
#[utoipa::path(
    get, path = "/v1/backup-targets/{target}", operation_id = "get_backup_target", tag = "backups",
    params(("target" = String, Path, description = "Name of the backup target")),
    responses((status = 200, body = BackupTarget))
)]
async fn get(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(target): Path<String>,
) -> Result<WithEtag<BackupTarget>, ApiError> {
    let view = targets::get(&app, &ctx, &target).await?;
    let etag_header = etag(&(
        &view.created_at,
        &view.location,
        &view.all_projects,
        &view.projects,
        &view.upload_limit,
        &view.download_limit,
    ));
    Ok((etag_header, Json(view)))
}

/// Update backup target
///
/// New credentials are tested before they are stored.
#[utoipa::path(
    patch, path = "/v1/backup-targets/{target}", operation_id = "update_backup_target", tag = "backups",
    params(("target" = String, Path, description = "Name of the backup target"), KeyHeader),
    request_body = BackupTargetUpdate,
    responses((status = 200, body = BackupTarget))
)]
async fn update(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(target): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<BackupTargetUpdate>,
) -> Result<Json<BackupTarget>, ApiError> {
    targets::update(&app, &ctx, &target, &request, &key)
        .await
        .map(Json)
}

/// Delete backup target
///
/// Its backups stay in the repository. No schedule or job may use it.
#[utoipa::path(
    delete, path = "/v1/backup-targets/{target}", operation_id = "delete_backup_target", tag = "backups",
    params(("target" = String, Path, description = "Name of the backup target"), KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
async fn delete(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(target): Path<String>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    targets::delete(&app, &ctx, &target, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Check backup target
///
/// Tests reading and writing, and that all control-plane machines see the same directory.
#[utoipa::path(
    post, path = "/v1/backup-targets/{target}/check", operation_id = "check_backup_target", tag = "backups",
    params(("target" = String, Path, description = "Name of the backup target")),
    responses((status = 200, body = BackupTargetCheck))
)]
async fn check(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(target): Path<String>,
) -> Result<Json<BackupTargetCheck>, ApiError> {
    targets::check(&app, &ctx, &target).await.map(Json)
}

/// Collect garbage of backup target
///
/// Poll the target until `gc_pending` is false.
#[utoipa::path(
    post, path = "/v1/backup-targets/{target}/gc", operation_id = "collect_backup_garbage", tag = "backups",
    params(("target" = String, Path, description = "Name of the backup target")),
    responses((status = 202, body = BackupTarget))
)]
async fn collect_garbage(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(target): Path<String>,
) -> Result<(StatusCode, Json<BackupTarget>), ApiError> {
    let view = targets::collect_garbage(&app, &ctx, &target).await?;
    Ok((StatusCode::ACCEPTED, Json(view)))
}

/// List project's backup targets
///
/// The targets that are offered to the project, without their locations.
#[utoipa::path(
    get, path = "/v1/projects/{project}/backup-targets", operation_id = "list_project_backup_targets", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = BackupTargetList))
)]
async fn list_in_project(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<BackupTarget>>, ApiError> {
    let items = targets::list_in_project(&app, &ctx, &project).await?;
    Ok(page_of(&page, items, |item| item.name.clone()))
}
