//! The configuration file of a gateway.

use std::net::SocketAddr;

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

/// `hearthd flaredb-gateway --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The process.
    pub service: ServiceConfig,
    /// Its certificate.
    pub tls: TlsConfig,
    /// Where it follows Aegis's policy.
    pub chainfire_client: ClientConfig,
    /// The gateway.
    pub flaredb_gateway: Gateway,
}

/// `[flaredb_gateway]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Gateway {
    /// Where it serves HTTPS.
    pub listen: SocketAddr,
    /// `host:port` of each placement driver.
    pub pd: Vec<String>,
    /// The issuer of the tokens that it takes.
    pub aegis_url: String,
    /// The cluster's domain: the trust domain of certificates.
    pub domain: String,
}

impl Config {
    /// The placement drivers as other machines reach them.
    pub(crate) fn public_pd(&self) -> Vec<String> {
        let public = |pd: &String| match (pd.parse::<SocketAddr>(), self.service.address) {
            (Ok(own), Some(outside)) if own.ip().is_loopback() => {
                SocketAddr::new(outside, own.port()).to_string()
            }
            _ => pd.clone(),
        };
        self.flaredb_gateway.pd.iter().map(public).collect()
    }
}
