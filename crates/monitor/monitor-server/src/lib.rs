//! The monitor (`hearthd monitor`). It serves the cluster's health, logs and support bundles over REST,
//! exposes every process's metrics to Prometheus, and sends notifications. On a compute-only node, `hearthd
//! node-monitor` serves only the other monitors.
//!
//! This crate does not know how facts are gathered (`monitor-probe`) or diagnosed (`monitor-core`).
//!
//! Entry points: [`Config`], [`run`]; [`node`] for compute-only nodes; [`openapi_json`].
//!
//! Invariants:
//! - the monitor is ready and responds to other monitors regardless of the state of the rest of the cluster;
//! - only `service/monitor` may read a node's facts and logs without a user's permission;
//! - without a current authorization policy, only health and metrics are served, and only to credentials that
//!   were accepted earlier.

mod access;
mod api;
mod app;
mod background;
mod config;
pub mod node;
mod notifications;
mod peers;
#[cfg(test)]
mod permission_tests;
mod shared_check;
mod start;
mod targets;

pub use api::openapi_json;
pub use config::{Config, Monitor};
pub use start::{ServerError, run};
