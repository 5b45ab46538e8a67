//! The configuration file of the monitor.

use std::net::SocketAddr;
use std::path::PathBuf;

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use serde::{Deserialize, Serialize};

/// The configuration file of `hearthd monitor --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Process name, data directory and logging.
    pub service: ServiceConfig,
    /// The process's certificate.
    pub tls: TlsConfig,
    /// The connection to Chainfire.
    pub chainfire_client: ClientConfig,
    /// The monitor's own settings.
    pub monitor: Monitor,
}

/// The `[monitor]` table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Monitor {
    /// Listen address. The same port is also bound on `service.address`.
    pub listen: SocketAddr,
    /// The data directory of the node to monitor.
    pub node_dir: PathBuf,
    /// The cluster's domain.
    pub domain: String,
    /// Aegis's public URL, the issuer of access tokens.
    pub aegis_url: String,
}
