//! Handlers for the removal of nodes.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_client::removal::{NodeRemoval, NodeRemovalPlan, NodeRemovalRequest};
use plasmavmc_vms::app::idempotency::IdempotencyKey;

use super::idempotency::KeyHeader;
use crate::removal;

/// Plan node removal
///
/// Lists what is stored on the node, and from where each VM could be brought back. Changes nothing.
#[utoipa::path(
    get, path = "/v1/nodes/{node}/removal-plan", operation_id = "get_node_removal_plan", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node")),
    responses((status = 200, body = NodeRemovalPlan))
)]
pub(super) async fn plan(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(node): Path<String>,
) -> Result<Json<NodeRemovalPlan>, ApiError> {
    removal::plan(&app, &ctx, &node).await.map(Json)
}

/// Get node removal
///
/// Returns the progress or the result of the node's last removal. It is kept for a week.
#[utoipa::path(
    get, path = "/v1/nodes/{node}/removal", operation_id = "get_node_removal", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node")),
    responses((status = 200, body = NodeRemoval))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(node): Path<String>,
) -> Result<Json<NodeRemoval>, ApiError> {
    removal::get(&app, &ctx, &node).await.map(Json)
}

/// Remove node
///
/// Cordons the node, and starts to remove it and its machine for good. Repeating the request joins the removal in progress.
#[utoipa::path(
    put, path = "/v1/nodes/{node}/removal", operation_id = "remove_node", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node"), KeyHeader),
    request_body = NodeRemovalRequest,
    responses((status = 202, body = NodeRemoval))
)]
pub(super) async fn start(
    ctx: OpContext,
    State(app): State<Backups>,
    Path(node): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<NodeRemovalRequest>,
) -> Result<(StatusCode, Json<NodeRemoval>), ApiError> {
    let removal = removal::start(&app, &ctx, &node, request, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(removal)))
}
