//! The integration tests of flashdns-server, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod api;
mod common;
mod cookies;
mod dnssec;
mod encrypted;
mod files;
mod forward;
mod guests;
mod idle;
mod overload;
mod powerdns;
mod powerdns_ids;
mod primaries;
mod secondaries;
mod secondary;
mod serve;
mod signed;
mod streams;
mod transfers;
mod updates;
mod zones;
