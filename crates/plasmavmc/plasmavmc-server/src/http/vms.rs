//! HTTP handlers for `/v1/projects/{project}/vms`: VM lifecycle, power actions, migration, rescue mode and
//! usage.
//!
//! A handler that changes an existing VM describes the change as a [`Change`]. `dispatch::request` then
//! checks the caller's permission, and applies the change or queues it.

use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, OptionalJson, PageSizeAlias, Pagination, Path, Query};
use hearth_service::error::ApiError;
use hearth_types::ListOptions;
use iam_client::OpContext;
use plasmavmc_client::migration::MigrationRequest;
use plasmavmc_client::settings::VmDetails;
use plasmavmc_client::trash::DeleteQuery;
use plasmavmc_client::types::{Vm, VmCreate, VmList, VmRescue, VmStop, VmUsageList};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::change::{Change, PowerAction};
use plasmavmc_vms::project::usage;
use plasmavmc_vms::vm::create::defaults::with_defaults;
use plasmavmc_vms::vm::{self, create};
use plasmavmc_vms::{App, dispatch};

use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag};
use super::vm_create::VmCreateBody;

/// Create VM
///
/// The VM is placed immediately and provisioned asynchronously. Poll its `operation` for the result.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms", operation_id = "create_vm", tag = "vms",
    params(
        ("project" = String, Path, description = "Name of the project"),
        KeyHeader
    ),
    request_body = VmCreate,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn create(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    VmCreateBody(request): VmCreateBody,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let request = with_defaults(&app, &ctx, &project, request).await?;
    let vm = create::create(&app, &ctx, &project, &request, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// List VMs
///
/// In order of creation.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms", operation_id = "list_vms", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), Pagination, PageSizeAlias),
    responses((status = 200, body = VmList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
    options: Option<Extension<ListOptions>>,
) -> Result<Json<Page<VmDetails>>, ApiError> {
    let selector = options
        .map(|options| options.0.label_selector)
        .unwrap_or_default();
    let (items, next_page_token) = vm::list(&app, &ctx, &project, &page, &selector).await?;
    Ok(Json(Page {
        items,
        next_page_token,
    }))
}

/// Get VM
///
/// Returns its desired and its current state.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}", operation_id = "get_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 200, body = Vm))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
) -> Result<WithEtag<VmDetails>, ApiError> {
    let vm = vm::get(&app, &ctx, &project, &vm).await?;
    let etag_header = etag(&(vm.id, vm.generation, &vm.security_groups, &vm.volumes));
    Ok((etag_header, Json(vm)))
}

/// Delete VM
///
/// Moves the VM and its root disk to the trash asynchronously. The deletion is complete when the VM is no longer found.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/vms/{vm}", operation_id = "delete_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), DeleteQuery, KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Query(query): Query<DeleteQuery>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Power(PowerAction::Delete { purge: query.purge });
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Start VM
///
/// Asynchronous. Poll the VM's `operation` for the result.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/start", operation_id = "start_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn start(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Power(PowerAction::Start);
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Stop VM
///
/// Shuts the guest down, and powers it off after a timeout.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/stop", operation_id = "stop_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = Option<VmStop>,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn stop(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    OptionalJson(options): OptionalJson<VmStop>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Power(PowerAction::Stop(options));
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Reset VM
///
/// Hard-resets a running VM exactly once.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/reset", operation_id = "reset_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn reset(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let vm = dispatch::reset(&app, &ctx, &project, &vm, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Migrate VM
///
/// Moves a VM to another node, live if it is running. Its local disks and their snapshots are copied.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/migrate", operation_id = "migrate_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = Option<MigrationRequest>,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn migrate(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    OptionalJson(options): OptionalJson<MigrationRequest>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Migrate(options);
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Pause VM
///
/// Stops the vCPUs of a running VM. It keeps its memory and address.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/pause", operation_id = "pause_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn pause(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Power(PowerAction::Pause);
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Resume VM
///
/// Resumes a paused VM.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/resume", operation_id = "resume_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn resume(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Power(PowerAction::Resume);
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// List resource usage
///
/// Monthly usage of the project's VMs, including deleted ones. A VM that was resized has one item for each size.
#[utoipa::path(
    get, path = "/v1/projects/{project}/usage", operation_id = "list_usage", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), Pagination, PageSizeAlias),
    responses((status = 200, body = VmUsageList))
)]
pub(super) async fn usage(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<VmUsageList>, ApiError> {
    usage::list(&app, &ctx, &project, &page).await.map(Json)
}

/// Enter rescue mode
///
/// Shuts the VM down and boots another image, with the root disk attached as an additional disk.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/rescue", operation_id = "rescue_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    request_body = VmRescue,
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn rescue(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(options): Json<VmRescue>,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    let change = Change::Power(PowerAction::Rescue(Some(options)));
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}

/// Leave rescue mode
///
/// Shuts the VM down and boots it from its root disk.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/unrescue", operation_id = "unrescue_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), KeyHeader),
    responses((status = 202, description = "Accepted", body = Vm))
)]
pub(super) async fn unrescue(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VmDetails>), ApiError> {
    // Without a rescue image, the VM boots from its root disk again.
    let change = Change::Power(PowerAction::Rescue(None));
    let vm = dispatch::request(&app, &ctx, &project, &vm, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(vm)))
}
