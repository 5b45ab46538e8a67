//! REST types for security groups.

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A stateful allow rule. Traffic that no rule of any of a VM's groups allows is dropped; replies are always allowed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecurityRule {
    /// `ingress` or `egress`.
    #[schema(example = "ingress")]
    pub direction: String,
    /// Protocol and ports: `tcp:22`, `udp:8000-8100`, `tcp`, `udp`, `icmp`, `icmpv6`, `any`, or an IP protocol such as
    /// `gre` or `proto:47`.
    #[schema(example = "tcp:22")]
    pub traffic: String,
    /// Source or destination: an IPv4 or IPv6 network, a security group of the project, `outside` (anything but VMs) or
    /// `anyone` (including other projects' VMs).
    #[schema(example = "192.0.2.0/24")]
    pub peer: String,
}

/// Parameters for creating a security group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecurityGroupCreate {
    /// Name, unique in its project.
    pub name: String,
    /// Allow rules, at most 200.
    #[serde(default)]
    pub rules: Vec<SecurityRule>,
    /// Deny egress unless a rule allows it. By default, a group without egress rules allows all egress.
    #[serde(default, skip_serializing_if = "is_false")]
    pub closed_egress: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
const fn is_false(value: &bool) -> bool {
    !*value
}

/// Rules to add to and remove from a security group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecurityRulesChange {
    /// Rules to add. Existing ones are ignored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub add: Vec<SecurityRule>,
    /// Rules to remove. Missing ones are ignored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<SecurityRule>,
}

/// A set of ingress and egress rules for VMs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecurityGroup {
    /// Name, unique in the project.
    #[schema(value_type = String)]
    pub name: Name,
    /// Allow rules.
    pub rules: Vec<SecurityRule>,
    /// Names of the VMs in the group; omitted in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<String>,
    /// Creation time (RFC 3339). Absent for the `default` group until it is first changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<String>,
}

/// A list of security groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecurityGroupList {
    /// The groups, ordered by name.
    pub items: Vec<SecurityGroup>,
}

/// The new security groups of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmSecurityGroups {
    /// Group names, at most 8. An empty list selects the project's `default` group.
    pub groups: Vec<String>,
}
