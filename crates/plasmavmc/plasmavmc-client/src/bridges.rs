//! Bridged networks, which put VMs on a LAN of the hosts: wire types and client calls.

use std::collections::BTreeMap;

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rest::{ClientError, PlasmaClient};

/// The settings of a bridged network. Exactly one of `bridge` and `uplink` is required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BridgedNetworkConfig {
    /// An existing Linux bridge of the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "vmbr0")]
    pub bridge: Option<String>,
    /// An interface that each node adds to a new bridge. The node moves the interface's addresses and routes
    /// to the bridge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink: Option<String>,
    /// The name of the bridge or uplink on nodes where it differs, by node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_interfaces: BTreeMap<String, String>,
    /// VLAN ID. Default: untagged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 4094)]
    pub vlan: Option<u16>,
    /// Addresses that Hearth assigns. Default: the LAN's DHCP server assigns them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<BridgedAddresses>,
    /// Let projects choose their NICs' MAC addresses. They can then impersonate any host of the LAN.
    #[serde(default)]
    pub custom_macs: bool,
    /// Offer the network to every project.
    #[serde(default)]
    pub all_projects: bool,
    /// The projects that may use the network.
    #[serde(default)]
    pub projects: Vec<String>,
    /// Replaces the network's grants. Default: the grants are unchanged. Responses have them next to
    /// `config`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<BridgedGrants>,
}

/// What NICs on a bridged network may do beyond IPv4 from an assigned address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BridgedGrants {
    /// Addresses that projects may choose for their NICs: `FIRST-LAST`, a CIDR block or one address, in IPv4 or IPv6. Nothing else on
    /// the LAN may use them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub static_ranges: Vec<String>,
    /// The LAN's IPv6 prefixes, in which guests may use their EUI-64 addresses. Default: filtered NICs carry no IPv6.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ipv6_prefixes: Vec<String>,
    /// The VLAN IDs that trunk NICs may carry.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trunk_vlans: Vec<u16>,
    /// The projects that may have unfiltered and trunk NICs. They can then impersonate any host of the LAN and of those VLANs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_projects: Vec<String>,
}

/// The addresses that Hearth assigns on a bridged network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BridgedAddresses {
    /// The LAN's IPv4 subnet.
    #[schema(example = "192.0.2.0/24")]
    pub subnet: String,
    /// First and last address for VMs. Nothing else on the LAN may use them.
    #[schema(example = "192.0.2.100-192.0.2.199")]
    pub range: String,
    /// The LAN's router. Default: guests get no default route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// DNS servers for the guests, at most 3.
    #[serde(default)]
    pub dns_servers: Vec<String>,
}

/// Parameters for creating a bridged network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BridgedNetworkCreate {
    /// Name, unique in the cluster.
    pub name: String,
    /// The network's settings.
    pub config: BridgedNetworkConfig,
}

/// A network that puts VMs on a LAN of the hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BridgedNetwork {
    /// The name that VMs specify as their `network`.
    pub name: String,
    /// The network's settings. A project sees only `vlan`, `addresses` and `custom_macs`.
    pub config: BridgedNetworkConfig,
    /// The network's grants. A project does not see `trusted_projects`.
    #[serde(default)]
    pub grants: BridgedGrants,
    /// The network's state on each node that runs VMs. Empty for a project.
    #[serde(default)]
    pub nodes: Vec<BridgedNetworkNode>,
    /// The VMs on the network, as `PROJECT/VM`; omitted in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Creation time (RFC 3339).
    pub created_at: String,
}

/// The state of a bridged network on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BridgedNetworkNode {
    /// Name of the node.
    pub node: String,
    /// `pending`, `ready` or `unavailable`. VMs are placed only on nodes where the network is `ready`.
    pub state: String,
    /// The reason that the network is unavailable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A list of bridged networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BridgedNetworkList {
    /// The networks, ordered by name.
    pub items: Vec<BridgedNetwork>,
}

impl PlasmaClient {
    /// Creates a bridged network. The nodes set it up asynchronously.
    pub async fn create_bridged_network(
        &self,
        network: &BridgedNetworkCreate,
    ) -> Result<BridgedNetwork, ClientError> {
        let request = self.rest.request(Method::POST, "/v1/bridged-networks");
        self.mutate("creating a bridged network", request.json(network))
            .await
    }

    /// Lists all bridged networks of the cluster, or those that are offered to a project.
    pub async fn list_bridged_networks(
        &self,
        project: Option<&Name>,
    ) -> Result<BridgedNetworkList, ClientError> {
        let scope = project.map_or_else(String::new, |project| format!("/projects/{project}"));
        let request = self.rest.list_request(&format!("/v1{scope}/bridged-networks"));
        self.call("listing bridged networks", request).await
    }

    /// Gets a bridged network, including its VMs.
    pub async fn get_bridged_network(&self, name: &Name) -> Result<BridgedNetwork, ClientError> {
        let request = self
            .rest
            .request(Method::GET, &format!("/v1/bridged-networks/{name}"));
        self.call("reading a bridged network", request).await
    }

    /// Replaces the settings of a bridged network. Nodes on which its setup failed try again.
    pub async fn update_bridged_network(
        &self,
        name: &Name,
        config: &BridgedNetworkConfig,
    ) -> Result<BridgedNetwork, ClientError> {
        let request = self
            .rest
            .request(Method::PUT, &format!("/v1/bridged-networks/{name}"));
        self.mutate("updating a bridged network", request.json(config))
            .await
    }

    /// Deletes a bridged network that has no VMs.
    pub async fn delete_bridged_network(&self, name: &Name) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/bridged-networks/{name}")).await
    }
}
