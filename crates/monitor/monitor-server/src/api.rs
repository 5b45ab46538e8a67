//! The REST API.

use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use hearth_api::routes;
use hearth_api::{Api, Json, Path, Query, TimeUnit};
use hearth_service::error::{ApiError, ErrorKind};
use iam_client::{OpContext, ResourceRef};
use monitor_core::logs::{LogPage, LogQuery, MAX_LINES, MAX_SINCE_MS};
use monitor_core::{HealthReport, LivenessReport, exposition};
use utoipa_axum::router::OpenApiRouter;

use crate::access::HealthReader;
use crate::app::App;
use crate::notifications;
use crate::peers::api_error;
use crate::targets::{self, ScrapeTargetGroup};

pub(crate) fn api() -> Api<App> {
    let routes = OpenApiRouter::new()
        .routes(routes!(get_cluster_health))
        .routes(routes!(get_cluster_liveness))
        .routes(routes!(list_scrape_targets))
        .routes(routes!(scrape_health_metrics))
        .routes(routes!(scrape_process_metrics))
        .routes(routes!(list_log_entries))
        .routes(routes!(get_support_bundle))
        .merge(notifications::target_api::router())
        .merge(notifications::silence_api::router());
    Api::new(
        "Monitor",
        "The cluster's health, metrics, logs and notifications.",
        routes,
    )
    // Every operation may use Chainfire's reserved space, so that it still works when Chainfire is nearly
    // full.
    .essential(&["/"])
    .timestamp("delivered_ms", TimeUnit::Milliseconds, "delivered_at")
    .timestamp("ends_ms", TimeUnit::Milliseconds, "ends_at")
    .timestamp("checked_ms", TimeUnit::Milliseconds, "checked_at")
}

/// Returns the OpenAPI document that is committed as `openapi/monitor.json`.
#[must_use]
pub fn openapi_json() -> String {
    api().into_document_text()
}

/// Get cluster health
///
/// Checks every machine and returns the problems, each with its cause and fix. The status is 200 also if the cluster is
/// unhealthy.
#[utoipa::path(get, path = "/v1/monitoring/health", tag = "monitoring", responses((status = 200, body = HealthReport)))]
async fn get_cluster_health(_: HealthReader, State(app): State<App>) -> Result<Json<HealthReport>, ApiError> {
    let (_, report) = &*app.health().await?;
    Ok(Json(report.clone()))
}

/// Get cluster liveness
///
/// Lists the machines and processes that do not respond within about two seconds. The health report has the causes, but
/// waits much longer for them.
#[utoipa::path(get, path = "/v1/monitoring/liveness", tag = "monitoring", responses((status = 200, body = LivenessReport)))]
async fn get_cluster_liveness(
    _: HealthReader,
    State(app): State<App>,
) -> Result<Json<LivenessReport>, ApiError> {
    Ok(Json(app.liveness().await?.as_ref().clone()))
}

/// List scrape targets
///
/// Returns every process of the cluster, including those that are down, in the format of Prometheus's `http_sd_configs`.
#[utoipa::path(get, path = "/v1/monitoring/targets", tag = "monitoring",
    responses((status = 200, body = Vec<ScrapeTargetGroup>)))]
async fn list_scrape_targets(
    _: HealthReader,
    State(app): State<App>,
) -> Result<Json<Vec<ScrapeTargetGroup>>, ApiError> {
    Ok(Json(targets::scrape_targets(&app.node.probe()?).await))
}

/// Scrape health metrics
///
/// Returns the findings, certificate expiry, free disk space and clock offsets of all machines, for Prometheus.
#[utoipa::path(get, path = "/v1/monitoring/metrics", tag = "monitoring",
    responses((status = 200, description = "OpenMetrics text", content((String = "text/plain"), (String = "application/openmetrics-text")))))]
async fn scrape_health_metrics(
    _: HealthReader,
    State(app): State<App>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (facts, report) = &*app.health().await?;
    Ok(metrics_response(
        &headers,
        exposition::cluster_metrics(facts, report),
    ))
}

/// Scrape process metrics
///
/// Returns the metrics of one process on any machine, for Prometheus.
#[utoipa::path(get, path = "/v1/monitoring/nodes/{node}/processes/{process}/metrics", tag = "monitoring",
    params(("node" = String, Path, description = "Name of the node"), ("process" = String, Path, description = "Name of the process")),
    responses((status = 200, description = "OpenMetrics text", content((String = "text/plain"), (String = "application/openmetrics-text"))),
        (status = 404, description = "No such node or process"), (status = 503, description = "The process does not respond")))]
async fn scrape_process_metrics(
    _: HealthReader,
    State(app): State<App>,
    Path((node, process)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let text = app
        .node
        .probe()?
        .metrics(&node, &process)
        .await
        .map_err(api_error)?;
    Ok(metrics_response(&headers, text))
}

/// List log entries
///
/// Returns the newest matching lines of the logs of Hearth's processes, merged by time.
#[utoipa::path(get, path = "/v1/monitoring/logs", tag = "monitoring", params(LogQuery),
    responses((status = 200, body = LogPage), (status = 404, description = "No such node or process")))]
async fn list_log_entries(
    ctx: OpContext,
    State(app): State<App>,
    Query(query): Query<LogQuery>,
) -> Result<Json<LogPage>, ApiError> {
    ctx.check("cluster.log.read", &ResourceRef::Root)?;
    let invalid = |message: String| Err(ApiError::new(ErrorKind::InvalidArgument, message));
    if query.lines.is_some_and(|lines| !(1..=MAX_LINES).contains(&lines)) {
        return invalid(format!("`lines` must be between 1 and {MAX_LINES}"));
    }
    if query.since_ms.is_some_and(|since| since > MAX_SINCE_MS) {
        return invalid("`since_ms` is after the year 9999".to_owned());
    }
    let probe = app.node.probe()?;
    let page = probe.logs(&query).await.map_err(api_error)?;
    Ok(Json(page))
}

/// Get support bundle
///
/// Returns a `.tar.gz` file with the health, settings, recent logs and metrics of all machines, without secrets.
#[utoipa::path(get, path = "/v1/monitoring/support-bundle", tag = "monitoring",
    responses((status = 200, description = "A gzip-compressed tar archive", content_type = "application/octet-stream", body = inline(Archive))))]
async fn get_support_bundle(ctx: OpContext, State(app): State<App>) -> Result<Response, ApiError> {
    ctx.check("cluster.log.read", &ResourceRef::Root)?;
    let _bundle_guard = app.bundle_lock.lock().await;
    let bytes = Box::pin(app.node.probe()?.support_bundle()).await;
    let archive = Archive(bytes.map_err(|error| ApiError::internal("building the support bundle", error))?);
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (
            header::CONTENT_DISPOSITION,
            "attachment; filename=\"hearth-support.tar.gz\"",
        ),
    ];
    Ok((headers, archive.0).into_response())
}

// This type exists so that the OpenAPI document describes the response body as binary.
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
struct Archive(Vec<u8>);

/// Builds a metrics response. Prometheus requests the OpenMetrics content type explicitly. Browsers and
/// generated clients do not know that type, so they get plain text.
fn metrics_response(request_headers: &HeaderMap, text: String) -> Response {
    let accept = request_headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok());
    let content_type = if accept.is_some_and(|accept| accept.contains("application/openmetrics-text")) {
        "application/openmetrics-text; version=1.0.0; charset=utf-8"
    } else {
        "text/plain; charset=utf-8"
    };
    ([(header::CONTENT_TYPE, content_type)], text).into_response()
}

#[cfg(test)]
mod tests {
    /// `UPDATE_EXPECT=1` rewrites the document.
    #[test]
    fn the_committed_document_is_current() {
        let text = super::openapi_json();
        assert_eq!(hearth_api::lint(&serde_json::from_str(&text).unwrap()), [""; 0]);
        expect_test::expect_file!["../../../../openapi/monitor.json"].assert_eq(&text);
    }
}
