//! HTTP handlers for `/v1/projects/{project}/load-balancers`.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::edge::{LoadBalancer, LoadBalancerCreate, LoadBalancerList, LoadBalancerUpdate};
use plasmavmc_networks::edge::load_balancer;
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;

use crate::http::idempotency::KeyHeader;
use crate::http::response::{Page, WithEtag, etag, page_of};

/// Create load balancer
///
/// Allocates its address from an IP pool. Creating an identical load balancer again succeeds.
#[utoipa::path(
    post, path = "/v1/projects/{project}/load-balancers", operation_id = "create_load_balancer", tag = "load-balancers",
    params(
        ("project" = String, Path, description = "Name of the project"),
        KeyHeader,
    ),
    request_body = LoadBalancerCreate,
    responses((status = 200, body = LoadBalancer))
)]
pub(super) async fn create(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<LoadBalancerCreate>,
) -> Result<Json<LoadBalancer>, ApiError> {
    load_balancer::create(&app, &ctx, &project, &request, &key)
        .await
        .map(Json)
}

/// List load balancers
///
/// Ordered by name.
#[utoipa::path(
    get, path = "/v1/projects/{project}/load-balancers", operation_id = "list_load_balancers", tag = "load-balancers",
    params(
        ("project" = String, Path, description = "Name of the project"),
        Pagination,
    ),
    responses((status = 200, body = LoadBalancerList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<LoadBalancer>>, ApiError> {
    let items = load_balancer::list(&app, &ctx, &project).await?;
    Ok(page_of(&page, items, |item| item.name.clone()))
}

/// Get load balancer
///
/// Includes its backends and their health.
#[utoipa::path(
    get, path = "/v1/projects/{project}/load-balancers/{load_balancer}", operation_id = "get_load_balancer", tag = "load-balancers",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("load_balancer" = String, Path, description = "Name of the load balancer"),
    ),
    responses((status = 200, body = LoadBalancer))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, load_balancer)): Path<(String, String)>,
) -> Result<WithEtag<LoadBalancer>, ApiError> {
    let balancer = load_balancer::get(&app, &ctx, &project, &load_balancer).await?;
    let etag_header = etag(&(
        &balancer.selector,
        &balancer.listeners,
        &balancer.health_check,
        &balancer.allowed_sources,
        &balancer.labels,
    ));
    Ok((etag_header, Json(balancer)))
}

/// Update load balancer
///
/// A given field is replaced whole; omitted fields are unchanged.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/load-balancers/{load_balancer}", operation_id = "update_load_balancer", tag = "load-balancers",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("load_balancer" = String, Path, description = "Name of the load balancer"),
        KeyHeader,
    ),
    request_body = LoadBalancerUpdate,
    responses((status = 200, body = LoadBalancer))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, load_balancer)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<LoadBalancerUpdate>,
) -> Result<Json<LoadBalancer>, ApiError> {
    load_balancer::update(&app, &ctx, &project, &load_balancer, &request, &key)
        .await
        .map(Json)
}

/// Delete load balancer
///
/// Releases its address.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/load-balancers/{load_balancer}", operation_id = "delete_load_balancer", tag = "load-balancers",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("load_balancer" = String, Path, description = "Name of the load balancer"),
        KeyHeader,
    ),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, load_balancer)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    load_balancer::delete(&app, &ctx, &project, &load_balancer, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}
