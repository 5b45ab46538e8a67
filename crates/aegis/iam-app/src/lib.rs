//! The optimised part of `iam-server`: Aegis's application, storage and audit log, and its frequently called endpoints.
//!
//! It does not know the process, the administration API or the sign-in pages. Its `async` functions are not boxed, so
//! those that only `iam-server` awaits, such as SCIM's and LDAP's, are compiled there, unoptimised.
//!
//! Entry points: [`app::Aegis`], [`http::endpoints`], [`store::Store`].
//!
//! Invariants: every change of rights is one transaction that is guarded by the policy's revision, checked against
//! exactly that revision; every act carries its one audit record in its transaction; nobody grants what they do not
//! hold; of a secret only its hash or its sealed form is stored; the bootstrap happens once; a refresh token has one live successor.
//!
//! ```text
//!  http, and iam-server's api
//!    └─ app: setup  signin  session  device  openid  directory  places  policy  roles  certs
//!         │    └─ changes: both gates, records    └─ mutate: guard, check, audit, commit
//!         ├─ app: ask  authzen: explanations, searches, dry runs; they read the snapshot only
//!         ├─ trail: every act with its record, signed
//!         └─ store: Chainfire | Memory        seal: AES-256-GCM         iam-authn, iam-authz: pure
//! ```

#![expect(
    missing_docs,
    missing_debug_implementations,
    reason = "public only for iam-server"
)]

pub mod app;
mod archive;
pub mod http;
pub mod seal;
pub mod store;
mod trail;
