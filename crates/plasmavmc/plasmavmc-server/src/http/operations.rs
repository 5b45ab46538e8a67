//! Handlers for the operations of a project (`/v1/projects/{project}/operations`) and of the cluster
//! (`/v1/operations`).

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, PageSizeAlias, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::types::{Operation, OperationList};
use plasmavmc_vms::App;
use plasmavmc_vms::operation::{self, ListedOperation, cancel};

use super::response::Page;

/// Passed in place of a project name to select the operations of the cluster.
const CLUSTER_SCOPE: Option<&str> = None;

#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct SortOrder {
    /// Reverse the order.
    #[serde(default)]
    newest_first: bool,
}

/// List operations
///
/// Recent operations on the project's VMs, volumes and images, oldest first.
#[utoipa::path(
    get, path = "/v1/projects/{project}/operations", operation_id = "list_operations", tag = "operations",
    params(("project" = String, Path, description = "Name of the project"), Pagination, PageSizeAlias, SortOrder),
    responses((status = 200, body = OperationList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, filter }: ListQuery<SortOrder>,
) -> Result<Json<Page<ListedOperation>>, ApiError> {
    let (items, next_page_token) =
        operation::list(&app, &ctx, Some(&project), &page, filter.newest_first).await?;
    Ok(Json(Page {
        items,
        next_page_token,
    }))
}

/// Get operation
///
/// Poll it until its state is `done` or `failed`.
#[utoipa::path(
    get, path = "/v1/projects/{project}/operations/{operation}", operation_id = "get_operation", tag = "operations",
    params(("project" = String, Path, description = "Name of the project"), ("operation" = String, Path, description = "Identifier of the operation")),
    responses((status = 200, body = Operation))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, id)): Path<(String, String)>,
) -> Result<Json<Operation>, ApiError> {
    operation::get(&app, &ctx, Some(&project), &id).await.map(Json)
}

/// Cancel operation
///
/// Stops a queued request, migration, backup, restore, image job, upload or download. The operation fails once its work has
/// stopped. Requires the permission of the cancelled action.
#[utoipa::path(
    post, path = "/v1/projects/{project}/operations/{operation}/cancel", operation_id = "cancel_operation", tag = "operations",
    params(("project" = String, Path, description = "Name of the project"), ("operation" = String, Path, description = "Identifier of the operation")),
    responses((status = 202, body = Operation))
)]
pub(super) async fn cancel(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, id)): Path<(String, String)>,
) -> Result<(StatusCode, Json<Operation>), ApiError> {
    let operation = cancel::cancel(&app, &ctx, Some(&project), &id).await?;
    Ok((StatusCode::ACCEPTED, Json(operation)))
}

/// List cluster operations
///
/// Recent drains, uploads of public images, and cluster backups and restores, oldest first.
#[utoipa::path(
    get, path = "/v1/operations", operation_id = "list_cluster_operations", tag = "operations",
    params(Pagination, SortOrder),
    responses((status = 200, body = OperationList))
)]
pub(super) async fn list_in_cluster(
    ctx: OpContext,
    State(app): State<App>,
    ListQuery { page, filter }: ListQuery<SortOrder>,
) -> Result<Json<Page<ListedOperation>>, ApiError> {
    let (items, next_page_token) =
        operation::list(&app, &ctx, CLUSTER_SCOPE, &page, filter.newest_first).await?;
    Ok(Json(Page {
        items,
        next_page_token,
    }))
}

/// Get cluster operation
///
/// Poll it until its state is `done` or `failed`.
#[utoipa::path(
    get, path = "/v1/operations/{operation}", operation_id = "get_cluster_operation", tag = "operations",
    params(("operation" = String, Path, description = "Identifier of the operation")),
    responses((status = 200, body = Operation))
)]
pub(super) async fn get_in_cluster(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
) -> Result<Json<Operation>, ApiError> {
    operation::get(&app, &ctx, CLUSTER_SCOPE, &id).await.map(Json)
}

/// Cancel cluster operation
///
/// Requires the permission of the cancelled action. The node of a cancelled drain stays cordoned.
#[utoipa::path(
    post, path = "/v1/operations/{operation}/cancel", operation_id = "cancel_cluster_operation", tag = "operations",
    params(("operation" = String, Path, description = "Identifier of the operation")),
    responses((status = 202, body = Operation))
)]
pub(super) async fn cancel_in_cluster(
    ctx: OpContext,
    State(app): State<App>,
    Path(id): Path<String>,
) -> Result<(StatusCode, Json<Operation>), ApiError> {
    let operation = cancel::cancel(&app, &ctx, CLUSTER_SCOPE, &id).await?;
    Ok((StatusCode::ACCEPTED, Json(operation)))
}
