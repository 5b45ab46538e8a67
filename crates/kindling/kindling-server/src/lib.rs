//! Kindling adds machines to the cluster and removes them.
//!
//! A machine's record, `/kindling/v1/machines/NODE` in Chainfire, goes through these stages:
//!
//! 1. `hearth node token create` stores it as *invited*, with the hash of the token's secret and an expiry
//!    time.
//! 2. `hearth join` on the machine sends the token and signing requests. The record becomes *admitted*, and
//!    is bound to the machine's public keys and address.
//! 3. Aegis signs the certificates, and the record becomes *joined*.
//! 4. `hearth node remove` removes the machine's Chainfire member, deletes the record, and revokes the
//!    certificates in `/kindling/v1/refused/MACHINE`.
//!
//! The `metal` module provisions bare-metal machines, if network boot is enabled. They boot from Kindling and
//! register. After an administrator approves a machine, `kindling-installer` installs it, and it joins as
//! above.
//!
//! The `rollout` module upgrades the machines and updates their operating systems, one at a time.
//!
//! Kindling does not know how processes are configured (it reads only their identities from the role table),
//! where VMs are placed, or how certificates are signed.
//!
//! Entry points: [`Config`], [`run`] and [`openapi_json`]; [`relay`], which replaces Kindling on compute-only
//! nodes.
//!
//! Invariants:
//! 1. A token is valid for only one set of keys. A single transaction decides which set that is.
//! 2. What a machine receives depends only on its record, so its requests can be repeated.
//! 3. An unapproved machine, or one that impersonates an approved machine, gets no installation plan and no
//!    token.
//! 4. On every machine, Kindling or the relay keeps the list of revoked machines on disk, where all local
//!    processes read it.
//! 5. A token fixes a machine's roles. A compute-only machine gets only its node identity, and never sees a
//!    user's token.

#![expect(
    unused_qualifications,
    reason = "`utoipa::path` expands `params(Type)` to qualified paths"
)]

#[cfg(test)]
mod access_tests;
mod app;
mod bmc;
mod config;
mod evacuate;
#[cfg(test)]
mod guard_tests;
mod http;
mod join;
mod metal;
mod reachability;
mod record;
mod reissue;
pub mod relay;
mod release;
mod remove;
mod restore;
mod revocations;
mod roles;
mod rollout;
mod roster;
mod run;
mod signing;
mod store;

pub use config::{Config, Kindling, Netboot};
pub use http::openapi_json;
pub use release::formats::readable_formats;
pub use run::{RunError, run};
