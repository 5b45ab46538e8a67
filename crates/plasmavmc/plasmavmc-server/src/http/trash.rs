//! Handlers for `/v1/projects/{project}/trash`.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, OptionalJson, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_client::trash::{TrashItem, TrashList, TrashRestore};
use plasmavmc_client::types::Adoption;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::{App, trash};
use utoipa_axum::router::OpenApiRouter;

use super::idempotency::KeyHeader;

/// `Backups` is the state of the whole server. The handlers extract their [`App`] from it.
pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(get, purge))
        .routes(routes!(restore))
}

/// List trash
///
/// The trash holds deleted VMs and volumes, disks that a restore or upload replaced, and disks that an HA restart superseded.
#[utoipa::path(
    get, path = "/v1/projects/{project}/trash", operation_id = "list_trash", tag = "trash",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = TrashList))
)]
async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<TrashList>, ApiError> {
    let all_items = trash::list(&app, &ctx, &project).await?;
    let (items, next_page_token) = page.select(all_items, |item| item.id.clone());
    Ok(Json(TrashList {
        items,
        next_page_token,
    }))
}

/// Get trash item
#[utoipa::path(
    get, path = "/v1/projects/{project}/trash/{item}", operation_id = "get_trash_item", tag = "trash",
    params(("project" = String, Path, description = "Name of the project"), ("item" = String, Path, description = "Id of the trash item")),
    responses((status = 200, body = TrashItem))
)]
async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, id)): Path<(String, String)>,
) -> Result<Json<TrashItem>, ApiError> {
    trash::get(&app, &ctx, &project, &id).await.map(Json)
}

/// Restore trash item
///
/// A VM comes back stopped, with its snapshots, and with its id, addresses and volumes where those are still free.
#[utoipa::path(
    post, path = "/v1/projects/{project}/trash/{item}/restore", operation_id = "restore_trash_item", tag = "trash",
    params(("project" = String, Path, description = "Name of the project"), ("item" = String, Path, description = "Id of the trash item"), KeyHeader),
    request_body = Option<TrashRestore>,
    responses((status = 200, body = Adoption))
)]
async fn restore(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, id)): Path<(String, String)>,
    key: IdempotencyKey,
    OptionalJson(request): OptionalJson<TrashRestore>,
) -> Result<Json<Adoption>, ApiError> {
    trash::restore(&app, &ctx, &project, &id, &request, &key)
        .await
        .map(Json)
}

/// Purge trash item
///
/// Destroys its data.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/trash/{item}", operation_id = "purge_trash_item", tag = "trash",
    params(("project" = String, Path, description = "Name of the project"), ("item" = String, Path, description = "Id of the trash item"), KeyHeader),
    responses((status = 204, description = "Its node destroys it in the background"))
)]
async fn purge(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, id)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    trash::purge(&app, &ctx, &project, &id, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}
