//! The recorder: asks the processes of its machine for what they show at `/metrics`, and keeps it in FlareDB's reserved keyspace
//! `metrics` for some days.
//!
//! What it does not know: what a metric means; how samples are laid out (`flaredb_client::metrics`, which readers share).
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! - nobody waits for it: it is ready at once, and what it cannot keep while FlareDB is away is lost;
//! - each machine's recorder writes keys of its own, and at most `max_size_mib` of them.

mod budget;
mod config;
mod recorder;
mod start;
mod text;

pub use config::{Config, Metrics, Scrape};
pub use start::{ServerError, run};
