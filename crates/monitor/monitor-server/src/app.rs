//! The state that handlers share.

use std::sync::Arc;

use axum::extract::FromRef;
use hearth_service::error::ApiError;
use iam_client::Authorizer;
use monitor_core::facts::ClusterFacts;
use monitor_core::{HealthReport, LivenessReport};
use tokio::sync::Mutex;

use crate::access::CredentialCache;
use crate::notifications::Notifier;
use crate::peers::Node;
use crate::shared_check::SharedCheck;

type Diagnosis = (ClusterFacts, HealthReport);

/// Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct App {
    pub(crate) node: Node,
    pub(crate) authorizer: Authorizer,
    pub(crate) credential_cache: Arc<CredentialCache>,
    pub(crate) notifier: Arc<Notifier>,
    health: Arc<SharedCheck<Diagnosis>>,
    liveness: Arc<SharedCheck<LivenessReport>>,
    /// Held while a support bundle is built in memory.
    pub(crate) bundle_lock: Arc<Mutex<()>>,
}

impl FromRef<App> for Authorizer {
    fn from_ref(app: &App) -> Self {
        app.authorizer.clone()
    }
}

impl App {
    pub(crate) fn new(node: Node, authorizer: Authorizer, notifier: Arc<Notifier>) -> Self {
        Self {
            node,
            authorizer,
            notifier,
            credential_cache: Arc::default(),
            health: Arc::default(),
            liveness: Arc::default(),
            bundle_lock: Arc::default(),
        }
    }

    /// Diagnoses the cluster.
    pub(crate) async fn health(&self) -> Result<Arc<Diagnosis>, ApiError> {
        let probe = self.node.probe()?;
        Ok(self.health.run(Box::pin(probe.health())).await)
    }

    /// Runs a liveness check. It is independent of `health`, so it also completes while a diagnosis waits for
    /// a hung process.
    pub(crate) async fn liveness(&self) -> Result<Arc<LivenessReport>, ApiError> {
        let probe = self.node.probe()?;
        Ok(self.liveness.run(Box::pin(probe.liveness())).await)
    }
}
