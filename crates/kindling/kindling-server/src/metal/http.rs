//! The REST API of bare-metal provisioning. The installer on a network-booted machine calls `/v1/installer`,
//! and administrators call `/v1/metal`.

use axum::extract::State;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use hearth_api::routes;
use hearth_api::{Json, ListQuery, Pagination, Path, etag_of};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use kindling_client::metal::{
    BasicRegistration, InstallRequest, InstallerCredentials, Instruction, Mac, MetalLogPage, MetalMachine,
    MetalPage, Report,
};
use kindling_client::types::CreatedJoinToken;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;

use crate::app::App;

pub(crate) fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .merge(super::setup::routes())
        .routes(routes!(hello))
        .routes(routes!(report))
        .routes(routes!(claim_token))
        .routes(routes!(list_metal))
        .routes(routes!(show_metal, forget_metal))
        .routes(routes!(approve_metal, wipe_metal))
        .routes(routes!(metal_log))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct MachinePath {
    /// MAC address.
    #[param(value_type = String, pattern = "^[0-9a-fA-F]{2}([:-]?[0-9a-fA-F]{2}){5}$")]
    pub(super) machine: Mac,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct LogFilter {
    /// Return only reports with a higher sequence number.
    after: Option<u64>,
}

/// Register bare-metal machine
///
/// The installer reports its hardware and receives its next action. It repeats the call until the machine is approved.
#[utoipa::path(post, path = "/v1/installer/hello", tag = "installing", request_body = BasicRegistration,
    responses((status = 200, body = Instruction), (status = 412, description = "Network boot is not enabled on this node")))]
async fn hello(
    State(app): State<App>,
    Json(hello): Json<BasicRegistration>,
) -> Result<Json<Instruction>, ApiError> {
    app.hello(&hello).await.map(Json)
}

/// Report installation progress
///
/// The installer reports each step before it starts and after it ends.
#[utoipa::path(post, path = "/v1/installer/reports", tag = "installing", request_body = Report,
    responses((status = 204), (status = 403, description = "The machine is not approved, or its secret does not match")))]
async fn report(State(app): State<App>, Json(report): Json<Report>) -> Result<StatusCode, ApiError> {
    app.report(&report).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Claim join token
///
/// Returns a join token with the approved name and roles. Each call revokes the previous token.
#[utoipa::path(post, path = "/v1/installer/token", tag = "installing", request_body = InstallerCredentials,
    responses((status = 200, body = CreatedJoinToken), (status = 403, description = "The machine is not being installed")))]
async fn claim_token(
    State(app): State<App>,
    Json(credentials): Json<InstallerCredentials>,
) -> Result<Json<CreatedJoinToken>, ApiError> {
    app.claim_token(&credentials).await.map(Json)
}

/// List bare-metal machines
///
/// Lists the machines that have booted from the network.
#[utoipa::path(get, path = "/v1/metal", tag = "metal", params(Pagination), responses((status = 200, body = MetalPage)))]
async fn list_metal(
    ctx: OpContext,
    State(app): State<App>,
    query: ListQuery,
) -> Result<Json<MetalPage>, ApiError> {
    app.list_metal(&ctx, &query.page).await.map(Json)
}

/// Get bare-metal machine
///
/// Returns a machine's provisioning state and hardware inventory.
#[utoipa::path(get, path = "/v1/metal/{machine}", tag = "metal", params(MachinePath),
    responses((status = 200, body = MetalMachine), (status = 404, description = "No such machine")))]
async fn show_metal(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<MachinePath>,
) -> Result<([(HeaderName, HeaderValue); 1], Json<MetalMachine>), ApiError> {
    let machine = app.show_metal(&ctx, path.machine).await?;
    // The ETag excludes timestamps, because they change while a machine waits for approval.
    let etag = etag_of(&(
        machine.state,
        &machine.node,
        &machine.disk,
        &machine.fingerprint,
        &machine.facts,
    ));
    Ok(([(header::ETAG, etag)], Json(machine)))
}

/// Forget bare-metal machine
///
/// Deletes the machine's record and log. It registers again at its next network boot.
#[utoipa::path(delete, path = "/v1/metal/{machine}", tag = "metal", params(MachinePath),
    responses((status = 204), (status = 412, description = "The machine is in the cluster")))]
async fn forget_metal(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<MachinePath>,
) -> Result<StatusCode, ApiError> {
    app.forget_metal(&ctx, &path.machine).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Approve bare-metal machine
///
/// The machine installs itself on the chosen disks and joins the cluster with the given name and roles.
#[utoipa::path(put, path = "/v1/metal/{machine}/approval", tag = "metal", request_body = InstallRequest, params(MachinePath),
    responses((status = 200, body = MetalMachine), (status = 409, description = "The node name or the address is taken"),
        (status = 412, description = "No disk is usable, several are, a disk is not empty, or the layout does not fit the machine")))]
async fn approve_metal(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<MachinePath>,
    Json(approval): Json<InstallRequest>,
) -> Result<Json<MetalMachine>, ApiError> {
    app.approve_metal(&ctx, path.machine, &approval).await.map(Json)
}

/// Withdraw approval
///
/// Revokes the machine's unused join token. The disks that the installer has written to are erased at the next network boot.
#[utoipa::path(delete, path = "/v1/metal/{machine}/approval", tag = "metal", params(MachinePath),
    responses((status = 200, body = MetalMachine), (status = 412, description = "The machine is in the cluster, or has no approval")))]
async fn wipe_metal(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<MachinePath>,
) -> Result<Json<MetalMachine>, ApiError> {
    app.wipe_metal(&ctx, path.machine).await.map(Json)
}

/// List installation reports
///
/// Returns the latest 200 reports of a machine, oldest first.
#[utoipa::path(get, path = "/v1/metal/{machine}/log", tag = "metal", params(MachinePath, LogFilter, Pagination),
    responses((status = 200, body = MetalLogPage)))]
async fn metal_log(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<MachinePath>,
    query: ListQuery<LogFilter>,
) -> Result<Json<MetalLogPage>, ApiError> {
    let after = query.filter.after.unwrap_or(0);
    app.metal_log(&ctx, &path.machine, after, &query.page)
        .await
        .map(Json)
}
