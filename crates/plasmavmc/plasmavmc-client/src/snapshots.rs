//! Snapshots and clones of VMs: REST types and the client's calls.

use std::fmt;

use hearth_types::Name;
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
    /// The node has not taken it yet.
    #[default]
    Creating,
    /// It can be rolled back to and cloned.
    Ready,
    /// Its data is gone, because the VM's disks were recreated. It can only be deleted.
    Lost,
    /// Its space is being reclaimed.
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
    /// A note by its creator.
    #[serde(default)]
    pub description: String,
    /// The state.
    pub state: VmSnapshotState,
    /// Why it is lost, or what blocks its deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_reason: Option<String>,
    /// The guest was off or its file systems were frozen. Otherwise the disks are as after a power failure.
    pub consistent: bool,
    /// Names of the volumes that it includes besides the boot disk.
    pub volumes: Vec<String>,
    /// The virtual size of its disks, which counts against the project's `volume_bytes` quota.
    pub size_bytes: u64,
    /// Virtual CPUs that a rollback restores; absent if its settings were lost in a restore of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vcpus: Option<u32>,
    /// Memory in bytes that a rollback restores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Identifier of the operation that is creating or deleting it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
}

/// The snapshots of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmSnapshotList {
    /// Oldest first.
    pub items: Vec<VmSnapshot>,
    /// The token of the next page, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

/// A request for a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmSnapshotCreate {
    /// Its name: lowercase letters, digits and hyphens.
    #[schema(pattern = "^[a-z]([a-z0-9-]*[a-z0-9])?$", min_length = 1, max_length = 63)]
    pub name: String,
    /// A note, such as the reason for it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(max_length = 1024)]
    pub description: String,
}

impl VmSnapshotCreate {
    /// A request without a description.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }
}

/// A request for a linked clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VmClone {
    /// Name of the new VM.
    #[schema(pattern = "^[a-z]([a-z0-9-]*[a-z0-9])?$", min_length = 1, max_length = 63)]
    pub name: String,
    /// The snapshot to clone. Default: the VM's present state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Start the clone. Default: true.
    #[serde(default = "yes")]
    pub start: bool,
}

const fn yes() -> bool {
    true
}

impl VmClone {
    /// A request for a running clone of the present state.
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
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn create_vm_snapshot(
        &self,
        project: &Name,
        vm: &Name,
        snapshot: &VmSnapshotCreate,
    ) -> Result<VmSnapshot, ClientError> {
        let request = self.rest.request(Method::POST, &snapshots_path(project, vm));
        self.change("creating a snapshot", request.json(snapshot)).await
    }

    /// All snapshots of a VM, oldest first.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn list_vm_snapshots(&self, project: &Name, vm: &Name) -> Result<Vec<VmSnapshot>, ClientError> {
        let request = self.rest.request(Method::GET, &snapshots_path(project, vm));
        let list: VmSnapshotList = self.call("listing snapshots", request).await?;
        Ok(list.items)
    }

    /// One snapshot.
    ///
    /// # Errors
    /// [`ClientError`].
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
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn delete_vm_snapshot(
        &self,
        project: &Name,
        vm: &Name,
        snapshot: &Name,
    ) -> Result<VmSnapshot, ClientError> {
        let path = format!("{}/{snapshot}", snapshots_path(project, vm));
        self.change("deleting a snapshot", self.rest.request(Method::DELETE, &path))
            .await
    }

    /// Returns a VM to a snapshot, discarding its present state.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn roll_back_vm(
        &self,
        project: &Name,
        vm: &Name,
        snapshot: &Name,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("{}/{snapshot}/rollback", snapshots_path(project, vm));
        self.change("rolling back a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Creates a linked clone of a VM and returns the new VM.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn clone_vm(
        &self,
        project: &Name,
        vm: &Name,
        clone: &VmClone,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/clone");
        self.change("cloning a VM", self.rest.request(Method::POST, &path).json(clone))
            .await
    }
}
