//! Integration tests for the `hearthd` binary.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod nix_ports;
mod reference;
mod supervise;
