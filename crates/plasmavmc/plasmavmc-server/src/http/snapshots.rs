//! Handlers for `/v1/projects/{project}/vms/{vm}/snapshots` and `/clone`.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::labels::LabelsUpdate;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::snapshots::{VmClone, VmSnapshot, VmSnapshotCreate, VmSnapshotList};
use plasmavmc_client::types::Vm;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::change::Change;
use plasmavmc_vms::vm::snapshot;
use plasmavmc_vms::{App, dispatch};

use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

/// Create VM snapshot
///
/// Captures the root disk, attached volumes, firmware state and settings at one point in time, whether the VM is running or
/// stopped. A VM can have 32 snapshots.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/snapshots", operation_id = "create_vm_snapshot", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = VmSnapshotCreate,
    responses((status = 202, body = VmSnapshot))
)]
pub(super) async fn create(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<VmSnapshotCreate>,
) -> Result<(StatusCode, Json<VmSnapshot>), ApiError> {
    let change = Change::CreateSnapshot(request);
    let snapshot = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(snapshot)))
}

/// List VM snapshots
///
/// In order of creation.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/snapshots", operation_id = "list_vm_snapshots", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), Pagination),
    responses((status = 200, body = VmSnapshotList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<VmSnapshot>>, ApiError> {
    let snapshots = snapshot::list(&app, &ctx, &project, &vm).await?;
    Ok(page_of(&page, snapshots, |snapshot| snapshot.id.clone()))
}

/// Get VM snapshot
///
/// Returns a snapshot and its state.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/snapshots/{snapshot}", operation_id = "get_vm_snapshot", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), ("snapshot" = String, Path, description = "Name of the snapshot")),
    responses((status = 200, body = VmSnapshot))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, name)): Path<(String, String, String)>,
) -> Result<WithEtag<VmSnapshot>, ApiError> {
    let snapshot = snapshot::get(&app, &ctx, &project, &vm, &name).await?;
    Ok((etag(&(&snapshot.id, &snapshot.labels)), Json(snapshot)))
}

/// Update VM snapshot
///
/// Changes its labels.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/vms/{vm}/snapshots/{snapshot}", operation_id = "update_vm_snapshot", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), ("snapshot" = String, Path, description = "Name of the snapshot"), KeyHeader),
    request_body = LabelsUpdate,
    responses((status = 200, body = VmSnapshot))
)]
pub(super) async fn update_labels(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, name)): Path<(String, String, String)>,
    key: IdempotencyKey,
    Json(update): Json<LabelsUpdate>,
) -> Result<Json<VmSnapshot>, ApiError> {
    snapshot::update_labels(&app, &ctx, &project, &vm, &name, &update, &key)
        .await
        .map(Json)
}

/// Delete VM snapshot
///
/// Snapshots can be deleted in any order. Other snapshots and clones are not affected.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/vms/{vm}/snapshots/{snapshot}", operation_id = "delete_vm_snapshot", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), ("snapshot" = String, Path, description = "Name of the snapshot"), KeyHeader),
    responses((status = 202, body = VmSnapshot))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, name)): Path<(String, String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmSnapshot>), ApiError> {
    let change = Change::DeleteSnapshot(name);
    let snapshot = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(snapshot)))
}

/// Roll back VM
///
/// Returns the VM to the snapshot and discards everything written since. Later snapshots are kept. A running VM is powered off
/// and started again.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/snapshots/{snapshot}/rollback", operation_id = "roll_back_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), ("snapshot" = String, Path, description = "Name of the snapshot"), KeyHeader),
    responses((status = 202, body = Vm))
)]
pub(super) async fn roll_back(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, name)): Path<(String, String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Rollback(name);
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Clone VM
///
/// Creates a linked clone of the VM or of one of its snapshots, on the VM's node, and returns it. The clone has its own
/// identity, address and volumes, and does not depend on its source.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/clone", operation_id = "clone_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = VmClone,
    responses((status = 202, body = Vm))
)]
pub(super) async fn clone(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<VmClone>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Clone(request);
    let clone = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(clone)))
}
