//! The gateway: tenants' databases over HTTPS, for whoever has a token or an API key of Aegis. kvproto has no place for one.
//!
//! What it does not know: regions and stores (`flaredb-client` finds them), transactions of several keys, the built-in keyspaces.
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! - no key is touched but through `Catalog::open`, which asks Aegis's policy;
//! - a database that the caller may not see is answered as one that does not exist;
//! - it has no local state (idempotency records are in Chainfire): any number of them serve, and TiKV's clients need none.

mod app;
mod catalog;
mod config;
mod http;
mod keys;
mod manage;
mod metrics;
#[cfg(test)]
mod permission_tests;
mod projects;
mod start;

pub use config::{Config, Gateway};
pub use start::{ServerError, run};
