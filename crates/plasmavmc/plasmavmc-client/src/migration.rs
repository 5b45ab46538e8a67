//! The request that moves a VM to another node.

use hearth_types::Name;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::types::{Vm, VmMigrate};
use crate::{ClientError, PlasmaClient};

/// The lowest bandwidth limit. A guest's write waits behind up to 16 MiB that each disk has in flight, and could
/// time out at a lower rate.
pub const MIN_BYTES_PER_SECOND: u64 = 16 << 20;

/// Parameters for a migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = VmMigrate)]
#[non_exhaustive]
pub struct MigrationRequest {
    /// Target node. Default: the node of the VM's replica, or else one that the scheduler chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Bandwidth limit for this migration, at least 16 MiB per second. A lower limit of the cluster still applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
}

impl From<VmMigrate> for MigrationRequest {
    fn from(options: VmMigrate) -> Self {
        Self {
            to: options.to,
            ..Self::default()
        }
    }
}

impl PlasmaClient {
    /// Requests that a VM be moved to another node, live if it is running.
    pub async fn request_migration(
        &self,
        project: &Name,
        vm: &Name,
        request: &MigrationRequest,
    ) -> Result<Vm, ClientError> {
        let path = format!("/v1/projects/{project}/vms/{vm}/migrate");
        self.mutate(
            "migrating a VM",
            self.rest.request(Method::POST, &path).json(request),
        )
        .await
    }
}
