//! What goes over the REST interface.

use std::net::IpAddr;

use hearth_types::Name;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The processes of a machine that joins, and the identity of each; `NODE` stands for its node's name.
const PROCESSES: [(&str, &str); 11] = [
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

/// Processes and identities of the machine that is this node: it gets a certificate for each, and for nothing else.
pub fn identities(node: &Name) -> impl Iterator<Item = (&'static str, String)> {
    PROCESSES
        .iter()
        .map(|(process, identity)| (*process, identity.replace("NODE", node.as_str())))
}

/// Asks for a token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// The node that the machine becomes; the next free `nodeNN` when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub node: Option<Name>,
    /// Seconds until it expires, 60 to 604800; an hour when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_s: Option<u64>,
}

/// A token. It is shown this once.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "it carries a secret, which no log shall have"
)]
pub struct MadeToken {
    /// The line to carry to the machine.
    pub token: String,
    /// The node that the machine becomes.
    #[schema(value_type = String)]
    pub node: Name,
    /// When it expires, in seconds since 1970.
    pub expires_s: u64,
}

/// A machine asks to be let in.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "it carries a secret, which no log shall have"
)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// From the token.
    #[schema(value_type = String)]
    pub node: Name,
    /// From the token.
    pub secret: String,
    /// Where the other machines reach it: the address that this request comes from.
    #[schema(value_type = String)]
    pub address: IpAddr,
    /// One signing request for each of its processes.
    pub requests: Vec<SigningRequest>,
}

/// A process that wants a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SigningRequest {
    /// `chainfire`, `aegis`, ...
    pub process: String,
    /// PKCS#10, PEM. Only its key is used.
    pub csr: String,
}

/// What a machine that was let in needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinAnswer {
    /// The machine, as it stands in its certificates.
    pub machine: String,
    /// The cluster's domain.
    pub domain: String,
    /// Who issues tokens for people: the same on all machines.
    pub issuer: String,
    /// One for each signing request.
    pub certificates: Vec<Certificate>,
    /// The machines that were there before.
    pub others: Vec<Neighbour>,
}

/// A process's certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Certificate {
    /// `chainfire`, `aegis`, ...
    pub process: String,
    /// PEM.
    pub certificate: String,
}

/// Another machine of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Neighbour {
    /// Its node.
    #[schema(value_type = String)]
    pub node: Name,
    /// Where it is reached.
    #[schema(value_type = String)]
    pub address: IpAddr,
}

/// The key with which the service that asks seals what it stores; the same on all machines.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[expect(
    missing_debug_implementations,
    reason = "it carries a secret, which no log shall have"
)]
pub struct SealKey {
    /// 32 bytes in base64.
    pub key: String,
}

/// How far a machine is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MachineState {
    /// There is a token for it.
    Invited,
    /// It has shown the token; its certificates are being made.
    Admitted,
    /// It has its certificates.
    Joined,
}

/// A machine of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Machine {
    /// Its node.
    #[schema(value_type = String)]
    pub node: Name,
    /// How far it is.
    pub state: MachineState,
    /// Where the others reach it; none before it has come.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<IpAddr>,
}

/// The machines by node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MachineList {
    /// All of them.
    pub machines: Vec<Machine>,
}
