//! The monitor (`hearthd monitor`): the cluster's health, logs and support bundles over REST, and every process's
//! metrics for Prometheus. It also sends notifications.
//! On a compute-only node, `hearthd node-monitor` serves only the other monitors.
//!
//! What it does not know: how facts are gathered (`monitor-probe`) or judged (`monitor-core`).
//!
//! Entry points: [`Config`], [`run`]; [`node`] for compute-only nodes; [`openapi_json`].
//!
//! Invariants:
//! - it is ready and reports to other monitors whatever state the rest of the cluster is in;
//! - only `service/monitor` reads a node's facts and logs without a user's permission;
//! - without a current policy, only health and metrics are served, and only to credentials that were accepted before.

mod access;
mod api;
mod app;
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
