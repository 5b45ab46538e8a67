//! What every other server links of Aegis: who is this, and may they, decided in process over a snapshot that is
//! watched from Chainfire; and the typed client of Aegis's REST interface.
//!
//! What it does not know: passwords, secrets, how tokens are issued, any service's resources. It never writes to
//! Chainfire.
//!
//! Entry points: [`Authorizer::start`], [`Authorizer::check`] and [`Authorizer::check_project`]; in axum handlers the
//! extractors [`Authenticated`] and [`OpContext`] (the router's state gives the [`Authorizer`] through `FromRef`);
//! [`AegisClient`] for the command line; [`certs::spawn_renewer`]; [`testing`] builds worlds in memory.
//!
//! Invariants: a credential that is there and wrong is a denial, never "anonymous"; when the snapshot is too old the
//! answer is [`Denied::Stale`] (503), never a guess; a place that the caller may not see gives the same answer as one
//! that does not exist; the snapshot is swapped whole.

/// Questions over gRPC (`proto/hearth/aegis/v1/decisions.proto`): messages, client and server stubs.
#[allow(
    missing_docs,
    missing_debug_implementations,
    unreachable_pub,
    unused_qualifications,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod grpc {
    include!("../generated/hearth.aegis.v1.rs");
}

pub mod access;
mod actor;
mod authorizer;
pub mod certs;
mod delegation;
mod extract;
pub mod feature_level;
mod http_applications;
mod http_audit;
mod http_client;
mod http_keys;
mod http_people;
mod http_programs;
mod http_rights;
mod http_trust;
mod index;
mod profiles;
pub mod projects;
pub mod records;
mod revocation;
mod snapshot;
pub mod testing;
mod tolerance;
mod watch;
pub mod wire;

pub use actor::{Actor, AuthnError};
pub use authorizer::{
    Allowed, Authorizer, AuthorizerConfig, CREDENTIALS_AUDIENCE, DEFAULT_AUDIENCE, Denied, Explanation,
    MAX_STALE_MUTATION, MAX_STALE_READ, ProjectRef, StartError,
};
pub use delegation::{Creator, DNS_KEYS_AUDIENCE, Delegation};
pub use extract::{Authenticated, OpContext};
pub use http_client::{AegisClient, CLI_CLIENT, ClientError, DeviceWait, Session};
pub use iam_authn::names::client_label;
pub use iam_authn::{WorkloadKind, WorkloadPath, trail};
pub use iam_authz::{
    Attributes, Cap, Condition, ConditionError, Hours, Network, Node, ResourceRef, Role, RoleRef, Subject,
};
pub use index::IndexKey;
pub use revocation::{Credential, REVOCATIONS, RevocationList, TokenSource};
pub use snapshot::Snapshot;
pub use tolerance::TOLERANCE;
