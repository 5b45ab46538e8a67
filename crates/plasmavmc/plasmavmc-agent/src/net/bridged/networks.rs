//! The bridged networks of this node: validates what the control plane sends, and prepares the host for each.
//!
//! A network uses either an existing bridge of the host, or an uplink: an interface that the agent moves,
//! with its addresses, into a bridge of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hearth_service::tasks::chain;
use plasmavmc_client::agent::{BridgeStatus, BridgedNetwork};
use plasmavmc_core::bridge::{InterfaceName, VLAN_RANGE};
use plasmavmc_core::bridged_port::Grants;
use plasmavmc_core::nic::MacAddress;

use super::uplink::{Uplinks, bridge_of};
use super::{devices, dhcp};
use crate::net::error::NetError;
use crate::net::ip;

/// Number of retries when repairing an uplink, because a network manager may still be reconfiguring it during
/// the first attempts.
const REPAIR_RETRIES: u8 = 3;

/// A bridged network on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::net) struct Network {
    pub(super) name: String,
    /// Increases when the network is updated.
    pub(super) generation: u64,
    /// The host's bridge.
    pub(super) bridge: String,
    /// The interface that the agent puts into that bridge.
    pub(super) uplink: Option<String>,
    pub(super) vlan: Option<u16>,
    /// The settings of the agent's DHCP server. `None` if the LAN has its own server.
    pub(super) dhcp: Option<dhcp::Settings>,
    /// The MAC addresses of all VMs on the network.
    pub(super) macs: BTreeSet<MacAddress>,
    pub(super) grants: Grants,
    /// The MAC addresses of the ports whose project may disable filtering.
    pub(super) trusted_macs: BTreeSet<MacAddress>,
}

/// Bridged networks by network number.
pub(in crate::net) type Networks = BTreeMap<u16, Network>;

/// Parses a list and skips invalid entries, so that they grant nothing.
fn parse_valid<T: std::str::FromStr + Ord>(texts: &[String]) -> BTreeSet<T> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
}

/// Returns the network with its number, or `None` if its number, interface or VLAN is invalid.
fn parse_network(node: &str, spec: &BridgedNetwork) -> Option<(u16, Network)> {
    let interface = spec.node_interfaces.get(node).unwrap_or(&spec.interface);
    let interface = interface.parse::<InterfaceName>().ok()?.to_string();
    let vlan = match u16::try_from(spec.vlan).ok()? {
        // The control plane sends 0 for an untagged network.
        0 => None,
        vlan if VLAN_RANGE.contains(&vlan) => Some(vlan),
        _ => return None,
    };
    let (bridge, uplink) = if spec.uplink {
        (bridge_of(&interface), Some(interface))
    } else {
        (interface, None)
    };
    let network = Network {
        name: spec.name.clone(),
        generation: spec.generation,
        bridge,
        uplink,
        vlan,
        dhcp: spec.dhcp.as_ref().map(|dhcp| dhcp::Settings {
            gateway: dhcp.gateway.parse().ok(),
            dns_servers: dhcp
                .dns_servers
                .iter()
                .filter_map(|server| server.parse().ok())
                .collect(),
        }),
        macs: parse_valid(&spec.macs),
        trusted_macs: parse_valid(&spec.trusted_macs),
        grants: Grants {
            static_ranges: parse_valid(&spec.static_ranges),
            ipv6_prefixes: parse_valid(&spec.ipv6_prefixes),
            trunk_vlans: spec
                .trunk_vlans
                .iter()
                .filter_map(|vlan| u16::try_from(*vlan).ok())
                .collect(),
        },
    };
    Some((spec.number.try_into().ok()?, network))
}

/// Parses the networks sent by the control plane. Invalid ones are logged and skipped.
pub(super) fn validated(node: &str, specs: &[BridgedNetwork]) -> Networks {
    let mut networks = Networks::new();
    for spec in specs {
        if let Some((number, network)) = parse_network(node, spec) {
            networks.insert(number, network);
        } else {
            tracing::warn!(
                network = spec.name,
                "invalid bridged network; the server may be newer than this agent"
            );
        }
    }
    networks
}

/// Prepares the host for bridged networks.
#[derive(Debug)]
pub(in crate::net) struct Setup {
    node: String,
    uplinks: Uplinks,
    /// Setup errors by network number and generation. Setup is not retried until the network is updated,
    /// because each attempt may interrupt the host's traffic.
    failures: BTreeMap<(u16, u64), String>,
    /// Whether the kernel is known to support VLAN devices.
    has_vlans: bool,
    /// Remaining retries, by network number, for the repair of an uplink that has worked before.
    retries: BTreeMap<u16, u8>,
}

impl Setup {
    pub(in crate::net) fn new(node: &str, uplinks: Uplinks) -> Self {
        Self {
            node: node.to_owned(),
            uplinks,
            failures: BTreeMap::new(),
            has_vlans: false,
            retries: BTreeMap::new(),
        }
    }

    /// Prepares the host for these networks. Returns their states, and whether the host's addresses may have
    /// moved. `peers` are other nodes' addresses, which are probed to verify the move of an uplink.
    ///
    /// No uplink is released while `has_unknown_ports` is set. After the control plane has been restored from
    /// a backup, guests may still run on networks that it does not know.
    pub(in crate::net) async fn apply(
        &mut self,
        networks: &Networks,
        peers: &[IpAddr],
        has_unknown_ports: bool,
    ) -> (Vec<BridgeStatus>, bool) {
        let mut addresses_moved = false;

        // Release the uplinks that no network uses any more.
        for interface in self.uplinks.interfaces() {
            let is_used = networks
                .values()
                .any(|network| network.uplink.as_ref() == Some(&interface));
            if !is_used && !has_unknown_ports {
                addresses_moved = true;
                if let Err(error) = self.uplinks.release(&interface).await {
                    tracing::warn!(error = %chain(&error), interface, "cannot release an uplink; retrying");
                }
            }
        }

        // Forget the failures of networks that have been updated or deleted.
        self.failures.retain(|(number, generation), _| {
            networks
                .get(number)
                .is_some_and(|network| network.generation == *generation)
        });

        let mut states = Vec::new();
        for (number, network) in networks {
            let error = match self.failures.get(&(*number, network.generation)) {
                Some(error) => Some(error.clone()),
                None => {
                    let prepared = self.prepare(*number, network, peers, &mut addresses_moved).await;
                    prepared.err().map(|error| chain(&error))
                }
            };
            states.push(BridgeStatus {
                number: (*number).into(),
                name: network.name.clone(),
                generation: network.generation,
                // An empty error means that the network is ready.
                error: error.unwrap_or_default(),
            });
        }
        (states, addresses_moved)
    }

    /// Prepares the host for one network. Sets `addresses_moved` if it touches an uplink, even if it then
    /// fails.
    async fn prepare(
        &mut self,
        number: u16,
        network: &Network,
        peers: &[IpAddr],
        addresses_moved: &mut bool,
    ) -> Result<(), NetError> {
        devices::require_br_netfilter().await?;
        if let Some(interface) = &network.uplink
            && self.uplinks.reset_if_broken(interface).await?
        {
            *addresses_moved = true;
            self.retries.insert(number, REPAIR_RETRIES);
        }

        if let Err(error) = self.set_up_devices(network, peers, addresses_moved).await {
            tracing::warn!(error = %chain(&error), network = network.name, "cannot set up a bridged network");
            // A repair is retried a few times. Any other refusal stands until the network is updated.
            match self.retries.get_mut(&number) {
                _ if error.is_timeout() => {}
                Some(remaining @ 1..) => *remaining -= 1,
                _ => {
                    self.failures.insert((number, network.generation), chain(&error));
                }
            }
            return Err(error);
        }
        self.retries.remove(&number);

        // A missing interface is not recorded in `failures`, because it may still appear.
        match &network.uplink {
            Some(interface) if !ip::exists(interface) => {
                Err(NetError::Host(format!("the node has no interface `{interface}`")))
            }
            Some(_) => Ok(()),
            None => devices::host_bridge(&network.bridge).await.map(drop),
        }
    }

    /// Checks for VLAN support if the network needs it, and moves the network's uplink into its bridge.
    async fn set_up_devices(
        &mut self,
        network: &Network,
        peers: &[IpAddr],
        addresses_moved: &mut bool,
    ) -> Result<(), NetError> {
        if network.vlan.is_some() && !self.has_vlans {
            devices::require_vlans(&self.node).await?;
            self.has_vlans = true;
        }
        if let Some(interface) = &network.uplink
            && ip::exists(interface)
            && !self.uplinks.is_bridged(interface)
        {
            *addresses_moved = true;
            self.uplinks.bridge(interface, peers).await?;
        }
        Ok(())
    }
}
