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
//! What it deliberately does not know: which processes run on a machine beyond their identities, where guests go, how
//! certificates are signed.
//!
//! Entry points: [`Config`], [`run`], [`openapi_json`].
//!
//! Invariants:
//! 1. A token is good for one set of keys: which, is decided by one transaction.
//! 2. What a machine is given depends on its record alone, never on how often it asks.
//! 3. A machine that nobody has approved, or another one in its place, gets nothing to install and no token.
//! 4. Every machine's Kindling keeps the list of refused machines on its disk, where all of its processes read it.

mod app;
mod config;
mod http;
mod metal;
mod record;
mod refused;
mod release;
mod remove;
mod roster;
mod run;
mod store;

pub use config::{Config, Kindling, Netboot};
pub use http::openapi_json;
pub use run::{RunError, run};
