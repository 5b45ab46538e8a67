//! REST types for floating IPs, their port forwards, and the quota of external addresses.

use std::collections::BTreeMap;
use std::fmt;

use hearth_types::Labels;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// TCP or UDP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TransportProtocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

impl fmt::Display for TransportProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// Parameters for allocating a floating IP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FloatingIpCreate {
    /// Name, unique in its project.
    #[schema(pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub name: String,
    /// The pool to allocate from. Default: the pool of `address`, the default pool, or the project's only pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The address to allocate. Default: the lowest free address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// A free-form description.
    #[serde(default)]
    #[schema(max_length = 256)]
    pub description: String,
    /// Name of a VM to attach the floating IP to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Index of the VM's NIC.
    #[serde(default)]
    #[schema(maximum = 255)]
    pub nic: u8,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

/// Changes to a floating IP. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FloatingIpUpdate {
    /// A free-form description.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 256)]
    pub description: Option<String>,
    /// Labels to set; `null` removes one. Others are kept.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Option<String>>,
}

/// Parameters for attaching a floating IP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FloatingIpAttach {
    /// Name of the VM.
    pub vm: String,
    /// Index of the VM's NIC.
    #[serde(default)]
    #[schema(maximum = 255)]
    pub nic: u8,
}

/// An external address of a project. It is either attached to one VM or used for port forwards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FloatingIp {
    /// Name, unique in its project.
    pub name: String,
    /// The address.
    pub address: String,
    /// The pool that the address was allocated from.
    pub pool: String,
    /// The DNS name that resolves to the address.
    pub dns_name: String,
    /// A free-form description.
    pub description: String,
    /// Name of the VM that the floating IP is attached to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// Index of that VM's NIC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nic: Option<u8>,
    /// The port forwards.
    pub forwards: Vec<PortForward>,
    /// The node that reports announcing the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Why a node cannot serve the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Creation time (RFC 3339).
    pub created_at: String,
    /// Key-value pairs by which lists can select it.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    #[schema(value_type = std::collections::BTreeMap<String, String>)]
    pub labels: Labels,
}

/// A list of floating IPs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct FloatingIpList {
    /// The floating IPs, ordered by name.
    pub items: Vec<FloatingIp>,
}

/// Parameters for creating a port forward.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PortForwardCreate {
    /// The protocol.
    pub protocol: TransportProtocol,
    /// The external port, or the first port of a range.
    #[schema(minimum = 1, maximum = 65535)]
    pub port: u16,
    /// The last port of a range. A range is forwarded to the same ports of the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 65535)]
    pub last_port: Option<u16>,
    /// Name of the VM.
    pub vm: String,
    /// Index of the VM's NIC.
    #[serde(default)]
    #[schema(maximum = 255)]
    pub nic: u8,
    /// The port of the VM. Default: `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 65535)]
    pub target_port: Option<u16>,
}

/// Forwards a port or port range of a floating IP to a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PortForward {
    /// The protocol.
    pub protocol: TransportProtocol,
    /// The first port.
    pub port: u16,
    /// The last port.
    pub last_port: u16,
    /// Name of the VM.
    pub vm: String,
    /// Index of the VM's NIC.
    pub nic: u8,
    /// The VM port that `port` is forwarded to.
    pub target_port: u16,
}

/// A list of port forwards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct PortForwardList {
    /// The port forwards, ordered by protocol and port.
    pub items: Vec<PortForward>,
}

/// Limits on a project's external addresses. An omitted limit means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkQuotaLimits {
    /// Number of floating IPs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub floating_ips: Option<u32>,
    /// Number of load balancers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load_balancers: Option<u32>,
}

/// A project's limits on external addresses, and its usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct NetworkQuota {
    /// The limits.
    pub limits: NetworkQuotaLimits,
    /// Number of floating IPs.
    pub floating_ips_used: u32,
    /// Number of load balancers.
    pub load_balancers_used: u32,
}
