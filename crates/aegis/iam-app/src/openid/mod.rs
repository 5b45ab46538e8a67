//! The OpenID Connect provider (OpenID Connect Core 1.0, with the authorization code flow of OAuth 2.1).
//!
//! ```text
//!  client ──browser──> authorize ──not signed in──> sign-in page ──> consent page
//!                          │ <───────────────────────────────────────────┘
//!                          └──browser, with a code──> client ──code, verifier, secret──> token chain
//! ```
//!
//! A *token chain* is the family of refresh and access tokens that descend from one sign-in.
//!
//! Authorization codes and refresh tokens are single-use, which a compare-and-swap transaction enforces. A
//! second use shows that the code or token has leaked, and revokes the whole token chain. Only concurrent
//! refreshes get a grace period of a few seconds.

pub(crate) mod authorize;
mod backchannel;
pub(crate) mod claim_sources;
pub(crate) mod claims;
mod client_device;
pub(crate) mod client_protocol;
pub(crate) mod client_scopes;
pub(crate) mod client_settings;
pub(crate) mod clients;
mod custom_claims;
pub(crate) mod device;
pub(crate) mod forward_auth;
pub(crate) mod grant_error;
pub(crate) mod introspection;
pub(crate) mod issuance;
mod logout;
pub(crate) mod memberships;
pub(crate) mod origins;
mod realm_context;
pub(crate) mod realms;
mod rsa_keys;
pub(crate) mod scopes;
mod tokens;

pub use authorize::{AuthorizationOutcome, AuthorizationRequest, AuthorizationStage};
pub use claims::UserInfo;
pub use clients::{Client, ClientProof};
pub use device::{Decision, DeviceError, DeviceSummary};
pub use forward_auth::{CALLBACK_PATH, ProtectedApplication};
pub use grant_error::GrantError;
pub use introspection::Introspection;
pub use issuance::ClientTokenRequest;
pub use logout::{LogoutRequest, ValidatedLogout};
pub use scopes::{SCOPES, Scopes};
