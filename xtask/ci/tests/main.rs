//! The driver's helpers, run as programs.

#![allow(clippy::unwrap_used, reason = "tests")]

mod crate_cache;
mod supervisor;
