//! Extended REST types and client calls for private networks.
//!
//! [`NetworkCreate`] and [`Network`] cannot gain fields without breaking callers, so further fields are
//! defined here.

use std::collections::BTreeMap;
use std::ops::Deref;

use hearth_types::{Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::{Network, NetworkCreate};
use crate::{ClientError, PlasmaClient};

/// Parameters for creating a private network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// Name, unique in its project.
    pub name: String,
    /// IPv4 subnet from /16 to /29. It may overlap the networks of other projects.
    #[schema(example = "10.0.0.0/24")]
    pub subnet: String,
    /// Makes the network dual-stack: a /64 within `fd00::/8`, or `auto` for a random one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "auto")]
    pub ipv6_subnet: Option<String>,
    /// The MTU that DHCP announces. Default: 1500, or less if the link between the nodes needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1280, maximum = 9000)]
    pub mtu: Option<u16>,
    /// Additional IPv4 ranges, from /8 to /30, for the allowed addresses of NICs, such as pod ranges or
    /// networks behind a router.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 8)]
    pub secondary_ranges: Vec<String>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

impl From<NetworkCreate> for NetworkConfig {
    fn from(network: NetworkCreate) -> Self {
        Self {
            name: network.name,
            subnet: network.subnet,
            ..Self::default()
        }
    }
}

/// Changes to a private network. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkUpdate {
    /// A wider IPv4 subnet that contains the current one; the gateway keeps its address. A network without
    /// NICs can take any subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "10.0.0.0/23")]
    pub subnet: Option<String>,
    /// Makes the network dual-stack: a /64 within `fd00::/8`, or `auto` for a random one. A network that has
    /// NICs cannot exchange its IPv6 subnet for another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "auto")]
    pub ipv6_subnet: Option<String>,
    /// The MTU that DHCP announces; 0 restores the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 9000)]
    pub mtu: Option<u16>,
    /// Replaces the network's secondary ranges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 8)]
    pub secondary_ranges: Option<Vec<String>>,
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// A private network with all the fields that the API returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NetworkDetails {
    /// The basic fields.
    #[serde(flatten)]
    pub network: Network,
    /// IPv6 subnet of a dual-stack network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_subnet: Option<String>,
    /// IPv6 address of the gateway and DNS resolver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_gateway: Option<String>,
    /// The MTU that DHCP announces; omitted for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Additional IPv4 ranges for the allowed addresses of NICs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secondary_ranges: Vec<String>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
    /// It is deleted once no VM is in it. Lists do not report this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete_when_unused: bool,
}

impl From<Network> for NetworkDetails {
    fn from(network: Network) -> Self {
        Self {
            network,
            ipv6_subnet: None,
            ipv6_gateway: None,
            mtu: None,
            secondary_ranges: Vec::new(),
            labels: Labels::default(),
            delete_when_unused: false,
        }
    }
}

impl Deref for NetworkDetails {
    type Target = Network;

    fn deref(&self) -> &Network {
        &self.network
    }
}

impl PlasmaClient {
    /// Creates a network like [`Self::create_network`], but accepts all options.
    pub async fn create_network_from(
        &self,
        project: &Name,
        config: &NetworkConfig,
    ) -> Result<NetworkDetails, ClientError> {
        let path = format!("/v1/projects/{project}/networks");
        self.mutate(
            "creating a network",
            self.rest.request(Method::POST, &path).json(config),
        )
        .await
    }

    /// Gets a network like [`Self::get_network`], but returns all fields.
    pub async fn get_network_details(
        &self,
        project: &Name,
        network: &Name,
    ) -> Result<NetworkDetails, ClientError> {
        let path = format!("/v1/projects/{project}/networks/{network}");
        self.call("reading a network", self.rest.request(Method::GET, &path))
            .await
    }

    /// Updates a network. The change also applies to running VMs.
    pub async fn update_network(
        &self,
        project: &Name,
        network: &Name,
        update: &NetworkUpdate,
    ) -> Result<NetworkDetails, ClientError> {
        let path = format!("/v1/projects/{project}/networks/{network}");
        self.mutate(
            "changing a network",
            self.rest.request(Method::PATCH, &path).json(update),
        )
        .await
    }
}
