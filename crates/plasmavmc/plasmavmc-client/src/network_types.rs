//! REST types for the private networks of projects.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Parameters for creating a private network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkCreate {
    /// Name, unique in its project.
    pub name: String,
    /// IPv4 subnet from /16 to /29. It may overlap the networks of other projects.
    #[schema(example = "10.0.0.0/24")]
    pub subnet: String,
}

/// A private network (VPC) of a project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Network {
    /// Name, unique in the project.
    #[schema(value_type = String)]
    pub name: Name,
    /// IPv4 subnet.
    pub subnet: String,
    /// Address of the gateway, DNS resolver and metadata service, which every node provides.
    pub gateway: String,
    /// Names of the VMs in the network; omitted in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Creation time (RFC 3339).
    pub created_at: String,
}

/// A list of private networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NetworkList {
    /// The networks, ordered by name.
    pub items: Vec<Network>,
}
