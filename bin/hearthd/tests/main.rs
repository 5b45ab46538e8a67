//! Integration tests for the `hearthd` binary.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod nix_roles;
mod reference;
mod supervise;
