//! HTTP handlers for `/v1/projects/{project}/floating-ips` and their port forwards.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::edge::{
    FloatingIp, FloatingIpAttach, FloatingIpCreate, FloatingIpList, FloatingIpUpdate, PortForward,
    PortForwardCreate, PortForwardList, TransportProtocol,
};
use plasmavmc_networks::edge::{floating_ip, forward};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;

use crate::http::idempotency::KeyHeader;
use crate::http::response::{Page, WithEtag, etag, page_of};

/// Create floating IP
///
/// Allocates an address from an IP pool. Creating an identical floating IP again succeeds.
#[utoipa::path(
    post, path = "/v1/projects/{project}/floating-ips", operation_id = "create_floating_ip", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        KeyHeader,
    ),
    request_body = FloatingIpCreate,
    responses((status = 200, body = FloatingIp))
)]
pub(super) async fn create(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<FloatingIpCreate>,
) -> Result<Json<FloatingIp>, ApiError> {
    floating_ip::create(&app, &ctx, &project, &request, &key)
        .await
        .map(Json)
}

/// List floating IPs
///
/// Ordered by name.
#[utoipa::path(
    get, path = "/v1/projects/{project}/floating-ips", operation_id = "list_floating_ips", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        Pagination,
    ),
    responses((status = 200, body = FloatingIpList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<FloatingIp>>, ApiError> {
    let items = floating_ip::list(&app, &ctx, &project).await?;
    Ok(page_of(&page, items, |item| item.name.clone()))
}

/// Get floating IP
///
/// Includes its port forwards.
#[utoipa::path(
    get, path = "/v1/projects/{project}/floating-ips/{floating_ip}", operation_id = "get_floating_ip", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("floating_ip" = String, Path, description = "Name of the floating IP"),
    ),
    responses((status = 200, body = FloatingIp))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, floating_ip)): Path<(String, String)>,
) -> Result<WithEtag<FloatingIp>, ApiError> {
    let ip = floating_ip::get(&app, &ctx, &project, &floating_ip).await?;
    Ok((
        etag(&(&ip.address, &ip.description, &ip.vm, ip.nic, &ip.labels)),
        Json(ip),
    ))
}

/// Update floating IP
///
/// Omitted fields are unchanged.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/floating-ips/{floating_ip}", operation_id = "update_floating_ip", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("floating_ip" = String, Path, description = "Name of the floating IP"),
        KeyHeader,
    ),
    request_body = FloatingIpUpdate,
    responses((status = 200, body = FloatingIp))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, floating_ip)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<FloatingIpUpdate>,
) -> Result<Json<FloatingIp>, ApiError> {
    floating_ip::update(&app, &ctx, &project, &floating_ip, &request, &key)
        .await
        .map(Json)
}

/// Delete floating IP
///
/// Releases its address. It must be detached and have no port forwards.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/floating-ips/{floating_ip}", operation_id = "delete_floating_ip", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("floating_ip" = String, Path, description = "Name of the floating IP"),
        KeyHeader,
    ),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, floating_ip)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    floating_ip::delete(&app, &ctx, &project, &floating_ip, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Attach floating IP
///
/// A floating IP that is attached to another VM moves.
#[utoipa::path(
    post, path = "/v1/projects/{project}/floating-ips/{floating_ip}/attach", operation_id = "attach_floating_ip", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("floating_ip" = String, Path, description = "Name of the floating IP"),
        KeyHeader,
    ),
    request_body = FloatingIpAttach,
    responses((status = 200, body = FloatingIp))
)]
pub(super) async fn attach(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, floating_ip)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<FloatingIpAttach>,
) -> Result<Json<FloatingIp>, ApiError> {
    floating_ip::attach(&app, &ctx, &project, &floating_ip, &request, &key)
        .await
        .map(Json)
}

/// Detach floating IP
///
/// The project keeps the address.
#[utoipa::path(
    post, path = "/v1/projects/{project}/floating-ips/{floating_ip}/detach", operation_id = "detach_floating_ip", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("floating_ip" = String, Path, description = "Name of the floating IP"),
        KeyHeader,
    ),
    responses((status = 200, body = FloatingIp))
)]
pub(super) async fn detach(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, floating_ip)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<Json<FloatingIp>, ApiError> {
    floating_ip::detach(&app, &ctx, &project, &floating_ip, &key)
        .await
        .map(Json)
}

/// Create port forward
///
/// The floating IP must be IPv4 and detached. Creating an identical forward again succeeds.
#[utoipa::path(
    post, path = "/v1/projects/{project}/floating-ips/{floating_ip}/forwards", operation_id = "create_port_forward", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("floating_ip" = String, Path, description = "Name of the floating IP"),
        KeyHeader,
    ),
    request_body = PortForwardCreate,
    responses((status = 200, body = PortForward))
)]
pub(super) async fn create_forward(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, floating_ip)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<PortForwardCreate>,
) -> Result<Json<PortForward>, ApiError> {
    forward::create(&app, &ctx, &project, &floating_ip, &request, &key)
        .await
        .map(Json)
}

/// List port forwards
///
/// Ordered by protocol and port.
#[utoipa::path(
    get, path = "/v1/projects/{project}/floating-ips/{floating_ip}/forwards", operation_id = "list_port_forwards", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("floating_ip" = String, Path, description = "Name of the floating IP"),
        Pagination,
    ),
    responses((status = 200, body = PortForwardList))
)]
pub(super) async fn list_forwards(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, floating_ip)): Path<(String, String)>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<PortForward>>, ApiError> {
    let items = forward::list(&app, &ctx, &project, &floating_ip).await?;
    Ok(page_of(&page, items, |item| {
        format!("{}-{:05}", item.protocol, item.port)
    }))
}

/// Delete port forward
///
/// Its connections end.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/floating-ips/{floating_ip}/forwards/{protocol}/{port}", operation_id = "delete_port_forward", tag = "floating-ips",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("floating_ip" = String, Path, description = "Name of the floating IP"),
        ("protocol" = TransportProtocol, Path, description = "The protocol"),
        ("port" = u16, Path, description = "The first port of the forward"),
        KeyHeader,
    ),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete_forward(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, floating_ip, protocol, port)): Path<(String, String, TransportProtocol, u16)>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    forward::delete(&app, &ctx, &project, &floating_ip, protocol, port, &key).await?;
    Ok(StatusCode::NO_CONTENT)
}
