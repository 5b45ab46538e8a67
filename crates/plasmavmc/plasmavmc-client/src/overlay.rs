//! The overlay, which carries guests' traffic between nodes: wire types and client calls.

use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rest::{ClientError, PlasmaClient};

/// The tunnels between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Overlay {
    /// Guests' traffic between nodes goes through WireGuard or is dropped.
    pub encrypted: bool,
    /// The shared network is tunneled even if all nodes are in one subnet.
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
    /// Its cluster address with the prefix length; absent on a single machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// `multicast` (an older agent), `unicast`, `wireguard`, or `blocked` if encryption is on and the node does not encrypt.
    pub transport: String,
    /// Its WireGuard public key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// Why it cannot encrypt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cannot_encrypt: Option<String>,
    /// Why its tunnels could not be set up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A change of the overlay's settings. Absent fields stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OverlayUpdate {
    /// Encrypt with WireGuard. Refused unless every node can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// Tunnel the shared network even if all nodes are in one subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub always_tunnel: Option<bool>,
}

impl PlasmaClient {
    /// The overlay's settings, and its state on each node.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_overlay(&self) -> Result<Overlay, ClientError> {
        let request = self.rest.request(Method::GET, "/v1/overlay");
        self.call("reading the overlay", request).await
    }

    /// Changes the overlay's settings.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn update_overlay(&self, update: &OverlayUpdate) -> Result<Overlay, ClientError> {
        let request = self.rest.request(Method::PATCH, "/v1/overlay");
        self.change("updating the overlay", request.json(update)).await
    }
}
