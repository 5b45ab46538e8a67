//! Tests of the CI driver's helpers, run as separate processes.

#![allow(clippy::unwrap_used, reason = "tests")]

mod crate_cache;
mod supervisor;
