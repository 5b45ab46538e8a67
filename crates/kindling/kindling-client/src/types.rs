//! Wire types for join tokens, joining and the list of machines.
//!
//! Some types are earlier forms of another type, and remain so that existing programs compile: [`NewToken`]
//! of [`TokenRequest`], [`Machine`] of [`MachineDetails`], and [`MachineList`] of [`MachinePage`].
//! `#[schema(as = ..)]` keeps the name that a type has in the published API.

use std::net::IpAddr;

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The processes of the first release and their identities; `NODE` stands for the node's name. This list must
/// not change, because it describes what servers of that release expect.
const FIRST_RELEASE_PROCESSES: [(&str, &str); 11] = [
    ("chainfire", "service/chainfire"),
    ("aegis", "service/aegis"),
    ("flashdns", "service/flashdns"),
    ("plasmavmc", "service/plasmavmc"),
    ("kindling", "service/kindling"),
    ("flaredb-pd", "service/flaredb-pd"),
    ("flaredb-1", "service/flaredb"),
    ("flaredb-gateway", "service/flaredb-gateway"),
    ("metrics", "service/metrics"),
    ("guard", "node/NODE"),
    ("agent", "node/NODE"),
];

/// The processes and identities of a node that joins a cluster of the first release. Servers of later
/// releases send them in a [`JoinPlan`].
pub fn identities(node: &Name) -> impl Iterator<Item = (&'static str, String)> {
    FIRST_RELEASE_PROCESSES
        .iter()
        .map(|(process, identity)| (*process, identity.replace("NODE", node.as_str())))
}

/// Request for a join token with all roles. See [`TokenRequest`] to choose the roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// Name of the new node. Default: the next free `nodeNN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub node: Option<Name>,
    /// Lifetime in seconds, 60 to 604800. Default: one hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<u64>,
}

/// Request for a join token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewToken)]
pub struct TokenRequest {
    /// Name of the new node. Default: the next free `nodeNN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub node: Option<Name>,
    /// Lifetime in seconds. Default: one hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 60, maximum = 604_800)]
    pub ttl_s: Option<u64>,
    /// Roles of the new node, such as `["compute"]`. Default: all roles.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<String>,
}

/// A new join token. It cannot be retrieved again.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = MadeToken)]
#[expect(
    missing_debug_implementations,
    reason = "contains a secret that must not be logged"
)]
pub struct CreatedJoinToken {
    /// The token, for `hearth join --token`.
    pub token: String,
    /// Name of the new node.
    #[schema(value_type = String)]
    pub node: Name,
    /// Expiry time, in seconds since the Unix epoch.
    pub expires_s: u64,
}

/// Request for the roles that a join token grants.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "contains a secret that must not be logged"
)]
#[serde(deny_unknown_fields)]
pub struct JoinPlanRequest {
    /// Node name, the first part of the token.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub node: Name,
    /// Secret, the second part of the token.
    pub secret: String,
}

/// What a join token grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinPlan {
    /// Roles of the new node.
    pub roles: Vec<String>,
    /// The processes that get a certificate.
    pub processes: Vec<PlannedProcess>,
    /// Settings that all nodes share. Absent if the server has no node spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<ClusterSettings>,
}

/// What a join token grants.
// A [`JoinPlan`] with the fields that were added after programs began to build that type with a literal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = JoinPlan)]
#[non_exhaustive]
pub struct JoinPlanDetails {
    /// Roles of the new node.
    pub roles: Vec<String>,
    /// The processes that get a certificate.
    pub processes: Vec<PlannedProcess>,
    /// Settings that all nodes share. Absent if the server has no node spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<ClusterSettings>,
    /// The cluster's floating address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub public_address: Option<IpAddr>,
}

impl From<JoinPlan> for JoinPlanDetails {
    fn from(plan: JoinPlan) -> Self {
        Self {
            roles: plan.roles,
            processes: plan.processes,
            settings: plan.settings,
            public_address: None,
        }
    }
}

impl From<JoinPlanDetails> for JoinPlan {
    fn from(details: JoinPlanDetails) -> Self {
        Self {
            roles: details.roles,
            processes: details.processes,
            settings: details.settings,
        }
    }
}

/// The settings of the node spec that a new node inherits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterSettings {
    /// Issuer of access tokens while the cluster has no public name.
    pub issuer: String,
    /// Address range of guests on the routed network, in CIDR notation.
    pub routed_network: String,
    /// IPv6 subnet of guests on the routed network, if it is dual-stack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routed_network6: Option<String>,
    /// Address range of guests with user-mode networking, in CIDR notation.
    pub user_network: String,
    /// The cluster's public DNS name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_name: Option<String>,
    /// The URL of a reverse proxy in front of the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// Addresses or networks of trusted reverse proxies.
    #[serde(default)]
    pub trusted_proxies: Vec<String>,
    /// Chainfire's heartbeat interval in milliseconds, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chainfire_heartbeat_interval_ms: Option<u32>,
    /// Chainfire's election timeout in milliseconds, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chainfire_election_timeout_ms: Option<u32>,
}

/// A process that gets a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedProcess {
    /// Process name, such as `chainfire` or `agent`.
    pub process: String,
    /// Path of its SPIFFE identity, such as `node/node02`.
    pub identity: String,
}

/// Request to join the cluster.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "contains a secret that must not be logged"
)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// Node name, the first part of the token.
    #[schema(value_type = String, pattern = "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$")]
    pub node: Name,
    /// Secret, the second part of the token.
    pub secret: String,
    /// The machine's IP address. It must be the source address of this request.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// One certificate signing request per process.
    pub requests: Vec<SigningRequest>,
}

/// A certificate signing request for one process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SigningRequest {
    /// Process name, such as `chainfire` or `agent`.
    pub process: String,
    /// PKCS#10 request in PEM format. Only its public key is used.
    pub csr: String,
}

/// Certificates and cluster settings for a machine that has joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = JoinAnswer)]
pub struct JoinResponse {
    /// Unique machine name, as it appears in the certificates.
    pub machine: String,
    /// The cluster's domain.
    pub domain: String,
    /// Issuer URL of the cluster's access tokens.
    pub issuer: String,
    /// One certificate for each signing request.
    pub certificates: Vec<Certificate>,
    /// The other control-plane nodes.
    pub others: Vec<ControlPlaneNode>,
}

/// A process's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Certificate {
    /// Process name, such as `chainfire` or `agent`.
    pub process: String,
    /// The certificate in PEM format.
    pub certificate: String,
}

/// A control-plane node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Neighbour)]
pub struct ControlPlaneNode {
    /// Node name.
    #[schema(value_type = String)]
    pub node: Name,
    /// IP address.
    #[schema(value_type = String)]
    pub address: IpAddr,
}

/// The key with which the calling service encrypts stored secrets. All its replicas share it.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "contains a secret that must not be logged"
)]
pub struct SealKey {
    /// 32 bytes in base64.
    pub key: String,
}

/// Join state of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MachineState {
    /// A token was created and has not been used.
    Invited,
    /// The token was accepted; certificates are being issued.
    Admitted,
    /// The machine has its certificates.
    Joined,
}

/// A machine of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Machine {
    /// Node name.
    #[schema(value_type = String)]
    pub node: Name,
    /// Join state.
    pub state: MachineState,
    /// IP address. Absent until the token is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
}

/// The machines, sorted by node name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MachineList {
    /// The machines.
    pub machines: Vec<Machine>,
}

/// A machine of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Machine)]
pub struct MachineDetails {
    /// Node name.
    #[schema(value_type = String)]
    pub node: Name,
    /// Join state.
    pub state: MachineState,
    /// IP address. Absent until the token is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
    /// Roles of the node. Servers of the first release omit them: all their nodes have every role.
    #[serde(default)]
    pub roles: Vec<String>,
    /// Whether the node has no control plane. Its upgrades go through a control-plane node.
    #[serde(default)]
    pub compute_only: bool,
}

/// A page of machines, sorted by node name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = MachineList)]
pub struct MachinePage {
    /// The machines.
    pub machines: Vec<MachineDetails>,
    /// Pass it as `page_token` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_page_token: Option<String>,
}

#[deprecated(note = "use `CreatedJoinToken`")]
pub type MadeToken = CreatedJoinToken;

#[deprecated(note = "use `JoinResponse`")]
pub type JoinAnswer = JoinResponse;

#[deprecated(note = "use `ControlPlaneNode`")]
pub type Neighbour = ControlPlaneNode;
