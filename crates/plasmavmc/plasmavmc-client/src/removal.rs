//! The removal of a node from the cluster. The server carries it out, so it continues without the client.

use hearth_types::{ErrorKind, Name};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rest::{ClientError, PlasmaClient};

/// How to remove a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NodeRemovalRequest {
    /// Remove the node even if it has the only copy of some data. That data is then lost.
    pub force: bool,
    /// Bring the node's VMs back on other nodes, from replicas, shared storage or backups. Implies `force`. The node must be down.
    pub restore_vms: bool,
    /// Rotate the cluster's keys afterwards, if the machine had them.
    pub rotate_keys: bool,
}

/// The step that a removal has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NodeRemovalState {
    /// The machine hands over its part of the control plane, and loses its certificates.
    #[default]
    RemovingMachine,
    /// The node's leases have not ended yet.
    WaitingForNode,
    /// The node's data counts as lost. Its VMs are brought back, if that was requested.
    RecoveringVms,
    /// The cluster's keys are being replaced.
    RotatingKeys,
    /// The node is removed.
    Done,
    /// The machine is still in the cluster. `error` says why.
    Failed,
}

/// Where a VM of a lost node gets its disks from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RecoverySource {
    /// Nothing has its data.
    #[default]
    None,
    /// Its replica on another node.
    Replica,
    /// It has no data on the node.
    SharedStorage,
    /// Its newest backup.
    Backup,
}

/// Something that is stored on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeRemovalItem {
    /// `vm`, `volume`, `replica` or `trash`.
    pub kind: String,
    /// `PROJECT/NAME`.
    pub name: String,
    /// For a VM, what `restore_vms` would use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<RecoverySource>,
    /// What becomes of it.
    pub detail: String,
}

/// What the removal of a node would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeRemovalPlan {
    /// Whether the node's agent or fencing agent is connected.
    pub up: bool,
    /// Whether the machine votes in Chainfire and FlareDB, and has the cluster's keys.
    pub control_plane: bool,
    /// The VMs, detached volumes, replicas and trash items on the node.
    pub items: Vec<NodeRemovalItem>,
    /// Backup targets that cannot be read, or that only this machine has.
    pub warnings: Vec<String>,
}

/// How far the recovery of a VM is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum VmRecoveryState {
    /// It waits for its turn.
    #[default]
    Pending,
    /// Its backup is being restored on another node.
    Restoring,
    /// It is on another node, with its disks.
    Recovered,
    /// It could not be brought back. `detail` says why.
    Failed,
}

/// The recovery of one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmRecovery {
    /// `PROJECT/NAME`.
    pub name: String,
    /// How far it is.
    pub state: VmRecoveryState,
    /// Its new node and the age of its data, or why it failed.
    pub detail: String,
}

/// Why a removal has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeRemovalError {
    /// The kind of error, as in an error response.
    #[schema(value_type = String)]
    pub kind: ErrorKind,
    /// What failed, and why.
    pub message: String,
    /// What to do next.
    pub hint: String,
}

impl NodeRemovalError {
    #[must_use]
    pub const fn new(kind: ErrorKind, message: String, hint: String) -> Self {
        Self { kind, message, hint }
    }
}

/// The last removal of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NodeRemoval {
    /// Name of the node.
    pub node: String,
    /// The current step.
    pub state: NodeRemovalState,
    /// What the step waits for.
    pub detail: String,
    /// Set in the state `failed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<NodeRemovalError>,
    /// The VMs that `restore_vms` brings back.
    pub vms: Vec<VmRecovery>,
    /// Whether the removal has rotated the cluster's keys.
    pub keys_rotated: bool,
    /// What was left undone.
    pub warnings: Vec<String>,
    /// Who requested it.
    pub requested_by: String,
    /// When it was requested, in RFC 3339 format.
    pub created_at: String,
}

impl PlasmaClient {
    /// Returns what the removal of a node would do.
    pub async fn node_removal_plan(&self, node: &Name) -> Result<NodeRemovalPlan, ClientError> {
        let path = format!("/v1/nodes/{node}/removal-plan");
        self.call("planning a node's removal", self.rest.request(Method::GET, &path))
            .await
    }

    /// Starts the removal of a node, or joins the one in progress.
    pub async fn remove_node(
        &self,
        node: &Name,
        request: &NodeRemovalRequest,
    ) -> Result<NodeRemoval, ClientError> {
        let path = format!("/v1/nodes/{node}/removal");
        self.mutate(
            "removing a node",
            self.rest.request(Method::PUT, &path).json(request),
        )
        .await
    }

    /// Returns the last removal of a node.
    pub async fn node_removal(&self, node: &Name) -> Result<NodeRemoval, ClientError> {
        let path = format!("/v1/nodes/{node}/removal");
        self.call("reading a node's removal", self.rest.request(Method::GET, &path))
            .await
    }
}
