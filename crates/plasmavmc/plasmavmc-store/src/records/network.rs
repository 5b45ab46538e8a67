//! The records of private networks and security groups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use hearth_types::{Labels, Name, ProjectId};
use plasmavmc_core::bridge::LanAddresses;
use plasmavmc_core::{Network, SecurityRule};
use serde::{Deserialize, Serialize};

use crate::db::codec::{Record, base_version, newest_version};

/// The private network of a NIC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmNetwork {
    pub name: Name,
    /// The network's cluster-wide number.
    pub number: u16,
    pub subnet: Network,
    /// A copy of the network's options.
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub options: NetworkOptions,
}

impl VmNetwork {
    pub fn gateway(&self) -> Ipv4Addr {
        self.options.gateway.unwrap_or(self.subnet.gateway())
    }
}

/// A network's settings other than its subnet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkOptions {
    /// `None`: each node decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secondary_ranges: Vec<Network>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<plasmavmc_core::Subnet6>,
    /// `None`: the subnet's first host. A widened subnet keeps the gateway that its guests know.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<Ipv4Addr>,
    /// Set if the network is a bridged one, not a private one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bridge: Option<VmBridge>,
}

impl NetworkOptions {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The networks of a project, by name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworksRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub networks: BTreeMap<Name, NetworkRecord>,
}

/// One private network of a project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// The network's cluster-wide number.
    pub number: u16,
    pub subnet: Network,
    pub created_at_ms: i64,
    #[serde(default, skip_serializing_if = "NetworkOptions::is_default")]
    pub options: NetworkOptions,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl NetworkRecord {
    pub fn gateway(&self) -> Ipv4Addr {
        self.options.gateway.unwrap_or(self.subnet.gateway())
    }

    /// Returns the copy of this network that is stored in a VM's record.
    pub fn to_vm_network(&self, name: &Name) -> VmNetwork {
        VmNetwork {
            name: name.clone(),
            number: self.number,
            subnet: self.subnet,
            options: self.options.clone(),
        }
    }
}

impl Record for NetworksRecord {}

/// A project's claim on a network number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkNumberRecord {
    pub version: u32,
    pub project_id: ProjectId,
}

impl Record for NetworkNumberRecord {}

/// A security group. The default group has a record once its rules were changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityGroupRecord {
    #[serde(
        skip_deserializing,
        default = "base_version",
        serialize_with = "newest_version"
    )]
    pub version: u32,
    pub name: Name,
    pub rules: BTreeSet<SecurityRule>,
    pub created_at_ms: i64,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl Record for SecurityGroupRecord {}

/// The settings of a bridged network that are copied into each port's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmBridge {
    /// The addresses to assign to ports, or `None` if the LAN's DHCP server assigns them.
    pub addresses: Option<LanAddresses>,
    pub custom_macs: bool,
}
