//! Handlers for public images (`/v1/images`) and project images (`/v1/projects/{project}/images`).

use axum::body::Body;
use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, LabeledJson, ListQuery, Pagination, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::image_catalog::{CatalogImage, CatalogImageList, ImageDownload};
use plasmavmc_client::images::{ImageDetails, ProjectImage, ProjectImageList};
use plasmavmc_client::labels::{ImageUpdate, Labeled};
use plasmavmc_client::types::{Image, ImageList};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::image::import::{Upload, UploadQuery, import_private, import_public};
use plasmavmc_vms::image::{self, download, update};

use super::idempotency::KeyHeader;
use super::response::{Page, page_of};

#[derive(serde::Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ImageDeletion {
    /// If it is in use, rename it to `NAME-retired-XXXXXXXX` and delete it after its last VM.
    #[serde(default)]
    when_unused: bool,
}

/// List public images
///
/// Ordered by name.
#[utoipa::path(
    get, path = "/v1/images", operation_id = "list_images", tag = "images",
    params(Pagination),
    responses((status = 200, body = ImageList))
)]
pub(super) async fn list(
    ctx: OpContext,
    State(app): State<App>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<Labeled<Image>>>, ApiError> {
    let images = image::list(&app, &ctx).await?;
    Ok(page_of(&page, images, |image| image.name.to_string()))
}

/// Get public image
///
/// Dots in its name are returned as hyphens.
#[utoipa::path(
    get, path = "/v1/images/{name}", operation_id = "get_image", tag = "images",
    params(("name" = String, Path, description = "Name of the image")),
    responses((status = 200, body = Image))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
) -> Result<Json<Labeled<Image>>, ApiError> {
    image::get(&app, &ctx, &name).await.map(Json)
}

/// Upload public image
///
/// The server unpacks and converts the file before it responds. Uploading the same file under the same name again
/// changes nothing.
#[utoipa::path(
    put, path = "/v1/images/{name}", operation_id = "import_image", tag = "images",
    params(("name" = String, Path, description = "Name of the image"), UploadQuery, KeyHeader),
    request_body(content_type = "application/octet-stream", description = "The image file"),
    responses((status = 200, body = Image))
)]
pub(super) async fn import(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
    Query(query): Query<UploadQuery>,
    key: IdempotencyKey,
    body: Body,
) -> Result<Json<Labeled<Image>>, ApiError> {
    import_public(&app, &ctx, Upload::new(name, query, key, body))
        .await
        .map(Json)
}

/// Update public image
///
/// Changes its labels.
#[utoipa::path(
    patch, path = "/v1/images/{name}", operation_id = "update_image", tag = "images",
    params(("name" = String, Path, description = "Name of the image"), KeyHeader),
    request_body = ImageUpdate,
    responses((status = 200, body = Image))
)]
pub(super) async fn update_public(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
    key: IdempotencyKey,
    Json(update): Json<ImageUpdate>,
) -> Result<Json<Labeled<Image>>, ApiError> {
    update::update_public(&app, &ctx, &name, &update, &key)
        .await
        .map(Json)
}

/// Delete public image
///
/// Fails while a VM that was created from it exists.
#[utoipa::path(
    delete, path = "/v1/images/{name}", operation_id = "delete_image", tag = "images",
    params(("name" = String, Path, description = "Name of the image"), ImageDeletion, KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete(
    ctx: OpContext,
    State(app): State<App>,
    Path(name): Path<String>,
    Query(query): Query<ImageDeletion>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    image::delete(&app, &ctx, &name, query.when_unused, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// List images
///
/// Lists the project's own images and the public ones, ordered by name.
#[utoipa::path(
    get, path = "/v1/projects/{project}/images", operation_id = "list_project_images", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), Pagination),
    responses((status = 200, body = ProjectImageList))
)]
pub(super) async fn list_in_project(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<Labeled<ProjectImage>>>, ApiError> {
    let images = image::list_in_project(&app, &ctx, &project).await?;
    Ok(page_of(&page, images, |image| {
        // A private and a public image can share a name. The private one sorts first.
        format!("{} {}", image.name.label(), image.public)
    }))
}

/// Get image
///
/// Returns the project's own image of that name, or else the public one.
#[utoipa::path(
    get, path = "/v1/projects/{project}/images/{name}", operation_id = "get_project_image", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), ("name" = String, Path, description = "Name of the image")),
    responses((status = 200, body = ProjectImage))
)]
pub(super) async fn get_in_project(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
) -> Result<Json<ImageDetails>, ApiError> {
    image::get_in_project(&app, &ctx, &project, &name).await.map(Json)
}

/// Upload image
///
/// The image is private to the project. The server unpacks and converts the file before it responds. Uploading the
/// same file under the same name again changes nothing.
#[utoipa::path(
    put, path = "/v1/projects/{project}/images/{name}", operation_id = "import_project_image", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), ("name" = String, Path, description = "Name of the image"), UploadQuery, KeyHeader),
    request_body(content_type = "application/octet-stream", description = "The image file"),
    responses((status = 200, body = ProjectImage))
)]
pub(super) async fn import_in_project(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    Query(query): Query<UploadQuery>,
    key: IdempotencyKey,
    body: Body,
) -> Result<Json<Labeled<ProjectImage>>, ApiError> {
    let upload = Upload::new(name, query, key, body);
    import_private(&app, &ctx, &project, upload).await.map(Json)
}

/// List catalog images
///
/// Lists the well-known cloud images that can be imported by name.
#[utoipa::path(
    get, path = "/v1/image-catalog", operation_id = "list_catalog_images", tag = "images",
    params(Pagination),
    responses((status = 200, body = CatalogImageList))
)]
pub(super) async fn catalog(
    ctx: OpContext,
    State(app): State<App>,
    ListQuery { page, .. }: ListQuery,
) -> Result<Json<Page<CatalogImage>>, ApiError> {
    let images = download::catalog(&app, &ctx)?;
    Ok(page_of(&page, images.items, |image| image.name.clone()))
}

/// Import image from URL
///
/// The server downloads, verifies and converts the file before it responds. Any address other than a catalog image's
/// publisher requires `vmc.image.import` on the cluster.
#[utoipa::path(
    post, path = "/v1/projects/{project}/image-downloads", operation_id = "download_project_image", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), KeyHeader),
    request_body = ImageDownload,
    responses((status = 201, body = ProjectImage))
)]
pub(super) async fn download(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    key: IdempotencyKey,
    LabeledJson(request): LabeledJson<ImageDownload>,
) -> Result<(StatusCode, Json<Labeled<ProjectImage>>), ApiError> {
    let image = Box::pin(download::download(&app, &ctx, &project, &request, &key)).await?;
    Ok((StatusCode::CREATED, Json(image)))
}

/// Update image
///
/// Changes the labels of one of the project's own images.
#[utoipa::path(
    patch, path = "/v1/projects/{project}/images/{name}", operation_id = "update_project_image", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), ("name" = String, Path, description = "Name of the image"), KeyHeader),
    request_body = ImageUpdate,
    responses((status = 200, body = ProjectImage))
)]
pub(super) async fn update_in_project(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
    Json(update): Json<ImageUpdate>,
) -> Result<Json<Labeled<ProjectImage>>, ApiError> {
    update::update_in_project(&app, &ctx, &project, &name, &update, &key)
        .await
        .map(Json)
}

/// Delete image
///
/// Deletes one of the project's own images. Fails while a VM that was created from it exists.
#[utoipa::path(
    delete, path = "/v1/projects/{project}/images/{name}", operation_id = "delete_project_image", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), ("name" = String, Path, description = "Name of the image"), ImageDeletion, KeyHeader),
    responses((status = 204, description = "Deleted"))
)]
pub(super) async fn delete_in_project(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    Query(query): Query<ImageDeletion>,
    key: IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    image::delete_in_project(&app, &ctx, &project, &name, query.when_unused, &key)
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

/// Publish image
///
/// Makes one of the project's images available to all projects.
#[utoipa::path(
    post, path = "/v1/projects/{project}/images/{name}/publish", operation_id = "publish_image", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), ("name" = String, Path, description = "Name of the image"), KeyHeader),
    responses((status = 200, body = ProjectImage))
)]
pub(super) async fn publish(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<Json<Labeled<ProjectImage>>, ApiError> {
    let public = true;
    image::set_public(&app, &ctx, &project, &name, public, &key)
        .await
        .map(Json)
}

/// Unpublish image
///
/// Makes a public image private to the project. Existing VMs and volumes are not affected.
#[utoipa::path(
    post, path = "/v1/projects/{project}/images/{name}/unpublish", operation_id = "unpublish_image", tag = "images",
    params(("project" = String, Path, description = "Name of the project"), ("name" = String, Path, description = "Name of the image"), KeyHeader),
    responses((status = 200, body = ProjectImage))
)]
pub(super) async fn unpublish(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, name)): Path<(String, String)>,
    key: IdempotencyKey,
) -> Result<Json<Labeled<ProjectImage>>, ApiError> {
    let public = false;
    image::set_public(&app, &ctx, &project, &name, public, &key)
        .await
        .map(Json)
}
