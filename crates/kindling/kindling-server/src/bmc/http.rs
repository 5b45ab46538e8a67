//! The REST API of baseboard management controllers (BMCs), which switch machines on and off.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::routes;
use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::{OpContext, ResourceRef};
use kindling_client::bmc::{
    Bmc, BmcCreate, BmcPage, BmcUpdate, MachineBootRequest, MachinePower, MachinePowerRequest,
    MachinePowerResult,
};
use kindling_client::metal::Mac;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;

use super::redfish::Connection;
use crate::app::App;

/// The permission for all BMC requests. Reads need it too, because they reveal the management network and its
/// user names, or log in to a BMC.
const PERMISSION: &str = "vmc.node.update";

pub(crate) fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_bmcs, create_bmc))
        .routes(routes!(get_bmc, update_bmc, delete_bmc))
        .routes(routes!(get_machine_power, set_machine_power))
        .routes(routes!(set_machine_boot))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct BmcPath {
    /// MAC address of the machine.
    #[param(value_type = String, pattern = "^[0-9a-fA-F]{2}([:-]?[0-9a-fA-F]{2}){5}$")]
    machine: Mac,
}

/// List BMCs
///
/// Lists the registered BMCs without contacting them.
#[utoipa::path(get, path = "/v1/bmcs", tag = "bmcs", params(Pagination), responses((status = 200, body = BmcPage)))]
async fn list_bmcs(
    ctx: OpContext,
    State(app): State<App>,
    query: ListQuery,
) -> Result<Json<BmcPage>, ApiError> {
    ctx.check(PERMISSION, &ResourceRef::Root)?;
    let all_bmcs = app.bmcs.list().await?;
    let (bmcs, next) = query.page.select(all_bmcs, |bmc| bmc.machine.to_string());
    Ok(Json(BmcPage {
        bmcs,
        next_page_token: next.map(|token| token.to_string()),
    }))
}

/// Register BMC
///
/// Logs in to the BMC over Redfish and stores it if that works. Without `ca_pem` or `fingerprint` no credentials are sent, and the
/// error shows the fingerprint of the BMC's certificate.
#[utoipa::path(post, path = "/v1/bmcs", tag = "bmcs", request_body = BmcCreate,
    responses((status = 201, body = Bmc), (status = 409, description = "The machine or the system is already registered"),
        (status = 412, description = "The BMC is unreachable or untrusted, refuses the login, or has no such system")))]
async fn create_bmc(
    ctx: OpContext,
    State(app): State<App>,
    Json(request): Json<BmcCreate>,
) -> Result<(StatusCode, Json<Bmc>), ApiError> {
    ctx.check(PERMISSION, &ResourceRef::Root)?;
    let bmc = app.bmcs.create(request).await?;
    tracing::info!(machine = %bmc.machine, address = %bmc.address, by = ctx.actor().name(), "BMC registered");
    Ok((StatusCode::CREATED, Json(bmc)))
}

/// Get BMC
///
/// Returns a BMC's settings, without the password.
#[utoipa::path(get, path = "/v1/bmcs/{machine}", tag = "bmcs", params(BmcPath),
    responses((status = 200, body = Bmc), (status = 404, description = "The machine has no BMC")))]
async fn get_bmc(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<BmcPath>,
) -> Result<Json<Bmc>, ApiError> {
    ctx.check(PERMISSION, &ResourceRef::Root)?;
    app.bmcs.get(path.machine).await.map(Json)
}

/// Update BMC
///
/// Logs in with the new settings and stores them if that works.
#[utoipa::path(patch, path = "/v1/bmcs/{machine}", tag = "bmcs", request_body = BmcUpdate, params(BmcPath),
    responses((status = 200, body = Bmc), (status = 404, description = "The machine has no BMC"),
        (status = 412, description = "The BMC is unreachable or untrusted, refuses the login, or has no such system")))]
async fn update_bmc(
    ctx: OpContext,
    State(app): State<App>,
    Path(path): Path<BmcPath>,
    Json(update): Json<BmcUpdate>,
) -> Result<Json<Bmc>, ApiError> {
    ctx.check(PERMISSION, &ResourceRef::Root)?;
    let bmc = app.bmcs.update(path.machine, update).await?;
    tracing::info!(machine = %bmc.machine, address = %bmc.address, by = ctx.actor().name(), "BMC updated");
    Ok(Json(bmc))
}

/// Delete BMC
///
/// Deletes the record and its password. The machine and the BMC are not contacted.
#[utoipa::path(delete, path = "/v1/bmcs/{machine}", tag = "bmcs", params(BmcPath),
    responses((status = 204), (status = 404, description = "The machine has no BMC")))]
async fn delete_bmc(
    ctx: OpContext,
    State(app): State<App>,
    Path(BmcPath { machine }): Path<BmcPath>,
) -> Result<StatusCode, ApiError> {
    ctx.check(PERMISSION, &ResourceRef::Root)?;
    app.bmcs.delete(&machine).await?;
    tracing::info!(%machine, by = ctx.actor().name(), "BMC deleted");
    Ok(StatusCode::NO_CONTENT)
}

/// Get power state
///
/// Reads the machine's power state and boot override from its BMC.
#[utoipa::path(get, path = "/v1/bmcs/{machine}/power", tag = "bmcs", params(BmcPath),
    responses((status = 200, body = MachinePower), (status = 404, description = "The machine has no BMC"),
        (status = 412, description = "The BMC is unreachable or untrusted, or refuses the request")))]
async fn get_machine_power(
    ctx: OpContext,
    State(app): State<App>,
    Path(BmcPath { machine }): Path<BmcPath>,
) -> Result<Json<MachinePower>, ApiError> {
    ctx.check(PERMISSION, &ResourceRef::Root)?;
    let read = |bmc: Connection, system_path: String| async move { bmc.status(&system_path).await };
    app.bmcs.control(&machine, read).await.map(Json)
}

/// Change power state
///
/// Returns once the BMC has accepted the action; the machine may reach the new state later. VMs on the machine are not migrated.
#[utoipa::path(post, path = "/v1/bmcs/{machine}/power", tag = "bmcs", request_body = MachinePowerRequest, params(BmcPath),
    responses((status = 202, body = MachinePowerResult), (status = 404, description = "The machine has no BMC"),
        (status = 412, description = "The BMC is unreachable or untrusted, or refuses the request"),
        (status = 504, description = "The BMC did not respond, so the outcome is unknown")))]
async fn set_machine_power(
    ctx: OpContext,
    State(app): State<App>,
    Path(BmcPath { machine }): Path<BmcPath>,
    Json(MachinePowerRequest { action }): Json<MachinePowerRequest>,
) -> Result<(StatusCode, Json<MachinePowerResult>), ApiError> {
    ctx.check(PERMISSION, &ResourceRef::Root)?;
    // Log before acting, because the action may cut the power of the node that serves this request.
    tracing::info!(%machine, ?action, by = ctx.actor().name(), "power action requested");
    let reset =
        move |bmc: Connection, system_path: String| async move { bmc.set_power(&system_path, action).await };
    let result = app.bmcs.control(&machine, reset).await?;
    Ok((StatusCode::ACCEPTED, Json(result)))
}

/// Set next boot device
///
/// Sets or clears a one-time boot override. The machine is not restarted.
#[utoipa::path(post, path = "/v1/bmcs/{machine}/boot", tag = "bmcs", request_body = MachineBootRequest, params(BmcPath),
    responses((status = 200, body = MachinePower), (status = 404, description = "The machine has no BMC"),
        (status = 412, description = "The BMC is unreachable or untrusted, or refuses the request")))]
async fn set_machine_boot(
    ctx: OpContext,
    State(app): State<App>,
    Path(BmcPath { machine }): Path<BmcPath>,
    Json(MachineBootRequest { device }): Json<MachineBootRequest>,
) -> Result<Json<MachinePower>, ApiError> {
    ctx.check(PERMISSION, &ResourceRef::Root)?;
    tracing::info!(%machine, ?device, by = ctx.actor().name(), "boot override requested");
    let set =
        move |bmc: Connection, system_path: String| async move { bmc.set_boot(&system_path, device).await };
    app.bmcs.control(&machine, set).await.map(Json)
}
