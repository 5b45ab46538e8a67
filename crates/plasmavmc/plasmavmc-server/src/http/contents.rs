//! Handlers that transfer disk contents: volume upload and download, and creating an image from a VM.
//!
//! With `sparse`, a body is in Hearth's sparse encoding, which leaves out zeros. Its length therefore differs
//! from the size of the disk.

use axum::body::{Body, HttpBody};
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hearth_api::{Json, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::contents::{ImageCreate, VolumeDownloadQuery, VolumeUploadQuery};
use plasmavmc_client::images::ProjectImage;
use plasmavmc_client::labels::Labeled;
use plasmavmc_client::types::Volume;
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::image::create;
use plasmavmc_vms::lookup::find_volume;
use plasmavmc_vms::volume::contents;

use super::idempotency::KeyHeader;

/// The bytes of a disk.
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "only the OpenAPI document reads it")]
pub(super) struct DiskContents(Vec<u8>);

/// Upload into volume
///
/// Replaces the volume's contents; what the upload does not cover becomes zero. Disk images and packed files are
/// converted. The volume must be detached, or its VM stopped. It is unchanged if the upload fails.
#[utoipa::path(
    put, path = "/v1/projects/{project}/volumes/{volume}/contents", operation_id = "upload_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume"), VolumeUploadQuery, KeyHeader),
    request_body(content_type = "application/octet-stream", description = "The file"),
    responses((status = 200, body = Volume))
)]
pub(super) async fn upload(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, volume)): Path<(String, String)>,
    Query(query): Query<VolumeUploadQuery>,
    key: IdempotencyKey,
    body: Body,
) -> Result<Response, ApiError> {
    let scope = app.authorize_in_project(&ctx, "vmc.volume.upload", &project)?;

    // Reject an upload whose declared length is too large before reading its body. If the volume cannot be
    // found, `contents::upload` reports that.
    if !query.sparse
        && let Ok(stored) = find_volume(&scope, &volume).await
    {
        let volume_bytes = stored.value.volume.size_bytes;
        let limit = if query.raw {
            volume_bytes
        } else {
            // The body may be an image file, which can be larger than the disk that it contains.
            volume_bytes.max(app.config().max_image_bytes)
        };
        let declared_bytes = body.size_hint().lower();
        if declared_bytes > limit {
            let size_mib = declared_bytes.div_ceil(1 << 20);
            let hint = format!("grow the volume first: `hearth volume resize {volume} {size_mib}MiB`");
            return Ok(hearth_api::too_large(limit, &hint));
        }
    }

    let mut body = body.into_data_stream();
    let outcome = contents::upload(&app, &ctx, &project, &volume, &query, &key, &mut body).await;
    Ok(Json(outcome?).into_response())
}

/// Download from volume
///
/// Returns the volume as a raw disk, as it is at the start of the request, also while a guest writes to it. If the
/// transfer fails later, the response breaks off.
#[utoipa::path(
    get, path = "/v1/projects/{project}/volumes/{volume}/contents", operation_id = "download_volume", tag = "volumes",
    params(("project" = String, Path, description = "Name of the project"), ("volume" = String, Path, description = "Name of the volume"), VolumeDownloadQuery),
    responses((status = 200, description = "The contents", content_type = "application/octet-stream", body = DiskContents))
)]
pub(super) async fn download(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, volume)): Path<(String, String)>,
    Query(query): Query<VolumeDownloadQuery>,
) -> Result<Response, ApiError> {
    let (size_bytes, body) = contents::download(&app, &ctx, &project, &volume, query.sparse).await?;
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    if !query.sparse {
        headers.insert(header::CONTENT_LENGTH, size_bytes.into());
    }
    Ok(response)
}

/// Create image from VM
///
/// Copies the root disk of a running or stopped VM into an image that is private to the project. Responds when the
/// copy is complete.
#[utoipa::path(
    post, path = "/v1/projects/{project}/images", operation_id = "create_project_image", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = ImageCreate,
    responses((status = 201, body = ProjectImage))
)]
pub(super) async fn create_image(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    Json(request): Json<ImageCreate>,
) -> Result<(StatusCode, Json<Labeled<ProjectImage>>), ApiError> {
    let image = Box::pin(create::create(&app, &ctx, &project, &request, &key)).await?;
    Ok((StatusCode::CREATED, Json(image)))
}
