//! Node maintenance mode: the node's VMs are migrated away, and migrated back afterwards.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rest::{ClientError, PlasmaClient};

/// The phase of a node's maintenance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MaintenanceState {
    /// The node is in normal service.
    #[default]
    Off,
    /// The node is cordoned, and its VMs are migrated away.
    On,
    /// The node is back in service, and its VMs are migrated back.
    Returning,
}

/// The maintenance mode of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Maintenance {
    /// The current phase.
    pub state: MaintenanceState,
    /// Number of VMs that will be migrated back to the node after maintenance.
    pub vms_to_return: usize,
}

impl Maintenance {
    #[must_use]
    pub const fn new(state: MaintenanceState, vms_to_return: usize) -> Self {
        Self { state, vms_to_return }
    }
}

/// A change of maintenance mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MaintenanceUpdate {
    /// `true` drains the node; `false` uncordons it and migrates its VMs back.
    pub enabled: bool,
}

impl PlasmaClient {
    /// Gets the maintenance mode of a node.
    pub async fn get_maintenance(&self, node: &Name) -> Result<Maintenance, ClientError> {
        let path = format!("/v1/nodes/{node}/maintenance");
        self.call(
            "reading a node's maintenance mode",
            self.rest.request(Method::GET, &path),
        )
        .await
    }

    /// Enables or disables maintenance mode.
    pub async fn set_maintenance(&self, node: &Name, enabled: bool) -> Result<Maintenance, ClientError> {
        let request = self
            .rest
            .request(Method::PUT, &format!("/v1/nodes/{node}/maintenance"));
        self.mutate(
            "changing a node's maintenance mode",
            request.json(&MaintenanceUpdate { enabled }),
        )
        .await
    }
}
