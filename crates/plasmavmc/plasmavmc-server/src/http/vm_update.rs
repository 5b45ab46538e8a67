//! HTTP handlers that update, rebuild and reboot a VM.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, OptionalJson, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::Vm;
use plasmavmc_client::update::{VmReboot, VmRebuild, VmUpdate};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::change::{Change, PowerAction};
use plasmavmc_vms::{App, dispatch};

use super::idempotency::KeyHeader;
use super::vm_create::decode_user_data;

/// Update VM
///
/// Changes the given fields. A running guest gets more vCPUs, memory and disk at once where its hypervisor can add them.
/// Once the VM's `operation` has ended, `pending` lists what takes effect only at the next reboot or start.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/vms/{vm}", operation_id = "update_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = VmUpdate,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(mut request): Json<VmUpdate>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    decode_update(&app, &mut request)?;
    // Chainfire, the cluster's key-value store, reserves some space so that essential writes still work when
    // it is full. An update may use that reserve only if it has none of the fields that can be large.
    let may_use_reserve =
        request.user_data.is_none() && request.ssh_keys.is_none() && request.description.is_none();
    let change = Change::Update(Box::new(request));
    let vm = chainfire_client::with_reserve(
        may_use_reserve,
        dispatch::request(&app, &ctx, &project, &vm, change, &key),
    )
    .await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Rebuild VM
///
/// Replaces the root disk, and moves the old one to the trash. The VM keeps its ID, name, NICs and other volumes. The VM is not touched
/// until every check has passed and its node has the image; until then the operation can be cancelled.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/rebuild", operation_id = "rebuild_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = VmRebuild,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn rebuild(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(mut request): Json<VmRebuild>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    decode_update(&app, &mut request.update)?;
    let change = Change::Rebuild(Box::new(request));
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Turns `user_data_base64` into `user_data`.
fn decode_update(app: &App, update: &mut VmUpdate) -> Result<(), ApiError> {
    if let Some(encoded) = update.user_data_base64.take() {
        let has_plain_user_data = update.user_data.is_some();
        update.user_data = Some(decode_user_data(app, Some(&encoded), has_plain_user_data)?);
    }
    Ok(())
}

/// Reboot VM
///
/// Shuts the guest down, powers it off after a timeout, and starts it again with its pending changes.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/reboot", operation_id = "reboot_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = Option<VmReboot>,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn reboot(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    OptionalJson(options): OptionalJson<VmReboot>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Power(PowerAction::Reboot(options));
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}
