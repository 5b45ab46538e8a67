//! The configuration file of a gateway.

use std::net::SocketAddr;

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

/// `hearthd flaredb-gateway --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and logging.
    pub service: ServiceConfig,
    /// The gateway's certificate.
    pub tls: TlsConfig,
    /// Chainfire endpoints, for Aegis's policy and for idempotency records.
    pub chainfire_client: ClientConfig,
    /// Gateway settings.
    pub flaredb_gateway: Gateway,
}

/// `[flaredb_gateway]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Gateway {
    /// Address of the REST API (HTTPS).
    pub listen: SocketAddr,
    /// `host:port` of each placement driver.
    pub pd: Vec<String>,
    /// Public URL of Aegis: the issuer that tokens must name.
    pub aegis_url: String,
    /// The cluster's domain: the trust domain of certificates.
    pub domain: String,
}

impl Config {
    /// Returns the placement drivers' addresses as other hosts reach them: a loopback address is replaced by
    /// this node's address.
    pub(crate) fn public_pd(&self) -> Vec<String> {
        let to_public = |pd: &String| match (pd.parse::<SocketAddr>(), self.service.address) {
            (Ok(configured), Some(node_ip)) if configured.ip().is_loopback() => {
                SocketAddr::new(node_ip, configured.port()).to_string()
            }
            _ => pd.clone(),
        };
        self.flaredb_gateway.pd.iter().map(to_public).collect()
    }
}
