//! Scheduled replication of a VM's local disks to another node.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::settings::VmDetails;
use crate::{ClientError, PlasmaClient};

/// The replication settings of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
#[serde(deny_unknown_fields)]
pub struct ReplicationSettings {
    /// The node that keeps the replica. Default: the present one, or the scheduler's choice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Seconds between runs. Default: the present interval, or 900.
    #[schema(minimum = 60, maximum = 604_800)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_s: Option<u32>,
}

/// The replication of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Replication {
    /// The node that keeps the replica. When the VM gets there, its former node takes over.
    pub node: String,
    /// Seconds between runs.
    pub interval_s: u32,
    /// Whether the replica has all of the VM's local disks, so that a failover is possible.
    pub ready: bool,
    /// Whether a requested run has yet to complete.
    pub pending: bool,
    /// Whether the replica is overdue.
    pub lagging: bool,
    /// Why the last attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The last complete run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_run: Option<ReplicationRun>,
    /// The last start from a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failover: Option<ReplicaFailover>,
}

/// A complete replication run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ReplicationRun {
    /// The point in time that the replica shows (RFC 3339).
    pub taken_at: String,
    /// The disk data that was sent.
    pub transferred_bytes: u64,
    /// How long it took.
    pub duration_ms: u64,
}

/// A failover to a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ReplicaFailover {
    /// When it happened (RFC 3339).
    pub at: String,
    /// The node that was lost, which keeps the superseded disks.
    pub from: String,
    /// How old the replica was then.
    pub replica_age_s: u64,
}

impl PlasmaClient {
    /// Starts or changes the replication of a VM.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn set_replication(
        &self,
        project: &Name,
        vm: &Name,
        settings: &ReplicationSettings,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication");
        self.change(
            "setting up replication",
            self.rest.request(Method::PUT, &path).json(settings),
        )
        .await
    }

    /// The replication of a VM.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn get_replication(&self, project: &Name, vm: &Name) -> Result<Replication, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication");
        self.call("reading a replication", self.rest.request(Method::GET, &path))
            .await
    }

    /// Stops replicating a VM, and deletes its replica.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn delete_replication(&self, project: &Name, vm: &Name) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication");
        self.change("deleting a replication", self.rest.request(Method::DELETE, &path))
            .await
    }

    /// Replicates a VM now.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn run_replication(&self, project: &Name, vm: &Name) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication/run");
        self.change("starting a replication", self.rest.request(Method::POST, &path))
            .await
    }

    /// Gives a VM whose node is down to the node of its replica.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn fail_over(&self, project: &Name, vm: &Name) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication/failover");
        self.change("failing over", self.rest.request(Method::POST, &path))
            .await
    }
}
