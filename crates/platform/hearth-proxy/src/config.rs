//! The configuration file of the API proxy.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// The configuration for `hearthd api --config FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Settings common to all processes.
    pub service: ServiceConfig,
    /// The proxy's certificate from the cluster's CA.
    pub tls: TlsConfig,
    /// The connection to Chainfire, whose members are the control-plane nodes. Without it, the proxy cannot
    /// tell clients about other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chainfire_client: Option<ClientConfig>,
    /// Settings of the proxy.
    pub api: Api,
}

/// The `[api]` table.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Api {
    /// Address of the HTTPS port. The port is the same on every node.
    pub listen: SocketAddr,
    /// The cluster's DNS name. `certificate` must be valid for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_name: Option<String>,
    /// The cluster's floating address, which this node holds in turn with the others. Needs `service.address` and Chainfire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_address: Option<IpAddr>,
    /// The URL that users reach the cluster at. Default: `public_name` with the port of `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// The operator's certificate chain (PEM). Reloaded when it changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<PathBuf>,
    /// The private key of `certificate` (PEM). Default: the key in the `certificate` file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// Reverse proxies whose `X-Forwarded-For` header is trusted.
    #[serde(default)]
    pub trusted_proxies: Vec<TrustedProxy>,
    /// A directory with a release's CLI archives and Terraform providers, which the web console offers to anyone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downloads_dir: Option<PathBuf>,
    /// The services to forward to. Paths that several services or none document go to the first one.
    pub backends: Vec<BackendConfig>,
}

/// An entry of `[[api.backends]]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackendConfig {
    /// The service's role. Its certificate must have the identity `service/NAME`.
    pub name: String,
    /// The address of the service's HTTPS port.
    pub address: SocketAddr,
}

/// A network in CIDR notation, or a single address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TrustedProxy(pub(crate) IpNet);

impl TryFrom<String> for TrustedProxy {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let address = || text.trim().parse::<IpAddr>().map(IpNet::from);
        let network = text.trim().parse().or_else(|_| address());
        network
            .map(Self)
            .map_err(|_| format!("`{text}` is not an IP address or a CIDR such as 10.0.0.0/24"))
    }
}

impl From<TrustedProxy> for String {
    fn from(proxy: TrustedProxy) -> Self {
        proxy.0.to_string()
    }
}
