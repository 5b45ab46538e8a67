//! Authentication primitives: access tokens, passwords, opaque secrets, device codes and certificate
//! identities. The crate performs no I/O.
//!
//! It does not know which principals exist or are disabled, where anything is stored, or about HTTP. Times,
//! salts and random bytes are inputs; the only exception is the nonce inside an ECDSA signature.
//!
//! Entry points:
//!
//! - Cluster credentials: [`token::sign`] and [`token::verify`], [`password::hash`] and [`password::verify`],
//!   [`Secret`], [`device::user_code`] and [`WorkloadPath`].
//! - Validation of user and group names: [`names`].
//! - The OpenID Connect provider: [`openid`], [`pkce`], [`redirect`] and [`assertion`].
//! - One-time passwords and WebAuthn: [`totp`] and [`passkey`].
//! - Identity tokens of external issuers and of VMs: [`federation`].
//! - Integrity proofs for the audit log: [`trail`].
//!
//! Invariants:
//!
//! - A cluster access token is accepted only if it is signed with ES256 by a known key and has the header
//!   that this crate writes.
//! - Only the hash of a secret is handed out for storage.
//! - Secrets are compared in constant time.

pub mod assertion;
pub mod device;
pub mod federation;
pub mod keycloak;
pub mod names;
pub mod openid;
pub mod passkey;
pub mod password;
pub mod pkce;
pub mod redirect;
mod rsa;
mod secret;
pub mod token;
pub mod totp;
pub mod trail;
pub mod wildcard;
mod workload;

pub use secret::{Secret, SecretError, SecretHash, SecretKind};
pub use workload::{WorkloadKind, WorkloadPath, WorkloadPathError};
