//! HTTP handlers for `/v1/ip-pools` and for a project's quota of floating IPs and load balancers.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::edge::{
    IpPool, IpPoolCreate, IpPoolList, IpPoolUpdate, NetworkQuota, NetworkQuotaLimits,
};
use plasmavmc_networks::edge::{pool, quota};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;

use crate::http::idempotency::KeyHeader;
use crate::http::response::{Page, WithEtag, etag, page_of};

/// Create IP pool
///
/// Creating an identical pool again succeeds.
#[utoipa::path(
    post, path = "/v1/ip-pools", operation_id = "create_ip_pool", tag = "ip-pools",
    params(
        KeyHeader,
    ),
    request_body = IpPoolCreate,
    responses((status = 200, body = IpPool))
)]
pub(super) async fn create(
    ctx: OpContext,
    State(app): State<App>,
    key: IdempotencyKey,
    Json(request): Json<IpPoolCreate>,
) -> Result<Json<IpPool>, ApiError> {
    pool::create(&app, &ctx, &request, &key).await.map(Json)
}

/// List IP pools
///
/// Ordered by name, without their allocations.
#[utoipa::path(
    get, path = "/v1/ip-pools", operation_id = "list_ip_pools", tag = "ip-pools",
    params(
        Pagination,
    ),
    responses((status = 200, body = IpPoolList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<IpPool>>, ApiError> {
    let items = pool::list(&app, &ctx).await?;
    Ok(page_of(&page, items, |item| item.name.clone()))
}

/// List a project's IP pools
///
/// The pools that the project may allocate from, ordered by name.
#[utoipa::path(
    get, path = "/v1/projects/{project}/ip-pools", operation_id = "list_project_ip_pools", tag = "ip-pools",
    params(
        ("project" = String, Path, description = "Name of the project"),
        Pagination,
    ),
    responses((status = 200, body = IpPoolList))
)]
pub(super) async fn list_offered(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<IpPool>>, ApiError> {
    let items = pool::list_offered(&app, &ctx, &project).await?;
    Ok(page_of(&page, items, |item| item.name.clone()))
}

/// Get IP pool
///
/// Includes its allocations.
#[utoipa::path(
    get, path = "/v1/ip-pools/{pool}", operation_id = "get_ip_pool", tag = "ip-pools",
    params(
        ("pool" = String, Path, description = "Name of the IP pool"),
    ),
    responses((status = 200, body = IpPool))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path(pool): Path<String>,
) -> Result<WithEtag<IpPool>, ApiError> {
    let ip_pool = pool::get(&app, &ctx, &pool).await?;
    let etag_header = etag(&(
        &ip_pool.ranges,
        &ip_pool.projects,
        ip_pool.all_projects,
        ip_pool.default,
        &ip_pool.interface,
    ));
    Ok((etag_header, Json(ip_pool)))
}

/// Update IP pool
///
/// Omitted fields are unchanged.
#[utoipa::path(
    patch, path = "/v1/ip-pools/{pool}", operation_id = "update_ip_pool", tag = "ip-pools",
    params(
        ("pool" = String, Path, description = "Name of the IP pool"),
        KeyHeader,
    ),
    request_body = IpPoolUpdate,
    responses((status = 200, body = IpPool))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path(pool): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<IpPoolUpdate>,
) -> Result<Json<IpPool>, ApiError> {
    pool::update(&app, &ctx, &pool, &request, &key).await.map(Json)
}

/// Delete IP pool
///
/// The pool must have no allocations.
#[utoipa::path(
    delete, path = "/v1/ip-pools/{pool}", operation_id = "delete_ip_pool", tag = "ip-pools",
    params(
        ("pool" = String, Path, description = "Name of the IP pool"),
        KeyHeader,
    ),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path(pool): Path<String>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    pool::delete(&app, &ctx, &pool, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Release address
///
/// Deletes the floating IP or load balancer that holds it, even if it is in use or its project no longer exists.
#[utoipa::path(
    delete, path = "/v1/ip-pools/{pool}/addresses/{address}", operation_id = "release_ip_pool_address", tag = "ip-pools",
    params(
        ("pool" = String, Path, description = "Name of the IP pool"),
        ("address" = String, Path, description = "The allocated address"),
        KeyHeader,
    ),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn release(
    ctx: OpContext,
    State(app): State<App>,
    Path((pool, address)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    pool::release(&app, &ctx, &pool, &address, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Get network quota
///
/// Returns the project's limits on floating IPs and load balancers, and its usage.
#[utoipa::path(
    get, path = "/v1/projects/{project}/network-quota", operation_id = "get_network_quota", tag = "quotas",
    params(
        ("project" = String, Path, description = "Name of the project"),
    ),
    responses((status = 200, body = NetworkQuota))
)]
pub(super) async fn get_quota(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
) -> Result<WithEtag<NetworkQuota>, ApiError> {
    let network_quota = quota::get(&app, &ctx, &project).await?;
    Ok((etag(&network_quota.limits), Json(network_quota)))
}

/// Set network quota
///
/// Replaces both limits; an omitted limit means unlimited. Existing resources above a limit are not affected.
#[utoipa::path(
    put, path = "/v1/projects/{project}/network-quota", operation_id = "set_network_quota", tag = "quotas",
    params(
        ("project" = String, Path, description = "Name of the project"),
        KeyHeader,
    ),
    request_body = NetworkQuotaLimits,
    responses((status = 200, body = NetworkQuota))
)]
pub(super) async fn set_quota(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<NetworkQuotaLimits>,
) -> Result<Json<NetworkQuota>, ApiError> {
    quota::set(&app, &ctx, &project, request, &key).await.map(Json)
}
