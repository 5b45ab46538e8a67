//! The ports of a VM: one for each NIC.
//!
//! NIC 0 keeps its network, address and security groups in the VM record's own fields, where every build finds them.
//! [`VmRecord::ports`] and [`VmRecord::set_port`] hide that difference.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use hearth_types::Name;
use plasmavmc_core::nic::{AllowedAddress, MacAddress};
use serde::{Deserialize, Serialize};

use super::records::{VmNetwork, VmRecord};

/// One NIC of a VM and its attachment to a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Port {
    pub(crate) index: u8,
    /// `None`: the shared network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) network: Option<VmNetwork>,
    /// Unspecified if Hearth assigns none; then no address is claimed.
    pub(crate) address: Ipv4Addr,
    /// Empty: the project's default group.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) security_groups: BTreeSet<Name>,
    #[serde(default)]
    pub(crate) options: PortOptions,
}

/// What a port has besides its network, address and security groups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PortOptions {
    /// The VM's generation in which the NIC was added. It tells apart NICs that had the same index.
    pub(crate) serial: u64,
    /// `None`: derived from the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mac: Option<MacAddress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ipv6: Option<Ipv6Addr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) allowed: Vec<AllowedAddress>,
    /// `None`: that of the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mtu: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ingress_bits_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) egress_bits_per_second: Option<u64>,
}

/// What a VM's record has about its NICs beyond the first release's fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Nics {
    pub(crate) primary: PortOptions,
    /// Ordered by index.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) secondary: Vec<Port>,
    /// Ports as they were before a change or removal. Their addresses stay claimed until the node has applied it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) retired: Vec<Port>,
}

impl Nics {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Port {
    pub(crate) fn mac(&self) -> MacAddress {
        let derived = MacAddress::derived(self.address);
        self.options.mac.unwrap_or(derived)
    }

    /// The number of its private network.
    pub(crate) fn network_number(&self) -> Option<u16> {
        self.network.as_ref().map(|network| network.number)
    }
}

impl VmRecord {
    /// NIC 0.
    pub(crate) fn primary_port(&self) -> Port {
        Port {
            index: 0,
            network: self.network.clone(),
            address: self.placed.address,
            security_groups: self.security_groups.clone(),
            options: self.nics.primary.clone(),
        }
    }

    /// All NICs, ordered by index.
    pub(crate) fn ports(&self) -> Vec<Port> {
        let secondary = self.nics.secondary.iter().cloned();
        std::iter::once(self.primary_port()).chain(secondary).collect()
    }

    pub(crate) fn port(&self, index: u8) -> Option<Port> {
        self.ports().into_iter().find(|port| port.index == index)
    }

    /// Adds a port, or replaces the one with its index.
    pub(crate) fn set_port(&mut self, port: Port) {
        if port.index == 0 {
            self.network = port.network;
            self.placed.address = port.address;
            self.security_groups = port.security_groups;
            self.nics.primary = port.options;
        } else {
            self.nics.secondary.retain(|other| other.index != port.index);
            self.nics.secondary.push(port);
            self.nics.secondary.sort_by_key(|port| port.index);
        }
    }
}
