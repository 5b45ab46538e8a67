//! The integration tests of chainfire-core, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod auth;
mod authorization;
mod guards;
mod model;
mod watch_history;
mod watch_stream;
