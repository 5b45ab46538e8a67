//! The capabilities of a node's QEMU and CPU.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ClientError, PlasmaClient};

/// A node's capabilities for QEMU guests. The per-node fields are empty if its agent is too old to report
/// them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeHost {
    /// The installed QEMU version, such as `7.2.22`.
    pub qemu_version: String,
    /// The machine types that this QEMU supports, oldest first.
    pub machine_types: Vec<String>,
    /// The CPU models that the node can run.
    pub cpu_models: Vec<String>,
    /// The vendor of the CPU model `host`; empty under emulation.
    pub cpu_vendor: String,
    /// The flags of the CPU model `host`; empty under emulation.
    pub cpu_flags: Vec<String>,
    /// Optional features, which guests get where they are available.
    pub features: Vec<HostFeature>,
    /// The node's PCI and USB devices.
    #[serde(default)]
    pub devices: Vec<crate::devices::NodeDevice>,
    /// The features that the node's agent supports, such as `uefi` or `tpm`.
    pub agent_features: Vec<String>,
    /// The named CPU models that every node can run.
    pub cluster_cpu_models: Vec<String>,
    /// The CPU model that `baseline` currently resolves to; empty if no node reports its models.
    pub cluster_cpu_baseline: String,
}

/// An optional feature of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct HostFeature {
    /// The feature's name, such as `confinement` or `vhost-net`.
    pub name: String,
    /// Whether newly started guests get the feature.
    pub available: bool,
    /// The reason that the feature is unavailable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

impl HostFeature {
    /// Creates a feature that is available unless `missing` gives a reason.
    #[must_use]
    pub fn new(name: String, missing: Option<String>) -> Self {
        Self {
            name,
            available: missing.is_none(),
            reason: missing.unwrap_or_default(),
        }
    }
}

/// The machine type of a VM, and the platform that its guest is running on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmPlatform {
    /// The machine type. It is pinned when the VM first runs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub machine_type: String,
    /// The CPU model of the running guest.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cpu_model: String,
    /// The version of the running guest's QEMU process.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub qemu_version: String,
    /// Whether the QEMU process runs as a dedicated user.
    #[serde(default)]
    pub confined: bool,
}

impl PlasmaClient {
    /// Gets a node's capabilities for QEMU guests.
    pub async fn get_node_host(&self, node: &Name) -> Result<NodeHost, ClientError> {
        let path = format!("/v1/nodes/{node}/host");
        self.call(
            "reading a node's host features",
            self.rest.request(Method::GET, &path),
        )
        .await
    }
}
