//! Handlers for `/v1/projects/{project}/networks`.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::networks::{NetworkConfig, NetworkDetails, NetworkUpdate};
use plasmavmc_client::types::{Network, NetworkCreate, NetworkList};
use plasmavmc_networks::{network, network_update};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;

use super::deletion::WhenUnusedQuery;
use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

/// Create private network
///
/// Creating an identical network again succeeds.
#[utoipa::path(
    post, path = "/v1/projects/{project}/networks", operation_id = "create_network", tag = "networks",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = NetworkCreate,
    responses((status = 200, body = Network))
)]
pub(super) async fn create(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<NetworkConfig>,
) -> Result<Json<NetworkDetails>, ApiError> {
    network::create(&app, &ctx, &project, &request, &key)
        .await
        .map(Json)
}

/// List private networks
///
/// Ordered by name, without their VMs.
#[utoipa::path(
    get, path = "/v1/projects/{project}/networks", operation_id = "list_networks", tag = "networks",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = NetworkList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<NetworkDetails>>, ApiError> {
    let networks = network::list(&app, &ctx, &project).await?;
    Ok(page_of(&page, networks, |network| network.name.to_string()))
}

/// Get private network
///
/// Includes the names of its VMs.
#[utoipa::path(
    get, path = "/v1/projects/{project}/networks/{network}", operation_id = "get_network", tag = "networks",
    params(("project" = String, Path, description = "Name of the project"), ("network" = String, Path, description = "Name of the network")),
    responses((status = 200, body = Network))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, network)): Path<(String, String)>,
) -> Result<WithEtag<NetworkDetails>, ApiError> {
    let details = network::get(&app, &ctx, &project, &network).await?;
    let etag_header = etag(&(
        &details.network.created_at,
        &details.network.subnet,
        &details.ipv6_subnet,
        &details.mtu,
        &details.secondary_ranges,
        &details.labels,
    ));
    Ok((etag_header, Json(details)))
}

/// Update private network
///
/// Also applies to its running VMs, which learn a new mask or MTU with their next DHCP lease.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/networks/{network}", operation_id = "update_network", tag = "networks",
    params(("project" = String, Path, description = "Name of the project"), ("network" = String, Path, description = "Name of the network"), KeyHeader),
    request_body = NetworkUpdate,
    responses((status = 200, body = Network))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, network)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<NetworkUpdate>,
) -> Result<Json<NetworkDetails>, ApiError> {
    network_update::update(&app, &ctx, &project, &network, &request, &key)
        .await
        .map(Json)
}

/// Delete private network
///
/// The network must have no VMs, unless `when_unused` is set.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/networks/{network}", operation_id = "delete_network", tag = "networks",
    params(("project" = String, Path, description = "Name of the project"), ("network" = String, Path, description = "Name of the network"), WhenUnusedQuery, KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, network)): Path<(String, String)>,
    Query(query): Query<WhenUnusedQuery>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    network::delete(&app, &ctx, &project, &network, query.when_unused, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}
