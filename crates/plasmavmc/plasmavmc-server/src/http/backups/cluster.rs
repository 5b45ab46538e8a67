//! HTTP handlers for cluster backups, their schedule and status, and the progress of a cluster restore.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_backups::cluster::{api, restore};
use plasmavmc_client::backups::cluster::{
    ClusterBackup, ClusterBackupCreate, ClusterBackupList, ClusterBackupRun, ClusterBackupSchedule,
    ClusterBackupStatus, ClusterRestore,
};
use utoipa_axum::router::OpenApiRouter;

pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(create, list))
        .routes(routes!(get, delete))
        .routes(routes!(verify))
        .routes(routes!(cancel))
        .routes(routes!(status))
        .routes(routes!(set_schedule, delete_schedule))
        .routes(routes!(get_restore))
}

/// List cluster backups
#[utoipa::path(
    get, path = "/v1/cluster/backups", operation_id = "list_cluster_backups", tag = "backups",
    params(Pagination),
    responses((status = 200, body = ClusterBackupList))
)]
async fn list(
    ctx: OpContext,
    State(app): State<Backups>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<ClusterBackupList>, ApiError> {
    let mut list = api::list(&app, &ctx).await?;
    let (items, next) = page.select(std::mem::take(&mut list.items), |backup| backup.id.clone());
    list.items = items;
    list.next_page_token = next.map(|token| token.to_string());
    Ok(Json(list))
}

/// Create cluster backup
///
/// Starts a backup of the whole cluster. Poll the status until the run has ended.
#[utoipa::path(
    post, path = "/v1/cluster/backups", operation_id = "create_cluster_backup", tag = "backups",
    request_body = ClusterBackupCreate,
    responses((status = 202, body = ClusterBackupRun))
)]
async fn create(
    ctx: OpContext,
    State(app): State<Backups>,
    Json(request): Json<ClusterBackupCreate>,
) -> Result<(StatusCode, Json<ClusterBackupRun>), ApiError> {
    Ok((
        StatusCode::ACCEPTED,
        Json(api::create(&app, &ctx, request).await?),
    ))
}

/// Get cluster backup
#[utoipa::path(
    get, path = "/v1/cluster/backups/{backup}", operation_id = "get_cluster_backup", tag = "backups",
    params(("backup" = String, Path, description = "Id of the backup")),
    responses((status = 200, body = ClusterBackup))
)]
async fn get(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(backup): Path<String>,
) -> Result<Json<ClusterBackup>, ApiError> {
    api::get(&app, &ctx, &backup).await.map(Json)
}

/// Delete cluster backup
#[utoipa::path(
    delete, path = "/v1/cluster/backups/{backup}", operation_id = "delete_cluster_backup", tag = "backups",
    params(("backup" = String, Path, description = "Id of the backup")),
    responses((status = 204, description = "Done"))
)]
async fn delete(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(backup): Path<String>,
) -> Result<StatusCode, ApiError> {
    api::delete(&app, &ctx, &backup)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Verify cluster backup
///
/// Starts reading the whole backup back. Poll the status until the run has ended.
#[utoipa::path(
    post, path = "/v1/cluster/backups/{backup}/verify", operation_id = "verify_cluster_backup", tag = "backups",
    params(("backup" = String, Path, description = "Id of the backup")),
    responses((status = 202, body = ClusterBackupRun))
)]
async fn verify(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(backup): Path<String>,
) -> Result<(StatusCode, Json<ClusterBackupRun>), ApiError> {
    Ok((
        StatusCode::ACCEPTED,
        Json(api::verify(&app, &ctx, &backup).await?),
    ))
}

/// Cancel cluster backup run
#[utoipa::path(
    delete, path = "/v1/cluster/backup-run", operation_id = "cancel_cluster_backup", tag = "backups",
    responses((status = 204, description = "Done"))
)]
async fn cancel(ctx: OpContext, State(app): State<Backups>) -> Result<StatusCode, ApiError> {
    api::cancel(&app, &ctx).await.map(|()| StatusCode::NO_CONTENT)
}

/// Get cluster backup status
///
/// Returns the schedule and the recent runs.
#[utoipa::path(
    get, path = "/v1/cluster/backup-status", operation_id = "get_cluster_backup_status", tag = "backups",
    responses((status = 200, body = ClusterBackupStatus))
)]
async fn status(ctx: OpContext, State(app): State<Backups>) -> Result<Json<ClusterBackupStatus>, ApiError> {
    api::status(&app, &ctx).await.map(Json)
}

/// Set cluster backup schedule
#[utoipa::path(
    put, path = "/v1/cluster/backup-schedule", operation_id = "set_cluster_backup_schedule", tag = "backups",
    request_body = ClusterBackupSchedule,
    responses((status = 200, body = ClusterBackupStatus))
)]
async fn set_schedule(
    ctx: OpContext,
    State(app): State<Backups>,
    Json(request): Json<ClusterBackupSchedule>,
) -> Result<Json<ClusterBackupStatus>, ApiError> {
    api::set_schedule(&app, &ctx, &request).await.map(Json)
}

/// Delete cluster backup schedule
///
/// Its backups are kept.
#[utoipa::path(
    delete, path = "/v1/cluster/backup-schedule", operation_id = "delete_cluster_backup_schedule", tag = "backups",
    responses((status = 204, description = "Done"))
)]
async fn delete_schedule(ctx: OpContext, State(app): State<Backups>) -> Result<StatusCode, ApiError> {
    api::delete_schedule(&app, &ctx)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Get cluster restore
///
/// Returns what is still to be restored, and what could not be.
#[utoipa::path(
    get, path = "/v1/cluster/restore", operation_id = "get_cluster_restore", tag = "backups",
    responses((status = 200, body = ClusterRestore))
)]
async fn get_restore(ctx: OpContext, State(app): State<Backups>) -> Result<Json<ClusterRestore>, ApiError> {
    restore::get(&app, &ctx).await.map(Json)
}
