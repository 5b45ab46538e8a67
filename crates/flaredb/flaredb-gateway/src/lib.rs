//! The FlareDB gateway serves tenant databases over HTTPS to callers with an Aegis token or API key, which
//! kvproto cannot carry.
//!
//! It does not know about regions and stores (`flaredb-client` handles routing), multi-key transactions, or
//! the built-in keyspaces.
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! - Every access to a key goes through `Catalog::open`, which checks Aegis's policy.
//! - A database that the caller may not see gets the same response as one that does not exist.
//! - The gateway has no local state (idempotency records are in Chainfire), so any number of gateways can
//!   run. TiKV clients do not need one.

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
