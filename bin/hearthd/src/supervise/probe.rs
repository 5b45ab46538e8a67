//! Checks whether a supervised process is ready, and whether it is connected to the cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use hearth_node::plan::PlanEntry;
use hearth_service::config::TlsConfig;
use hearth_service::tls::Identity;
use monitor_probe::control;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Probe {
    identity: Identity,
}

impl Probe {
    pub(crate) fn new(tls: &TlsConfig) -> Result<Probe> {
        let identity = Identity::load(tls).context("cannot load the certificate for readiness probes")?;
        Ok(Probe { identity })
    }

    /// Sends a GET request. The supervisor runs for longer than a certificate is valid, so each request
    /// builds a new client, which picks up the current certificates.
    async fn get(&self, url: &str) -> reqwest::Result<reqwest::Response> {
        let http = hearth_service::http_client::direct_with_tls(&self.identity.client_config())
            .timeout(PROBE_TIMEOUT);
        http.build()?.get(url).send().await
    }

    /// Returns whether the process is connected to the cluster: the agent (which runs VMs) is registered, or
    /// the guard (the fencing agent) holds its lease. All other processes count as connected.
    ///
    /// Readiness does not imply this, because the agent and the guard must work during a control-plane
    /// outage.
    pub(crate) async fn is_connected(entry: &PlanEntry) -> bool {
        let socket = Path::new(entry.ready.trim_start_matches("unix:"));
        let role = entry.args.first().map(String::as_str);
        match role {
            Some("agent") => match control::is_registered(socket, PROBE_TIMEOUT).await {
                Ok(Some(is_registered)) => is_registered,
                // The agent is too old to report its registration.
                Ok(None) => true,
                Err(_) => false,
            },
            Some("guard") => control::holds_lease(socket, PROBE_TIMEOUT).await,
            _ => true,
        }
    }

    /// Probes `target`, a readiness target from the plan: a URL or `unix:PATH`.
    pub(crate) async fn is_ready(&self, target: &str) -> bool {
        if let Some(path) = target.strip_prefix("unix:") {
            return control::accepts(Path::new(path)).await;
        }
        match self.get(target).await {
            Ok(response) => response.status().is_success(),
            Err(_) => false,
        }
    }
}
