//! REST client for the monitor: cluster health, logs, support bundles and notifications.
//!
//! This crate does not know how health is diagnosed or where logs are stored.
//!
//! Entry points: [`MonitorClient`].
//!
//! Invariants: fields may be added to the wire types, but are never removed.

pub mod notifications;
mod tolerance;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hearth_service::rest::{RestClient, RestError, Server, TokenRenewal};
use hearth_service::tls::anonymous_client_config;
pub use monitor_core::logs::{LogEntry, LogPage, LogQuery};
pub use monitor_core::{Finding, HealthReport, NodeHealth, NodeState, ProcessHealth, Severity};
use reqwest::Method;
pub use tolerance::TOLERANCE;

const MONITOR: Server = Server {
    name: "the monitor",
    hint: "`hearth doctor` on a node works without it",
};
/// The request timeout is long because the monitor waits for nodes that do not respond.
const TIMEOUT: Duration = Duration::from_secs(60);
const BUNDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// A client for one or more monitors.
#[derive(Clone, Debug)]
pub struct MonitorClient(RestClient);

impl MonitorClient {
    /// Creates a client for the comma-separated base `urls` that trusts the CAs in the file `ca`.
    ///
    /// # Errors
    /// Fails if the CA file cannot be used.
    pub fn new(urls: &str, ca: &Path, token: &str) -> Result<Self, RestError> {
        let rest = RestClient::new(MONITOR, urls, anonymous_client_config(ca)?, Some(token), TIMEOUT)?;
        Ok(Self(rest.with_tolerance(TOLERANCE)))
    }

    /// Returns a client that repeats a request once if `renewal` replaces its rejected token.
    #[must_use]
    pub fn with_token_renewal(mut self, renewal: Arc<dyn TokenRenewal>) -> Self {
        self.0 = self.0.with_token_renewal(renewal);
        self
    }

    /// Returns a copy of the client that sends this idempotency key with mutating requests.
    #[must_use]
    pub fn with_idempotency_key(&self, key: &str) -> Self {
        Self(self.0.with_idempotency_key(key))
    }

    /// Returns a client whose list methods ask for these filters and this order. They fail with
    /// `Unimplemented` if the server is too old to apply them.
    #[must_use]
    pub fn with_list_options(&self, options: hearth_types::ListOptions) -> Self {
        Self(self.0.with_list_options(options))
    }

    /// Runs the health checks on the whole cluster.
    pub async fn health(&self) -> Result<HealthReport, RestError> {
        self.0
            .json(self.0.request(Method::GET, "/v1/monitoring/health"))
            .await
    }

    /// Returns the newest log lines that match `query`.
    pub async fn logs(&self, query: &LogQuery) -> Result<LogPage, RestError> {
        let request = self.0.request(Method::GET, "/v1/monitoring/logs");
        self.0.json(request.query(query)).await
    }

    /// Downloads a support bundle as a `.tar.gz` file.
    pub async fn support_bundle(&self) -> Result<Vec<u8>, RestError> {
        let request = self.0.request(Method::GET, "/v1/monitoring/support-bundle");
        self.0.body(request.timeout(BUNDLE_TIMEOUT)).await
    }
}
