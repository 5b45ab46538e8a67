//! Converts and stores the host network status that agents report, including DHCP leases on bridged networks.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use hearth_types::Name;
use plasmavmc_client::agent::{BridgedLease, HostNetworkStatus};
use plasmavmc_core::nic::MacAddress;
use plasmavmc_store::network::bridge::MAX_NETWORKS;
use plasmavmc_store::records::{NodeBridge, NodeNetwork};
use plasmavmc_store::{Store, StoreError};

/// Strings from an agent are truncated to this many characters before they are stored.
const MAX_TEXT_CHARS: usize = 400;

/// A DHCP lease: the network number, the port's MAC address and the leased address.
type Lease = (u16, MacAddress, Ipv4Addr);

/// The leases that a session has already stored in Chainfire.
#[derive(Debug, Default)]
pub(super) struct StoredLeases(BTreeSet<Lease>);

fn truncate_non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| hearth_text::format::truncate(text, MAX_TEXT_CHARS))
}

pub(super) fn node_network(status: &HostNetworkStatus) -> NodeNetwork {
    let bridges = status.bridges.iter().take(MAX_NETWORKS).map(|bridge| NodeBridge {
        name: truncate_non_empty(&bridge.name).unwrap_or_default(),
        generation: bridge.generation,
        error: truncate_non_empty(&bridge.error),
    });
    NodeNetwork {
        address: parse_cidr(&status.address),
        public_key: truncate_non_empty(&status.public_key),
        wireguard_missing: truncate_non_empty(&status.wireguard_missing),
        encrypted: status.encrypted,
        overlay_error: truncate_non_empty(&status.overlay_error),
        bridges: bridges.collect(),
        // `differences` lists the deviations from the desired state that the agent cannot repair.
        has_drifted: !status.differences.is_empty(),
    }
}

/// Parses `ADDRESS/PREFIX_LENGTH`.
fn parse_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (address, prefix_length) = text.split_once('/')?;
    Some((address.parse().ok()?, prefix_length.parse().ok()?))
}

fn parse_lease(lease: &BridgedLease) -> Option<Lease> {
    Some((
        lease.network.try_into().ok()?,
        lease.mac.parse().ok()?,
        lease.address.parse().ok()?,
    ))
}

impl StoredLeases {
    /// Stores the leases that are not stored yet. The agent repeats all leases in every status, so a lease
    /// that cannot be stored now is retried with the next status.
    pub(super) async fn record(
        &mut self,
        store: &Store,
        node: &Name,
        status: &HostNetworkStatus,
    ) -> Result<(), StoreError> {
        let reported: BTreeSet<Lease> = status.leases.iter().filter_map(parse_lease).collect();
        self.0.retain(|lease| reported.contains(lease));
        for lease in reported {
            if self.0.contains(&lease) {
                continue;
            }
            let (network_number, mac, address) = lease;
            let is_stored = store
                .record_dhcp_lease(node, network_number, mac, address)
                .await?;
            if is_stored {
                self.0.insert(lease);
            }
        }
        Ok(())
    }
}
