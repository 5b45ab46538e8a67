//! The integration tests of flashdns-core, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod answers;
mod common;
mod differential;
mod foreign_zonefiles;
mod fuzz;
mod guests;
mod messages;
mod million;
mod properties;
mod roll;
mod zonefile;
