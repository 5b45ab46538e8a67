//! The configuration file of `hearthd kindling`.

use std::net::SocketAddr;
use std::path::PathBuf;

use chainfire_client::ClientConfig;
use hearth_service::config::{ServiceConfig, TlsConfig};
use hearth_types::Name;
use serde::{Deserialize, Serialize};

/// The configuration of a Kindling server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Settings common to all servers. `address` is required: other machines use it to reach this one.
    pub service: ServiceConfig,
    /// Certificate files.
    pub tls: TlsConfig,
    /// The connection to Chainfire.
    pub chainfire_client: ClientConfig,
    /// Settings specific to Kindling.
    pub kindling: Kindling,
}

/// The `[kindling]` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kindling {
    /// Name of this node.
    pub node: Name,
    /// Listen address. The same port is also bound on `service.address`.
    pub listen: SocketAddr,
    /// The cluster's domain.
    pub domain: String,
    /// Aegis's public URL, the issuer of access tokens.
    pub aegis_url: String,
    /// URL of the Aegis on this machine, which signs certificates.
    pub sign_at: String,
    /// Aegis's encryption key, which is handed to the Aegis of each new control-plane node.
    pub seal_key_file: PathBuf,
    /// FlashDNS's encryption key, which is handed to the FlashDNS of each new control-plane node.
    pub dns_seal_key_file: PathBuf,
    /// The node's data directory. Nodes that join inherit the cluster-wide settings of the node spec there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_dir: Option<PathBuf>,
    /// Network boot (PXE) of bare-metal machines. Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netboot: Option<Netboot>,
}

/// The `[kindling.netboot]` table. `hearth metal publish` writes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Netboot {
    /// Listen address. It serves plain HTTP, because firmware supports nothing else.
    pub listen: SocketAddr,
    /// Directory with the kernel, the initramfs, the system and their signed manifest.
    pub artifacts: PathBuf,
    /// Public key that the manifest is signed with.
    pub key: String,
    /// Extra kernel arguments for the installer and the installed system.
    #[serde(default)]
    pub kernel_args: String,
}
