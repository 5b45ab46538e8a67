//! The internal routes that a node serves to the monitors of the control plane.

use std::collections::BTreeMap;
use std::path::PathBuf;

use axum::Router;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::routing::get;
use hearth_api::{Json, Path, Query};
use hearth_service::error::{ApiError, ErrorKind};
use hearth_service::health::{self, Health};
use hearth_service::tls::{Identity, PeerIdentity};
use monitor_core::LivenessReport;
use monitor_core::facts::NodeFacts;
use monitor_core::logs::{LogPage, LogQuery};
use monitor_probe::{Http, Probe, ProbeError, paths};

const MONITOR_IDENTITY: &str = "service/monitor";

/// The node that this process monitors. Clones share the connection pool.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    data_dir: PathBuf,
    http: Http,
}

impl Node {
    pub(crate) fn new(data_dir: PathBuf, identity: &Identity) -> Self {
        Self {
            data_dir,
            http: Http::new(identity.clone()),
        }
    }

    /// Creates a probe. The node spec is read on each call, so that changes take effect without a restart.
    pub(crate) fn probe(&self) -> Result<Probe, ApiError> {
        Probe::with_http(&self.data_dir, self.http.clone())
            .map_err(|error| ApiError::internal("reading the node spec", error))
    }
}

pub(crate) fn api_error(error: ProbeError) -> ApiError {
    let kind = match error {
        ProbeError::UnknownNode(_) | ProbeError::UnknownProcess(_) => ErrorKind::NotFound,
        ProbeError::Unavailable(..) => ErrorKind::Unavailable,
    };
    ApiError::new(kind, error.to_string())
}

/// Extractor that requires a monitor's client certificate and provides a probe.
pub(crate) struct MonitorRequest(Probe);

impl FromRequestParts<Node> for MonitorRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, node: &Node) -> Result<Self, ApiError> {
        match parts.extensions.get::<PeerIdentity>() {
            Some(peer) if peer.path == MONITOR_IDENTITY => node.probe().map(Self),
            _ => Err(ApiError::new(
                ErrorKind::PermissionDenied,
                "this route requires a monitor's certificate",
            )),
        }
    }
}

/// Builds the router for the internal routes and the standard health endpoints.
pub(crate) fn router(node: Node, name: &str) -> Router {
    let health = Health::new(name);
    health.set_ready();
    Router::new()
        .route(paths::FACTS, get(facts))
        .route(paths::LIVENESS, get(liveness))
        .route(paths::LOGS, get(logs))
        .route(paths::FILES, get(files))
        .route(&format!("{}{{process}}", paths::METRICS), get(metrics))
        .with_state(node)
        .merge(health::router(health))
}

async fn facts(MonitorRequest(probe): MonitorRequest) -> Json<NodeFacts> {
    Json(probe.node_facts().await)
}

async fn liveness(MonitorRequest(probe): MonitorRequest) -> Json<LivenessReport> {
    Json(probe.local_liveness().await)
}

async fn logs(MonitorRequest(probe): MonitorRequest, Query(query): Query<LogQuery>) -> Json<LogPage> {
    Json(probe.local_logs(&query).await)
}

async fn files(MonitorRequest(probe): MonitorRequest) -> Json<BTreeMap<String, String>> {
    Json(probe.bundle_files().await)
}

async fn metrics(
    MonitorRequest(probe): MonitorRequest,
    Path(process): Path<String>,
) -> Result<String, ApiError> {
    let node = probe.layout().spec.name.as_str();
    probe.metrics(node, &process).await.map_err(api_error)
}
