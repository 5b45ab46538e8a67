//! Scheduled replication of a VM's local disks to another node.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::integrity::Integrity;
use crate::settings::VmDetails;
use crate::{ClientError, PlasmaClient};

/// The replication settings of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
#[serde(deny_unknown_fields)]
pub struct ReplicationSettings {
    /// The node that stores the replica. Default: the current replica node, or one that the scheduler
    /// chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Seconds between runs. Default: the current interval, or 900.
    #[schema(minimum = 60, maximum = 604_800)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_s: Option<u32>,
}

/// The replication status of a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Replication {
    /// The node that stores the replica. If the VM moves to that node, its former node becomes the replica
    /// node.
    pub node: String,
    /// Seconds between runs.
    pub interval_s: u32,
    /// Whether the replica has all of the VM's local disks and is not known to be damaged, so that a failover is safe.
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
    /// Amount of disk data sent by the migration that turned the VM's old disks into this replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_transferred_bytes: Option<u64>,
    /// The last check of the replica. Only get responses include it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub integrity: Option<Integrity>,
}

/// A complete replication run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ReplicationRun {
    /// The point in time that the replica represents (RFC 3339).
    pub taken_at: String,
    /// Amount of disk data sent.
    pub transferred_bytes: u64,
    /// Duration of the run.
    pub duration_ms: u64,
}

/// A failover to a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ReplicaFailover {
    /// Time of the failover (RFC 3339).
    pub at: String,
    /// The failed node, which still holds the superseded disks.
    pub from: String,
    /// Age of the replica at the time of the failover.
    pub replica_age_s: u64,
}

impl PlasmaClient {
    /// Enables replication for a VM, or changes its replication settings.
    pub async fn set_replication(
        &self,
        project: &Name,
        vm: &Name,
        settings: &ReplicationSettings,
    ) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication");
        self.mutate(
            "setting up replication",
            self.rest.request(Method::PUT, &path).json(settings),
        )
        .await
    }

    /// Gets the replication status of a VM.
    pub async fn get_replication(&self, project: &Name, vm: &Name) -> Result<Replication, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication");
        self.call("reading a replication", self.rest.request(Method::GET, &path))
            .await
    }

    /// Stops replicating a VM and deletes its replica.
    pub async fn delete_replication(&self, project: &Name, vm: &Name) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication");
        self.mutate("deleting a replication", self.rest.request(Method::DELETE, &path))
            .await
    }

    /// Requests an immediate replication run.
    pub async fn run_replication(&self, project: &Name, vm: &Name) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication/run");
        self.mutate("starting a replication", self.rest.request(Method::POST, &path))
            .await
    }

    /// Moves a VM whose node is down to the node that holds its replica.
    pub async fn fail_over(&self, project: &Name, vm: &Name) -> Result<VmDetails, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/replication/failover");
        self.mutate("failing over", self.rest.request(Method::POST, &path))
            .await
    }
}
