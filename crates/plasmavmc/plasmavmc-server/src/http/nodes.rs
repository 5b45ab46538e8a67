//! Handlers for `/v1/nodes`.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::current_usage::NodeDetails;
use plasmavmc_client::host::NodeHost;
use plasmavmc_client::maintenance::{Maintenance, MaintenanceUpdate};
use plasmavmc_client::types::{Node, NodeList, NodeUpdate, NodeVm, NodeVmList};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::node::host::node_host;
use plasmavmc_vms::node::{self, maintenance};
use plasmavmc_vms::overview::{self, ClusterOverview};

use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

/// List nodes
///
/// Ordered by name, with capacity and allocation.
#[utoipa::path(
    get, path = "/v1/nodes", operation_id = "list_nodes", tag = "nodes",
    params(Pagination),
    responses((status = 200, body = NodeList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<NodeDetails>>, ApiError> {
    let nodes = node::list(&app, &ctx).await?;
    Ok(page_of(&page, nodes, |details| details.node.name.clone()))
}

/// Get node
///
/// Returns its state, capacity and allocation.
#[utoipa::path(
    get, path = "/v1/nodes/{node}", operation_id = "get_node", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node")),
    responses((status = 200, body = Node))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
) -> Result<WithEtag<NodeDetails>, ApiError> {
    let details = node::get(&app, &ctx, &node).await?;
    let node = &details.node;
    let etag_header = etag(&(node.schedulable, node.draining, &node.labels));
    Ok((etag_header, Json(details)))
}

/// Get node host features
///
/// Returns the node's QEMU version, machine types and CPU models, the optional features that it has or lacks, and the CPU
/// models that all nodes have.
#[utoipa::path(
    get, path = "/v1/nodes/{node}/host", operation_id = "get_node_host", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node")),
    responses((status = 200, body = NodeHost))
)]
pub(super) async fn host(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
) -> Result<Json<NodeHost>, ApiError> {
    node_host(&app, &ctx, &node).await.map(Json)
}

/// List VMs on node
///
/// Lists the VMs of all projects, with the reason for each one that cannot be live-migrated.
#[utoipa::path(
    get, path = "/v1/nodes/{node}/vms", operation_id = "list_node_vms", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node"), Pagination),
    responses((status = 200, body = NodeVmList))
)]
pub(super) async fn vms(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<NodeVm>>, ApiError> {
    let (items, next_page_token) = node::vms(&app, &ctx, &node, &page).await?;
    Ok(Json(Page {
        items,
        next_page_token,
    }))
}

/// Get cluster overview
///
/// Returns the VMs of all projects that need attention or use the most CPU time.
#[utoipa::path(
    get, path = "/v1/overview", operation_id = "get_cluster_overview", tag = "nodes",
    responses((status = 200, body = ClusterOverview))
)]
pub(super) async fn overview(
    ctx: OpContext,
    State(app): State<App>,
) -> Result<Json<ClusterOverview>, ApiError> {
    overview::get(&app, &ctx).await.map(Json)
}

/// Update node
///
/// Cordons, uncordons or drains a node, or changes its labels.
#[utoipa::path(
    patch, path = "/v1/nodes/{node}", operation_id = "update_node", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node"), KeyHeader),
    request_body = NodeUpdate,
    responses((status = 200, body = Node))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
    key: IdempotencyKey,
    Json(change): Json<NodeUpdate>,
) -> Result<Json<Node>, ApiError> {
    node::update(&app, &ctx, &node, &change, &key).await.map(Json)
}

/// Delete node
///
/// The node must be down and have no VMs or volumes. Its cordon and labels are forgotten.
#[utoipa::path(
    delete, path = "/v1/nodes/{node}", operation_id = "delete_node", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node"), KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    node::delete(&app, &ctx, &node, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Get node maintenance mode
///
/// Returns the phase, and the number of VMs that are to return to the node.
#[utoipa::path(
    get, path = "/v1/nodes/{node}/maintenance", operation_id = "get_maintenance", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node")),
    responses((status = 200, body = Maintenance))
)]
pub(super) async fn get_maintenance(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
) -> Result<Json<Maintenance>, ApiError> {
    maintenance::get(&app, &ctx, &node).await.map(Json)
}

/// Set node maintenance mode
///
/// Enabling it drains the node. Disabling it uncordons the node and migrates the same VMs back.
#[utoipa::path(
    put, path = "/v1/nodes/{node}/maintenance", operation_id = "set_maintenance", tag = "nodes",
    params(("node" = String, Path, description = "Name of the node"), KeyHeader),
    request_body = MaintenanceUpdate,
    responses((status = 200, body = Maintenance))
)]
pub(super) async fn set_maintenance(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
    key: IdempotencyKey,
    Json(change): Json<MaintenanceUpdate>,
) -> Result<Json<Maintenance>, ApiError> {
    maintenance::set(&app, &ctx, &node, change.enabled, &key)
        .await
        .map(Json)
}
