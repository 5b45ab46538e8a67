//! The metrics recorder scrapes `/metrics` of the processes on its node, and stores the samples for some days
//! in FlareDB's reserved keyspace `metrics`.
//!
//! It does not know what a metric means or how samples are encoded. The encoding is in
//! `flaredb_client::metrics`, which readers use too.
//!
//! Entry points: [`Config`], [`run`].
//!
//! Invariants:
//! - Nothing waits for the recorder. It reports ready at once, and samples that it cannot store while FlareDB
//!   is unavailable are lost.
//! - Each node's recorder writes its samples under its own keys, and stores at most `max_size_mib`.

mod budget;
mod config;
mod recorder;
mod start;
mod text;

pub use config::{Config, Metrics, Scrape};
pub use start::{ServerError, run};
