//! REST types for IP pools, from which projects allocate external addresses.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Parameters for creating an IP pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IpPoolCreate {
    /// Name, unique in the cluster.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: String,
    /// Address ranges of one IP version: `FIRST-LAST`, a CIDR block or one address.
    #[schema(min_items = 1, max_items = 64, example = json!(["192.0.2.100-192.0.2.150"]))]
    pub ranges: Vec<String>,
    /// Projects that may allocate from the pool.
    #[serde(default)]
    pub projects: Vec<String>,
    /// Whether every project may allocate from the pool.
    #[serde(default)]
    pub all_projects: bool,
    /// Use this pool for requests that name no pool. It replaces the previous default pool.
    #[serde(default)]
    pub default: bool,
    /// The node interface on which the addresses are announced. Default: the interface that routes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// If set, the pool consists only of this node's own IPv4 address. Projects share that address and can
    /// use it only for port forwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// With `node`, the ports that projects may forward: `PORT` or `FIRST-LAST`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<String>,
}

/// Changes to an IP pool. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IpPoolUpdate {
    /// Replaces the address ranges. They must contain every allocated address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ranges: Option<Vec<String>>,
    /// Replaces the projects that may allocate from the pool. A removed project keeps its addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projects: Option<Vec<String>>,
    /// Whether every project may allocate from the pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all_projects: Option<bool>,
    /// Use this pool for requests that name no pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<bool>,
    /// The node interface on which the addresses are announced. An empty string selects the interface that
    /// routes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Replaces the ports of a node's address that projects may forward. They must include every forwarded
    /// port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<String>>,
}

/// External addresses that projects allocate floating IPs and load balancers from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct IpPool {
    /// Name, unique in the cluster.
    pub name: String,
    /// Address ranges, as `FIRST-LAST` or one address.
    pub ranges: Vec<String>,
    /// Projects that may allocate from the pool. Empty in a project's list of pools.
    pub projects: Vec<String>,
    /// Whether every project may allocate from the pool.
    pub all_projects: bool,
    /// Whether this pool is used for requests that name no pool.
    pub default: bool,
    /// The node interface on which the addresses are announced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Number of addresses, capped at 2^32 - 1.
    pub size: u32,
    /// Number of allocated addresses.
    pub allocated: u32,
    /// The allocated addresses; omitted in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allocations: Vec<IpPoolAllocation>,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// If set, the pool consists only of this node's own IPv4 address. Projects share that address and can
    /// use it only for port forwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// With `node`, the ports that projects may forward: `PORT` or `FIRST-LAST`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<String>,
}

/// An allocated address of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct IpPoolAllocation {
    /// The address.
    pub address: String,
    /// The project that holds the address.
    pub project: String,
    /// `floating_ip` or `load_balancer`.
    pub kind: String,
    /// Name of the floating IP or load balancer.
    pub name: String,
}

/// A list of IP pools.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct IpPoolList {
    /// The pools, ordered by name.
    pub items: Vec<IpPool>,
}
