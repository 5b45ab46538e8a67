//! Handlers for `/v1/projects/{project}/vms/{vm}/output` and `/signal`.

use axum::extract::State;
use axum::http::StatusCode;
use hearth_api::{Json, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::container::{Output, OutputQuery, SignalRequest};
use plasmavmc_vms::App;
use plasmavmc_vms::vm::container;

/// Get container output
///
/// Returns the standard output and error of a container's command and, at their end, its exit status. The VM's node
/// keeps the last 4 MiB, also after the VM has stopped.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/output", operation_id = "get_output", tag = "guests",
    params(OutputQuery, ("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 200, body = Output))
)]
pub(super) async fn output(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Query(query): Query<OutputQuery>,
) -> Result<Json<Output>, ApiError> {
    container::output(&app, &ctx, &project, &vm, &query)
        .await
        .map(Json)
}

/// Signal container
///
/// Sends a signal to the command of a running container.
#[utoipa::path(
    post, path = "/v1/projects/{project}/vms/{vm}/signal", operation_id = "signal_container", tag = "guests",
    params(("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    request_body = SignalRequest,
    responses((status = 204, description = "The signal was sent"))
)]
pub(super) async fn signal(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Json(request): Json<SignalRequest>,
) -> Result<StatusCode, ApiError> {
    container::signal(&app, &ctx, &project, &vm, request.signal).await?;
    Ok(StatusCode::NO_CONTENT)
}
