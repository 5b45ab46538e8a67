//! Handler for `/v1/projects/{project}/network-trace`.

use axum::extract::State;
use hearth_api::{Json, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::trace::{Trace, TraceRequest};
use plasmavmc_networks::trace;
use plasmavmc_vms::App;

/// Trace packet
///
/// Says which security group rule or missing route allows or drops the first packet of a connection. No packet is sent, and
/// nothing of other projects is considered.
#[utoipa::path(
    get, path = "/v1/projects/{project}/network-trace", operation_id = "trace_packet", tag = "networks",
    params(("project" = String, Path, description = "Name of the project"), TraceRequest),
    responses((status = 200, body = Trace))
)]
pub(super) async fn get(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    Query(request): Query<TraceRequest>,
) -> Result<Json<Trace>, ApiError> {
    trace::trace(&app, &ctx, &project, &request).await.map(Json)
}
