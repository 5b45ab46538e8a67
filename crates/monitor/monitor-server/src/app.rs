//! The state that handlers share.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::FromRef;
use hearth_service::error::ApiError;
use iam_client::Authorizer;
use monitor_core::HealthReport;
use monitor_core::facts::ClusterFacts;
use tokio::sync::Mutex;

use crate::access::Accepted;
use crate::peers::Node;

type Checked = Arc<(ClusterFacts, HealthReport)>;

/// Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct App {
    pub(crate) node: Node,
    pub(crate) authorizer: Authorizer,
    pub(crate) accepted: Arc<Accepted>,
    /// The last check and when it ended. Held during a check, so that concurrent requests share one.
    last: Arc<Mutex<Option<(Instant, Checked)>>>,
    /// Held while a support bundle is built in memory.
    pub(crate) bundling: Arc<Mutex<()>>,
}

impl FromRef<App> for Authorizer {
    fn from_ref(app: &App) -> Self {
        app.authorizer.clone()
    }
}

impl App {
    pub(crate) fn new(node: Node, authorizer: Authorizer) -> Self {
        Self {
            node,
            authorizer,
            accepted: Arc::default(),
            last: Arc::default(),
            bundling: Arc::default(),
        }
    }

    /// The result of a check that ends after this call began.
    pub(crate) async fn health(&self) -> Result<Checked, ApiError> {
        let asked = Instant::now();
        let mut last = self.last.lock().await;
        if let Some((_, checked)) = last.as_ref().filter(|(ended, _)| *ended >= asked) {
            return Ok(checked.clone());
        }
        let checked = Arc::new(Box::pin(self.node.probe()?.health()).await);
        *last = Some((Instant::now(), checked.clone()));
        Ok(checked)
    }
}
