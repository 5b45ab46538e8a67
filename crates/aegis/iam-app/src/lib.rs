//! The part of `iam-server` that is compiled with optimisations: Aegis's application logic, storage and audit
//! log, and its frequently called endpoints.
//!
//! It does not know about the server process, the administration API or the sign-in pages.
//!
//! An `async` function that is not boxed is compiled in the crate that awaits it. The functions that only
//! `iam-server` awaits, such as SCIM's and LDAP's, are therefore compiled there, without optimisations.
//!
//! Entry points: [`Aegis`], [`http::endpoints`], [`store::Store`].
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
//! # Layers
//!
//! A module imports only from its own row and the rows below it.
//!
//! | layer | modules |
//! |---|---|
//! | entry | `http`, `lifecycle`, `references` |
//! | protocols and self-service | `openid`, `federation`, `scim`, `import`, `account`, `registration` |
//! | authentication | `sign_in`, `ldap`, `sessions` |
//! | resources | `users`, `credentials`, `access`, `projects`, `trust`, `settings`, `audit` |
//! | the handle | `aegis`; `mutate`, the write path of the policy; `labels` |
//! | parts of the handle | `state`, `audit_log`, `policy` |
//! | base | `store`, `seal`, `errors`, `caller`, `limiter`, `metrics`, `password_hash`, `crypto`, `time` |
//!
//! The *handle* is [`Aegis`], through which a request reaches the shared state. Most modules above that row
//! add their operations to it as methods. LDAP, SCIM and imports have types of their own, which borrow the
//! handle: [`ldap::Ldap`], [`scim::ScimProvider`], [`import::UserImporter`] and [`import::RealmExporter`].
//!
//! # Terms
//!
//! - The *policy* is the set of records that every service reads to authorize requests. A `Snapshot` is a
//!   server's copy of it, and a `World` is the snapshot's graph of principals, scopes and role bindings.
//! - A *scope* (`Node`) is the root, an organisation, a folder or a project.
//! - A principal's *epoch* is a counter that its credentials carry. Raising it revokes them.
//! - To *seal* a secret is to encrypt it with the seal key, which is a file on each control-plane node.

#![expect(missing_debug_implementations, reason = "public only for iam-server")]

mod access;
mod account;
mod aegis;
mod audit;
mod audit_log;
mod caller;
mod credentials;
mod crypto;
mod errors;
mod federation;
pub mod http;
pub mod import;
mod labels;
pub mod ldap;
mod lifecycle;
mod limiter;
mod metrics;
mod mutate;
pub mod openid;
mod password_hash;
mod policy;
mod projects;
pub mod references;
mod registration;
pub mod scim;
pub mod seal;
mod sessions;
mod settings;
mod sign_in;
mod state;
pub mod store;
mod time;
mod trust;
mod users;

pub use access::authzen::AccessRequest;
pub use account::Account;
pub use aegis::{Aegis, Settings};
pub use audit_log::AuditLimits;
pub use audit_log::actor::AuditActor;
pub use caller::{Caller, Origin};
pub use errors::SetupError;
pub use federation::login::{FederationCallback, FederationRedirect};
pub use hearth_service::clock::now_ms;
pub use lifecycle::restore::RevocationSnapshotFile;
pub use lifecycle::setup::Secrets;
pub use metrics::Metrics;
pub use mutate::WithRevision;
pub use registration::{CompletedRegistration, NewAccount};
pub use sessions::browser::Browser;
pub use sessions::exchange::TokenExchangeRequest;
pub use sessions::tokens::SessionError;
pub use settings::sign_in::{Branding, MAX_LOGO_BYTES};
pub use sign_in::browser::{BrowserSignIn, PasswordSignIn};
pub use sign_in::passkeys::{Passkey, PasskeyAssertion};
pub use sign_in::totp::NewFactor;
pub use state::key_files::KeyFiles;
