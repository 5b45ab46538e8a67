//! Settings of the overlay network, and the host network state that nodes report.
//!
//! The overlay carries guest traffic between nodes through tunnels. The shared network, which VMs join by
//! default, needs no tunnel while all nodes are in one subnet.

use std::collections::BTreeSet;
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
    // The shift overflows for a prefix of 128, which leaves no host bits.
    let host_mask = u128::MAX.checked_shr(prefix.into()).unwrap_or(0);
    (bits & !host_mask, prefix)
}

impl OverlayRecord {
    /// Whether the shared network is tunneled. `nodes` has the report of each node that routes guest traffic,
    /// or `None` for a node whose agent is too old to send a report.
    pub fn tunnels_shared<'a>(self, nodes: impl Iterator<Item = Option<&'a NodeNetwork>>) -> bool {
        // An older agent cannot tunnel the shared network. While there is such an agent, the network is
        // tunneled only if encryption requires it.
        let Some(nodes) = nodes.collect::<Option<Vec<_>>>() else {
            return self.encrypted;
        };
        let subnets: BTreeSet<_> = nodes
            .iter()
            .filter_map(|node| node.address)
            .map(network_bits)
            .collect();
        self.encrypted || self.always_tunnel || subnets.len() > 1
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

    const OLDER_AGENT: Option<NodeNetwork> = None;

    /// Returns the report of a node that has `address` in a /24 subnet.
    fn node_at(address: &str) -> NodeNetwork {
        NodeNetwork {
            address: Some((address.parse().unwrap(), 24)),
            ..NodeNetwork::default()
        }
    }

    #[test]
    fn the_shared_network_is_tunneled_across_subnets_unless_an_agent_is_older() {
        let tunnels = |nodes: &[Option<NodeNetwork>]| {
            OverlayRecord::default().tunnels_shared(nodes.iter().map(Option::as_ref))
        };
        let node = Some(node_at("192.0.2.1"));
        let same_subnet = Some(node_at("192.0.2.200"));
        let other_subnet = Some(node_at("192.0.3.1"));
        assert!(!tunnels(&[node.clone(), same_subnet.clone()]));
        assert!(tunnels(&[node.clone(), same_subnet, other_subnet.clone()]));
        assert!(!tunnels(&[node, other_subnet, OLDER_AGENT]));
    }
}
