//! The network interfaces (NICs) of a VM.

use std::net::{Ipv4Addr, Ipv6Addr};

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::settings::VmDetails;
use crate::{ClientError, PlasmaClient};

/// The agent feature for secondary NICs and for the options of any NIC.
pub const FEATURE: &str = "nics";
/// The agent feature for static addresses, IPv6, trunks and unfiltered NICs on bridged networks.
pub const BRIDGED_FEATURE: &str = "bridged_options";

/// Addresses that a NIC may use besides its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AllowedAddress {
    /// One IPv4 address, which VMs of the project may share as a virtual IP, or a range in CIDR form, which is routed to this
    /// NIC. A range must lie in a secondary range of the NIC's private network.
    #[schema(example = "10.0.0.100")]
    pub address: String,
    /// A further source MAC address, such as VRRP's virtual one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
}

impl AllowedAddress {
    /// An address or range, with an optional MAC address.
    #[must_use]
    pub const fn new(address: String, mac: Option<String>) -> Self {
        Self { address, mac }
    }
}

/// Parameters for a new NIC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NicCreate {
    /// Its number. Default: the lowest free one from 1. When a VM is created, 0 configures its primary NIC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 7)]
    pub index: Option<u8>,
    /// Name of its network. Default: the shared network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Its IPv4 address. Default: a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv4")]
    pub address: Option<Ipv4Addr>,
    /// Its MAC address. Default: a generated one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Its security groups. Default: `default`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub security_groups: Vec<String>,
    /// Further addresses that it may use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_addresses: Vec<AllowedAddress>,
    /// The MTU that DHCP announces. Default: that of its network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1280, maximum = 9000)]
    pub mtu: Option<u16>,
    /// Limit of the traffic to the guest. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_bits_per_second: Option<u64>,
    /// Limit of the traffic from the guest. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bits_per_second: Option<u64>,
    /// An IPv6 address from a static range of its bridged network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv6")]
    pub ipv6_address: Option<Ipv6Addr>,
    /// The VLANs whose tagged frames pass, unfiltered. Only for a trusted project of a bridged network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trunk_vlans: Vec<u16>,
    /// Neither anti-spoofing nor security groups apply. Only for a trusted project of a bridged network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfiltered: bool,
}

/// Changes to a NIC. What is omitted stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NicUpdate {
    /// Replaces its security groups; empty means `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security_groups: Option<Vec<String>>,
    /// Replaces its allowed addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_addresses: Option<Vec<AllowedAddress>>,
    /// The MTU that DHCP announces; 0 restores that of its network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 9000)]
    pub mtu: Option<u16>,
    /// Limit of the traffic to the guest; 0 removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_bits_per_second: Option<u64>,
    /// Limit of the traffic from the guest; 0 removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bits_per_second: Option<u64>,
    /// Replaces the VLANs of its trunk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trunk_vlans: Option<Vec<u16>>,
    /// Neither anti-spoofing nor security groups apply. Only for a trusted project of a bridged network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfiltered: Option<bool>,
}

/// A NIC of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Nic {
    /// Its number. NIC 0 is the primary one, which has the default route.
    pub index: u8,
    /// Name of its network; omitted for the shared network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Its MAC address.
    pub mac: String,
    /// Its IPv4 address; omitted if Hearth does not assign it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv4")]
    pub address: Option<Ipv4Addr>,
    /// Its IPv6 address, in a dual-stack network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv6")]
    pub ipv6_address: Option<Ipv6Addr>,
    /// Its security groups.
    #[serde(default)]
    pub security_groups: Vec<String>,
    /// Further addresses that it may use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_addresses: Vec<AllowedAddress>,
    /// Its own MTU; omitted if it has that of its network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Limit of the traffic to the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_bits_per_second: Option<u64>,
    /// Limit of the traffic from the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bits_per_second: Option<u64>,
    /// The VLANs whose tagged frames pass, unfiltered. Only for a trusted project of a bridged network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trunk_vlans: Vec<u16>,
    /// Neither anti-spoofing nor security groups apply. Only for a trusted project of a bridged network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfiltered: bool,
}

/// The NICs of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NicList {
    /// The NICs, ordered by index.
    pub items: Vec<Nic>,
}

impl PlasmaClient {
    /// Lists the NICs of a VM.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_nics(&self, project: &Name, vm: &Name) -> Result<NicList, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics");
        self.call("listing NICs", self.rest.request(Method::GET, &path))
            .await
    }

    /// Gets one NIC of a VM.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_nic(&self, project: &Name, vm: &Name, index: u8) -> Result<Nic, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics/{index}");
        self.call("reading a NIC", self.rest.request(Method::GET, &path))
            .await
    }

    /// Adds a NIC to a VM, running or not.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn add_nic(
        &self,
        project: &Name,
        vm: &Name,
        nic: &NicCreate,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics");
        self.change("adding a NIC", self.rest.request(Method::POST, &path).json(nic))
            .await
    }

    /// Changes a NIC of a VM, running or not.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn update_nic(
        &self,
        project: &Name,
        vm: &Name,
        index: u8,
        update: &NicUpdate,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics/{index}");
        self.change(
            "changing a NIC",
            self.rest.request(Method::PATCH, &path).json(update),
        )
        .await
    }

    /// Removes a secondary NIC from a VM, running or not.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn remove_nic(&self, project: &Name, vm: &Name, index: u8) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics/{index}");
        self.change("removing a NIC", self.rest.request(Method::DELETE, &path))
            .await
    }
}
