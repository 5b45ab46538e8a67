//! Handlers for `/v1/projects/{project}/vms/{vm}/nics`.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::nics::{Nic, NicCreate, NicList, NicUpdate};
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::Vm;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::change::{Change, NicChange};
use plasmavmc_vms::vm::nic;
use plasmavmc_vms::{App, dispatch};

use super::idempotency::KeyHeader;
use super::response::{Page, page_of};

/// List NICs
///
/// Ordered by index.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/nics", operation_id = "list_nics", tag = "vms",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("vm" = String, Path, description = "Name of the VM"),
        Pagination
    ),
    responses((status = 200, body = NicList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<Nic>>, ApiError> {
    let nics = nic::list(&app, &ctx, &project, &vm).await?;
    Ok(page_of(&page, nics.items, |nic| nic.index.to_string()))
}

/// Add NIC
///
/// A running guest gets it by hot-plug.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/nics", operation_id = "add_nic", tag = "vms",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("vm" = String, Path, description = "Name of the VM"),
        KeyHeader
    ),
    request_body = NicCreate,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn add(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<NicCreate>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Nic(Box::new(NicChange::Add(request)));
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Get NIC
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/nics/{index}", operation_id = "get_nic", tag = "vms",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("vm" = String, Path, description = "Name of the VM"),
        ("index" = u8, Path, description = "Number of the NIC", maximum = 7)
    ),
    responses((status = 200, body = Nic))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, index)): Path<(String, String, String)>,
) -> Result<Json<Nic>, ApiError> {
    nic::get(&app, &ctx, &project, &vm, &index).await.map(Json)
}

/// Update NIC
///
/// A running guest gets another network, IP address or MAC address at its next reboot or start; until then the VM's `pending` lists
/// the change. Everything else takes effect at once, except that the guest learns a new MTU with its next DHCP lease.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/vms/{vm}/nics/{index}", operation_id = "update_nic", tag = "vms",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("vm" = String, Path, description = "Name of the VM"),
        ("index" = u8, Path, description = "Number of the NIC", maximum = 7),
        KeyHeader
    ),
    request_body = NicUpdate,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, index)): Path<(String, String, String)>,
    key: IdempotencyKey,
    Json(request): Json<NicUpdate>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Nic(Box::new(NicChange::Update(index, request)));
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Remove NIC
///
/// Its addresses are released when the node has removed it. NIC 0 cannot be removed.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/vms/{vm}/nics/{index}", operation_id = "remove_nic", tag = "vms",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("vm" = String, Path, description = "Name of the VM"),
        ("index" = u8, Path, description = "Number of the NIC", minimum = 1, maximum = 7),
        KeyHeader
    ),
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn remove(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, index)): Path<(String, String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Nic(Box::new(NicChange::Remove(index)));
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}
