//! `/v1/nodes`.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::types::{ErrorBody, Node, NodeList, NodeUpdate, NodeVmList};

use super::extract::{Body, KeyHeader};
use crate::app::once::RequestKey;
use crate::app::{App, node};

/// List nodes
///
/// Ordered by name, with capacity and allocation.
#[utoipa::path(
    get, path = "/v1/nodes", operation_id = "list_nodes", tag = "nodes",
    responses((status = 200, body = NodeList), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn list(ctx: OpContext, State(app): State<App>) -> Result<Json<NodeList>, ApiError> {
    node::list(&app, &ctx).await.map(Json)
}

/// Get node
///
/// Returns its state, capacity and allocation.
#[utoipa::path(
    get, path = "/v1/nodes/{node}", operation_id = "get_node", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node")),
    responses((status = 200, body = Node), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
) -> Result<Json<Node>, ApiError> {
    node::get(&app, &ctx, &node).await.map(Json)
}

/// List VMs on node
///
/// Lists the VMs of all projects, with the reason for each one that cannot be live-migrated.
#[utoipa::path(
    get, path = "/v1/nodes/{node}/vms", operation_id = "list_node_vms", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node")),
    responses((status = 200, body = NodeVmList), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn vms(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
) -> Result<Json<NodeVmList>, ApiError> {
    node::vms(&app, &ctx, &node).await.map(Json)
}

/// Update node
///
/// Cordons, uncordons or drains a node, or changes its labels.
#[utoipa::path(
    patch, path = "/v1/nodes/{node}", operation_id = "update_node", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node"), KeyHeader),
    request_body = NodeUpdate,
    responses((status = 200, body = Node), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
    key: RequestKey,
    Body(change): Body<NodeUpdate>,
) -> Result<Json<Node>, ApiError> {
    node::update(&app, &ctx, &node, &change, &key).await.map(Json)
}

/// Delete node
///
/// The node must be down and have no VMs or volumes. Its cordon and labels are forgotten.
#[utoipa::path(
    delete, path = "/v1/nodes/{node}", operation_id = "delete_node", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node"), KeyHeader),
    responses((status = 204, description = "Deleted"), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
    key: RequestKey,
) -> Result<StatusCode, ApiError> {
    node::delete(&app, &ctx, &node, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}
