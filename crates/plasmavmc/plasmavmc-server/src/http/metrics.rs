//! Handlers for the resource usage of VMs and nodes: history as JSON, and current values for Prometheus.

use std::num::NonZeroU16;

use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use hearth_api::{Json, Path, Query};
use hearth_service::error::ApiError;
use iam_client::OpContext;
use plasmavmc_client::metrics::MetricHistory;
use plasmavmc_vms::discovery::{self, GuestTarget};
use plasmavmc_vms::{App, metrics};
use serde::Deserialize;

const DEFAULT_SINCE_S: u64 = 3600;
const NODE_EXPORTER_PORT: u16 = 9100;

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct HistoryQuery {
    /// How many seconds to go back. Default: 3600.
    #[param(minimum = 1, maximum = 2592000)]
    since_s: Option<u64>,
}

/// Get VM metrics
///
/// Returns up to 720 points of CPU, memory, disk and network usage. The VM's node must be up.
#[utoipa::path(
    get, path = "/v1/projects/{project}/vms/{vm}/metrics", operation_id = "get_vm_metrics", tag = "metrics",
    params(HistoryQuery, ("project" = String, Path, description = "Name of the project"), ("vm" = String, Path, description = "Name of the VM")),
    responses((status = 200, body = MetricHistory))
)]
pub(super) async fn vm_history(
    ctx: OpContext,
    State(app): State<App>,
    Path((project, vm)): Path<(String, String)>,
    Query(query): Query<HistoryQuery>,
) -> Result<Json<MetricHistory>, ApiError> {
    let since_s = query.since_s.unwrap_or(DEFAULT_SINCE_S);
    metrics::vm_history(&app, &ctx, &project, &vm, since_s)
        .await
        .map(Json)
}

/// Get node metrics
///
/// Returns up to 720 points of CPU, memory, disk and network usage. The node must be up.
#[utoipa::path(
    get, path = "/v1/nodes/{node}/metrics", operation_id = "get_node_metrics", tag = "metrics",
    params(HistoryQuery, ("node" = String, Path, description = "Name of the node")),
    responses((status = 200, body = MetricHistory))
)]
pub(super) async fn node_history(
    ctx: OpContext,
    State(app): State<App>,
    Path(node): Path<String>,
    Query(query): Query<HistoryQuery>,
) -> Result<Json<MetricHistory>, ApiError> {
    let since_s = query.since_s.unwrap_or(DEFAULT_SINCE_S);
    metrics::node_history(&app, &ctx, &node, since_s).await.map(Json)
}

/// Scrape project metrics
///
/// Returns the current usage of the project's running VMs, for Prometheus.
#[utoipa::path(
    get, path = "/v1/projects/{project}/metrics", operation_id = "scrape_project_metrics", tag = "metrics",
    params(("project" = String, Path, description = "Name of the project")),
    responses((status = 200, description = "OpenMetrics text", content((String = "text/plain"), (String = "application/openmetrics-text"))))
)]
pub(super) async fn scrape_project(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let text = metrics::scrape_project(&app, &ctx, &project).await?;
    Ok(scrape_response(&headers, text))
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ScrapeQuery {
    /// Only this node and its VMs. Default: all nodes.
    node: Option<String>,
}

/// Scrape cluster metrics
///
/// Returns the current usage of the nodes and of the running VMs of all projects, for Prometheus.
#[utoipa::path(
    get, path = "/v1/metrics", operation_id = "scrape_cluster_metrics", tag = "metrics",
    params(ScrapeQuery),
    responses((status = 200, description = "OpenMetrics text", content((String = "text/plain"), (String = "application/openmetrics-text"))))
)]
pub(super) async fn scrape_cluster(
    ctx: OpContext,
    State(app): State<App>,
    Query(query): Query<ScrapeQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let text = metrics::scrape_cluster(&app, &ctx, query.node.as_deref()).await?;
    Ok(scrape_response(&headers, text))
}

#[derive(Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct DiscoveryQuery {
    /// The guests' port. Default: 9100, that of the node exporter.
    #[param(value_type = Option<u16>, minimum = 1, maximum = 65535)]
    port: Option<NonZeroU16>,
    /// Only the VMs whose labels match, such as `env=prod`.
    label_selector: Option<String>,
}

/// Discover guests
///
/// Returns the project's VMs that should be running, for Prometheus's HTTP service discovery.
#[utoipa::path(
    get, path = "/v1/projects/{project}/scrape-targets", operation_id = "discover_guests", tag = "metrics",
    params(DiscoveryQuery, ("project" = String, Path, description = "Name of the project")),
    responses((status = 200, description = "One target for each VM", body = Vec<GuestTarget>))
)]
pub(super) async fn discover_guests(
    ctx: OpContext,
    State(app): State<App>,
    Path(project): Path<String>,
    Query(query): Query<DiscoveryQuery>,
) -> Result<Json<Vec<GuestTarget>>, ApiError> {
    let port = query.port.map_or(NODE_EXPORTER_PORT, NonZeroU16::get);
    let selector = query.label_selector.as_deref();
    discovery::targets(&app, &ctx, &project, selector, port)
        .await
        .map(Json)
}

/// Builds the scrape response. The OpenMetrics content type is used only if the client accepts it explicitly,
/// as Prometheus does. Browsers and generated clients get the same text as `text/plain`.
fn scrape_response(headers: &HeaderMap, text: String) -> Response {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok());
    let content_type = if accept.is_some_and(|accept| accept.contains("application/openmetrics-text")) {
        "application/openmetrics-text; version=1.0.0; charset=utf-8"
    } else {
        "text/plain; charset=utf-8"
    };
    ([(header::CONTENT_TYPE, content_type)], text).into_response()
}
