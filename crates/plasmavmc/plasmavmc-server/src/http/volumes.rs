//! HTTP handlers for `/v1/projects/{project}/volumes`.
//!
//! Most handlers that change a volume describe the change as a [`Change`]. `dispatch::request` then checks
//! the caller's permission, and applies the change or queues it.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, ListQuery, PageSizeAlias, Pagination, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::storage::{VolumeConfig, VolumeDetails, VolumePage, VolumeUpdate};
use plasmavmc_client::trash::DeleteQuery;
use plasmavmc_client::types::{Volume, VolumeAttach, VolumeCreate, VolumeList, VolumeResize};
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::change::{Change, VolumeAction};
use plasmavmc_vms::volume::{self, protection};
use plasmavmc_vms::{App, dispatch};
use serde_json::{Map, Value};

use super::idempotency::KeyHeader;
use super::response::{WithEtag, etag};
use super::vm_create::parse;

/// Create volume
///
/// Creates an empty volume, a copy of an image or volume, or a snapshot.
#[utoipa::path(
    post, path = "/v1/projects/{project}/volumes", operation_id = "create_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = VolumeCreate,
    responses((status = 202, body = Volume))
)]
pub(super) async fn create(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(mut fields): Json<Map<String, Value>>,
) -> Result<(StatusCode, Json<VolumeDetails>), ApiError> {
    // `VolumeCreate` lacks `pool`, `deletion_protection` and `labels`, so they are taken out before the rest
    // of the body is parsed. An omitted field is parsed as `null`, which yields `None`. The first argument of
    // `parse` names the value in an error message.
    let pool = parse("`pool`", &fields.remove("pool").unwrap_or_default())?;
    let protected: Option<bool> = parse(
        "`deletion_protection`",
        &fields.remove("deletion_protection").unwrap_or_default(),
    )?;
    let labels = hearth_api::labels::take(&mut fields)?;
    let mut request = VolumeConfig::from(parse::<VolumeCreate>("request body", &Value::Object(fields))?);
    request.pool = pool;
    request.labels = labels;
    request.deletion_protection = protected.unwrap_or(false);

    let change = Change::CreateVolume(request.clone());
    let volume = dispatch::request(&app, &ctx, &project, &request.name, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(volume)))
}

/// List volumes
///
/// Includes snapshots. In order of creation.
#[utoipa::path(
    get, path = "/v1/projects/{project}/volumes", operation_id = "list_volumes", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), Pagination, PageSizeAlias),
    responses((status = 200, body = VolumeList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<VolumePage>, ApiError> {
    volume::list(&app, &ctx, &project, &page).await.map(Json)
}

/// Get volume
///
/// Returns a volume or snapshot.
#[utoipa::path(
    get, path = "/v1/projects/{project}/volumes/{volume}", operation_id = "get_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume")),
    responses((status = 200, body = Volume))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, volume)): Path<(String, String)>,
) -> Result<WithEtag<VolumeDetails>, ApiError> {
    let volume = volume::get(&app, &ctx, &project, &volume).await?;
    let etag_header = etag(&(
        volume.id,
        &volume.name,
        volume.size_bytes,
        &volume.vm,
        volume.deletion_protection,
        &volume.labels,
    ));
    Ok((etag_header, Json(volume)))
}

/// Update volume
///
/// Renames it, or turns deletion protection on or off. Requires the permission to delete the volume.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/volumes/{volume}", operation_id = "update_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume"), KeyHeader),
    request_body = VolumeUpdate,
    responses((status = 200, body = Volume))
)]
pub(super) async fn update(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, volume)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<VolumeUpdate>,
) -> Result<Json<VolumeDetails>, ApiError> {
    protection::update(&app, &ctx, &project, &volume, &request, &key)
        .await
        .map(Json)
}

/// Delete volume
///
/// Moves it to the trash. The volume must be detached.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/volumes/{volume}", operation_id = "delete_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume"), DeleteQuery, KeyHeader),
    responses((status = 202, body = Volume))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, volume)): Path<(String, String)>,
    Query(query): Query<DeleteQuery>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VolumeDetails>), ApiError> {
    let change = Change::Volume(VolumeAction::Delete { purge: query.purge });
    let volume = dispatch::request(&app, &ctx, &project, &volume, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(volume)))
}

/// Attach volume
///
/// The volume is hot-plugged if the VM is running. It can be attached to one VM at a time. A local volume of another node is
/// first moved to the VM's.
#[utoipa::path(
    post, path = "/v1/projects/{project}/volumes/{volume}/attach", operation_id = "attach_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume"), KeyHeader),
    request_body = VolumeAttach,
    responses((status = 202, body = Volume))
)]
pub(super) async fn attach(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, volume)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<VolumeAttach>,
) -> Result<(StatusCode, Json<VolumeDetails>), ApiError> {
    let change = Change::Volume(VolumeAction::Attach(request.vm));
    let volume = dispatch::request(&app, &ctx, &project, &volume, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(volume)))
}

/// Detach volume
///
/// A running guest has 30 seconds to release the disk. Otherwise the operation fails and the volume stays attached.
#[utoipa::path(
    post, path = "/v1/projects/{project}/volumes/{volume}/detach", operation_id = "detach_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume"), KeyHeader),
    responses((status = 202, body = Volume))
)]
pub(super) async fn detach(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, volume)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<(StatusCode, Json<VolumeDetails>), ApiError> {
    let change = Change::Volume(VolumeAction::Detach);
    let volume = dispatch::request(&app, &ctx, &project, &volume, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(volume)))
}

/// Resize volume
///
/// Volumes can only grow. A running guest sees the new size immediately.
#[utoipa::path(
    post, path = "/v1/projects/{project}/volumes/{volume}/resize", operation_id = "resize_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume"), KeyHeader),
    request_body = VolumeResize,
    responses((status = 202, body = Volume))
)]
pub(super) async fn resize(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, volume)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(request): Json<VolumeResize>,
) -> Result<(StatusCode, Json<VolumeDetails>), ApiError> {
    let change = Change::Volume(VolumeAction::Resize(request.size_bytes));
    let volume = dispatch::request(&app, &ctx, &project, &volume, change, &key).await?;
    Ok((StatusCode::ACCEPTED, Json(volume)))
}
