//! Settings of the overlay network, and the host network state that nodes report.

use std::net::IpAddr;

use plasmavmc_core::NetworkMode;
use serde::{Deserialize, Serialize};

use crate::records::{NodeRecord, Record, VERSION};
use crate::{Store, StoreError, Stored};

pub const OVERLAY: &str = "/plasmavmc/v1/hostnetworks/overlay";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlayRecord {
    pub version: u32,
    pub encrypted: bool,
    pub always_tunnel: bool,
}

impl Default for OverlayRecord {
    fn default() -> Self {
        Self {
            version: VERSION,
            encrypted: false,
            always_tunnel: false,
        }
    }
}

impl Record for OverlayRecord {}

/// A node's report of its host network. Agents that predate unicast tunnels send none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeNetwork {
    /// The node's cluster address and prefix length.
    pub address: Option<(IpAddr, u8)>,
    pub public_key: Option<String>,
    pub wireguard_missing: Option<String>,
    pub encrypted: bool,
    pub overlay_error: Option<String>,
    pub bridges: Vec<NodeBridge>,
    /// The kernel's network state differs from the desired state, and the agent cannot repair it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_drifted: bool,
}

/// The state of a bridged network on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBridge {
    pub name: String,
    pub generation: u64,
    pub error: Option<String>,
}

impl NodeRecord {
    /// Whether the node's guests can reach guests on other nodes.
    pub fn is_routed(&self) -> bool {
        self.network_mode == NetworkMode::Routed
    }
}

/// Returns the network part of an address, left-aligned in 128 bits, and its prefix length.
fn network_bits(subnet: (IpAddr, u8)) -> (u128, u8) {
    let (address, prefix) = subnet;
    let bits = match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    };
    (bits & !u128::MAX.checked_shr(prefix.into()).unwrap_or(0), prefix)
}

impl OverlayRecord {
    /// Whether the shared network is tunneled, given the reports of all routed nodes.
    pub fn tunnels_shared<'a>(self, nodes: impl Iterator<Item = Option<&'a NodeNetwork>>) -> bool {
        // An older agent reaches the shared network on the link only.
        let Some(nodes) = nodes.collect::<Option<Vec<_>>>() else {
            return self.encrypted;
        };
        let mut subnets = nodes.iter().filter_map(|node| node.address).map(network_bits);
        let first = subnets.next();
        self.encrypted || self.always_tunnel || subnets.any(|subnet| Some(subnet) != first)
    }
}

impl Store {
    pub async fn overlay(&self) -> Result<Stored<OverlayRecord>, StoreError> {
        Ok(self.get(OVERLAY).await?.unwrap_or(Stored {
            value: OverlayRecord::default(),
            revision: 0,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shared_network_is_tunneled_across_subnets_unless_an_agent_is_older() {
        let tunnels = |addresses: &[&str]| {
            let node = |address: &&str| {
                Some(NodeNetwork {
                    address: Some((address.parse().ok()?, 24)),
                    ..NodeNetwork::default()
                })
            };
            let nodes: Vec<Option<NodeNetwork>> = addresses.iter().map(node).collect();
            OverlayRecord::default().tunnels_shared(nodes.iter().map(Option::as_ref))
        };
        assert!(!tunnels(&["192.0.2.1", "192.0.2.200"]));
        assert!(tunnels(&["192.0.2.1", "192.0.2.200", "192.0.3.1"]));
        assert!(!tunnels(&["192.0.2.1", "192.0.3.1", "older"]));
    }
}
