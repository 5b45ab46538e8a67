//! The part of `iam-server` that is compiled with optimisations: Aegis's application logic, storage and audit
//! log, and its frequently called endpoints.
//!
//! It does not know about the server process, the administration API or the sign-in pages. Its `async`
//! functions are not boxed, so those that only `iam-server` awaits, such as SCIM's and LDAP's, are compiled
//! in that crate, without optimisations.
//!
//! Entry points: [`app::Aegis`], [`http::endpoints`], [`store::Store`].
//!
//! Invariants:
//!
//! - Every change of permissions is one transaction. It is authorized against one revision of the policy, and
//!   commits only if the policy is still at that revision.
//! - Every action writes exactly one audit record, in the same transaction.
//! - A caller can grant only permissions that it holds.
//! - Secrets are stored only as hashes or in sealed form.
//! - The bootstrap happens only once.
//! - A refresh token has only one live successor.
//!
//! ```text
//!  http, and iam-server's api
//!    └─ app: setup, sign-in, sessions, device flow, OpenID, directory, scopes, policy, roles, certificates
//!         ├─ writes: guard the revision, authorize, audit, commit
//!         ├─ queries: explanations, searches, dry runs, AuthZEN; they only read the policy snapshot
//!         ├─ audit log: one signed record for each action
//!         └─ store: Chainfire or memory        seal: AES-256-GCM         iam-authn, iam-authz: pure logic
//! ```

#![expect(missing_debug_implementations, reason = "public only for iam-server")]

pub mod app;
mod archive;
mod audit_log;
pub mod http;
pub mod seal;
pub mod store;
