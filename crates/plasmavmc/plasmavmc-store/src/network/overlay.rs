//! Settings of the overlay network, and the host network state that nodes report.
//!
//! The overlay carries guest traffic between nodes through tunnels. The shared network, which VMs join by
//! default, needs no tunnel while all nodes are in one subnet.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, VERSION};
use crate::records::NodeNetwork;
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

/// Returns the network part of an address, left-aligned in 128 bits, and its prefix length.
fn network_bits(subnet: (IpAddr, u8)) -> (u128, u8) {
    let (address, prefix) = subnet;
    let bits = match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << (u128::BITS - u32::BITS),
        IpAddr::V6(address) => address.to_bits(),
    };
    let host_mask = u128::MAX.checked_shr(prefix.into()).unwrap_or(0);
    (bits & !host_mask, prefix)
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
        Ok(self
            .get(OVERLAY)
            .await?
            .unwrap_or(Stored::absent(OverlayRecord::default())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shared_network_is_tunneled_across_subnets_unless_an_agent_is_older() {
        // A text that is not an address stands for an older agent, which reports no network.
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
