//! The REST interface.

use std::net::SocketAddr;

use axum::extract::rejection::JsonRejection;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::{Json, Router};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::OpContext;
use kindling_client::types::{JoinAnswer, JoinRequest, MachineList, MadeToken, NewToken, SealKey};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::app::{App, invalid};

/// Largest body: the signing requests of a machine, with room.
const MAX_BODY: usize = 64 << 10;
const DESCRIBED: &str = "the interface is described in openapi/kindling.json";

pub(crate) type Body<T> = Result<Json<T>, JsonRejection>;

#[derive(OpenApi)]
#[openapi(info(
    title = "Kindling",
    description = "Machines join and leave the cluster. Requests of people need a bearer token of Aegis. Errors have \
        the body `{\"error\": {kind, message, hint, request_id}}`.",
    license(name = "Apache-2.0", identifier = "Apache-2.0")
))]
struct Api;

fn api() -> (Router<App>, utoipa::openapi::OpenApi) {
    OpenApiRouter::with_openapi(Api::openapi())
        .routes(routes!(get_authority))
        .routes(routes!(create_token))
        .routes(routes!(join))
        .routes(routes!(get_seal_key))
        .routes(routes!(list_machines))
        .routes(routes!(remove_machine))
        .merge(crate::metal::http::routes())
        .merge(crate::release::routes())
        .split_for_parts()
}

/// All routes, and `others` beside them.
pub(crate) fn router(app: App, others: Router) -> Router {
    let (router, _) = api();
    router
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(app)
        .merge(others)
        .fallback(async || {
            ApiError::new(ErrorKind::NotFound, "there is nothing at this address").hint(DESCRIBED)
        })
}

/// The OpenAPI description, JSON, as it is committed in `openapi/kindling.json`.
///
/// # Errors
/// Never in practice: every part of it has a JSON form.
pub fn openapi_json() -> Result<String, serde_json::Error> {
    let (_, openapi) = api();
    Ok(openapi.to_pretty_json()? + "\n")
}

pub(crate) fn read<T>(body: Body<T>) -> Result<T, ApiError> {
    let Json(body) = body.map_err(|error| {
        invalid(format!("the body cannot be read: {}", error.body_text())).hint(DESCRIBED)
    })?;
    Ok(body)
}

/// The certificate of the cluster's authority, PEM. A machine that does not trust this server yet compares its hash with
/// the one in its token.
#[utoipa::path(get, path = "/v1/authority", tag = "joining", responses((status = 200, body = String)))]
async fn get_authority(State(app): State<App>) -> Result<String, ApiError> {
    Ok(app.authorities()?.0)
}

/// Makes a token that lets one machine in, once.
#[utoipa::path(post, path = "/v1/tokens", tag = "machines", request_body = NewToken,
    responses((status = 201, body = MadeToken), (status = 409, description = "That machine is in the cluster")))]
async fn create_token(
    ctx: OpContext,
    State(app): State<App>,
    body: Body<NewToken>,
) -> Result<(StatusCode, Json<MadeToken>), ApiError> {
    let made = app.create_token(&ctx, &read(body)?).await?;
    Ok((StatusCode::CREATED, Json(made)))
}

/// Lets a machine in that shows its token, and gives it its certificates. The same keys again get the same answer.
#[utoipa::path(post, path = "/v1/join", tag = "joining", request_body = JoinRequest,
    responses((status = 200, body = JoinAnswer), (status = 403, description = "The token is not good, or not any more")))]
async fn join(
    State(app): State<App>,
    ConnectInfo(source): ConnectInfo<SocketAddr>,
    body: Body<JoinRequest>,
) -> Result<Json<JoinAnswer>, ApiError> {
    app.join(&read(body)?, source.ip().to_canonical()).await.map(Json)
}

/// The seal key of the service that asks, known by its certificate.
#[utoipa::path(get, path = "/v1/seal-key", tag = "joining",
    responses((status = 200, body = SealKey), (status = 403, description = "Not a service that has one")))]
async fn get_seal_key(ctx: OpContext, State(app): State<App>) -> Result<Json<SealKey>, ApiError> {
    app.seal_key(&ctx).await.map(Json)
}

/// Lists the machines.
#[utoipa::path(get, path = "/v1/machines", tag = "machines", responses((status = 200, body = MachineList)))]
async fn list_machines(ctx: OpContext, State(app): State<App>) -> Result<Json<MachineList>, ApiError> {
    app.list(&ctx).await.map(Json)
}

/// Takes a machine out of the cluster: its member leaves the store, its certificates are refused.
#[utoipa::path(delete, path = "/v1/machines/{node}", tag = "machines",
    params(("node" = String, Path, description = "The machine's node")),
    responses((status = 204), (status = 412, description = "The store would lose its majority")))]
async fn remove_machine(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
) -> Result<StatusCode, ApiError> {
    let node = node
        .parse()
        .map_err(|error: hearth_types::NameError| invalid(error.to_string()))?;
    app.remove(&ctx, &node).await?;
    Ok(StatusCode::NO_CONTENT)
}
