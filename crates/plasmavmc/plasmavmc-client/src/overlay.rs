//! The overlay, which carries guests' traffic between nodes: wire types and client calls.

use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rest::{ClientError, PlasmaClient};

/// The tunnels between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Overlay {
    /// Whether guest traffic between nodes must use WireGuard. Traffic that cannot be encrypted is dropped.
    pub encrypted: bool,
    /// Whether the shared network is tunneled even if all nodes are in one subnet.
    pub always_tunnel: bool,
    /// Whether the shared network is tunneled now.
    pub shared_network_tunneled: bool,
    /// The nodes that run VMs.
    pub nodes: Vec<OverlayNode>,
}

/// One node's end of the tunnels.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct OverlayNode {
    /// Name of the node.
    pub node: String,
    /// The node's cluster address with its prefix length; absent in a single-node installation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// `multicast` (an older agent), `unicast`, `wireguard`, or `blocked` if encryption is on and the node does not encrypt.
    pub transport: String,
    /// The node's WireGuard public key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// The reason why the node cannot encrypt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cannot_encrypt: Option<String>,
    /// The error from setting up the node's tunnels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Changes to the overlay's settings. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OverlayUpdate {
    /// Encrypt with WireGuard. Refused unless every node supports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// Tunnel the shared network even if all nodes are in one subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub always_tunnel: Option<bool>,
}

impl PlasmaClient {
    /// Gets the overlay's settings and its state on each node.
    pub async fn get_overlay(&self) -> Result<Overlay, ClientError> {
        let request = self.rest.request(Method::GET, "/v1/overlay");
        self.call("reading the overlay", request).await
    }

    /// Updates the overlay's settings.
    pub async fn update_overlay(&self, update: &OverlayUpdate) -> Result<Overlay, ClientError> {
        let request = self.rest.request(Method::PATCH, "/v1/overlay");
        self.mutate("updating the overlay", request.json(update)).await
    }
}
