//! The REST API for updating this node's OS, and for forwarding update requests to other nodes.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use hearth_api::{Json, Path, routes};
use hearth_service::error::ApiError;
use iam_client::{OpContext, ResourceRef};
use kindling_client::os::{OsStatus, OsUpdate};
use utoipa_axum::router::OpenApiRouter;

use super::http::{authorize_change, check_user_or_kindling, client_for, forwarding_error};
use super::os;
use crate::app::App;
use crate::http::NodePath;
use crate::rollout::ensure_no_rollout;

pub(super) fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(show_os, update_os))
        .routes(routes!(show_node_os, update_node_os))
}

/// Get operating system
///
/// Returns the image and packages of the node that serves this request.
#[utoipa::path(get, path = "/v1/os", tag = "releases", responses((status = 200, body = OsStatus)))]
async fn show_os(ctx: OpContext) -> Result<Json<OsStatus>, ApiError> {
    check_user_or_kindling(&ctx, "vmc.node.list")?;
    os::status().await.map(Json)
}

/// Update operating system
///
/// Stages or boots an image on the bare-metal node that serves this request. It does not drain the node. Refused while a rollout is running.
#[utoipa::path(post, path = "/v1/os", tag = "releases", request_body = OsUpdate,
    responses((status = 202), (status = 412, description = "The node has no system slots, is busy, or trusts another key")))]
async fn update_os(
    ctx: OpContext,
    State(app): State<App>,
    Json(step): Json<OsUpdate>,
) -> Result<StatusCode, ApiError> {
    authorize_change(&app, &ctx).await?;
    os::update(&app.releases_dir, &step)
        .await
        .map(|()| StatusCode::ACCEPTED)
}

/// Get operating system of machine
///
/// Returns the image and packages of any node that has joined.
#[utoipa::path(get, path = "/v1/machines/{node}/os", tag = "releases", params(NodePath),
    responses((status = 200, body = OsStatus), (status = 503, description = "The node is unreachable")))]
async fn show_node_os(
    ctx: OpContext,
    State(app): State<App>,
    Path(NodePath { node }): Path<NodePath>,
    headers: HeaderMap,
) -> Result<Json<serde_json::Value>, ApiError> {
    ctx.check("vmc.node.list", &ResourceRef::Root)?;
    let status = client_for(&app, &node, &headers).await?.os_json().await;
    status.map(Json).map_err(|error| forwarding_error(&node, error))
}

/// Update operating system of machine
///
/// Stages or boots an image on any bare-metal node. It does not drain the node. Refused while a rollout is running.
#[utoipa::path(post, path = "/v1/machines/{node}/os", tag = "releases", params(NodePath), request_body = OsUpdate,
    responses((status = 202), (status = 412, description = "The node has no system slots, is busy, or trusts another key")))]
async fn update_node_os(
    ctx: OpContext,
    State(app): State<App>,
    Path(NodePath { node }): Path<NodePath>,
    headers: HeaderMap,
    Json(step): Json<OsUpdate>,
) -> Result<StatusCode, ApiError> {
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    ensure_no_rollout(&app.store).await?;
    let result = client_for(&app, &node, &headers).await?.update_os(&step).await;
    result
        .map(|()| StatusCode::ACCEPTED)
        .map_err(|error| forwarding_error(&node, error))
}
