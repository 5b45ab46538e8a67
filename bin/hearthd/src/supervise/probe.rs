//! Readiness probes.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use hearth_service::config::TlsConfig;
use hearth_service::tls::Identity;
use monitor_probe::control;

const LIMIT: Duration = Duration::from_secs(2);

pub(crate) struct Probe {
    identity: Identity,
}

impl Probe {
    pub(crate) fn new(tls: &TlsConfig) -> Result<Probe> {
        let identity = Identity::load(tls).context("cannot load the certificate for readiness probes")?;
        Ok(Probe { identity })
    }

    /// With the certificates of now: a supervisor outlives them.
    async fn get(&self, url: &str) -> reqwest::Result<reqwest::Response> {
        let mut config = rustls::ClientConfig::clone(&self.identity.client_config());
        config.alpn_protocols.clear();
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(config)
            .no_proxy()
            .timeout(LIMIT);
        http.build()?.get(url).send().await
    }

    /// Whether the agent behind this readiness target has registered its node. An older agent does not say, and counts as registered.
    pub(crate) async fn is_registered(target: &str) -> bool {
        let socket = Path::new(target.trim_start_matches("unix:"));
        matches!(control::is_registered(socket, LIMIT).await, Ok(None | Some(true)))
    }

    /// `target` as in the plan.
    pub(crate) async fn is_ready(&self, target: &str) -> bool {
        if let Some(path) = target.strip_prefix("unix:") {
            return control::accepts(Path::new(path)).await;
        }
        match self.get(target).await {
            Ok(answer) => answer.status().is_success(),
            Err(_) => false,
        }
    }
}
