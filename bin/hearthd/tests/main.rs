//! `hearthd` as a program.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod nix_ports;
mod reference;
mod supervise;
