//! REST types for layer-4 load balancers.

use std::collections::BTreeMap;

use hearth_types::Labels;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::floating_ip::TransportProtocol;

/// A port of a load balancer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LoadBalancerListener {
    /// The protocol.
    pub protocol: TransportProtocol,
    /// The port that clients connect to.
    #[schema(minimum = 1, maximum = 65535)]
    pub port: u16,
    /// The port of the backends. Default: `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 65535)]
    pub target_port: Option<u16>,
}

/// How backends are checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HealthCheckProtocol {
    /// A TCP connection must be accepted.
    #[default]
    Tcp,
    /// `GET` must return a status from 200 to 399.
    Http,
    /// No check: every running backend gets traffic.
    None,
}

/// The health check of a load balancer. In responses, every applicable field is filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LoadBalancerHealthCheck {
    /// The kind of check.
    #[serde(default)]
    pub protocol: HealthCheckProtocol,
    /// The backends' TCP port. Default: the target port of the first TCP listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 65535)]
    pub port: Option<u16>,
    /// The path of an HTTP check. Default: `/`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Seconds between checks. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 300)]
    pub interval_s: Option<u32>,
    /// Seconds until a check fails. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 60)]
    pub timeout_s: Option<u32>,
    /// Consecutive successes that make an unhealthy backend healthy. Default: 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 10)]
    pub healthy_threshold: Option<u32>,
    /// Consecutive failures that make a healthy backend unhealthy. Default: 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 10)]
    pub unhealthy_threshold: Option<u32>,
}

/// Parameters for creating a load balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LoadBalancerCreate {
    /// Name, unique in its project.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: String,
    /// The IPv4 pool to allocate from. Default: the pool of `address`, the default pool, or the project's only pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The address to allocate. Default: the lowest free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Label selector: the project's VMs that have all of these labels are the backends.
    pub selector: BTreeMap<String, String>,
    /// The ports to listen on.
    #[schema(min_items = 1, max_items = 16)]
    pub listeners: Vec<LoadBalancerListener>,
    /// How backends are checked.
    #[serde(default)]
    pub health_check: LoadBalancerHealthCheck,
    /// IPv4 networks that may connect. Default: all.
    #[serde(default)]
    #[schema(max_items = 64)]
    pub allowed_sources: Vec<String>,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

/// Changes to a load balancer. A field that is set replaces the whole previous value; omitted fields are
/// unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LoadBalancerUpdate {
    /// Label selector for the backends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<BTreeMap<String, String>>,
    /// The ports to listen on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<LoadBalancerListener>>,
    /// How backends are checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<LoadBalancerHealthCheck>,
    /// IPv4 networks that may connect; empty for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_sources: Option<Vec<String>>,
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// Whether a backend gets new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BackendHealth {
    /// The backend has not been checked yet.
    #[default]
    Unknown,
    /// The backend receives new connections.
    Healthy,
    /// The backend fails its health checks or is unreachable.
    Unhealthy,
    /// The backend's VM is stopped.
    Stopped,
}

/// A VM that a load balancer's selector matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LoadBalancerBackend {
    /// Name of the VM.
    pub vm: String,
    /// Result of the health checks.
    pub health: BackendHealth,
    /// Why the backend is unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A TCP and UDP load balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LoadBalancer {
    /// Name, unique in its project.
    pub name: String,
    /// The external address.
    pub address: String,
    /// The pool that the address was allocated from.
    pub pool: String,
    /// The DNS name that resolves to the address.
    pub dns_name: String,
    /// Label selector for the backends.
    pub selector: BTreeMap<String, String>,
    /// The ports that the load balancer listens on.
    pub listeners: Vec<LoadBalancerListener>,
    /// How backends are checked.
    pub health_check: LoadBalancerHealthCheck,
    /// IPv4 networks that may connect; empty for all.
    pub allowed_sources: Vec<String>,
    /// The backends, ordered by name.
    pub backends: Vec<LoadBalancerBackend>,
    /// The node that reports announcing the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Why the load balancer is not being served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

/// A list of load balancers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LoadBalancerList {
    /// The load balancers, ordered by name.
    pub items: Vec<LoadBalancer>,
}
