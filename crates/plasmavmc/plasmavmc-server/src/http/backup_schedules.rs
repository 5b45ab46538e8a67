//! Handlers for `/v1/projects/{project}/backup-schedules`.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::{Backups, schedules};
use plasmavmc_client::backups::{
    BackupSchedule, BackupScheduleCreate, BackupScheduleList, BackupScheduleUpdate,
};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use utoipa_axum::router::OpenApiRouter;

use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(create, list))
        .routes(routes!(get, update, delete))
        .routes(routes!(run))
}

/// Create backup schedule
#[utoipa::path(
    post, path = "/v1/projects/{project}/backup-schedules", operation_id = "create_backup_schedule", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = BackupScheduleCreate,
    responses((status = 200, body = BackupSchedule))
)]
async fn create(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<BackupScheduleCreate>,
) -> Result<Json<BackupSchedule>, ApiError> {
    schedules::create(&app, &ctx, &project, &request, &key)
        .await
        .map(Json)
}

/// List backup schedules
#[utoipa::path(
    get, path = "/v1/projects/{project}/backup-schedules", operation_id = "list_backup_schedules", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = BackupScheduleList))
)]
async fn list(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<BackupSchedule>>, ApiError> {
    let items = schedules::list(&app, &ctx, &project).await?;
    Ok(page_of(&page, items, |item| item.name.clone()))
}

/// Get backup schedule
#[utoipa::path(
    get, path = "/v1/projects/{project}/backup-schedules/{schedule}", operation_id = "get_backup_schedule", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("schedule" = String, Path, description = "Name of the backup schedule")),
    responses((status = 200, body = BackupSchedule))
)]
async fn get(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, schedule)): Path<(String, String)>,
) -> Result<WithEtag<BackupSchedule>, ApiError> {
    let view = schedules::get(&app, &ctx, &project, &schedule).await?;
    let etag_header = etag(&(
        &view.created_at,
        &view.target,
        &view.schedule,
        &view.selection,
        &view.retention,
        &view.verify,
        &view.enabled,
        &view.exclude_volumes,
        &view.copy_target,
        &view.labels,
    ));
    Ok((etag_header, Json(view)))
}

/// Update backup schedule
#[utoipa::path(
    patch, path = "/v1/projects/{project}/backup-schedules/{schedule}", operation_id = "update_backup_schedule", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("schedule" = String, Path, description = "Name of the backup schedule"), KeyHeader),
    request_body = BackupScheduleUpdate,
    responses((status = 200, body = BackupSchedule))
)]
async fn update(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, schedule)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<BackupScheduleUpdate>,
) -> Result<Json<BackupSchedule>, ApiError> {
    schedules::update(&app, &ctx, &project, &schedule, &request, &key)
        .await
        .map(Json)
}

/// Delete backup schedule
///
/// Its backups are kept.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/backup-schedules/{schedule}", operation_id = "delete_backup_schedule", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("schedule" = String, Path, description = "Name of the backup schedule"), KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
async fn delete(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, schedule)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    schedules::delete(&app, &ctx, &project, &schedule, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Run backup schedule now
///
/// Poll the schedule until its last run has ended.
#[utoipa::path(
    post, path = "/v1/projects/{project}/backup-schedules/{schedule}/run", operation_id = "run_backup_schedule", tag = "backups",
    params(("project" = String, Path, description = "Name of the project"), ("schedule" = String, Path, description = "Name of the backup schedule"), KeyHeader),
    responses((status = 202, body = BackupSchedule))
)]
async fn run(
    ctx: OpContext,
    State(app): State<Backups>,
    Path((project, schedule)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<BackupSchedule>), ApiError> {
    let view = schedules::run_now(&app, &ctx, &project, &schedule, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(view)))
}
