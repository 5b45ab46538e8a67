//! The REST client of the monitor: the cluster's health, its logs, support bundles and notifications.
//!
//! What it does not know: how health is diagnosed, or where logs are kept.
//!
//! Entry points: [`MonitorClient`].
//!
//! Invariants: the wire types only gain fields.

pub mod notifications;
mod tolerance;

use std::path::Path;
use std::time::Duration;

use hearth_service::rest::{RestClient, RestError, Server};
use hearth_service::tls::anonymous_client_config;
pub use monitor_core::logs::{LogEntry, LogPage, LogQuery};
pub use monitor_core::{Finding, HealthReport, NodeHealth, NodeState, ProcessHealth, Severity};
use reqwest::Method;
pub use tolerance::TOLERANCE;

const MONITOR: Server = Server {
    name: "the monitor",
    hint: "`hearth doctor` on a node works without it",
};
/// The monitor waits for nodes that do not respond.
const TIMEOUT: Duration = Duration::from_secs(60);
const BUNDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// A client of one or more monitors.
#[derive(Clone, Debug)]
pub struct MonitorClient(RestClient);

impl MonitorClient {
    /// A client of these comma-separated base URLs, which trusts the CAs in the file `ca`.
    ///
    /// # Errors
    /// When the CA file cannot be used.
    pub fn new(urls: &str, ca: &Path, token: &str) -> Result<Self, RestError> {
        let rest = RestClient::new(MONITOR, urls, anonymous_client_config(ca)?, Some(token), TIMEOUT)?;
        Ok(Self(rest.with_tolerance(TOLERANCE)))
    }

    /// The same client, whose changes carry this idempotency key.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self(self.0.with_idempotency_key(key))
    }

    /// Checks the whole cluster.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn health(&self) -> Result<HealthReport, RestError> {
        self.0
            .json(self.0.request(Method::GET, "/v1/monitoring/health"))
            .await
    }

    /// The newest log lines that match.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn logs(&self, query: &LogQuery) -> Result<LogPage, RestError> {
        let request = self.0.request(Method::GET, "/v1/monitoring/logs");
        self.0.json(request.query(query)).await
    }

    /// A support bundle, as a `.tar.gz` file.
    ///
    /// # Errors
    /// [`RestError`].
    pub async fn support_bundle(&self) -> Result<Vec<u8>, RestError> {
        let request = self.0.request(Method::GET, "/v1/monitoring/support-bundle");
        self.0.body(request.timeout(BUNDLE_TIMEOUT)).await
    }
}
