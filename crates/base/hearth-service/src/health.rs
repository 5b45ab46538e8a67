//! Liveness, readiness, metrics and version over HTTP, and the gRPC health service.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use http::{StatusCode, header};
use prometheus_client::registry::Registry;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use crate::tasks::{Kind, Tasks};

/// A server's readiness and metrics. Clones share the state.
#[derive(Clone, Debug)]
pub struct Health(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    service: String,
    /// The reason why the server is not ready, or `None` if it is ready.
    not_ready_reason: Mutex<Option<String>>,
    registry: Mutex<Registry>,
}

impl Health {
    /// Creates the state of a server that is starting and not ready yet.
    #[must_use]
    pub fn new(service: &str) -> Self {
        Self(Arc::new(Shared {
            service: service.to_owned(),
            not_ready_reason: Mutex::new(Some("starting".to_owned())),
            registry: Mutex::new(Registry::default()),
        }))
    }

    fn lock_reason(&self) -> MutexGuard<'_, Option<String>> {
        self.0
            .not_ready_reason
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the server as ready.
    pub fn set_ready(&self) {
        *self.lock_reason() = None;
    }

    /// Marks the server as not ready.
    pub fn set_not_ready(&self, reason: impl Into<String>) {
        *self.lock_reason() = Some(reason.into());
    }

    /// Returns the reason why the server is not ready, or `None` if it is ready.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        self.lock_reason().clone()
    }

    /// Registers metrics.
    pub fn register(&self, add: impl FnOnce(&mut Registry)) {
        add(&mut self.0.registry.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Returns the metrics in the OpenMetrics text format.
    #[must_use]
    pub fn metrics(&self) -> String {
        let mut text = String::new();
        let registry = self.0.registry.lock().unwrap_or_else(PoisonError::into_inner);
        // Writing to a `String` cannot fail. If a collector fails, the output is only truncated.
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        text
    }
}

/// Serves `/livez` (liveness), `/readyz` and `/health` (readiness; 503 with the reason if not ready),
/// `/metrics` (OpenMetrics text) and `/version` (JSON).
pub fn router(health: Health) -> Router {
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/health", get(readyz))
        .route("/metrics", get(metrics))
        .route("/version", get(version))
        .with_state(health)
}

/// Serves only `/metrics`, for a server that implements the other probes itself.
pub fn metrics_router(health: Health) -> Router {
    Router::new().route("/metrics", get(metrics)).with_state(health)
}

/// The response header of the API proxy's `/readyz`. It holds a comma-separated list of the services that are
/// not ready, plus `quorum` if Chainfire has no quorum.
pub const WAITING_FOR: &str = "hearth-waiting-for";

/// The endpoint at which a storage process reports its disk's sync latency, in milliseconds, to the monitor.
pub const SYNC_LATENCY_PATH: &str = "/internal/sync-latency";

/// Serves [`SYNC_LATENCY_PATH`].
pub fn sync_latency_router(
    latency: impl Fn() -> std::time::Duration + Clone + Send + Sync + 'static,
) -> Router {
    Router::new().route(
        SYNC_LATENCY_PATH,
        get(move || std::future::ready(latency().as_millis().to_string())),
    )
}

/// Returns the `grpc.health.v1.Health` service, for the whole server (the empty name) and for `service`. It
/// reports SERVING until the task group stops. Watchers then get NOT_SERVING, and their streams end so that
/// they do not delay shutdown.
#[crate::boxed]
pub async fn grpc(service: &'static str, tasks: &Tasks) -> HealthServer<HealthService> {
    let names = ["", service];
    let mut reporter = HealthReporter::new();
    for name in names {
        reporter.set_service_status(name, ServingStatus::Serving).await;
    }
    let server = HealthServer::new(HealthService::from_health_reporter(reporter.clone()));
    let stop = tasks.clone();
    tasks.spawn("grpc health", Kind::Background, async move {
        stop.stopping().await;
        for name in names {
            // Notify the watchers, end their streams by clearing the status, and then restore it for later
            // checks.
            reporter.set_service_status(name, ServingStatus::NotServing).await;
            reporter.clear_service_status(name).await;
            reporter.set_service_status(name, ServingStatus::NotServing).await;
        }
        Ok(())
    });
    server
}

async fn readyz(State(health): State<Health>) -> (StatusCode, String) {
    match health.reason() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

async fn metrics(State(health): State<Health>) -> ([(header::HeaderName, &'static str); 1], String) {
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(header::CONTENT_TYPE, content_type)], health.metrics())
}

async fn version(State(health): State<Health>) -> axum::Json<serde_json::Value> {
    axum::Json(serde_json::json!({ "service": health.0.service, "version": crate::version() }))
}
