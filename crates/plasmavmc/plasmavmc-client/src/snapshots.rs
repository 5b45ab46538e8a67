//! REST types and client calls for VM snapshots and clones.

use std::fmt;

use hearth_types::{Labels, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::settings::VmDetails;
use crate::{ClientError, PlasmaClient};

/// The state of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum VmSnapshotState {
    /// The node has not taken the snapshot yet.
    #[default]
    Creating,
    /// The snapshot can be used for rollbacks and clones.
    Ready,
    /// The data was lost because the VM's disks were recreated. The snapshot can only be deleted.
    Lost,
    /// The snapshot's space is being reclaimed.
    Deleting,
}

impl fmt::Display for VmSnapshotState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Creating => "creating",
            Self::Ready => "ready",
            Self::Lost => "lost",
            Self::Deleting => "deleting",
        })
    }
}

/// The disks, firmware state and settings of a VM at one point in time. Memory is not included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmSnapshot {
    /// Identifier.
    pub id: String,
    /// Name, unique among the VM's snapshots.
    pub name: String,
    /// Name of the VM.
    pub vm: String,
    /// The description given at creation.
    #[serde(default)]
    pub description: String,
    /// Current state.
    pub state: VmSnapshotState,
    /// Why the snapshot is lost, or what blocks its deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_reason: Option<String>,
    /// Whether the guest was stopped or its file systems were frozen. Otherwise the snapshot is only
    /// crash-consistent.
    pub consistent: bool,
    /// Names of the volumes included in addition to the boot disk.
    pub volumes: Vec<String>,
    /// Total virtual size of the disks, which counts against the project's `volume_bytes` quota.
    pub size_bytes: u64,
    /// Virtual CPUs that a rollback restores; absent if the snapshot's settings were lost in a cluster
    /// restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// Memory in bytes that a rollback restores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Identifier of the operation that is creating or deleting the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

/// The snapshots of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmSnapshotList {
    /// The snapshots, oldest first.
    pub items: Vec<VmSnapshot>,
    /// The token of the next page, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// Parameters for creating a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmSnapshotCreate {
    /// Name of the snapshot: lowercase letters, digits and hyphens.
    #[schema(pattern = "^[a-z]([a-z0-9-]*[a-z0-9])?$", min_length = 1, max_length = 63)]
    pub name: String,
    /// A free-form description, such as the reason for the snapshot.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(max_length = 1024)]
    pub description: String,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

impl VmSnapshotCreate {
    /// Creates a request without a description.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }
}

/// Parameters for creating a linked clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmClone {
    /// Name of the new VM.
    #[schema(pattern = "^[a-z]([a-z0-9-]*[a-z0-9])?$", min_length = 1, max_length = 63)]
    pub name: String,
    /// The snapshot to clone. Default: the VM's current state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Start the clone. Default: true.
    #[serde(default = "default_true")]
    pub start: bool,
}

const fn default_true() -> bool {
    true
}

impl VmClone {
    /// Creates a request that clones the VM's current state and starts the clone.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            snapshot: None,
            start: true,
        }
    }
}

fn snapshots_path(project: &Name, vm: &Name) -> String {
    format!("/v1/projects/{project}/vms/{vm}/snapshots")
}

impl PlasmaClient {
    /// Takes a snapshot of a VM.
    pub async fn create_vm_snapshot(
        &self,
        project: &Name,
        vm: &Name,
        snapshot: &VmSnapshotCreate,
    ) -> Result<VmSnapshot, ClientError> {
        let request = self.rest.request(Method::POST, &snapshots_path(project, vm));
        self.mutate("creating a snapshot", request.json(snapshot)).await
    }

    /// Lists the snapshots of a VM, oldest first.
    pub async fn list_vm_snapshots(&self, project: &Name, vm: &Name) -> Result<Vec<VmSnapshot>, ClientError> {
        let request = self.rest.list_request(&snapshots_path(project, vm));
        let list: VmSnapshotList = self.call("listing snapshots", request).await?;
        Ok(list.items)
    }

    /// Gets a snapshot by name.
    pub async fn get_vm_snapshot(
        &self,
        project: &Name,
        vm: &Name,
        snapshot: &Name,
    ) -> Result<VmSnapshot, ClientError> {
        let path = format!("{}/{snapshot}", snapshots_path(project, vm));
        self.call("reading a snapshot", self.rest.request(Method::GET, &path))
            .await
    }

    /// Deletes a snapshot.
    pub async fn delete_vm_snapshot(
        &self,
        project: &Name,
        vm: &Name,
        snapshot: &Name,
    ) -> Result<VmSnapshot, ClientError> {
        let path = format!("{}/{snapshot}", snapshots_path(project, vm));
        self.mutate("deleting a snapshot", self.rest.request(Method::DELETE, &path))
            .await
    }

    /// Rolls a VM back to a snapshot, discarding its current state.
    pub async fn roll_back_vm(
        &self,
        project: &Name,
        vm: &Name,
        snapshot: &Name,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("{}/{snapshot}/rollback", snapshots_path(project, vm));
        self.mutate("rolling back a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Creates a linked clone of a VM and returns the new VM.
    pub async fn clone_vm(
        &self,
        project: &Name,
        vm: &Name,
        clone: &VmClone,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/clone");
        self.mutate("cloning a VM", self.rest.request(Method::POST, &path).json(clone))
            .await
    }
}
