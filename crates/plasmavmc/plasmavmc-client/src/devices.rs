//! PCI and USB passthrough: the devices of nodes, and the mappings that offer them to projects under a name.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ClientError, PlasmaClient};

/// The agent feature for passthrough.
pub const FEATURE: &str = "passthrough";

/// A PCI function or USB device of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeDevice {
    /// `pci` or `usb`.
    pub bus: String,
    /// Such as `0000:01:00.0`, or the USB port `1-2.3`.
    pub address: String,
    /// Vendor and product, such as `10de:2684`.
    pub id: String,
    /// Its name or class.
    pub description: String,
    /// The host's driver for it.
    pub driver: String,
    /// All functions of an IOMMU group go to the same guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iommu_group: Option<u32>,
    /// Why it cannot be passed through.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<String>,
}

/// What a guest gets as one device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MappedDevice {
    /// Name of its node.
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
    /// The projects that may use them.
    #[serde(default)]
    pub projects: Vec<String>,
    /// Every project may use them.
    #[serde(default)]
    pub all_projects: bool,
}

/// Parameters for creating a device mapping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DeviceMappingCreate {
    /// The name by which VMs ask for a device.
    #[schema(example = "gpu")]
    pub name: String,
    /// Its settings.
    pub config: DeviceMappingConfig,
}

/// A name for interchangeable devices. A project sees neither `config` nor `states`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct DeviceMapping {
    /// Its name.
    pub name: String,
    /// What its first device is.
    pub description: String,
    /// Its settings.
    pub config: DeviceMappingConfig,
    /// For each device of `config`: `free`, `used by PROJECT/VM`, or why it is unavailable.
    pub states: Vec<String>,
    /// The number of its devices.
    pub total: u32,
    /// How many of them a VM can get now.
    pub free: u32,
}

/// Device mappings, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeviceMappingList {
    /// The mappings.
    pub items: Vec<DeviceMapping>,
}

impl PlasmaClient {
    /// Lists all device mappings, or those that a project may use.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_device_mappings(
        &self,
        project: Option<&Name>,
    ) -> Result<DeviceMappingList, ClientError> {
        let scope = project
            .map(|project| format!("/projects/{project}"))
            .unwrap_or_default();
        let request = self
            .rest
            .request(Method::GET, &format!("/v1{scope}/device-mappings"));
        self.call("listing device mappings", request).await
    }

    /// Gets a device mapping.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_device_mapping(&self, name: &Name) -> Result<DeviceMapping, ClientError> {
        let request = self
            .rest
            .request(Method::GET, &format!("/v1/device-mappings/{name}"));
        self.call("reading a device mapping", request).await
    }

    /// Creates a device mapping.
    ///
    /// # Errors
    /// [`ClientError`].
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
        self.change("creating a device mapping", request).await
    }

    /// Replaces the settings of a device mapping.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn update_device_mapping(
        &self,
        name: &Name,
        config: &DeviceMappingConfig,
    ) -> Result<DeviceMapping, ClientError> {
        let request = self
            .rest
            .request(Method::PUT, &format!("/v1/device-mappings/{name}"));
        self.change("changing a device mapping", request.json(config))
            .await
    }

    /// Deletes a device mapping that no VM uses.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn delete_device_mapping(&self, name: &Name) -> Result<(), ClientError> {
        self.remove(&format!("/v1/device-mappings/{name}")).await
    }
}
