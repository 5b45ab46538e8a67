//! Handlers that import and export whole VMs.
//!
//! With `sparse`, the body is not an archive but a stream in Hearth's sparse encoding, which the CLI uses.
//! Such a stream is not stored on the server, so the server's limit on file sizes does not apply to it.

use axum::body::{Body, HttpBody};
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use hearth_api::{Json, Path, Query, routes};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_backups::Backups;
use plasmavmc_client::vm_transfer::{VmExportQuery, VmImport, VmImportQuery};
use plasmavmc_client::warm_import::{CutoverQuery, DiskChanges, DiskDigests, DiskDigestsRequest};
use plasmavmc_vms::App;
use plasmavmc_vms::app::idempotency::IdempotencyKey;
use plasmavmc_vms::vm::{export, import};
use utoipa_axum::router::OpenApiRouter;

use super::contents::DiskContents;
use super::idempotency::KeyHeader;

/// `Backups` is the state of the whole server. The handlers extract their [`App`] from it.
pub(super) fn routes() -> OpenApiRouter<Backups> {
    OpenApiRouter::new()
        .routes(routes!(import))
        .routes(routes!(import_digests))
        .routes(routes!(sync_import))
        .routes(routes!(cut_over_import))
        .routes(routes!(export))
}

/// Creates a stopped VM from an OVA or a Proxmox VMA.
///
/// The response comes when all disks are written. A failed import leaves nothing. Requires `vmc.vm.create`,
/// `vmc.projectimage.import` and, for further disks, `vmc.volume.create`.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vm-imports", operation_id = "import_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), VmImportQuery, KeyHeader),
    request_body(content_type = "application/octet-stream", description = "The file"),
    responses((status = 200, body = VmImport))
)]
async fn import(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    Query(query): Query<VmImportQuery>,
    key: IdempotencyKey,
    body: Body,
) -> Result<Response, ApiError> {
    app.authorize_in_project(&ctx, "vmc.vm.create", &project)?;

    // Reject a file whose declared length is too large before reading it.
    let limit = app.config().max_image_bytes;
    if !query.sparse && body.size_hint().lower() > limit {
        return Ok(hearth_api::too_large(
            limit,
            "use `hearth vm import`, which needs no space on the server",
        ));
    }

    let mut body = body.into_data_stream();
    let imported = import::import(&app, &ctx, &project, &query, &key, &mut body).await?;
    Ok(Json(imported).into_response())
}

/// Returns digests of a disk of an unfinished warm import.
///
/// Requires `vmc.vm.create` and `vmc.projectimage.import`.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/import/disks/{disk}/digests", operation_id = "get_import_digests", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), ("disk" = u32, Path, description = "Index of the disk; 0 is the root disk")),
    request_body = DiskDigestsRequest,
    responses((status = 200, body = DiskDigests))
)]
async fn import_digests(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, disk)): Path<(String, String, String)>,
    Json(request): Json<DiskDigestsRequest>,
) -> Result<Json<DiskDigests>, ApiError> {
    let digests = import::changes::digests(&app, &ctx, &project, &vm, &disk, &request).await?;
    Ok(Json(digests))
}

/// Overwrites ranges of a disk of an unfinished warm import.
///
/// What has arrived before a failure is kept. Requires `vmc.vm.create` and `vmc.projectimage.import`.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/import/disks/{disk}/changes", operation_id = "sync_import", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), ("disk" = u32, Path, description = "Index of the disk; 0 is the root disk")),
    request_body(content_type = "application/octet-stream", description = "The changed blocks, in the sparse encoding"),
    responses((status = 200, body = DiskChanges))
)]
async fn sync_import(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm, disk)): Path<(String, String, String)>,
    body: Body,
) -> Result<Json<DiskChanges>, ApiError> {
    let mut body = body.into_data_stream();
    let changes = import::changes::apply(&app, &ctx, &project, &vm, &disk, &mut body).await?;
    Ok(Json(changes))
}

/// Finishes a warm import if every disk has the digest of its source.
///
/// The VM can be started afterwards. Requires `vmc.vm.create` and `vmc.projectimage.import`.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/import/cutover", operation_id = "cut_over_import", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), CutoverQuery),
    request_body(content_type = "application/octet-stream", description = "A VM stream with only the description and the firmware state"),
    responses((status = 200, body = VmImport))
)]
async fn cut_over_import(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Query(query): Query<CutoverQuery>,
    body: Body,
) -> Result<Json<VmImport>, ApiError> {
    let mut body = body.into_data_stream();
    let imported = import::cutover::cut_over(&app, &ctx, &project, &vm, &query, &mut body).await?;
    Ok(Json(imported))
}

/// Exports a running or stopped VM with its volumes as an OVA.
///
/// The response begins when the file is complete on the server. Requires `vmc.vm.backup` and, if the VM has volumes,
/// `vmc.volume.download`.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/export", operation_id = "export_vm", tag = "vms",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM"), VmExportQuery),
    responses((status = 200, description = "The OVA", content_type = "application/octet-stream", body = DiskContents))
)]
async fn export(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Query(query): Query<VmExportQuery>,
) -> Result<Response, ApiError> {
    let (length, body) = export::export(&app, &ctx, &project, &vm, query.sparse).await?;
    let content_type = [(header::CONTENT_TYPE, "application/octet-stream")];
    // The length of a sparse stream is not known in advance.
    let content_length = length.map(|bytes| [(header::CONTENT_LENGTH, bytes)]);
    Ok((content_type, content_length, body).into_response())
}
