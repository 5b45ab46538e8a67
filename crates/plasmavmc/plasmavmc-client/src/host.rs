//! What a node's QEMU and CPU offer to guests.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ClientError, PlasmaClient};

/// What a node offers to QEMU guests. The node's own fields are empty if its agent is too old to report them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeHost {
    /// The installed QEMU, such as `7.2.22`.
    pub qemu_version: String,
    /// Its machine types, oldest first.
    pub machine_types: Vec<String>,
    /// The CPU models that the node can run.
    pub cpu_models: Vec<String>,
    /// The vendor of the CPU model `host`; empty under emulation.
    pub cpu_vendor: String,
    /// The flags of the CPU model `host`; empty under emulation.
    pub cpu_flags: Vec<String>,
    /// Optional features, which guests get where they are available.
    pub features: Vec<HostFeature>,
    /// Its PCI and USB devices.
    #[serde(default)]
    pub devices: Vec<crate::devices::NodeDevice>,
    /// What the node's agent supports, such as `uefi` or `tpm`.
    pub agent_features: Vec<String>,
    /// The named CPU models that every node can run.
    pub cluster_cpu_models: Vec<String>,
    /// What the CPU model `baseline` stands for now; empty if no node reports its models.
    pub cluster_cpu_baseline: String,
}

/// An optional feature of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct HostFeature {
    /// Such as `confinement` or `vhost-net`.
    pub name: String,
    /// Whether guests that start now get it.
    pub available: bool,
    /// Why not.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

impl HostFeature {
    /// A feature that is available unless a reason is given.
    #[must_use]
    pub fn new(name: String, missing: Option<String>) -> Self {
        Self {
            name,
            available: missing.is_none(),
            reason: missing.unwrap_or_default(),
        }
    }
}

/// The machine type of a VM, and what its guest runs with.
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
    /// Whether that process runs as a user of its own.
    #[serde(default)]
    pub confined: bool,
}

impl PlasmaClient {
    /// What a node offers to QEMU guests.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_node_host(&self, node: &Name) -> Result<NodeHost, ClientError> {
        let path = format!("/v1/nodes/{node}/host");
        self.call(
            "reading a node's host features",
            self.rest.request(Method::GET, &path),
        )
        .await
    }
}
