//! The client library for Aegis, Hearth's identity service. Servers use it to authenticate and authorize
//! requests in process, against a policy snapshot that a Chainfire watch keeps current. It also contains the
//! typed client for Aegis's REST API.
//!
//! This crate does not handle passwords or secrets, issue tokens, or know any service's resources. It never
//! writes to Chainfire.
//!
//! Entry points:
//! - [`Authorizer::start`], [`Authorizer::check`] and [`Authorizer::check_project`] make decisions.
//! - [`Authenticated`] and [`OpContext`] are axum extractors. They get the [`Authorizer`] from the router's
//!   state through `FromRef`.
//! - [`AegisClient`] is the REST client that the CLI uses.
//! - [`certs::spawn_renewer`] renews a server's certificate.
//! - [`testing`] builds in-memory policies for tests.
//!
//! Invariants:
//! - An invalid credential is rejected. It is never treated as anonymous.
//! - If the snapshot is too old, a check fails with [`Denied::Stale`] (503) instead of using it.
//! - A resource that the caller may not see gives the same error as one that does not exist.
//! - The snapshot is replaced atomically.

/// Generated messages, client and server for authorization checks over gRPC
/// (`proto/hearth/aegis/v1/decisions.proto`).
#[allow(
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
mod deprecated;
mod extract;
pub mod feature_level;
mod http_applications;
mod http_audit;
mod http_authorization;
mod http_client;
mod http_client_scopes;
mod http_keys;
mod http_oauth_clients;
mod http_trust;
mod http_users;
mod index;
pub mod labels;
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
    Allowed, Authorizer, AuthorizerConfig, CREDENTIALS_AUDIENCE, DEFAULT_AUDIENCE, DNS_KEYS_AUDIENCE, Denied,
    Explanation, MAX_STALE_MUTATION, MAX_STALE_READ, ProjectRef, StartError,
};
pub use delegation::{Creator, Delegation};
pub use extract::{Authenticated, OpContext};
pub use http_client::{AegisClient, CLI_CLIENT, ClientError, DevicePollResult, Session};
pub use iam_authn::names::client_label;
pub use iam_authn::{WorkloadKind, WorkloadPath, trail};
pub use iam_authz::{
    Attributes, Cap, Condition, ConditionError, Hours, Network, Node, ResourceRef, Role, RoleRef, Subject,
};
pub use index::IndexKey;
pub use revocation::{Credential, REVOCATIONS, RevocationList, TokenSource};
pub use snapshot::Snapshot;
pub use tolerance::TOLERANCE;

pub use deprecated::DeviceWait;
