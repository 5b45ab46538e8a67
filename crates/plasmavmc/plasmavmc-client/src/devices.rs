//! PCI and USB passthrough: the devices of nodes, and the mappings that offer them to projects under a name.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ClientError, PlasmaClient};

/// The feature name that an agent advertises if it supports passthrough.
pub const FEATURE: &str = "passthrough";

/// A PCI function or USB device of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeDevice {
    /// `pci` or `usb`.
    pub bus: String,
    /// A PCI address such as `0000:01:00.0`, or a USB port such as `1-2.3`.
    pub address: String,
    /// Vendor and product ID, such as `10de:2684`.
    pub id: String,
    /// The device's name or class.
    pub description: String,
    /// The host driver that is bound to the device.
    pub driver: String,
    /// The device's IOMMU group. All functions of a group must be passed to the same guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iommu_group: Option<u32>,
    /// The reason that the device cannot be passed through.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<String>,
}

/// Host hardware that is passed to a guest as one device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MappedDevice {
    /// Name of the node that has the device.
    pub node: String,
    /// One USB port, or PCI functions that make up whole IOMMU groups, such as a GPU and its audio function.
    #[schema(min_items = 1, max_items = 8)]
    pub addresses: Vec<String>,
}

/// The settings of a device mapping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DeviceMappingConfig {
    /// Interchangeable devices.
    #[serde(default)]
    pub devices: Vec<MappedDevice>,
    /// The projects that may use the devices.
    #[serde(default)]
    pub projects: Vec<String>,
    /// Allow every project to use the devices.
    #[serde(default)]
    pub all_projects: bool,
}

/// Parameters for creating a device mapping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DeviceMappingCreate {
    /// The name by which VMs request a device.
    #[schema(example = "gpu")]
    pub name: String,
    /// The mapping's settings.
    pub config: DeviceMappingConfig,
}

/// A named set of interchangeable devices. A project sees neither `config` nor `states`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DeviceMapping {
    /// Name of the mapping.
    pub name: String,
    /// Description of the mapping's first device.
    pub description: String,
    /// The mapping's settings.
    pub config: DeviceMappingConfig,
    /// For each device of `config`: `free`, `used by PROJECT/VM`, or why it is unavailable.
    pub states: Vec<String>,
    /// The number of devices in the mapping.
    pub total: u32,
    /// The number of devices that are currently available to VMs.
    pub free: u32,
}

/// A list of device mappings, ordered by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceMappingList {
    /// The mappings.
    pub items: Vec<DeviceMapping>,
}

impl PlasmaClient {
    /// Lists all device mappings, or those that a project may use.
    pub async fn list_device_mappings(
        &self,
        project: Option<&Name>,
    ) -> Result<DeviceMappingList, ClientError> {
        let scope = project
            .map(|project| format!("/projects/{project}"))
            .unwrap_or_default();
        let request = self.rest.list_request(&format!("/v1{scope}/device-mappings"));
        self.call("listing device mappings", request).await
    }

    /// Gets a device mapping.
    pub async fn get_device_mapping(&self, name: &Name) -> Result<DeviceMapping, ClientError> {
        let request = self
            .rest
            .request(Method::GET, &format!("/v1/device-mappings/{name}"));
        self.call("reading a device mapping", request).await
    }

    /// Creates a device mapping.
    pub async fn create_device_mapping(
        &self,
        name: &Name,
        config: DeviceMappingConfig,
    ) -> Result<DeviceMapping, ClientError> {
        let body = DeviceMappingCreate {
            name: name.to_string(),
            config,
        };
        let request = self.rest.request(Method::POST, "/v1/device-mappings").json(&body);
        self.mutate("creating a device mapping", request).await
    }

    /// Replaces the settings of a device mapping.
    pub async fn update_device_mapping(
        &self,
        name: &Name,
        config: &DeviceMappingConfig,
    ) -> Result<DeviceMapping, ClientError> {
        let request = self
            .rest
            .request(Method::PUT, &format!("/v1/device-mappings/{name}"));
        self.mutate("changing a device mapping", request.json(config))
            .await
    }

    /// Deletes a device mapping that no VM uses.
    pub async fn delete_device_mapping(&self, name: &Name) -> Result<(), ClientError> {
        self.send_delete(&format!("/v1/device-mappings/{name}")).await
    }
}
