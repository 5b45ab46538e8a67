//! Ports. A port is one NIC of a VM, with its network, addresses and options.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hearth_types::Name;
use plasmavmc_client::nics::{self, NicCreate};
use plasmavmc_core::bridged_port::BridgedOptions;
use plasmavmc_core::nic::{AllowedAddress, MacAddress};
use serde::{Deserialize, Serialize};

use super::network::{VmBridge, VmNetwork};

/// One NIC of a VM and its attachment to a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    pub index: u8,
    /// `None`: the shared network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<VmNetwork>,
    /// `0.0.0.0` while the NIC has no address, as before the LAN's DHCP server has leased one.
    pub address: Ipv4Addr,
    /// Empty: the project's default group.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub security_groups: BTreeSet<Name>,
    #[serde(default)]
    pub options: PortOptions,
}

/// A port's settings other than its network, address and security groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortOptions {
    /// The VM's generation in which the NIC was added. It distinguishes NICs that reuse an index.
    pub serial: u64,
    /// `None`: derived from the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mac: Option<MacAddress>,
    /// The user chose the address, so a restore from a backup tries to keep it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fixed_address: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Addr>,
    /// The addresses that the NIC may use in addition to its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allowed: Vec<AllowedAddress>,
    /// `None`: the network's MTU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress_bits_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_bits_per_second: Option<u64>,
    #[serde(skip_serializing_if = "BridgedOptions::is_default")]
    pub bridged: BridgedOptions,
}

/// A VM's NICs. The network, address and security groups of NIC 0 are not here: they are fields of the VM's
/// record, where older releases expect them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Nics {
    pub primary: PortOptions,
    /// Ordered by index.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secondary: Vec<Port>,
    /// Ports as they were before a change or removal. Their addresses stay claimed until the node has applied
    /// that change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<Port>,
    /// Ports with another network or address, which replace those of the same index at the guest's next boot.
    /// A running guest would not notice such a change, and lose its network. Their addresses are claimed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<Port>,
}

impl Nics {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Port {
    pub fn mac(&self) -> MacAddress {
        let derived = MacAddress::derived(self.address);
        self.options.mac.unwrap_or(derived)
    }

    /// Whether the guest sees the same network and addresses on both ports.
    pub fn has_same_addresses(&self, other: &Self) -> bool {
        self.network_number() == other.network_number()
            && self.address == other.address
            && self.has_same_guest_config(other)
    }

    /// Whether cloud-init's network configuration, which names a NIC's MAC address and its static addresses,
    /// is the same for both ports.
    pub(crate) fn has_same_guest_config(&self, other: &Self) -> bool {
        let static_ipv4 = |port: &Self| port.options.bridged.static_ipv4.then_some(port.address);
        self.mac() == other.mac()
            && static_ipv4(self) == static_ipv4(other)
            && self.options.bridged.static_ipv6 == other.options.bridged.static_ipv6
    }

    /// Returns the number of the port's network, or `None` for the shared network.
    pub fn network_number(&self) -> Option<u16> {
        self.network.as_ref().map(|network| network.number)
    }

    /// Returns the bridge settings if the port is in a bridged network.
    pub fn bridge(&self) -> Option<&VmBridge> {
        self.network.as_ref()?.options.bridge.as_ref()
    }

    /// Whether the port is in a bridged network whose addresses the LAN's DHCP server assigns.
    pub fn uses_lan_dhcp(&self) -> bool {
        self.bridge().is_some_and(|bridge| bridge.addresses.is_none())
    }

    /// Returns the number of the network in which the port's DNS records are visible, or 0 if they are
    /// visible everywhere.
    pub(crate) fn dns_network(&self) -> u16 {
        let is_bridged = self.bridge().is_some();
        match self.network_number() {
            // Only a private network hides its names.
            Some(number) if !is_bridged => number,
            _ => 0,
        }
    }

    /// Derives the port's IPv6 address from its IPv4 address and its network. `shared` is the IPv6 subnet of
    /// the shared network.
    pub fn derive_ipv6(&mut self, shared: Option<plasmavmc_core::Subnet6>) {
        let subnet = match &self.network {
            Some(network) => network.options.ipv6,
            None => shared,
        };
        self.options.ipv6 = subnet.map(|subnet| subnet.address_for(self.address));
    }

    pub fn ipv6(&self) -> Option<Ipv6Addr> {
        self.options.ipv6.or(self.options.bridged.static_ipv6)
    }

    /// Returns the addresses that the port holds from the static ranges of its bridged network.
    pub fn static_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        if self.uses_lan_dhcp() {
            addresses.extend(self.virtual_ips().map(IpAddr::V4));
        }
        if self.options.bridged.static_ipv4 {
            addresses.push(IpAddr::V4(self.address));
        }
        if let Some(address) = self.options.bridged.static_ipv6 {
            addresses.push(IpAddr::V6(address));
        }
        addresses
    }

    /// Returns the addresses to publish in the port's DNS records.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        if !self.address.is_unspecified() {
            addresses.push(IpAddr::V4(self.address));
        }
        if let Some(address) = self.ipv6() {
            addresses.push(IpAddr::V6(address));
        }
        addresses
    }

    /// Returns the port's *virtual IPs*: its allowed addresses that are single addresses rather than ranges.
    pub fn virtual_ips(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.options
            .allowed
            .iter()
            .filter_map(|allowed| allowed.range.single())
    }

    /// Returns the request that would create this NIC, without its network and security groups. Returns
    /// `None` for a NIC 0 with default options.
    pub(crate) fn options_request(&self) -> Option<NicCreate> {
        let options = &self.options;
        let mut request = NicCreate::default();
        request.address = options.fixed_address.then_some(self.address);
        // A request cannot name a generated MAC address. A restore takes it from the saved identity.
        request.mac = options.mac.filter(|mac| !mac.is_reserved()).map(String::from);
        request.allowed_addresses = options
            .allowed
            .iter()
            .map(|allowed| {
                nics::AllowedAddress::new(allowed.range.to_string(), allowed.mac.map(String::from))
            })
            .collect();
        request.mtu = options.mtu;
        request.ipv6_address = options.bridged.static_ipv6;
        request.trunk_vlans = options.bridged.trunk_vlans.iter().copied().collect();
        request.unfiltered = options.bridged.unfiltered;
        request.ingress_bits_per_second = options.ingress_bits_per_second;
        request.egress_bits_per_second = options.egress_bits_per_second;
        if self.index == 0 && request == NicCreate::default() {
            return None;
        }
        request.index = Some(self.index);
        Some(request)
    }
}
