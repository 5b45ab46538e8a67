//! Kindling: lets machines into the cluster, and puts them out again.
//!
//! ```text
//!   hearth node token create ──> /kindling/v1/machines/NODE: invited (the secret's hash, until when)
//!   hearth join, on the machine ──token, signing requests──> admitted (these keys, this address)
//!                                 └─ certificates, by Aegis ──> joined
//!   hearth node remove ──> its member leaves Chainfire; /kindling/v1/refused/MACHINE
//! ```
//!
//! Machines that have no system yet start from the network here, once that is turned on (`metal`): they are recorded,
//! approved by people, installed by `kindling-installer`, and then join as above.
//!
//! What it deliberately does not know: how processes are configured (it reads only their identities from the role table),
//! where guests go, how certificates are signed.
//!
//! Entry points: [`Config`], [`run`], [`openapi_json`]; [`relay`], which stands in for Kindling on compute-only nodes.
//!
//! Invariants:
//! 1. A token is good for one set of keys: which, is decided by one transaction.
//! 2. What a machine is given depends on its record alone, never on how often it asks.
//! 3. A machine that nobody has approved, or another one in its place, gets nothing to install and no token.
//! 4. Every machine's Kindling or relay keeps the list of refused machines on its disk, where all of its processes read it.
//! 5. A token fixes a machine's roles. A compute-only machine gets no identity but its node's, and never sees a user's token.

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
mod record;
mod refused;
mod reissue;
pub mod relay;
mod release;
mod remove;
mod restored;
mod roles;
mod roster;
mod run;
mod signing;
mod store;

pub use config::{Config, Kindling, Netboot};
pub use http::openapi_json;
pub use release::formats::readable_formats;
pub use run::{RunError, run};
