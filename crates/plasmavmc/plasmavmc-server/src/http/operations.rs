//! `/v1/projects/{project}/operations`.

use axum::extract::State;
use hearth_api::{Json, ListQuery, PageSizeAlias, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::types::{Operation, OperationList};
use plasmavmc_vms::{App, operation};

/// List operations
///
/// Recent operations on the project's VMs and volumes, oldest first.
#[utoipa::path(
    get, path = "/v1/projects/{project}/operations", operation_id = "list_operations", tag = "operations",
    params(("project" = String, Path, description = "Name of the project"), Pagination, PageSizeAlias),
    responses((status = 200, body = OperationList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<OperationList>, ApiError> {
    operation::list(&app, &ctx, &project, &page).await.map(Json)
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
    operation::get(&app, &ctx, &project, &id).await.map(Json)
}
