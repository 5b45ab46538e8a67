//! The REST API for upgrading this node, and for forwarding upgrade requests to other nodes.
//!
//! A *release* is a build of `hearthd`. The node's *supervisor* process restarts the other processes with the
//! release in an [`UpgradeRequest`], and rolls back unless all of them become ready.

use std::net::SocketAddr;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, StatusCode};
use hearth_api::routes;
use hearth_api::{Json, Path};
use hearth_node::roles::{KINDLING, RELAY};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::rest::RestError;
use hearth_types::Name;
use iam_client::{OpContext, ResourceRef};
use kindling_client::KindlingClient;
use kindling_client::release::{Compatibility, Release, UpgradeRequest, UpgradeStatus};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::{call_supervisor, store_release};
use crate::app::{App, unknown_node};
use crate::http::NodePath;
use crate::rollout::ensure_no_rollout;

pub(crate) fn routes() -> OpenApiRouter<App> {
    super::os_http::routes()
        .routes(routes!(show_releases, try_release))
        .routes(routes!(put_release))
        .routes(routes!(check_release))
        .routes(routes!(show_node_releases, try_node_release))
        .routes(routes!(put_node_release))
}

/// Checks a user's permission. Kindling itself calls as the driver of a rollout, whose user it has authorized.
pub(super) fn check_user_or_kindling(ctx: &OpContext, action: &'static str) -> Result<(), ApiError> {
    if !ctx.actor().is_service("kindling") {
        ctx.check(action, &ResourceRef::Root)?;
    }
    Ok(())
}

/// Authorizes a change of this node's release or OS. While a rollout is running, only its driver may make one.
pub(super) async fn authorize_change(app: &App, ctx: &OpContext) -> Result<(), ApiError> {
    if ctx.actor().is_service("kindling") {
        return Ok(());
    }
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    ensure_no_rollout(&app.store).await
}

/// A `hearthd` binary of at most 1 GiB.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it only describes a body that is streamed")]
struct Program(Vec<u8>);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct ReleasePath {
    /// The first 16 hexadecimal digits of the binary's SHA-256.
    #[param(value_type = String, pattern = "^[0-9a-f]{16}$")]
    release: Release,
}

/// Get upgrade status
///
/// Returns the releases of the node that serves this request.
#[utoipa::path(get, path = "/v1/releases", tag = "releases",
    responses((status = 200, body = UpgradeStatus), (status = 503, description = "An upgrade is in progress")))]
async fn show_releases(ctx: OpContext, State(app): State<App>) -> Result<Json<UpgradeStatus>, ApiError> {
    check_user_or_kindling(&ctx, "vmc.node.list")?;
    // Without a request, the supervisor only reports its status.
    call_supervisor(&app.releases_dir, None).await.map(Json)
}

/// Upgrade node
///
/// Restarts the processes of the node that serves this request with another release. The node rolls back unless all become ready. Refused while Chainfire is full or a rollout is running.
#[utoipa::path(post, path = "/v1/releases", tag = "releases", request_body = UpgradeRequest,
    responses((status = 202), (status = 412, description = "The node lacks that release, or has no supervisor")))]
async fn try_release(
    ctx: OpContext,
    State(app): State<App>,
    Json(request): Json<UpgradeRequest>,
) -> Result<StatusCode, ApiError> {
    authorize_change(&app, &ctx).await?;
    ensure_chainfire_grants_leases(&app).await?;
    tracing::info!(release = %request.release, by = ctx.actor().name(), "upgrade requested");
    call_supervisor(&app.releases_dir, Some(request)).await?;
    Ok(StatusCode::ACCEPTED)
}

/// Fails unless Chainfire can grant a lease. A full Chainfire renews leases but grants no new ones, so a
/// restarted VM agent could not register. In older builds, the node's fencing process would then kill its
/// high-availability guests.
pub(crate) async fn ensure_chainfire_grants_leases(app: &App) -> Result<(), ApiError> {
    let ttl_s = 1;
    match app.store.client().lease_grant(ttl_s).await {
        // The lease expires by itself.
        Ok(_) => Ok(()),
        Err(error) => Err(ApiError::new(
            error.kind(),
            format!("the node was not restarted, because Chainfire cannot grant it a lease: {error}"),
        )
        .hint(
            "`hearth status` shows why; if Chainfire's disk or quota is full, free some space, then retry",
        )),
    }
}

/// Upload release
///
/// Stores a build of `hearthd` on the node that serves this request.
#[utoipa::path(put, path = "/v1/releases/{release}", tag = "releases", params(ReleasePath),
    request_body(content = inline(Program), content_type = "application/octet-stream"),
    responses((status = 204), (status = 400, description = "The checksum does not match")))]
async fn put_release(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<ReleasePath>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    check_user_or_kindling(&ctx, "vmc.node.update")?;
    store_release(&app.releases_dir, &path.release, body).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Check release compatibility
///
/// Lists the features of the cluster's feature level that a release on the node that serves this request lacks. Call it before a rollback.
#[utoipa::path(get, path = "/v1/releases/{release}/compatibility", tag = "releases", params(("release" = Release, Path, description = "A release that the node has.")),
    responses((status = 200, body = Compatibility), (status = 412, description = "The node lacks that release")))]
async fn check_release(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<ReleasePath>,
) -> Result<Json<Compatibility>, ApiError> {
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    super::compatibility::check(&app, &path.release).await.map(Json)
}

/// Get upgrade status of machine
///
/// Returns the releases of any node that has joined.
#[utoipa::path(get, path = "/v1/machines/{node}/releases", tag = "releases", params(NodePath),
    responses((status = 200, body = UpgradeStatus), (status = 503, description = "The node is unreachable, or an upgrade is in progress")))]
async fn show_node_releases(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<NodePath>,
    headers: HeaderMap,
) -> Result<Json<UpgradeStatus>, ApiError> {
    ctx.check("vmc.node.list", &ResourceRef::Root)?;
    let releases = client_for(&app, &path.node, &headers).await?.releases().await;
    releases
        .map(Json)
        .map_err(|error| forwarding_error(&path.node, error))
}

/// Upgrade machine
///
/// Restarts the node's processes with another release. The node rolls back unless all become ready. Refused while Chainfire is full or a rollout is running.
#[utoipa::path(post, path = "/v1/machines/{node}/releases", tag = "releases", params(NodePath), request_body = UpgradeRequest,
    responses((status = 202), (status = 412, description = "The node lacks that release, has no supervisor, or has not joined")))]
async fn try_node_release(
    ctx: OpContext,
    State(app): State<App>,
    Path(NodePath { node }): Path<NodePath>,
    headers: HeaderMap,
    Json(request): Json<UpgradeRequest>,
) -> Result<StatusCode, ApiError> {
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    ensure_no_rollout(&app.store).await?;
    let client = client_for(&app, &node, &headers).await?;
    ensure_chainfire_grants_leases(&app).await?;
    tracing::info!(%node, release = %request.release, by = ctx.actor().name(), "upgrade requested");
    client
        .start_upgrade(&request)
        .await
        .map_err(|error| forwarding_error(&node, error))?;
    Ok(StatusCode::ACCEPTED)
}

/// Upload release to machine
///
/// Stores a build of `hearthd` on any node that has joined.
#[utoipa::path(put, path = "/v1/machines/{node}/releases/{release}", tag = "releases", params(NodePath, ReleasePath),
    request_body(content = inline(Program), content_type = "application/octet-stream"),
    responses((status = 204), (status = 400, description = "The checksum does not match")))]
async fn put_node_release(
    ctx: OpContext,
    State(app): State<App>,
    Path(NodePath { node }): Path<NodePath>,
    Path(ReleasePath { release }): Path<ReleasePath>,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, ApiError> {
    ctx.check("vmc.node.update", &ResourceRef::Root)?;
    let program = reqwest::Body::wrap_stream(body.into_data_stream());
    let result = client_for(&app, &node, &headers)
        .await?
        .stream_release(&release, program)
        .await;
    result
        .map(|()| StatusCode::NO_CONTENT)
        .map_err(|error| forwarding_error(&node, error))
}

/// Returns a client for forwarding a request to `node`. A control-plane node receives the caller's token and
/// authorizes the request again. A compute-only node's relay trusts Kindling's certificate and never sees the
/// token.
pub(crate) async fn client_for(
    app: &App,
    node: &Name,
    headers: &HeaderMap,
) -> Result<KindlingClient, ApiError> {
    let record = app
        .store
        .machine(node)
        .await?
        .ok_or_else(|| unknown_node(node))?
        .value;
    let failed_precondition = |message: String| ApiError::new(ErrorKind::FailedPrecondition, message);
    let address = record
        .address()
        .ok_or_else(|| failed_precondition(format!("`{node}` has not joined")))?;
    let url = |port| format!("https://{}", SocketAddr::new(address, port));
    let client = if record.roles.has_control_plane() {
        let authorization = headers.get(AUTHORIZATION).and_then(|header| header.to_str().ok());
        let Some((_scheme, token)) = authorization.and_then(|value| value.split_once(' ')) else {
            let message = format!("a request for control-plane node `{node}` needs a token to be forwarded");
            return Err(
                failed_precondition(message).hint("with a client certificate, use /v1/releases on that node")
            );
        };
        KindlingClient::on_behalf_of(&url(KINDLING.standard), &app.identity, token)
    } else {
        KindlingClient::with_identity(&url(RELAY.standard), &app.identity)
    };
    client.map_err(|error| forwarding_error(node, error))
}

/// Converts the error of a forwarded request. The node's validation, precondition and availability errors are
/// passed on. Any other failure says nothing about the caller's request or credentials, so the node is
/// reported as unreachable.
pub(super) fn forwarding_error(node: &Name, error: RestError) -> ApiError {
    match error {
        RestError::Refused(detail)
            if matches!(
                detail.kind,
                ErrorKind::InvalidArgument | ErrorKind::FailedPrecondition | ErrorKind::Unavailable
            ) =>
        {
            let api_error = ApiError::new(detail.kind, detail.message);
            match detail.hint {
                Some(hint) => api_error.hint(hint),
                None => api_error,
            }
        }
        error => ApiError::new(ErrorKind::Unavailable, format!("cannot reach node `{node}`"))
            .hint("run `hearth status` on that node")
            .source(error),
    }
}
