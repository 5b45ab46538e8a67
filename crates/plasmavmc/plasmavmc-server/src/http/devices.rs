//! Handlers for `/v1/device-mappings`, and for listing the mappings that a project may use.
//!
//! A device mapping offers PCI or USB devices of the nodes to VMs under one name.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, Pagination, Path, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_client::devices::{DeviceMapping, DeviceMappingConfig, DeviceMappingCreate, DeviceMappingList};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::node::device_mappings;
use utoipa_axum::router::OpenApiRouter;

use super::idempotency::KeyHeader;
use super::response::{Page, WithEtag, etag, page_of};

/// `Backups` is the state of the whole server. The handlers extract their [`App`] from it.
pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(create, list))
        .routes(routes!(get, update, delete))
        .routes(routes!(list_in_project))
}

/// Offers PCI or USB devices under a name.
///
/// `GET /v1/nodes/{node}/host` lists a node's devices. Requires `vmc.node.update`.
#[utoipa::path(
    post, path = "/v1/device-mappings", operation_id = "create_device_mapping", tag = "nodes",
    params(KeyHeader),
    request_body = DeviceMappingCreate,
    responses((status = 200, body = DeviceMapping))
)]
async fn create(
    ctx: OpContext,
    State(app): State<App>,
    key: IdempotencyKey,
    Json(request): Json<DeviceMappingCreate>,
) -> Result<Json<DeviceMapping>, ApiError> {
    let is_new = true;
    device_mappings::set(&app, &ctx, &request.name, &request.config, is_new, &key)
        .await
        .map(Json)
}

/// Lists the device mappings.
///
/// Requires `vmc.node.list`.
#[utoipa::path(
    get, path = "/v1/device-mappings", operation_id = "list_device_mappings", tag = "nodes",
    params(Pagination),
    responses((status = 200, body = DeviceMappingList))
)]
async fn list(
    ctx: OpContext,
    State(app): State<App>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<DeviceMapping>>, ApiError> {
    let mappings = device_mappings::list(&app, &ctx).await?;
    Ok(page_of(&page, mappings, |item| item.name.clone()))
}

/// Lists the device mappings that a project may use.
///
/// Requires `vmc.vm.list`.
#[utoipa::path(
    get, path = "/v1/projects/{project}/device-mappings", operation_id = "list_project_device_mappings", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = DeviceMappingList))
)]
async fn list_in_project(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<DeviceMapping>>, ApiError> {
    let mappings = device_mappings::list_in_project(&app, &ctx, &project).await?;
    Ok(page_of(&page, mappings, |item| item.name.clone()))
}

/// Gets a device mapping.
///
/// Requires `vmc.node.list`.
#[utoipa::path(
    get, path = "/v1/device-mappings/{mapping}", operation_id = "get_device_mapping", tag = "nodes",
    params(("mapping" = String, Path, description = "Name of the device mapping")),
    responses((status = 200, body = DeviceMapping))
)]
async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<WithEtag<DeviceMapping>, ApiError> {
    let mapping = device_mappings::get(&app, &ctx, &name).await?;
    Ok((etag(&(&mapping.description, &mapping.config)), Json(mapping)))
}

/// Replaces the settings of a device mapping.
///
/// A device that a VM has cannot be withdrawn. Requires `vmc.node.update`.
#[utoipa::path(
    put, path = "/v1/device-mappings/{mapping}", operation_id = "update_device_mapping", tag = "nodes",
    params(("mapping" = String, Path, description = "Name of the device mapping"), KeyHeader),
    request_body = DeviceMappingConfig,
    responses((status = 200, body = DeviceMapping))
)]
async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
    key: IdempotencyKey,
    Json(config): Json<DeviceMappingConfig>,
) -> Result<Json<DeviceMapping>, ApiError> {
    let is_new = false;
    device_mappings::set(&app, &ctx, &name, &config, is_new, &key)
        .await
        .map(Json)
}

/// Deletes a device mapping that no VM uses.
///
/// Requires `vmc.node.update`.
#[utoipa::path(
    delete, path = "/v1/device-mappings/{mapping}", operation_id = "delete_device_mapping", tag = "nodes",
    params(("mapping" = String, Path, description = "Name of the device mapping"), KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    device_mappings::delete(&app, &ctx, &name, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}
