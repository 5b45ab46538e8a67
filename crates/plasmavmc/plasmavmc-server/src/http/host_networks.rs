//! Handlers for `/v1/bridged-networks`, for listing the bridged networks that a project may use, and for
//! `/v1/overlay`.
//!
//! A bridged network connects VMs directly to a LAN of the nodes. The overlay is the set of tunnels between
//! the nodes.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_client::bridges::{
    BridgedNetwork, BridgedNetworkConfig, BridgedNetworkCreate, BridgedNetworkList,
};
use plasmavmc_client::overlay::{Overlay, OverlayUpdate};
use plasmavmc_networks::{bridge, overlay};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use utoipa_axum::router::OpenApiRouter;

use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

/// `Backups` is the state of the whole server. The handlers extract their [`App`] from it.
pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(create, list))
        .routes(routes!(get, update, delete))
        .routes(routes!(list_in_project))
        .routes(routes!(get_overlay, update_overlay))
}

/// Create bridged network
///
/// The nodes set it up afterwards, and report their state in `nodes`. Creating an identical network again succeeds.
#[utoipa::path(
    post, path = "/v1/bridged-networks", operation_id = "create_bridged_network", tag = "networks",
    params(KeyHeader),
    request_body = BridgedNetworkCreate,
    responses((status = 200, body = BridgedNetwork))
)]
async fn create(
    ctx: OpContext,
    State(app): State<App>,
    key: IdempotencyKey,
    Json(request): Json<BridgedNetworkCreate>,
) -> Result<Json<BridgedNetwork>, ApiError> {
    bridge::create(&app, &ctx, &request, &key).await.map(Json)
}

/// List bridged networks
#[utoipa::path(
    get, path = "/v1/bridged-networks", operation_id = "list_bridged_networks", tag = "networks",
    params(Pagination),
    responses((status = 200, body = BridgedNetworkList))
)]
async fn list(
    ctx: OpContext,
    State(app): State<App>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<BridgedNetwork>>, ApiError> {
    let networks = bridge::list(&app, &ctx).await?;
    Ok(page_of(&page, networks, |item| item.name.clone()))
}

/// List a project's bridged networks
///
/// Those that are offered to it, without the hosts' details.
#[utoipa::path(
    get, path = "/v1/projects/{project}/bridged-networks", operation_id = "list_project_bridged_networks", tag = "networks",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = BridgedNetworkList))
)]
async fn list_in_project(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<BridgedNetwork>>, ApiError> {
    let networks = bridge::list_in_project(&app, &ctx, &project).await?;
    Ok(page_of(&page, networks, |item| item.name.clone()))
}

/// Get bridged network
///
/// Includes the names of its VMs.
#[utoipa::path(
    get, path = "/v1/bridged-networks/{network}", operation_id = "get_bridged_network", tag = "networks",
    params(("network" = String, Path, description = "Name of the bridged network")),
    responses((status = 200, body = BridgedNetwork))
)]
async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path(network): Path<String>,
) -> Result<WithEtag<BridgedNetwork>, ApiError> {
    let view = bridge::get(&app, &ctx, &network).await?;
    Ok((etag(&(&view.created_at, &view.config, &view.grants)), Json(view)))
}

/// Update bridged network
///
/// Replaces its settings. While it has VMs, its interface, VLAN and subnet cannot change, and its range can only grow. Nodes on
/// which the setup has failed try again.
#[utoipa::path(
    put, path = "/v1/bridged-networks/{network}", operation_id = "update_bridged_network", tag = "networks",
    params(("network" = String, Path, description = "Name of the bridged network"), KeyHeader),
    request_body = BridgedNetworkConfig,
    responses((status = 200, body = BridgedNetwork))
)]
async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path(network): Path<String>,
    key: IdempotencyKey,
    Json(config): Json<BridgedNetworkConfig>,
) -> Result<Json<BridgedNetwork>, ApiError> {
    bridge::update(&app, &ctx, &network, &config, &key)
        .await
        .map(Json)
}

/// Delete bridged network
///
/// The network must have no VMs. The nodes undo their changes afterwards.
#[utoipa::path(
    delete, path = "/v1/bridged-networks/{network}", operation_id = "delete_bridged_network", tag = "networks",
    params(("network" = String, Path, description = "Name of the bridged network"), KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path(network): Path<String>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    bridge::delete(&app, &ctx, &network, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Get overlay
///
/// The settings of the tunnels between nodes, and their state on each node.
#[utoipa::path(
    get, path = "/v1/overlay", operation_id = "get_overlay", tag = "networks",
    responses((status = 200, body = Overlay))
)]
async fn get_overlay(ctx: OpContext, State(app): State<App>) -> Result<WithEtag<Overlay>, ApiError> {
    let view = overlay::get(&app, &ctx).await?;
    Ok((etag(&(&view.encrypted, &view.always_tunnel)), Json(view)))
}

/// Update overlay
///
/// Encryption is refused unless every node can encrypt.
#[utoipa::path(
    patch, path = "/v1/overlay", operation_id = "update_overlay", tag = "networks",
    params(KeyHeader),
    request_body = OverlayUpdate,
    responses((status = 200, body = Overlay))
)]
async fn update_overlay(
    ctx: OpContext,
    State(app): State<App>,
    key: IdempotencyKey,
    Json(update): Json<OverlayUpdate>,
) -> Result<Json<Overlay>, ApiError> {
    overlay::update(&app, &ctx, &update, &key).await.map(Json)
}
