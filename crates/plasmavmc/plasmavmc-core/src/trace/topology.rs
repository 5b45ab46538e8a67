//! The input of a trace: one project's NICs and security groups, and the cluster's public settings.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hearth_types::Name;
use ipnet::IpNet;

use super::External;
use crate::{Network, SecurityRule, Subnet6};

/// The network that a NIC is attached to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Segment {
    /// The routed network that all projects share.
    Shared,
    /// A private network of the project.
    Private(Name),
}

/// One NIC of a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The name shown in the trace, such as `web` or `web/1`.
    pub name: String,
    pub segment: Segment,
    /// The IPv4 subnet of the NIC's network.
    pub subnet: Network,
    /// The IPv4 gateway of the NIC's network.
    pub gateway: Ipv4Addr,
    /// Additional IPv4 ranges of the NIC's network.
    pub secondary_ranges: Vec<Network>,
    pub address: Ipv4Addr,
    /// The NIC's IPv6 address, if the network is dual-stack.
    pub ipv6: Option<Ipv6Addr>,
    /// Additional addresses that the NIC may use.
    pub allowed: Vec<IpNet>,
    /// The NIC's security groups. There is at least one.
    pub groups: Vec<Name>,
    /// Whether the NIC's VM is running.
    pub running: bool,
}

/// One project's view of the network.
#[derive(Clone, Debug)]
pub struct Topology {
    /// The IPv4 subnet of the shared network.
    pub shared: Network,
    /// The IPv6 subnet of the shared network.
    pub shared6: Option<Subnet6>,
    /// The project's NICs.
    pub ports: Vec<Port>,
    /// The project's floating IPs and load balancers.
    pub external: Vec<External>,
    /// The rules of the project's security groups.
    pub groups: BTreeMap<Name, Vec<SecurityRule>>,
    /// The port of the cluster's name servers. Unless it is 53, guests cannot send to this port outside their
    /// subnet.
    pub resolver_port: u16,
}

impl Port {
    /// Returns the NIC's own IPv4 or IPv6 address.
    #[must_use]
    pub fn address_of(&self, ipv6: bool) -> Option<IpAddr> {
        if ipv6 {
            self.ipv6.map(IpAddr::V6)
        } else {
            Some(self.address.into())
        }
    }

    pub(super) fn owns(&self, address: IpAddr) -> bool {
        self.address_of(address.is_ipv6()) == Some(address)
    }

    pub(super) fn allows(&self, address: IpAddr) -> bool {
        self.allowed.iter().any(|network| network.contains(&address))
    }

    /// Returns whether `address` is in one of the ranges of the NIC's network.
    pub(super) fn is_neighbor(&self, address: IpAddr) -> bool {
        let mut ranges = self.secondary_ranges.iter().chain([&self.subnet]);
        ranges.any(|range| in_subnet(*range, self.ipv6.map(Subnet6::of), address))
    }

    pub(super) fn is_gateway(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => address == self.gateway,
            IpAddr::V6(address) => self
                .ipv6
                .is_some_and(|nic_address| Subnet6::of(nic_address).gateway() == address),
        }
    }
}

impl Topology {
    pub(super) fn external_at(&self, address: IpAddr) -> Option<&External> {
        self.external.iter().find(|external| external.address == address)
    }

    pub(super) fn is_shared(&self, address: IpAddr) -> bool {
        in_subnet(self.shared, self.shared6, address)
    }

    /// Returns the project's NIC that has `address`. An address in [`Port::allowed`] counts only if its NIC
    /// is in the same network as `other`, the NIC at the other end of the packet.
    pub(super) fn owner(&self, address: IpAddr, other: Option<&Port>) -> Option<&Port> {
        if let Some(owner) = self.ports.iter().find(|port| port.owns(address)) {
            return Some(owner);
        }
        let other = other?;
        let is_next_to_other = |port: &Port| port.segment == other.segment && port != other;
        self.ports
            .iter()
            .find(|port| is_next_to_other(port) && port.allows(address))
    }

    /// Returns whether `address` is the primary address or a virtual IP of a member of `group`. A virtual IP
    /// is an entry of [`Port::allowed`] that is a single address.
    pub(super) fn is_member(&self, group: &Name, address: IpAddr) -> bool {
        let has_address = |port: &Port| port.owns(address) || port.allowed.contains(&IpNet::from(address));
        self.ports
            .iter()
            .any(|port| port.groups.contains(group) && has_address(port))
    }
}

fn in_subnet(subnet: Network, subnet6: Option<Subnet6>, address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => subnet.contains(address),
        IpAddr::V6(address) => subnet6.is_some_and(|subnet| subnet.contains(address)),
    }
}
