//! REST types and client calls for the network interfaces (NICs) of a VM.

use std::net::{Ipv4Addr, Ipv6Addr};

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::nic_device::{NicDevice, NicModel};
use crate::settings::VmDetails;
use crate::{ClientError, PlasmaClient};

/// Agent feature flag for secondary NICs and per-NIC options.
pub const FEATURE: &str = "nics";
/// Agent feature flag for static addresses, IPv6, trunks and unfiltered NICs on bridged networks.
pub const BRIDGED_FEATURE: &str = "bridged_options";

/// Addresses that a NIC may use in addition to its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AllowedAddress {
    /// One IPv4 address, which VMs of the project may share as a virtual IP, or a range in CIDR form, which
    /// is routed to this NIC. A range must be within a secondary range of the NIC's private network.
    #[schema(example = "10.0.0.100")]
    pub address: String,
    /// An additional source MAC address, such as a VRRP virtual MAC address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
}

impl AllowedAddress {
    /// Creates an entry for an address or range, with an optional MAC address.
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
    /// Index of the NIC. Default: the lowest free index, starting at 1. When a VM is created, index 0
    /// configures the primary NIC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 7)]
    pub index: Option<u8>,
    /// Name of the network to attach to. Default: the shared network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// IPv4 address. Default: a free address of the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv4")]
    pub address: Option<Ipv4Addr>,
    /// MAC address. Default: a generated address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Names of the security groups. Default: `default`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub security_groups: Vec<String>,
    /// Additional addresses that the NIC may use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_addresses: Vec<AllowedAddress>,
    /// The MTU that DHCP announces. Default: the network's MTU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1280, maximum = 9000)]
    pub mtu: Option<u16>,
    /// Rate limit for traffic to the guest. Default: unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_bits_per_second: Option<u64>,
    /// Rate limit for traffic from the guest. Default: unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bits_per_second: Option<u64>,
    /// An IPv6 address from a static range of the bridged network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv6")]
    pub ipv6_address: Option<Ipv6Addr>,
    /// VLANs whose tagged frames pass unfiltered. Only for projects that the bridged network trusts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trunk_vlans: Vec<u16>,
    /// Disables anti-spoofing and security groups. Only for projects that the bridged network trusts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfiltered: bool,
    /// The card's model. Default: the VM's `nic_model`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<NicModel>,
    /// The card's PCI address, such as `00:12.0`, after which Linux names the interface. Default: chosen by the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci_address: Option<String>,
    /// The card's place among the boot indexes of the disks. Default: the guest does not boot from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 255)]
    pub boot_index: Option<u8>,
}

impl NicCreate {
    /// Returns `device` with the model, PCI address and boot index that this request gives.
    #[must_use]
    pub fn applied_to(&self, mut device: NicDevice) -> NicDevice {
        device.model = self.model.or(device.model);
        device.pci_address = self.pci_address.clone().or(device.pci_address);
        device.boot_index = self.boot_index.or(device.boot_index);
        device
    }
}

/// Changes to a NIC. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NicUpdate {
    /// Moves the NIC to this network; an empty name is the shared network. Without `address`, it gets a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// New IPv4 address. The MAC address stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv4")]
    pub address: Option<Ipv4Addr>,
    /// New IPv6 address, from a static range of the bridged network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv6")]
    pub ipv6_address: Option<Ipv6Addr>,
    /// New MAC address; an empty string selects a generated one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Replaces the security groups; an empty list means `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security_groups: Option<Vec<String>>,
    /// Replaces the allowed addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_addresses: Option<Vec<AllowedAddress>>,
    /// The MTU that DHCP announces; 0 restores the network's MTU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 9000)]
    pub mtu: Option<u16>,
    /// Rate limit for traffic to the guest; 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_bits_per_second: Option<u64>,
    /// Rate limit for traffic from the guest; 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bits_per_second: Option<u64>,
    /// Replaces the trunk's VLANs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trunk_vlans: Option<Vec<u16>>,
    /// Disables anti-spoofing and security groups. Only for projects that the bridged network trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfiltered: Option<bool>,
    /// The card's model from the next start on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<NicModel>,
    /// The card's PCI address from the next start on; an empty string lets the node choose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci_address: Option<String>,
    /// The card's place among the boot indexes of the disks from the next start on; 0 removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 255)]
    pub boot_index: Option<u8>,
}

impl NicUpdate {
    /// Returns `device` with the changes of this request.
    #[must_use]
    pub fn applied_to(&self, mut device: NicDevice) -> NicDevice {
        device.model = self.model.or(device.model);
        let address = self.pci_address.clone().or(device.pci_address);
        device.pci_address = address.filter(|address| !address.is_empty());
        device.boot_index = self.boot_index.or(device.boot_index).filter(|index| *index > 0);
        device
    }
}

/// A NIC of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Nic {
    /// Index of the NIC. NIC 0 is the primary NIC and has the default route.
    pub index: u8,
    /// Name of the network; omitted for the shared network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// MAC address.
    pub mac: String,
    /// IPv4 address; omitted if Hearth does not assign it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv4")]
    pub address: Option<Ipv4Addr>,
    /// IPv6 address, if the network is dual-stack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "ipv6")]
    pub ipv6_address: Option<Ipv6Addr>,
    /// Names of the security groups.
    #[serde(default)]
    pub security_groups: Vec<String>,
    /// Additional addresses that the NIC may use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_addresses: Vec<AllowedAddress>,
    /// MTU override; omitted if the NIC uses the network's MTU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Rate limit for traffic to the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_bits_per_second: Option<u64>,
    /// Rate limit for traffic from the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bits_per_second: Option<u64>,
    /// VLANs whose tagged frames pass unfiltered. Only for projects that the bridged network trusts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trunk_vlans: Vec<u16>,
    /// Whether anti-spoofing and security groups are disabled. Only for projects that the bridged network
    /// trusts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfiltered: bool,
    /// The card's model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<NicModel>,
    /// The card's PCI address; omitted if the node chooses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci_address: Option<String>,
    /// The card's place among the boot indexes of the disks; omitted if the guest does not boot from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_index: Option<u8>,
}

/// The NICs of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NicList {
    /// The NICs, ordered by index.
    pub items: Vec<Nic>,
}

impl PlasmaClient {
    /// Lists the NICs of a VM.
    pub async fn list_nics(&self, project: &Name, vm: &Name) -> Result<NicList, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics");
        self.call("listing NICs", self.rest.list_request(&path)).await
    }

    /// Gets a NIC of a VM by index.
    pub async fn get_nic(&self, project: &Name, vm: &Name, index: u8) -> Result<Nic, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics/{index}");
        self.call("reading a NIC", self.rest.request(Method::GET, &path))
            .await
    }

    /// Adds a NIC to a running or stopped VM.
    pub async fn add_nic(
        &self,
        project: &Name,
        vm: &Name,
        nic: &NicCreate,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics");
        self.mutate("adding a NIC", self.rest.request(Method::POST, &path).json(nic))
            .await
    }

    /// Updates a NIC of a running or stopped VM.
    pub async fn update_nic(
        &self,
        project: &Name,
        vm: &Name,
        index: u8,
        update: &NicUpdate,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics/{index}");
        self.mutate(
            "changing a NIC",
            self.rest.request(Method::PATCH, &path).json(update),
        )
        .await
    }

    /// Removes a secondary NIC from a running or stopped VM.
    pub async fn remove_nic(&self, project: &Name, vm: &Name, index: u8) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/nics/{index}");
        self.mutate("removing a NIC", self.rest.request(Method::DELETE, &path))
            .await
    }
}
