//! Handlers that insert and eject the media in a VM's CD-ROM drives.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::hardware::CdromInsert;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::types::Vm;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::change::Change;
use plasmavmc_vms::vm::cdrom;
use plasmavmc_vms::{App, dispatch};

use super::idempotency::KeyHeader;

/// Insert CD
///
/// Replaces what the drive holds, also while the guest runs. A VM without that drive gets it at its next start.
#[utoipa::path(
    put, path = "/v1/projects/{project}/vms/{vm}/cdroms/{drive}", operation_id = "insert_cdrom", tag = "vms",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("vm" = String, Path, description = "Name of the VM"),
        ("drive" = u8, Path, description = "Number of the drive", minimum = 1, maximum = 2),
        KeyHeader
    ),
    request_body = CdromInsert,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn insert(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, drive)): Path<(String, String, String)>,
    key: IdempotencyKey,
    Json(request): Json<CdromInsert>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Cdrom {
        drive: cdrom::parse_drive(&drive)?,
        image: Some(request.image),
    };
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Eject CD
///
/// Empties the drive, even if the guest has locked it. An empty drive is no error.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/vms/{vm}/cdroms/{drive}", operation_id = "eject_cdrom", tag = "vms",
    params(
        ("project" = String, Path, description = "Name of the project"),
        ("vm" = String, Path, description = "Name of the VM"),
        ("drive" = u8, Path, description = "Number of the drive", minimum = 1, maximum = 2),
        KeyHeader
    ),
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn eject(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, drive)): Path<(String, String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Cdrom {
        drive: cdrom::parse_drive(&drive)?,
        image: None,
    };
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}
