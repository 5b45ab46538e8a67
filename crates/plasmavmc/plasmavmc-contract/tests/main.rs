//! The integration tests of plasmavmc-contract, linked as one binary.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

#[path = "support/boot_sector.rs"]
mod boot_sector;
mod contract;
mod firecracker_api;
#[path = "support/suite.rs"]
mod suite;
#[path = "../../plasmavmc-hypervisor/tests/support/sweep.rs"]
mod sweep;
#[path = "../../plasmavmc-hypervisor/tests/support/tiny.rs"]
mod tiny;
