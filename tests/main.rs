//! The end-to-end tests, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod faults;
mod functional;
mod performance;
mod security;
