//! Diagnoses a cluster: turns gathered facts into findings, each with a cause and a fix. Also holds the text
//! formats for metrics and logs.
//!
//! This crate does not know how facts are gathered (`monitor-probe`) or who may see them (`monitor-server`).
//!
//! Entry points: [`facts::ClusterFacts`], [`diagnose`], [`diagnose_endpoints`], [`HealthReport`], [`CHECKS`],
//! [`LivenessReport`], [`alerts`], [`exposition`], [`logs`], [`redact`].
//!
//! Invariants:
//! - every finding belongs to a row of [`CHECKS`], and a healthy cluster has none;
//! - a cause is reported instead of its consequences;
//! - facts from an older or newer node can be parsed, because every field has a default.

pub mod alerts;
mod checks;
mod diagnosis;
pub mod exposition;
pub mod facts;
mod finding;
mod liveness;
pub mod logs;
pub mod redact;
mod report;

pub use checks::{CHECKS, Check};
pub use diagnosis::{diagnose, diagnose_client_clock, diagnose_endpoints};
pub use facts::ProcessHealth;
pub use finding::{Finding, Severity};
pub use liveness::{LivenessReport, Unresponsive};
pub use report::{HealthReport, NodeHealth, NodeState};
