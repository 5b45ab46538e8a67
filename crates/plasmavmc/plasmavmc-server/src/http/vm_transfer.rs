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
