//! The integration tests of flaredb-server, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

mod audit;
mod backup;
mod client_go;
mod common;
mod databases;
mod disk_space;
mod fields;
mod healing;
mod idle;
mod import;
mod juicefs;
mod leadership;
mod limits;
mod merge;
mod metrics;
mod nemesis;
mod ports;
mod python;
mod raw;
mod repair;
mod restore;
mod tenants;
mod tikv_client;
mod transactions;
mod upgrade;
mod version1;
mod versions;
