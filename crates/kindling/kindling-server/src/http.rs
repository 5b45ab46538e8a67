//! The REST API.

use std::net::SocketAddr;

use axum::Router;
use axum::extract::{ConnectInfo, State};
use axum::http::StatusCode;
use hearth_api::routes;
use hearth_api::{Api, Json, ListQuery, Pagination, Path, RequestStore, TimeUnit};
use hearth_service::error::ApiError;
use hearth_types::Name;
use iam_client::OpContext;
use kindling_client::cluster::Membership;
use kindling_client::types::{
    CreatedJoinToken, JoinPlanDetails, JoinPlanRequest, JoinRequest, JoinResponse, MachineDetails,
    MachinePage, SealKey, TokenRequest,
};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;

use crate::app::App;

const DESCRIPTION: &str =
    "Adds machines to the cluster and removes them, provisions bare-metal machines, and upgrades nodes.";

/// Path parameters that identify a machine.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct NodePath {
    /// Node name.
    #[param(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub(crate) node: Name,
}

fn api() -> Api<App> {
    let routes = OpenApiRouter::new()
        .routes(routes!(get_authority))
        .routes(routes!(create_token))
        .routes(routes!(get_join_plan))
        .routes(routes!(crate::reachability::probe_joining_machine))
        .routes(routes!(join))
        .routes(routes!(crate::reissue::reissue_certificate))
        .routes(routes!(get_seal_key))
        .routes(routes!(get_membership))
        .routes(routes!(list_machines))
        .routes(routes!(get_machine, remove_machine))
        .merge(crate::bmc::http::routes())
        .merge(crate::metal::http::routes())
        .merge(crate::release::http::routes())
        .merge(crate::rollout::routes());
    Api::new("Kindling", DESCRIPTION, routes)
        // `/` matches every operation. They may all use Chainfire's reserved space, and so keep working when
        // Chainfire is nearly full.
        .essential(&["/"])
        .body_limit_of(
            &["put_release", "put_node_release"],
            crate::release::MAX_BINARY_BYTES as u64,
        )
        .unaudited(&["get_join_plan", "probe_joining_machine"], "changes nothing")
        .unaudited(
            &["hello", "register_installer", "report"],
            "an installer's periodic status report",
        )
        // These paths need no bearer token, because a machine calls them before it has joined.
        .public("/v1/authority")
        .public("/v1/join")
        .public("/v1/installer/")
        // Responses repeat each of these Unix times as an RFC 3339 field.
        .timestamp("expires_s", TimeUnit::Seconds, "expires_at")
        .timestamp("started_s", TimeUnit::Seconds, "started_at")
        .timestamp("seen_s", TimeUnit::Seconds, "seen_at")
        .timestamp("at_s", TimeUnit::Seconds, "created_at")
}

/// Builds the router of the API, merged with `extra_routes`.
pub(crate) fn router(app: App, requests: RequestStore, extra_routes: Router) -> Router {
    api().into_router(app, requests, extra_routes)
}

/// Returns the OpenAPI document that is committed as `openapi/kindling.json`. It never fails.
pub fn openapi_json() -> Result<String, serde_json::Error> {
    Ok(api().into_document_text())
}

/// Get CA certificate
///
/// Returns the cluster's CA certificates in PEM format. A joining machine compares their hash with the one in its token.
#[utoipa::path(get, path = "/v1/authority", tag = "joining", responses((status = 200, body = String)))]
async fn get_authority(State(app): State<App>) -> Result<String, ApiError> {
    Ok(app.ca_certificates()?.pem)
}

/// Create join token
///
/// The token admits one machine, once, with the given roles. It replaces an unused token for the same node.
#[utoipa::path(post, path = "/v1/tokens", tag = "machines", request_body = TokenRequest,
    responses((status = 201, body = CreatedJoinToken), (status = 409, description = "The node is already in the cluster")))]
async fn create_token(
    ctx: OpContext,
    State(app): State<App>,
    Json(request): Json<TokenRequest>,
) -> Result<(StatusCode, Json<CreatedJoinToken>), ApiError> {
    Ok((StatusCode::CREATED, Json(app.create_token(&ctx, &request).await?)))
}

/// Get join plan
///
/// Returns the roles that a join token grants, and the processes that need a signing request. The token stays unused.
#[utoipa::path(post, path = "/v1/join/plan", tag = "joining", request_body = JoinPlanRequest,
    responses((status = 200, body = JoinPlanDetails), (status = 403, description = "The token is unknown or has expired")))]
async fn get_join_plan(
    State(app): State<App>,
    Json(request): Json<JoinPlanRequest>,
) -> Result<Json<JoinPlanDetails>, ApiError> {
    app.join_plan(&request).await.map(Json)
}

/// Join cluster
///
/// Exchanges a join token for certificates. A retry with the same keys returns the same certificates.
#[utoipa::path(post, path = "/v1/join", tag = "joining", request_body = JoinRequest,
    responses((status = 200, body = JoinResponse),
        (status = 403, description = "The token is unknown, expired or used, or does not grant a requested process")))]
async fn join(
    State(app): State<App>,
    ConnectInfo(source): ConnectInfo<SocketAddr>,
    Json(request): Json<JoinRequest>,
) -> Result<Json<JoinResponse>, ApiError> {
    app.join(&request, source.ip().to_canonical()).await.map(Json)
}

/// Get seal key
///
/// Returns the encryption key of the calling service. Requires the client certificate of Aegis or FlashDNS.
#[utoipa::path(get, path = "/v1/seal-key", tag = "joining",
    responses((status = 200, body = SealKey), (status = 403, description = "The caller is neither Aegis nor FlashDNS")))]
async fn get_seal_key(ctx: OpContext, State(app): State<App>) -> Result<Json<SealKey>, ApiError> {
    app.seal_key(&ctx).await.map(Json)
}

/// Get cluster membership
///
/// Returns the control-plane nodes and the revoked machines. Requires the client certificate of a node.
#[utoipa::path(get, path = "/v1/membership", tag = "joining",
    responses((status = 200, body = Membership), (status = 403, description = "The caller is not a node")))]
async fn get_membership(ctx: OpContext, State(app): State<App>) -> Result<Json<Membership>, ApiError> {
    app.membership(&ctx).await.map(Json)
}

/// List machines
///
/// Includes machines that have a join token and have not used it yet.
#[utoipa::path(get, path = "/v1/machines", tag = "machines", params(Pagination), responses((status = 200, body = MachinePage)))]
async fn list_machines(
    ctx: OpContext,
    State(app): State<App>,
    query: ListQuery,
) -> Result<Json<MachinePage>, ApiError> {
    let (machines, next) = query
        .page
        .select(app.list_machines(&ctx).await?, |machine| machine.node.to_string());
    Ok(Json(MachinePage {
        machines,
        next_page_token: next.map(|token| token.to_string()),
    }))
}

/// Get machine
///
/// Returns a machine's join state, address and roles.
#[utoipa::path(get, path = "/v1/machines/{node}", tag = "machines", params(NodePath),
    responses((status = 200, body = MachineDetails), (status = 404, description = "No such machine")))]
async fn get_machine(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<NodePath>,
) -> Result<Json<MachineDetails>, ApiError> {
    app.get_machine(&ctx, path.node).await.map(Json)
}

/// Remove machine
///
/// Revokes the machine's certificates or its unused token. A control-plane machine first hands its FlareDB replicas and images
/// to the others, and loses its FlareDB store and its Chainfire member.
#[utoipa::path(delete, path = "/v1/machines/{node}", tag = "machines", params(NodePath),
    responses((status = 204), (status = 409, description = "Its data is still moving; repeat the request"),
        (status = 412, description = "Chainfire or FlareDB would lose a quorum, or the machine serves this request")))]
async fn remove_machine(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<NodePath>,
) -> Result<StatusCode, ApiError> {
    app.remove(&ctx, &path.node).await?;
    Ok(StatusCode::NO_CONTENT)
}
